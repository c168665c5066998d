//! Decodes and validates the requests of `etcdserverpb.KV`.
//!
//! Invariants:
//! - A returned command or query has passed its `check_within`.
//! - The memory of a decoded Txn counts as bytes in flight, because it can be many times that of the message.

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_client::wire::etcdserverpb as pb;
use distribkv_shard::route::call::Consistency;
use distribkv_state::mvcc::{
    Command, Compare, DeleteRange, KeyRange, LeaseId, Op, Operand, Put, Query, Range, Refusal, Relation,
    Returned, RevisionBounds, Sort, SortTarget, Txn,
};

use crate::grpc::{Code, KvCall, RawMessage, Status, etcd_error as error};
use crate::limits::budget::Reservation;
use crate::scope::options::EtcdOptions;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget as WireTarget};
use pb::request_op::Request;

/// The limit of a read that has reserved no memory for its answer.
pub(super) const SHORT_ANSWER_BYTES: usize = 32 << 10;
/// The largest command in the log. A Txn of many small operations is longer there than its message. With the
/// writable keys of its user, at most 1 MB, it stays below the limit of a Raft entry.
const ENTRY_BYTES_MAX: usize = (10 << 20) + (64 << 10);

/// A valid Range, Put, DeleteRange or Txn of the etcd API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KvRequest {
    /// It goes through the log.
    Change(Command),
    /// The local replica serves it.
    Read(Query, Consistency),
}

/// Decodes a message. The reservation has to last until the answer.
pub(crate) fn decode(
    method: KvCall,
    message: RawMessage,
    options: &EtcdOptions,
) -> Result<(KvRequest, Reservation), Status> {
    let message_bytes = message.bytes.len();
    let (request, reserved) = match method {
        KvCall::Range => {
            let (message, reserved) = message.decode::<pb::RangeRequest>()?;
            let consistency = consistency(message.serializable);
            let query = Query::Range { range: range(message)?, bytes_max: SHORT_ANSWER_BYTES };
            (KvRequest::Read(query, consistency), reserved)
        }
        KvCall::Put => {
            let (message, reserved) = message.decode()?;
            (KvRequest::Change(Command::Put(put(message)?)), reserved)
        }
        KvCall::DeleteRange => {
            let (message, reserved) = message.decode()?;
            (KvRequest::Change(Command::DeleteRange(delete_range(message)?)), reserved)
        }
        KvCall::Txn => decode_txn(message, options.txn_ops_max)?,
    };
    match &request {
        KvRequest::Read(query, _) => query.check_within(options.txn_ops_max).map_err(error::of_refusal)?,
        KvRequest::Change(command)
            if !options.admits_change(message_bytes) || command.encoded_len() > ENTRY_BYTES_MAX =>
        {
            return Err(error::request_too_large());
        }
        KvRequest::Change(command) => command.check_within(options.txn_ops_max).map_err(error::of_refusal)?,
    }
    Ok((request, reserved))
}

fn decode_txn(message: RawMessage, ops_max: usize) -> Result<(KvRequest, Reservation), Status> {
    let (message, mut reserved) = message.decode::<pb::TxnRequest>()?;
    let consistency = consistency(is_serializable(&message));
    let txn = txn(message, ops_max)?;
    if !reserved.try_grow(decoded_bytes(&txn)) {
        return Err(error::too_many_requests());
    }
    let request = match txn.is_read_only() {
        true => KvRequest::Read(Query::Txn { txn, bytes_max: SHORT_ANSWER_BYTES }, consistency),
        false => KvRequest::Change(Command::Txn(txn)),
    };
    Ok((request, reserved))
}

/// Whether a Txn has operations, and all of them are serializable Ranges.
fn is_serializable(txn: &pb::TxnRequest) -> bool {
    let mut ops = txn.success.iter().chain(&txn.failure).peekable();
    ops.peek().is_some()
        && ops.all(|op| matches!(&op.request, Some(Request::RequestRange(range)) if range.serializable))
}

pub(super) fn consistency(is_serializable: bool) -> Consistency {
    if is_serializable { Consistency::Stale } else { Consistency::Linearizable }
}

/// The memory of a Txn without its keys and values.
fn decoded_bytes(txn: &Txn) -> usize {
    let ops = txn.then.iter().chain(&txn.otherwise);
    let nested: usize = ops.map(|op| if let Op::Txn(txn) = op { decoded_bytes(txn) } else { 0 }).sum();
    let own_ops = txn.then.capacity() + txn.otherwise.capacity();
    nested + own_ops * size_of::<Op>() + txn.compares.capacity() * size_of::<Compare>()
}

/// A requested revision. 0 and below mean the newest.
pub(super) fn revision(number: i64) -> Option<Revision> {
    (number > 0).then_some(Revision(number.unsigned_abs()))
}

fn invalid(text: &str) -> Status {
    error::etcd(Code::InvalidArgument, text)
}

/// An empty key is reported before any other error of its operation.
fn key(key: Bytes) -> Result<Bytes, Status> {
    if key.is_empty() { Err(error::of_refusal(Refusal::EmptyKey)) } else { Ok(key) }
}

