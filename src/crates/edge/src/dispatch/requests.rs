//! Decodes requests and encodes answers without a connection. Fuzz tests feed arbitrary bytes to the same
//! code that serves clients, and benches measure it.
//!
//! The decoded requests are not executed.

use bytes::Bytes;
use distribkv_base::ids::{ClusterId, ShardId};
use distribkv_client::wire::v1;
use distribkv_shard::route::call::{Answered, Request};
use distribkv_state::kv::Limits;
use prost::Message;

use crate::etcd::request::{self as etcd_request, KvRequest};
use crate::grpc::frame::{Deframer, Encoding};
use crate::grpc::method::Services;
use crate::grpc::{EtcdMethod, Method, RawMessage, Status, Unary};
use crate::limits::budget::CoreBudget;
use crate::native::convert::request::{self, Bounds, ShardRequest};
use crate::native::{answer_message, batch, exchange, shard_batch, wait};
use crate::scope::options::EtcdOptions;

/// The methods whose messages become requests to one shard.
pub const UNARY_METHODS: [&str; 9] =
    ["Get", "Put", "Append", "Delete", "Txn", "Open", "KeepAlive", "Close", "Pipeline"];

/// The limits for [`requests_of`] and [`answer_of`].
#[derive(Clone, Copy, Debug)]
pub struct RequestBounds {
    /// The limits of keys, values and Txns.
    pub limits: Limits,
    /// The number of shards of the cluster, at least one.
    pub shards: u32,
    /// The limit of a message, in bytes.
    pub message_bytes_max: usize,
    /// The limit of all messages together, in bytes.
    pub in_flight_bytes_max: usize,
    /// The compression of the messages.
    pub encoding: Encoding,
}

/// Decodes a stream, received in these chunks, whose messages belong to `Batch`, `Exchange`, `Wait` or one of
/// [`UNARY_METHODS`]. Returns each request with its shard. The status is the one that a client would get.
///
/// # Errors
/// The stream is truncated, or a message is too long, malformed or invalid.
pub fn requests_of(
    method: &str,
    chunks: impl IntoIterator<Item = Bytes>,
    bounds: &RequestBounds,
) -> Result<Vec<(ShardId, Request)>, Status> {
    let budget = CoreBudget::new(bounds.in_flight_bytes_max).connection(bounds.in_flight_bytes_max);
    let mut deframer = Deframer::new(budget, bounds.message_bytes_max, bounds.encoding);
    let mut requests = Vec::new();
    for chunk in chunks {
        deframer.push(chunk);
        loop {
            match deframer.take_message()? {
                Some(message) if method == "Batch" => requests.extend(decode_batch(message, bounds)?),
                Some(message) if method == "Exchange" => requests.extend(decode_items(message, bounds)?),
                Some(message) => {
                    let ShardRequest { shard, request } = decode_request(method, message, bounds)?;
                    requests.push((shard, request));
                }
                None if deframer.is_inflating() => {}
                None => break,
            }
        }
    }
    match deframer.is_between_messages() {
        true => Ok(requests),
        false => Err(Status::invalid("the stream ended in the middle of a message")),
    }
}

/// Decodes a message of the etcd method Range, Put, DeleteRange or Txn, with the default limits.
///
/// # Errors
/// The message is malformed or invalid, or the method is another one.
pub fn etcd_request_of(method: &str, bytes: Bytes) -> Result<KvRequest, Status> {
    let Some(EtcdMethod::Kv(method)) = EtcdMethod::of("etcdserverpb.KV", method) else {
        return Err(Status::unimplemented("not a call that names keys"));
    };
    let bytes_max = crate::limits::EdgeLimits::DEFAULT.connection_bytes_max;
    let reserved = CoreBudget::new(bytes_max).connection(bytes_max).force_reserve(bytes.len());
    Ok(etcd_request::decode(method, RawMessage { bytes, reserved }, &EtcdOptions::DEFAULT)?.0)
}

/// Encodes the answer to a call of this path as a message with its prefix.
///
/// # Errors
/// The path is not a unary call to a shard, the answer does not match it, or it is too long.
pub fn answer_of(
    path: &str,
    cluster: ClusterId,
    answered: Answered,
    bounds: &RequestBounds,
) -> Result<Bytes, Status> {
    match Method::of_path(path, Services::All) {
        Some(Method::Unary(Unary::Shard(call))) => {
            answer_message(call, cluster, answered, bounds.message_bytes_max)
        }
        _ => Err(Status::unimplemented("not a unary call to a shard")),
    }
}

fn decode_request(method: &str, message: RawMessage, bounds: &RequestBounds) -> Result<ShardRequest, Status> {
    let shard_bounds = &Bounds { limits: &bounds.limits, shards: bounds.shards };
    match method {
        "Get" => request::get(read(message)?, shard_bounds),
        "Wait" => wait::read_of(&read(message)?, shard_bounds),
        "Put" => request::put(read(message)?, shard_bounds),
        "Append" => request::append(read(message)?, shard_bounds),
        "Delete" => request::delete(read(message)?, shard_bounds),
        "Txn" => request::txn(read(message)?, shard_bounds),
        "ShardBatch" => shard_batch::decode(message, shard_bounds).map(|(request, _reserved)| request),
        "Open" => request::open(read(message)?, shard_bounds),
        "KeepAlive" => request::keep_alive(read(message)?, shard_bounds),
        "Close" => request::close(read(message)?, shard_bounds),
        "Pipeline" => {
            let v1::PipelineRequest { operation, .. } = read(message)?;
            request::operation(operation, shard_bounds)
        }
        _ => Err(Status::unimplemented("not a unary call to a shard")),
    }
}

fn decode_batch(message: RawMessage, bounds: &RequestBounds) -> Result<Vec<(ShardId, Request)>, Status> {
    let bounds = Bounds { limits: &bounds.limits, shards: bounds.shards };
    let convert = |operation| request::operation(Some(operation), &bounds).map(|it| (it.shard, it.request));
    batch::decode(message)?.0.operations.into_iter().map(convert).collect()
}

fn decode_items(mut message: RawMessage, bounds: &RequestBounds) -> Result<Vec<(ShardId, Request)>, Status> {
    let mut requests = Vec::new();
    while let Some(item) = exchange::next_item(&mut message.bytes)? {
        let batch = RawMessage { bytes: item.request, reserved: message.reserved.split_off() };
        let ShardRequest { shard, request } = decode_request("ShardBatch", batch, bounds)?;
        requests.push((shard, request));
    }
    Ok(requests)
}

fn read<M: Message + Default + 'static>(message: RawMessage) -> Result<M, Status> {
    message.decode().map(|(message, _reserved)| message)
}
