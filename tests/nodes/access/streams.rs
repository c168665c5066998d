//! Streams that are open while access control is enabled, or while their permission is revoked.

use distribkv::wire::{etcdserverpb as etcd, v1};
use tonic::Code;

use super::methods::request_of;
use super::support::{Stream, add_users, as_root, code_after, token_of};
use crate::processes::{Cluster, Node};

const PIPELINE: &str = "/distribkv.v1.KV/Pipeline";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const OBSERVE: &str = "/v3electionpb.Election/Observe";
const CAMPAIGN: &str = "/v3electionpb.Election/Campaign";

fn request(path: &str) -> Vec<u8> {
    request_of(path, "app/key", 0).expect("the method names a key")
}

/// Opens a stream and reads its first answer.
async fn open(node: &Node, token: &str, path: &str) -> Stream {
    let mut stream = Stream::open(node, token, path, request(path)).await.expect(path);
    stream.next::<()>().await.expect(path);
    stream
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
    for mut stream in anonymous {
        assert_eq!(
            stream.next::<()>().await.expect_err("it ends").message(),
            "etcdserver: user name is empty"
        );
    }

    let app = token_of(node, "app").await;
    let mut pipeline = open(node, &app, PIPELINE).await;
    let (mut watch, observe) = (open(node, &app, WATCH).await, open(node, &app, OBSERVE).await);
    let (waiting, ()) = tokio::join!(Stream::open(node, &app, CAMPAIGN, request(CAMPAIGN)), async {
        as_root(&cluster, &["role add unrelated"]).await;
        open(node, &app, "/etcdserverpb.KV/Put").await;
        assert_eq!(watch.next::<etcd::WatchResponse>().await.expect("it continues").events.len(), 1);
        assert_eq!(next_operation(&mut pipeline).await, Code::Ok);
        as_root(&cluster, &["role grant-permission app write app/ --prefix"]).await;
    });
    assert_eq!(waiting.err().map(|status| status.code()), Some(Code::PermissionDenied));
    assert_eq!(next_operation(&mut pipeline).await, Code::PermissionDenied);
    open(node, &app, "/etcdserverpb.KV/Put").await;
    for mut stream in [watch, observe] {
        assert_eq!(stream.next::<()>().await.expect_err("it ends").code(), Code::PermissionDenied);
    }
}