pub(super) fn range(message: pb::RangeRequest) -> Result<Range, Status> {
    let keys = KeyRange { key: key(message.key)?, end: message.range_end };
    let target = match WireTarget::try_from(message.sort_target) {
        Ok(WireTarget::Key) => SortTarget::Key,
        Ok(WireTarget::Version) => SortTarget::Version,
        Ok(WireTarget::Create) => SortTarget::Create,
        Ok(WireTarget::Mod) => SortTarget::Mod,
        Ok(WireTarget::Value) => SortTarget::Value,
        Err(_) => return Err(invalid("invalid sort option")),
    };
    let order = SortOrder::try_from(message.sort_order).map_err(|_| invalid("invalid sort option"))?;
    let sort = Sort { target, is_descending: order == SortOrder::Descend };
    let returned = match (message.count_only, message.keys_only) {
        (true, _) => Returned::Count,
        (false, true) => Returned::Keys,
        (false, false) => Returned::Values,
    };
    Ok(Range {
        keys,
        revision: revision(message.revision),
        limit: u64::try_from(message.limit).unwrap_or(0),
        sort,
        returned,
        modified: RevisionBounds { min: message.min_mod_revision, max: message.max_mod_revision },
        created: RevisionBounds { min: message.min_create_revision, max: message.max_create_revision },
    })
}

fn put(message: pb::PutRequest) -> Result<Put, Status> {
    let key = key(message.key)?;
    if message.ignore_value && !message.value.is_empty() {
        return Err(invalid("value is provided"));
    }
    if message.ignore_lease && message.lease != 0 {
        return Err(invalid("lease is provided"));
    }
    Ok(Put {
        key,
        value: (!message.ignore_value).then_some(message.value),
        lease: (!message.ignore_lease).then_some(LeaseId(message.lease)),
        wants_previous: message.prev_kv,
    })
}

fn delete_range(message: pb::DeleteRangeRequest) -> Result<DeleteRange, Status> {
    let keys = KeyRange { key: key(message.key)?, end: message.range_end };
    Ok(DeleteRange { keys, wants_previous: message.prev_kv })
}

/// The protobuf decoder limits the depth of the recursion. As in etcd, a list that is too long is reported
/// before an error in one of its items.
fn txn(message: pb::TxnRequest, ops_max: usize) -> Result<Txn, Status> {
    let longest = message.compare.len().max(message.success.len()).max(message.failure.len());
    let nested_max = ops_max.checked_sub(longest).ok_or_else(|| error::of_refusal(Refusal::TooManyOps))?;
    let op = |message| op(message, nested_max);
    Ok(Txn {
        compares: message.compare.into_iter().map(compare).collect::<Result<_, _>>()?,
        then: message.success.into_iter().map(op).collect::<Result<_, _>>()?,
        otherwise: message.failure.into_iter().map(op).collect::<Result<_, _>>()?,
    })
}

fn op(message: pb::RequestOp, nested_max: usize) -> Result<Op, Status> {
    match message.request {
        Some(Request::RequestRange(message)) => range(message).map(Op::Range),
        Some(Request::RequestPut(message)) => put(message).map(Op::Put),
        Some(Request::RequestDeleteRange(message)) => delete_range(message).map(Op::DeleteRange),
        Some(Request::RequestTxn(message)) => txn(message, nested_max).map(Op::Txn),
        // This is etcd's error for an empty operation.
        None => Err(error::of_refusal(Refusal::KeyNotFound)),
    }
}

fn compare(message: pb::Compare) -> Result<Compare, Status> {
    let keys = KeyRange { key: key(message.key)?, end: message.range_end };
    let relation = match CompareResult::try_from(message.result) {
        Ok(CompareResult::Equal) => Relation::Equal,
        Ok(CompareResult::Greater) => Relation::Greater,
        Ok(CompareResult::Less) => Relation::Less,
        Ok(CompareResult::NotEqual) => Relation::NotEqual,
        Err(_) => return Err(invalid("invalid compare result")),
    };
    let target = CompareTarget::try_from(message.target).map_err(|_| invalid("invalid compare target"))?;
    let operand = match (target, message.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(number))) => Operand::Version(number),
        (CompareTarget::Version, _) => Operand::Version(0),
        (CompareTarget::Create, Some(TargetUnion::CreateRevision(number))) => Operand::Create(number),
        (CompareTarget::Create, _) => Operand::Create(0),
        (CompareTarget::Mod, Some(TargetUnion::ModRevision(number))) => Operand::Mod(number),
        (CompareTarget::Mod, _) => Operand::Mod(0),
        (CompareTarget::Value, Some(TargetUnion::Value(value))) => Operand::Value(value),
        (CompareTarget::Value, _) => Operand::Value(Bytes::new()),
        (CompareTarget::Lease, Some(TargetUnion::Lease(id))) => Operand::Lease(LeaseId(id)),
        (CompareTarget::Lease, _) => Operand::Lease(LeaseId::NONE),
    };
    Ok(Compare { keys, relation, operand })
}
