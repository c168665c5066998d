//! A session works only for the user who opened it, and its end is reported only after its log has it.

use distribkv::ids::{Index, ShardId};
use distribkv::kv::session_id;
use distribkv::wire::v1;
use prost::Message as _;
use tonic::Code;

use super::support::{Stream, add_users, as_root, code_of, token_of};
use crate::processes::{Cluster, Node};

const OPEN: &str = "/distribkv.v1.Session/Open";
const KEEP_ALIVE: &str = "/distribkv.v1.Session/KeepAlive";
const CLOSE: &str = "/distribkv.v1.Session/Close";
const PUT: &str = "/distribkv.v1.KV/Put";

#[tokio::test]
async fn a_session_works_on_every_node_but_only_for_its_user() {
    let cluster = Cluster::quick(3).await;
    add_users(&cluster).await;
    as_root(&cluster, &["auth enable"]).await;
    let node = cluster.node(1);
    let (owner, other) = (token_of(node, "app").await, token_of(node, "root").await);
    let open = v1::OpenSessionRequest { ttl_ms: 600_000, key: "app/key".into() };
    let mut opened = Stream::open(node, &owner, OPEN, open.encode_to_vec()).await.expect("permitted");
    let v1::OpenSessionResponse { session, shard, .. } = opened.next().await.expect("it opens");
    for guess in (1..10).map(|index| session_id(ShardId(shard), Index(index)).0) {
        let close = v1::CloseSessionRequest { session: guess };
        assert_eq!(code_of(node, &other, CLOSE, &close).await, Code::FailedPrecondition);
    }

    as_root(&cluster, &["user passwd app:app-secret"]).await;
    let node = cluster.node(2);
    let owner = token_of(node, "app").await;
    let id = Some(v1::RequestId { session, sequence: 1, acknowledged: 0 });
    let put = v1::PutRequest { id, key: "app/key".into(), ..Default::default() };
    let keep_alive = v1::KeepAliveRequest { session, acknowledged: 0 };
    for (token, expected) in [(&other, Code::FailedPrecondition), (&owner, Code::Ok)] {
        assert_eq!(code_of(node, token, PUT, &put).await, expected);
        assert_eq!(code_of(node, token, KEEP_ALIVE, &keep_alive).await, expected);
        assert_eq!(code_of(node, token, CLOSE, &v1::CloseSessionRequest { session }).await, expected);
    }
}

async fn open_session(node: &Node, token: &str) -> u64 {
    let open = v1::OpenSessionRequest { ttl_ms: 600_000, key: "app/key".into() };
    let mut opened = Stream::open(node, token, OPEN, open.encode_to_vec()).await.expect("permitted");
    opened.next::<v1::OpenSessionResponse>().await.expect("it opens").session
}

async fn renew(node: &Node, token: &str, session: u64) -> Code {
    code_of(node, token, KEEP_ALIVE, &v1::KeepAliveRequest { session, acknowledged: 0 }).await
}

#[tokio::test]
async fn no_write_is_applied_after_its_session_was_reported_as_ended() {
    let cluster = Cluster::quick(1).await;
    add_users(&cluster).await;
    let node = cluster.node(1);
    for _ in 0..2 {
        let session = open_session(node, "").await;
        as_root(&cluster, &["auth enable"]).await;
        assert_eq!(renew(node, &token_of(node, "app").await, session).await, Code::FailedPrecondition);
        // The old id now reaches the shard, like that of a write which a node has held since the start.
        as_root(&cluster, &["auth disable"]).await;
        let id = Some(v1::RequestId { session, sequence: 1, acknowledged: 0 });
        let put = v1::PutRequest { id, key: "app/key".into(), ..Default::default() };
        assert_eq!(code_of(node, "", PUT, &put).await, Code::FailedPrecondition);
    }
}

#[tokio::test]
async fn a_session_outlasts_a_restart_a_foreign_call_and_the_deletion_of_its_user() {
    let mut cluster = Cluster::quick(1).await;
    add_users(&cluster).await;
    as_root(&cluster, &["auth enable"]).await;
    let owner = token_of(cluster.node(1), "app").await;
    let session = open_session(cluster.node(1), &owner).await;
    as_root(&cluster, &["user delete app", "snapshot"]).await;
    cluster.kill(1);
    cluster.start_all().await;

    let node = cluster.node(1);
    assert_eq!(renew(node, &owner, session).await, Code::Unauthenticated);
    assert_eq!(renew(node, &token_of(node, "root").await, session).await, Code::FailedPrecondition);
    as_root(&cluster, &["user add app:app-secret", "user grant-role app app"]).await;
    assert_eq!(renew(node, &token_of(node, "app").await, session).await, Code::Ok);
}
