//! The Watch service of real processes: options, many watchers, stalled clients and failures of nodes.

use std::collections::BTreeSet;

use distribkv::wire::etcdserverpb as pb;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status, Streaming};

use crate::processes::etcd::{self, assert_fails, prefix, put};
use crate::processes::{Cluster, Node, WAIT_MAX};

struct Watch {
    requests: mpsc::UnboundedSender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl Watch {
    async fn open(channel: Channel, requires_leader: bool) -> Self {
        let (requests, mut receiver) = mpsc::unbounded_channel();
        let mut request =
            Request::new(futures_lite::stream::poll_fn(move |context| receiver.poll_recv(context)));
        if requires_leader {
            request.metadata_mut().insert("hasleader", "true".parse().expect("ASCII"));
        }
        let responses = WatchClient::new(channel).watch(request).await.expect("the stream opens");
        Self { requests, responses: responses.into_inner() }
    }

    /// A stream with one watcher.
    async fn of(channel: Channel, create: pb::WatchCreateRequest) -> Self {
        let mut watch = Self::open(channel, false).await;
        assert!(watch.ask(RequestUnion::CreateRequest(create)).await.created);
        watch
    }

    fn send(&self, request: RequestUnion) {
        self.requests.send(pb::WatchRequest { request_union: Some(request) }).expect("the stream is open");
    }

    async fn ask(&mut self, request: RequestUnion) -> pb::WatchResponse {
        self.send(request);
        self.next().await
    }

    async fn try_next(&mut self) -> Result<pb::WatchResponse, Status> {
        let next =
            tokio::time::timeout(WAIT_MAX, self.responses.message()).await.expect("a response in time");
        next.map(|response| response.expect("a watch never ends with OK"))
    }

    async fn next(&mut self) -> pb::WatchResponse {
        self.try_next().await.expect("the stream continues")
    }

    /// The revisions of the events, until `last` has arrived.
    async fn until(&mut self, last: i64) -> Vec<i64> {
        let mut all = Vec::new();
        while all.last() < Some(&last) {
            all.extend(revisions(&self.next().await));
        }
        all
    }
}

const PROGRESS: RequestUnion = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});

fn from(start_revision: i64, keys: &str) -> pb::WatchCreateRequest {
    let pb::RangeRequest { key, range_end, .. } = prefix(keys);
    pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() }
}

fn revisions(response: &pb::WatchResponse) -> Vec<i64> {
    response.events.iter().flat_map(|event| &event.kv).map(|kv| kv.mod_revision).collect()
}

async fn write(node: &Node, key: &str, bytes: usize) -> i64 {
    let written = etcd::kv(node).put(put(key, vec![7; bytes])).await.expect("the Put succeeds");
    written.into_inner().header.expect("a header").revision
}

#[tokio::test]
async fn options_of_watchers_take_effect() {
    let mut cluster = Cluster::new(1, &["--watch-progress-notify-interval", "100ms"]);
    cluster.start_all().await;
    let node = cluster.node(1);
    for key in ["k1", "k2", "k3"] {
        write(node, key, 600_000).await;
    }
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    etcd::kv(node).delete_range(delete).await.expect("the keys are deleted");

    let deletes = pb::WatchCreateRequest { filters: vec![0], prev_kv: true, watch_id: 7, ..from(1, "k") };
    let mut watch = Watch::of(node.channel(), deletes.clone()).await;
    let whole = watch.ask(PROGRESS).await;
    assert_eq!((whole.watch_id, whole.fragment, revisions(&whole)), (7, false, vec![5; 3]));
    assert_eq!(whole.events[2].prev_kv.as_ref().map(|kv| kv.value.len()), Some(600_000));
    let progress = watch.next().await;
    assert_eq!((progress.watch_id, progress.header.map(|header| header.revision)), (-1, Some(5)));
    let duplicate = watch.ask(RequestUnion::CreateRequest(deletes.clone())).await;
    assert!(duplicate.created && duplicate.canceled && duplicate.cancel_reason.contains("duplicate"));
    // More requests without a response than the queue holds.
    for watch_id in (7..3000).rev() {
        watch.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
    }
    assert!(watch.next().await.canceled);

    let in_parts = pb::WatchCreateRequest { fragment: true, progress_notify: true, ..deletes };
    let mut watch = Watch::of(node.channel(), in_parts).await;
    // The watcher outlives the end of the requests.
    watch.requests = mpsc::unbounded_channel().0;
    for (fragment, events) in [(true, 1), (true, 1), (false, 1), (false, 0)] {
        let response = watch.next().await;
        assert_eq!((response.watch_id, response.fragment, response.events.len()), (7, fragment, events));
    }
    cluster.terminate(1).await;
    let mut end = watch.try_next().await;
    while end.is_ok() {
        end = watch.try_next().await;
    }
    assert_fails(end, Code::Unavailable, "server stopped");
}

