//! The Clerk's client of the etcd keyspace, against real processes.

use std::time::Duration;

use distribkv::client::keyspace::{KeyRange, Keyspace, LeaseLost, WatchError, Watcher};
use distribkv::client::{Clerk, Error};
use distribkv::wire::etcdserverpb::{PutRequest, RangeRequest, WatchCreateRequest};
use distribkv::wire::mvccpb::Event;
use tokio::time::timeout;

use crate::processes::{Cluster, WAIT_MAX};

pub fn connect(endpoints: &str) -> Keyspace {
    Clerk::connect([endpoints]).expect("valid endpoints").with_timeout(WAIT_MAX).keyspace()
}

pub fn all_keys() -> RangeRequest {
    let KeyRange { key, range_end } = KeyRange::of_prefix(b"");
    RangeRequest { key, range_end, ..Default::default() }
}

/// Writes a key at least once, and returns the last revision.
async fn put(keyspace: &Keyspace, key: &str) -> i64 {
    for _ in 0..10 {
        match keyspace.put(key, "value").await {
            Err(Error::CheckOutcome { .. }) => {}
            result => return result.expect("a put").header.expect("a header").revision,
        }
    }
    panic!("no put of {key} is answered");
}

async fn next(watcher: &mut Watcher) -> Result<Vec<Event>, WatchError> {
    timeout(WAIT_MAX, watcher.next()).await.expect("the watcher gets an answer")
}

#[tokio::test]
async fn a_watcher_gets_every_revision_once_while_each_node_is_killed() {
    let mut cluster = Cluster::quick(3).await;
    let writer = connect(&cluster.addresses().join(","));
    // It has to discover the other nodes.
    let mut watcher = connect(&cluster.node(1).address).watch_prefix(b"k").await.expect("a watch");
    let (mut revisions, mut newest) = (Vec::new(), 0);
    for id in 1..=3 {
        for number in 0..10 {
            // The first node dies before the watcher has received any event.
            if number == (id - 1) * 4 {
                cluster.kill(id);
            }
            newest = put(&writer, &format!("k{number}")).await;
        }
        while revisions.last() < Some(&newest) {
            let events = next(&mut watcher).await.expect("events");
            revisions.extend(events.into_iter().map(|event| event.kv.expect("a key").mod_revision));
        }
        cluster.start_all().await;
    }
    assert_eq!(revisions, (2..=newest).collect::<Vec<_>>());
}

#[tokio::test]
async fn compaction_ends_old_scans_and_watches_but_not_an_idle_watcher() {
    let mut cluster = Cluster::quick(1).await;
    let keyspace = connect(&cluster.node(1).address);
    let mut idle = keyspace.watch_prefix(b"idle").await.expect("a watch");
    for number in 10..60 {
        put(&keyspace, &format!("k{number}")).await;
    }
    let (mut pages, mut overtaken) = (keyspace.scan(all_keys()), keyspace.scan(all_keys()));
    let mut kvs = pages.next().await.expect("a page").expect("keys");
    overtaken.next().await.expect("a page");
    assert_eq!(keyspace.delete("k59").await.expect("a delete").deleted, 1);
    while let Some(page) = pages.next().await.expect("a page") {
        kvs.extend(page);
    }
    assert_eq!((kvs.len(), pages.revision()), (50, 51), "the scan does not see the deletion");

    let progress = async {
        while idle.next_revision() <= 52 {
            timeout(Duration::from_millis(20), idle.next()).await.expect_err("no event");
        }
    };
    timeout(WAIT_MAX, progress).await.expect("the idle watcher advances");
    keyspace.compact(52).await.expect("a compaction");
    assert!(matches!(overtaken.next().await, Err(Error::ChangeRequest { .. })));
    let old = WatchCreateRequest { key: "k10".into(), start_revision: 2, ..Default::default() };
    let mut old = keyspace.watch(old).await.expect("a watch");
    assert_eq!(next(&mut old).await, Err(WatchError::Compacted { revision: 52 }));

    cluster.kill(1);
    cluster.start_all().await;
    put(&keyspace, "idle").await;
    assert_eq!(next(&mut idle).await.expect("events")[0].kv.as_ref().expect("a key").key, "idle");
}

#[tokio::test]
async fn a_renewed_lease_outlives_its_ttl_and_its_loss_is_reported() {
    let mut cluster = Cluster::quick(1).await;
    let keyspace = connect(&cluster.node(1).address);
    let mut watcher = keyspace.watch_prefix(b"").await.expect("a watch");
    let grant = async |ttl| keyspace.grant(ttl).await.expect("a lease").id;
    let (kept, revoked, abandoned) = (grant(3).await, grant(3).await, grant(4).await);
    let mut renewals = keyspace.keep_alive(kept).await.expect("a renewal");
    let mut futile = keyspace.keep_alive(revoked).await.expect("a renewal");
    drop(keyspace.keep_alive(abandoned).await.expect("a renewal"));
    for (key, lease) in [("kept", kept), ("abandoned", abandoned)] {
        keyspace.put_with(PutRequest { key: key.into(), lease, ..Default::default() }).await.expect("a put");
        next(&mut watcher).await.expect("its event");
    }
    keyspace.revoke(revoked).await.expect("a revoke");
    assert_eq!(timeout(WAIT_MAX, futile.lost()).await, Ok(LeaseLost::NotFound));

    let expiry = next(&mut watcher).await.expect("events");
    assert_eq!(expiry[0].kv.as_ref().expect("a key").key, "abandoned");
    assert_eq!(keyspace.leases().await, Ok(vec![kept]));
    assert_eq!(keyspace.time_to_live(abandoned).await, Ok(None));
    cluster.kill(1);
    assert!(matches!(timeout(WAIT_MAX, renewals.lost()).await, Ok(LeaseLost::NotRenewed(_))));
}
