//! `KV.ShardBatch` through the generated stub. Most keys have the tag `{t}`, and so one shard.

use distribkv::route::slot::shard_of_key;
use distribkv::wire::v1::{self, Reason};
use tonic::Code;
use v1::shard_operation::Operation as Op;
use v1::shard_outcome::Outcome;

use crate::access::support::{add_users, as_root, code_of, token_of};
use crate::batch;
use crate::processes::stored::noise;
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, Node, SHARDS, WAIT_MAX, assert_refused, get, key_of, put};

pub const SHARD_BATCH: &str = "/distribkv.v1.KV/ShardBatch";

pub fn shard_batch(id: Option<v1::RequestId>, all: impl IntoIterator<Item = Op>) -> v1::ShardBatchRequest {
    let operations = all.into_iter().map(|it| v1::ShardOperation { operation: Some(it) }).collect();
    v1::ShardBatchRequest { operations, id }
}

/// Retries during elections, so writes need an id.
async fn run(node: &Node, request: &v1::ShardBatchRequest) -> Vec<v1::ShardOutcome> {
    let call = async || node.kv().shard_batch(request.clone()).await;
    wait_until("the batch is answered", call).await.into_inner().outcomes
}

/// The first id of a new session.
pub async fn new_id(node: &Node) -> Option<v1::RequestId> {
    let open = v1::OpenSessionRequest { key: "{t}".into(), ttl_ms: 600_000 };
    let opened = wait_until("a session opens", async || node.sessions().open(open.clone()).await).await;
    Some(v1::RequestId { session: opened.into_inner().session, sequence: 1, acknowledged: 0 })
}

pub fn append(value: &str) -> Op {
    let value = value.to_owned().into();
    Op::Append(v1::AppendRequest { key: "{t}log".into(), value, ..Default::default() })
}

/// The values that were read or deleted. That of a missing key is empty.
fn values_of(outcomes: Vec<v1::ShardOutcome>) -> Vec<bytes::Bytes> {
    let found = |it: v1::ShardOutcome| match it.outcome {
        Some(Outcome::Get(answer)) => answer.kv,
        Some(Outcome::Delete(answer)) => answer.previous,
        other => panic!("{other:?} has no value"),
    };
    outcomes.into_iter().map(|it| found(it).unwrap_or_default().value).collect()
}

/// The log entries of all shards, as soon as they have this many keys.
pub async fn entries_at(node: &Node, keys: u64) -> u64 {
    let replicas = async || {
        let status = node.cluster().status(v1::StatusRequest {}).await.expect("the node answers");
        observe(status.into_inner().replicas, |all| all.iter().map(|it| it.keys).sum::<u64>() == keys)
    };
    wait_until(&format!("the node has {keys} keys"), replicas).await.iter().map(|it| it.last_index).sum()
}

#[tokio::test]
async fn writes_share_an_entry_and_have_their_own_outcomes() {
    let mut cluster = Cluster::quick(1).await;
    let node = cluster.node(1);
    let id = new_id(node).await;
    let before = entries_at(node, 0).await;
    let tokens = Vec::from_iter((0..510).map(|number| format!("{number};")));
    let create = |key| Op::Put(v1::PutRequest { if_mod_revision: Some(0), ..put(key, "created") });
    let writes = tokens.iter().map(|it| append(it)).chain(["{t}log", "{t}new"].map(create));
    let outcomes = run(node, &shard_batch(id, writes)).await;
    let revisions = Vec::from_iter(outcomes.iter().map(|it| it.revision));
    assert_eq!(revisions, Vec::from_iter((2..=511).chain([511, 512])), "a failed condition takes none");
    assert!(matches!(&outcomes[510].outcome, Some(Outcome::Put(it)) if !it.succeeded));
    assert_eq!(entries_at(node, 2).await, before + 1);
    let reads = shard_batch(None, ["{t}new", "{t}none", "{t}log"].map(|key| Op::Get(get(key))));
    assert_eq!(values_of(run(node, &reads).await), ["created", "", &tokens.concat()]);

    let puts = (0..100).map(|number| v1::operation::Operation::Put(put(&format!("many/{number}"), "v")));
    assert!(batch::run(node, WAIT_MAX, batch::batch(puts)).await.iter().all(Result::is_ok));
    let added = entries_at(node, 102).await - (before + 1);
    assert!(added <= 2 * u64::from(SHARDS), "a Batch of 100 puts made {added} entries");

    cluster.kill(1);
    let dump = cluster.dump_group(1, shard_of_key(b"{t}", SHARDS).0).await;
    dump.assert_prints(&["command=batch writes=512 session="]);
    let lines =
        Vec::from_iter(dump.output.lines().filter(|it| it.starts_with("write ") && it.contains("{t}")));
    assert_eq!(lines.len(), 512);
    assert!(["command=put", "{t}new", "created"].iter().all(|it| lines[511].contains(it)), "{}", lines[511]);
}

