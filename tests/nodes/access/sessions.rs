//! A session works only for the user who opened it.

use distribkv::ids::{Index, ShardId};
use distribkv::kv::session_id;
use distribkv::wire::v1;
use prost::Message as _;
use tonic::Code;

use super::support::{Stream, add_users, as_root, code_of, token_of};
use crate::processes::Cluster;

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
