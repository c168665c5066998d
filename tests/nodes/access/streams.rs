//! Streams that are open while access control is enabled, or while their permission is revoked.

use distribkv::wire::{etcdserverpb as etcd, v1};
use tonic::Code;

use super::methods::request_of;
use super::support::{Stream, add_users, as_root, code_after, code_of, token_of};
use crate::processes::{Cluster, Node};

const PIPELINE: &str = "/distribkv.v1.KV/Pipeline";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const OBSERVE: &str = "/v3electionpb.Election/Observe";
const CAMPAIGN: &str = "/v3electionpb.Election/Campaign";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const PUT: &str = "/etcdserverpb.KV/Put";

fn request(path: &str) -> Vec<u8> {
    request_of(path, "app/key", 0).expect("the method names a key")
}

/// Opens a stream and reads its first answer.
async fn open(node: &Node, token: &str, path: &str) -> Stream {
    let mut stream = Stream::open(node, token, path, request(path)).await.expect(path);
    stream.next::<()>().await.expect(path);
    stream
}

/// Clients resume a stream only after UNAVAILABLE.
async fn assert_asks_for_login(mut stream: Stream) {
    let status = stream.next::<()>().await.expect_err("it ends");
    assert!(status.code() == Code::Unavailable && status.message().contains("log in again"), "{status:?}");
}

async fn assert_denied(watch: &mut Stream, id: i64) {
    let response = watch.next::<etcd::WatchResponse>().await.expect("the stream stays open");
    assert_eq!((response.watch_id, response.created, response.canceled), (id, false, true));
    assert!(response.cancel_reason.ends_with("permission denied"), "{response:?}");
}

/// The next response has an event of the first watcher.
async fn assert_event(watch: &mut Stream) {
    let response = watch.next::<etcd::WatchResponse>().await.expect("the stream stays open");
    assert_eq!((response.watch_id, response.events.len()), (0, 1));
}

async fn next_operation(pipeline: &mut Stream) -> Code {
    pipeline.send(request(PIPELINE));
    match pipeline.next::<v1::PipelineResponse>().await.expect("the stream stays open").outcome {
        Some(v1::pipeline_response::Outcome::Error(error)) => error.code.into(),
        _ => Code::Ok,
    }
}

#[tokio::test]
async fn a_maintenance_call_is_checked_again_when_its_request_arrives() {
    let cluster = Cluster::quick(1).await;
    add_users(&cluster).await;
    for (path, expected) in [
        ("/distribkv.v1.Maintenance/Snapshot", Code::Unauthenticated),
        ("/etcdserverpb.Maintenance/Defragment", Code::InvalidArgument),
    ] {
        assert_eq!(code_after(cluster.node(1), path, as_root(&cluster, &["auth enable"])).await, expected);
        as_root(&cluster, &["auth disable"]).await;
    }
}

#[tokio::test]
async fn open_streams_lose_access_with_the_change() {
    let mut cluster = Cluster::new(1, &["--cores", "auto"]);
    cluster.start_all().await;
    add_users(&cluster).await;
    let node = cluster.node(1);
    open(node, "", CAMPAIGN).await;
    let mut pipeline = open(node, "", PIPELINE).await;
    let anonymous = [open(node, "", WATCH).await, open(node, "", OBSERVE).await];
    as_root(&cluster, &["auth enable"]).await;
    assert_eq!(next_operation(&mut pipeline).await, Code::Unauthenticated);
    for stream in anonymous {
        assert_asks_for_login(stream).await;
    }

    let app = token_of(node, "app").await;
    let mut pipeline = open(node, &app, PIPELINE).await;
    let (mut watch, mut observe) = (open(node, &app, WATCH).await, open(node, &app, OBSERVE).await);
    let (waiting, ()) = tokio::join!(Stream::open(node, &app, CAMPAIGN, request(CAMPAIGN)), async {
        as_root(&cluster, &["role add unrelated"]).await;
        open(node, &app, PUT).await;
        assert_eq!(watch.next::<etcd::WatchResponse>().await.expect("it continues").events.len(), 1);
        assert_eq!(next_operation(&mut pipeline).await, Code::Ok);
        as_root(&cluster, &["role grant-permission app write app/ --prefix"]).await;
    });
    assert_eq!(waiting.err().map(|status| status.code()), Some(Code::PermissionDenied));
    assert_eq!(next_operation(&mut pipeline).await, Code::PermissionDenied);
    open(node, &app, PUT).await;
    assert_denied(&mut watch, 0).await;
    assert_eq!(observe.next::<()>().await.expect_err("it ends").code(), Code::PermissionDenied);
}