#[tokio::test]
async fn a_refused_batch_changes_nothing() {
    let cluster = Cluster::quick(1).await;
    let node = cluster.node(1);
    let id = new_id(node).await;
    let before = entries_at(node, 0).await;
    let (write, read) = (|| Op::Put(put("app/{t}", "v")), || Op::Get(get("app/{t}")));
    let foreign = key_of((shard_of_key(b"{t}", SHARDS).0 + 1) % SHARDS, "other");
    let stale = v1::GetRequest { consistency: v1::Consistency::Stale.into(), ..get("{t}") };
    for (id, operations, reason) in [
        (id, vec![write(); 513], Reason::Limit),
        (id, vec![write(), Op::Put(put("{t}", vec![0; 64 << 10]))], Reason::Limit),
        (id, vec![write(), Op::Put(put(&"{t}".repeat(2000), "v"))], Reason::Limit),
        (id, vec![write(), Op::Put(put(&foreign, "v"))], Reason::CrossShard),
        (None, vec![write(), read()], Reason::Unspecified),
        (None, vec![read(), write()], Reason::Unspecified),
        (None, vec![read(), Op::Get(stale)], Reason::Unspecified),
        (None, vec![write(), Op::Put(v1::PutRequest { id, ..put("{t}", "v") })], Reason::Unspecified),
        (id, vec![read()], Reason::Unspecified),
        (id, vec![], Reason::Unspecified),
    ] {
        assert_refused(
            node.kv().shard_batch(shard_batch(id, operations)).await,
            Code::InvalidArgument,
            reason,
        );
    }
    add_users(&cluster).await;
    as_root(&cluster, &["auth enable"]).await;
    let token = token_of(node, "app").await;
    for operations in [[write(), Op::Put(put("{t}", "v"))], [read(), Op::Get(get("{t}"))]] {
        let code = code_of(node, &token, SHARD_BATCH, &shard_batch(None, operations)).await;
        assert_eq!(code, Code::PermissionDenied);
    }
    as_root(&cluster, &["auth disable"]).await;
    assert_eq!(entries_at(node, 0).await, before);
    assert_eq!(run(node, &shard_batch(id, [write()])).await[0].revision, 2, "the id is still unused");
}

/// Leaves all data in tables, and nothing in the caches.
async fn restart_from_tables(cluster: &mut Cluster) {
    cluster.wait_until_converged().await;
    cluster.kvctl("snapshot").await.assert_prints(&[]);
    for id in 1..=3 {
        cluster.kill(id);
    }
    cluster.start_all().await;
}

#[tokio::test]
async fn a_resend_gets_the_stored_answer_and_large_values_stop_a_batch() {
    let mut cluster = Cluster::quick(3).await;
    let node = cluster.node(1);
    let keys = ["{t}0", "{t}1", "{t}2", "{t}3"];
    let values = [0, 1, 2, 3].map(|number| noise(number, 400_000));
    for (key, value) in keys.iter().zip(&values) {
        run(node, &shard_batch(new_id(node).await, [Op::Put(put(key, value))])).await;
    }
    let appends = shard_batch(new_id(node).await, ["a", "b"].map(append));
    let first = run(node, &appends).await;
    assert_eq!(run(cluster.node(2), &appends).await, first);

    restart_from_tables(&mut cluster).await;
    let node = cluster.node(3);
    assert_eq!(run(node, &appends).await, first);
    let reused = node.kv().shard_batch(shard_batch(appends.id, ["a", "c"].map(append))).await;
    assert_refused(reused, Code::FailedPrecondition, Reason::SequenceReused);
    assert_eq!(values_of(run(node, &shard_batch(None, [Op::Get(get("{t}log"))])).await), ["ab"]);

    let reads = shard_batch(None, keys.map(|key| Op::Get(get(key))));
    assert!(values_of(run(node, &reads).await) == values[..2], "two values fit into 1 MiB");
    // Only the leader has loaded the values, but all replicas must stop at the same write.
    let deletes =
        keys.map(|key| v1::DeleteRequest { key: key.into(), return_previous: true, ..<_>::default() });
    let deletes = shard_batch(new_id(node).await, deletes.map(Op::Delete));
    for node in &cluster.nodes {
        assert!(values_of(run(node, &deletes).await) == values[..2], "node {}", node.id);
    }
    assert!(values_of(run(node, &reads).await) == ["", "", &values[2], &values[3]], "the rest did not run");
    cluster.wait_until_converged().await;
}