#[tokio::test]
async fn ten_thousand_watchers_get_their_events() {
    let cluster = Cluster::quick(1).await;
    let node = cluster.node(1);
    let mut watches = Vec::new();
    for stream in 0..10 {
        let mut watch = Watch::open(node.channel(), false).await;
        for number in stream * 1000..(stream + 1) * 1000 {
            let create = pb::WatchCreateRequest { key: format!("k{number:04}").into(), ..from(0, "k") };
            watch.send(RequestUnion::CreateRequest(create));
        }
        for id in 0..1000 {
            let response = watch.next().await;
            assert_eq!((response.watch_id, response.created), (id, true));
        }
        watches.push(watch);
    }
    let (some, all) = (write(node, "k4499", 10).await, write(node, "k9999", 10).await);
    for (watch, stream) in watches.iter_mut().zip(0..) {
        let mut events = BTreeSet::new();
        let mut response = watch.ask(PROGRESS).await;
        while response.watch_id != -1 {
            assert!(
                revisions(&response).iter().all(|revision| events.insert((response.watch_id, *revision)))
            );
            response = watch.next().await;
        }
        let first = (0..1000).filter(|id| stream * 1000 + id < 4500).map(|id| (id, some));
        assert_eq!(events, first.chain((0..1000).map(|id| (id, all))).collect());
    }
}

#[tokio::test]
async fn a_stalled_client_delays_no_other_and_then_gets_every_event_or_the_compacted_revision() {
    let cluster = Cluster::quick(1).await;
    let node = cluster.node(1);
    let endpoint = Endpoint::from_shared(format!("http://{}", node.address)).expect("host and port");
    let channel = endpoint.initial_stream_window_size(256 << 10).connect_lazy();
    let mut resumed = Watch::of(channel.clone(), from(0, "k")).await;
    let mut overtaken = Watch::of(channel.clone(), from(0, "k")).await;
    let mut reading = Watch::of(channel, from(0, "k")).await;
    // More than the window and the cache hold together.
    for number in 0..40 {
        let revision = write(node, &format!("k{number}"), 1 << 20).await;
        assert_eq!(reading.until(revision).await, [revision]);
    }
    assert_eq!(resumed.until(41).await, Vec::from_iter(2..=41));
    let compaction = pb::CompactionRequest { revision: 41, physical: false };
    etcd::kv(node).compact(compaction).await.expect("the history is compacted");
    assert_eq!(overtaken.until(2).await, [2]);
    let end = overtaken.next().await;
    assert_eq!((end.canceled, end.compact_revision), (true, 41));
    write(node, "k", 1).await;
    assert_eq!((reading.until(42).await, resumed.until(42).await), (vec![42], vec![42]));
}

#[tokio::test]
async fn watchers_continue_and_resume_when_the_leader_is_killed() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.start_all().await;
    let leader = etcd::leader(&cluster).await;
    let (follower, third) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    write(cluster.node(leader), "k", 1).await;
    let mut staying = Watch::of(cluster.node(follower).channel(), from(0, "k")).await;
    let mut moving = Watch::of(cluster.node(leader).channel(), from(0, "k")).await;
    for _ in 3..=20 {
        write(cluster.node(follower), "k", 1).await;
    }
    cluster.kill(leader);
    let mut seen = Vec::new();
    while let Ok(response) = moving.try_next().await {
        seen.extend(revisions(&response));
    }
    let successor = etcd::leader(&cluster).await;
    for _ in 21..=30 {
        write(cluster.node(successor), "k", 1).await;
    }
    let next = seen.last().map_or(3, |last| last + 1);
    seen.extend(Watch::of(cluster.node(third).channel(), from(next, "k")).await.until(30).await);
    assert_eq!(seen, Vec::from_iter(3..=30));
    assert_eq!(staying.until(30).await, seen);

    let mut demanding = Watch::open(cluster.node(follower).channel(), true).await;
    cluster.kill(third);
    assert_fails(demanding.try_next().await, Code::Unavailable, "no leader");
    assert_eq!(staying.ask(PROGRESS).await.header.map(|header| header.revision), Some(30));
}

#[tokio::test]
async fn a_quiet_watcher_outlasts_a_large_delete_and_its_compaction() {
    // The delete exceeds the event window, and causes a flush.
    let mut cluster = Cluster::with_small_files(1, "snapshot_bytes_max = 1048576\n", &[]);
    cluster.start_all().await;
    let (node, mut kv) = (cluster.node(1), etcd::kv(cluster.node(1)));
    for first in (0..5000).step_by(250) {
        let puts = (first..first + 250).map(|number| etcd::put_op(put(&format!("k/{number}"), [7; 4096])));
        kv.txn(etcd::txn_of(puts.collect(), 50)).await.expect("it is served");
    }
    write(node, "quiet", 3).await;
    let create = pb::WatchCreateRequest { prev_kv: true, ..from(0, "quiet") };
    let mut watch = Watch::of(node.channel(), create).await;
    kv.delete_range(etcd::delete_prefix("k/")).await.expect("it is served");
    let revision = write(node, "other", 1).await;
    kv.compact(pb::CompactionRequest { revision, physical: false }).await.expect("it is served");
    let last = write(node, "quiet", 1).await;
    let response = watch.next().await;
    assert_eq!(revisions(&response), [last], "{response:?}");
    assert_eq!(response.events[0].prev_kv.as_ref().map(|kv| kv.value.len()), Some(3));
}