#[tokio::test]
async fn a_stream_loses_only_what_its_user_loses() {
    let cluster = Cluster::quick(1).await;
    add_users(&cluster).await;
    let extra =
        ["role add extra", "role grant-permission extra readwrite extra", "user grant-role app extra"];
    as_root(&cluster, &extra).await;
    as_root(&cluster, &["auth enable"]).await;
    let node = cluster.node(1);
    let (root, app) = (token_of(node, "root").await, token_of(node, "app").await);
    let write = async |key: &'static str, lease| {
        let put = etcd::PutRequest { key: key.into(), lease, ..Default::default() };
        assert_eq!(code_of(node, &root, PUT, &put).await, Code::Ok);
    };
    for (key, id) in [("extra", 1), ("app/leased", 2)] {
        let grant = etcd::LeaseGrantRequest { ttl: 600, id };
        assert_eq!(code_of(node, &root, "/etcdserverpb.Lease/LeaseGrant", &grant).await, Code::Ok);
        write(key, id).await;
    }
    let mut watch = open(node, &app, WATCH).await;
    watch.send(request_of(WATCH, "extra", 0).expect("the method names a key"));
    assert!(!watch.next::<etcd::WatchResponse>().await.expect("it is created").canceled);
    as_root(&cluster, &["user revoke-role app extra"]).await;
    assert_denied(&mut watch, 1).await;
    write("extra", 1).await;
    write("app/key", 0).await;
    assert_event(&mut watch).await;
    let mut keep_alive = open(node, &app, KEEP_ALIVE).await;
    for id in [2, 1] {
        keep_alive.send(request_of(KEEP_ALIVE, "", id).expect("the method names a lease"));
    }
    assert_eq!(keep_alive.next::<etcd::LeaseKeepAliveResponse>().await.expect("it is permitted").id, 2);
    assert_eq!(keep_alive.next::<()>().await.expect_err("it ends").code(), Code::PermissionDenied);

    // The same password again ends the tokens too.
    open(node, &app, CAMPAIGN).await;
    let streams = [watch, open(node, &app, OBSERVE).await, open(node, &app, KEEP_ALIVE).await];
    as_root(&cluster, &["user passwd app:app-secret"]).await;
    for stream in streams {
        assert_asks_for_login(stream).await;
    }
    let refused = Stream::open(node, &app, WATCH, request(WATCH)).await.err();
    assert_eq!(refused.map(|status| status.code()), Some(Code::Unauthenticated));

    let mut watch = open(node, &token_of(node, "app").await, WATCH).await;
    as_root(&cluster, &["auth disable"]).await;
    write("app/key", 0).await;
    assert_event(&mut watch).await;
    as_root(&cluster, &["auth enable"]).await;
    assert_asks_for_login(watch).await;
}

/// The nodes learn of a change at different times. A client that balances its calls logs in on one node, and
/// resumes on another. It gives up if either has the previous policy.
#[tokio::test]
async fn a_stream_resumes_on_any_node_before_the_change_returns() {
    let cluster = Cluster::quick(3).await;
    add_users(&cluster).await;
    let mut token = String::new();
    for change in ["auth enable", "user passwd app:app-secret", "user passwd app:app-secret"] {
        let resume = async |id: u32, stream| {
            assert_asks_for_login(stream).await;
            let token = token_of(cluster.node(id % 3 + 1), "app").await;
            tokio::join!(
                open(cluster.node(id), &token, WATCH),
                open(cluster.node((id + 1) % 3 + 1), &token, WATCH)
            );
            token
        };
        let watch = async |id| open(cluster.node(id), &token, WATCH).await;
        let ((one, two, three), lines) = (tokio::join!(watch(1), watch(2), watch(3)), [change]);
        token = tokio::join!(resume(1, one), resume(2, two), resume(3, three), as_root(&cluster, &lines)).0;
    }
}
