//! Clients and requests of the etcd API.

use distribkv::client::keyspace::Keyspace;
use distribkv::client::{Clerk, Options, Security};
use distribkv::wire::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::wait::OFTEN;
use super::{Cluster, Node, WAIT_MAX};

/// A client of `etcdserverpb.KV` that accepts answers of any size.
pub fn kv(node: &Node) -> KvClient<Channel> {
    KvClient::new(node.channel()).max_decoding_message_size(usize::MAX)
}

/// A client of `etcdserverpb.Lease`.
pub fn leases(node: &Node) -> LeaseClient<Channel> {
    LeaseClient::new(node.channel())
}

/// A client of `etcdserverpb.Maintenance`.
pub fn maintenance(node: &Node) -> MaintenanceClient<Channel> {
    MaintenanceClient::new(node.channel())
}

/// A client of a keyspace that retries for as long as a test waits.
pub fn keyspace(endpoints: impl IntoIterator<Item = impl Into<String>>, name: &str) -> Keyspace {
    let options = Options { timeout: WAIT_MAX, ..Options::default() };
    let clerk = Clerk::connect_secure(endpoints, options, Security::default().with_keyspace(name));
    clerk.expect("valid endpoints").keyspace()
}

/// The status of a node's replica.
pub async fn status(node: &Node) -> pb::StatusResponse {
    maintenance(node).status(pb::StatusRequest {}).await.expect("the node answers").into_inner()
}

/// Waits until a running node leads the keyspace, and returns its id.
pub async fn leader(cluster: &Cluster) -> u32 {
    let find = async || {
        let mut leaders = Vec::new();
        for node in cluster.nodes.iter().filter(|node| node.process.is_some()) {
            match status(node).await.leader {
                leader if leader == u64::from(node.id) => return Ok(node.id),
                leader => leaders.push(leader),
            }
        }
        Err(leaders)
    };
    OFTEN.until("the keyspace has a leader", find).await
}

/// A Put without a lease.
pub fn put(key: &str, value: impl AsRef<[u8]>) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: value.as_ref().to_vec().into(), ..Default::default() }
}

/// A linearizable Range of one key.
pub fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.to_owned().into(), ..Default::default() }
}

/// A linearizable Range of the keys with a prefix.
pub fn prefix(prefix: &str) -> pb::RangeRequest {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().expect("the prefix is not empty") += 1;
    pb::RangeRequest { range_end: end.into(), ..get(prefix) }
}

/// A delete of the keys with a prefix.
pub fn delete_prefix(keys: &str) -> pb::DeleteRangeRequest {
    let pb::RangeRequest { key, range_end, .. } = prefix(keys);
    pb::DeleteRangeRequest { key, range_end, prev_kv: false }
}

/// Asserts that a call fails with this code, and with this text after `etcdserver: `.
#[track_caller]
pub fn assert_fails<T: std::fmt::Debug>(outcome: Result<T, Status>, code: Code, text: &str) {
    let status = outcome.expect_err("the call must fail");
    assert_eq!((status.code(), status.message()), (code, format!("etcdserver: {text}").as_str()));
}

/// A Put as an operation of a Txn.
pub fn put_op(put: pb::PutRequest) -> pb::RequestOp {
    pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
}

/// A Txn that runs the operations in nested ones of this length.
pub fn txn_of(ops: Vec<pb::RequestOp>, length: usize) -> pb::TxnRequest {
    let nest = |ops: &[pb::RequestOp]| {
        let txn = pb::TxnRequest { success: ops.to_vec(), ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestTxn(txn)) }
    };
    pb::TxnRequest { success: ops.chunks(length).map(nest).collect(), ..Default::default() }
}
