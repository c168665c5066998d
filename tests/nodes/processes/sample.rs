//! Sample contents of the etcd keyspace, with history and leases, and their checks.
//!
//! | revision | change |
//! |---|---|
//! | 2, 3, 4 | `a` is put three times; the history is compacted at 3 |
//! | 5, 6 | `gone` is put and deleted |
//! | 7 | `leased` is put with [`LEASE`] |

use distribkv::wire::etcdserverpb as etcd;
use etcd::kv_client::KvClient;
use etcd::lease_client::LeaseClient;
use tonic::{Code, Status};

use super::Node;
use super::wait::{observe, wait_until};

/// The lease of the key `leased`.
pub const LEASE: i64 = 0x77;
const TTL: i64 = 3600;

/// Puts a key, and returns the revision.
pub async fn put(node: &Node, key: &str, value: &str, lease: i64) -> Result<i64, Status> {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    let answer = KvClient::new(node.channel())
        .put(etcd::PutRequest { key, value, lease, ..Default::default() })
        .await?;
    Ok(answer.into_inner().header.expect("the answer has a header").revision)
}

/// Deletes a range of keys.
pub async fn delete(node: &Node, key: &'static str, end: &'static str) {
    let request = etcd::DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv: false };
    KvClient::new(node.channel()).delete_range(request).await.expect("the keys are deleted");
}

/// Compacts the history.
pub async fn compact(node: &Node, revision: i64) {
    let request = etcd::CompactionRequest { revision, physical: false };
    KvClient::new(node.channel()).compact(request).await.expect("the history is compacted");
}

/// Grants a lease.
pub async fn grant(node: &Node, id: i64) {
    let request = etcd::LeaseGrantRequest { id, ttl: TTL };
    LeaseClient::new(node.channel()).lease_grant(request).await.expect("the lease is granted");
}

/// Revokes a lease, which must exist.
pub async fn revoke(node: &Node, id: i64) {
    let request = etcd::LeaseRevokeRequest { id };
    LeaseClient::new(node.channel()).lease_revoke(request).await.expect("the lease exists");
}

/// The keys from `a` to `m` at a revision (0: the newest), as `key=value@mod_revision`. Waits for a leader,
/// and for the repair of the node's replica.
pub async fn read(node: &Node, revision: i64) -> Result<String, Code> {
    let request =
        etcd::RangeRequest { key: "a".into(), range_end: "m".into(), revision, ..Default::default() };
    let range = async || {
        let answer = KvClient::new(node.channel()).range(request.clone()).await;
        observe(answer, |it| !it.as_ref().is_err_and(|status| status.code() == Code::Unavailable))
    };
    let kvs = wait_until("the keyspace is available", range).await.map_err(|it| it.code())?.into_inner().kvs;
    let texts = kvs
        .iter()
        .map(|kv| format!("{}={}@{}", kv.key.escape_ascii(), kv.value.escape_ascii(), kv.mod_revision));
    Ok(texts.collect::<Vec<_>>().join(" "))
}

/// Writes the sample to an unused keyspace.
pub async fn write(node: &Node) {
    assert_eq!(read(node, 0).await.as_deref(), Ok(""));
    for (key, value) in [("a", "first"), ("a", "second"), ("a", "third"), ("gone", "soon")] {
        put(node, key, value, 0).await.expect("the key is put");
    }
    delete(node, "gone", "").await;
    compact(node, 3).await;
    grant(node, LEASE).await;
    assert_eq!(put(node, "leased", "held", LEASE).await.expect("the key is put"), 7);
}

/// Checks the current keys and the lease in the replica of a node.
pub async fn check_current(node: &Node) {
    assert_eq!(read(node, 0).await.as_deref(), Ok("a=third@4 leased=held@7"), "node {}", node.id);
    let request = etcd::LeaseTimeToLiveRequest { id: LEASE, keys: true };
    let lease = LeaseClient::new(node.channel()).lease_time_to_live(request).await;
    let lease = lease.expect("the leader answers").into_inner();
    assert!(lease.granted_ttl == TTL && lease.ttl > 0 && lease.keys == ["leased"], "{lease:?}");
}

/// Checks the whole sample in the replica of a node.
pub async fn check(node: &Node) {
    check_current(node).await;
    assert_eq!(read(node, 5).await.as_deref(), Ok("a=third@4 gone=soon@5"), "node {}", node.id);
    assert_eq!(read(node, 3).await.as_deref(), Ok("a=second@3"), "node {}", node.id);
    assert_eq!(read(node, 2).await, Err(Code::OutOfRange), "node {}", node.id);
}

/// Checks the sample after a restore, which drops the history, and then revokes the lease.
pub async fn check_restored(node: &Node) {
    check_current(node).await;
    assert_eq!(read(node, 7).await, Err(Code::OutOfRange));
    assert!(put(node, "next", "", 0).await.expect("the key is put") > 1 << 40);
    revoke(node, LEASE).await;
    assert_eq!(read(node, 0).await.as_deref(), Ok("a=third@4"));
}
