//! No permission, no access: calls every method in the descriptors. A new method fails this test unless it is
//! protected, or listed here as open.

use bytes::Bytes;
use distribkv::wire::{DESCRIPTORS, etcdserverpb as etcd, v1, v3electionpb as election, v3lockpb as lock};
use prost::Message as _;
use tonic::{Code, Status};

use super::support::{Stream, add_users, as_root, code_of, token_of};
use crate::processes::{Cluster, Node, get, put};
use crate::shard_batch::shard_batch;

/// The methods that any user may call. An empty Alarm request lists the alarms.
const FOR_USERS: [&str; 12] = [
    "Cluster/ArchiverDetails",
    "Cluster/Archivers",
    "Cluster/Features",
    "Cluster/Members",
    "Cluster/Placement",
    "Cluster/Problems",
    "Cluster/Status",
    "Cluster/Shards",
    "Cluster/Groups",
    "MemberList",
    "Maintenance/Status",
    "Alarm",
];
/// The methods that a user may call who can write any key.
const FOR_WRITERS: [&str; 4] = ["Session/Open", "Session/KeepAlive", "Session/Close", "LeaseGrant"];
/// A lease with a key that only root may use.
const LEASE: i64 = 7;

pub fn paths() -> Vec<String> {
    let set = prost_types::FileDescriptorSet::decode(DESCRIPTORS).expect("the build script encoded it");
    let mut paths = Vec::new();
    for file in &set.file {
        for service in &file.service {
            let prefix = format!("/{}.{}", file.package(), service.name());
            paths.extend(service.method.iter().map(|method| format!("{prefix}/{}", method.name())));
        }
    }
    paths
}

/// A valid request for this key or lease. `None`: the method names neither.
pub fn request_of(path: &str, text: &str, id: i64) -> Option<Vec<u8>> {
    let (key, end) = (Bytes::from(text.to_owned()), Bytes::from(format!("{text}z")));
    let operation = v1::Operation::get(text);
    let range = etcd::RangeRequest { key: key.clone(), ..Default::default() };
    let leader = Some(election::LeaderKey { name: "app/x".into(), key: key.clone(), rev: 1, lease: 1 });
    Some(match (path.starts_with("/distribkv."), path.rsplit('/').next()?) {
        (true, "Get") => get(text).encode_to_vec(),
        (true, "Wait") => v1::WaitRequest { key, timeout_ms: 1, ..Default::default() }.encode_to_vec(),
        (true, "Put") => put(text, "v").encode_to_vec(),
        (true, "Append") => v1::AppendRequest { key, ..Default::default() }.encode_to_vec(),
        (true, "Delete") => v1::DeleteRequest { key, ..Default::default() }.encode_to_vec(),
        (true, "Txn") => v1::TxnRequest { otherwise: vec![operation], ..Default::default() }.encode_to_vec(),
        (true, "Scan") => v1::ScanRequest { start: key, end, ..Default::default() }.encode_to_vec(),
        (true, "Pipeline") => v1::PipelineRequest { tag: 1, operation: Some(operation) }.encode_to_vec(),
        (true, "Batch") => v1::BatchRequest { operations: vec![operation], unordered: false }.encode_to_vec(),
        (true, "ShardBatch") => {
            shard_batch(None, [v1::shard_operation::Operation::Get(get(text))]).encode_to_vec()
        }
        (true, "Exchange") => {
            let request = Some(shard_batch(None, [v1::shard_operation::Operation::Get(get(text))]));
            v1::ExchangeRequest { items: vec![v1::ExchangeItem { request, ..Default::default() }] }
                .encode_to_vec()
        }
        (_, "Range" | "RangeStream") => range.encode_to_vec(),
        (_, "Put") => etcd::PutRequest { key, ..Default::default() }.encode_to_vec(),
        (_, "DeleteRange") => etcd::DeleteRangeRequest { key, ..Default::default() }.encode_to_vec(),
        (_, "Txn") => {
            let op = etcd::RequestOp { request: Some(etcd::request_op::Request::RequestRange(range)) };
            etcd::TxnRequest { failure: vec![op], ..Default::default() }.encode_to_vec()
        }
        (_, "Watch") if path.starts_with("/etcd") => {
            let create = etcd::WatchCreateRequest { key, ..Default::default() };
            etcd::WatchRequest {
                request_union: Some(etcd::watch_request::RequestUnion::CreateRequest(create)),
            }
            .encode_to_vec()
        }
        (_, "LeaseRevoke") => etcd::LeaseRevokeRequest { id }.encode_to_vec(),
        (_, "LeaseKeepAlive") => etcd::LeaseKeepAliveRequest { id }.encode_to_vec(),
        (_, "LeaseTimeToLive") => etcd::LeaseTimeToLiveRequest { id, keys: true }.encode_to_vec(),
        (_, "Lock") => lock::LockRequest { name: end, lease: 0 }.encode_to_vec(),
        (_, "Unlock") => lock::UnlockRequest { key }.encode_to_vec(),
        (_, "Campaign") => election::CampaignRequest { name: key, ..Default::default() }.encode_to_vec(),
        (_, "Proclaim") => election::ProclaimRequest { leader, value: key }.encode_to_vec(),
        (_, "Resign") => election::ResignRequest { leader }.encode_to_vec(),
        (_, "Leader" | "Observe") => election::LeaderRequest { name: key }.encode_to_vec(),
        _ => return None,
    })
}

/// The first result of a call. Some methods report a refusal inside an answer.
pub async fn first_result(node: &Node, token: &str, path: &str, request: Vec<u8>) -> Result<(), Status> {
    let mut stream = Stream::open(node, token, path, request).await?;
    match path {
        "/distribkv.v1.KV/Pipeline" => match stream.next::<v1::PipelineResponse>().await?.outcome {
            Some(v1::pipeline_response::Outcome::Error(error)) => {
                Err(Status::new(error.code.into(), error.message))
            }
            _ => Ok(()),
        },
        "/distribkv.v1.KV/Batch" => {
            match stream.next::<v1::BatchResponse>().await?.outcomes.remove(0).outcome {
                Some(v1::batch_outcome::Outcome::Error(error)) => {
                    Err(Status::new(error.code.into(), error.message))
                }
                _ => Ok(()),
            }
        }
        "/distribkv.v1.KV/Exchange" => {
            match stream.next::<v1::ExchangeResponse>().await?.answers.remove(0).outcome {
                Some(v1::exchange_answer::Outcome::Error(error)) => {
                    Err(Status::new(error.code.into(), error.message))
                }
                _ => Ok(()),
            }
        }
        "/etcdserverpb.Watch/Watch" => {
            let reason = stream.next::<etcd::WatchResponse>().await?.cancel_reason;
            let text = reason.strip_prefix("rpc error: code = PermissionDenied desc = ");
            text.map_or(Ok(()), |text| Err(Status::permission_denied(text)))
        }
        _ => stream.next().await,
    }
}

fn is_denied(result: &Result<(), Status>) -> bool {
    result.as_ref().is_err_and(|status| {
        status.code() == Code::PermissionDenied && status.message().contains("permission denied")
    })
}

async fn attach(node: &Node, token: &str, key: &'static str, lease: i64) -> Code {
    code_of(
        node,
        token,
        "/etcdserverpb.KV/Put",
        &etcd::PutRequest { key: key.into(), lease, ..Default::default() },
    )
    .await
}

#[tokio::test]
async fn no_method_is_served_without_its_permission() {
    let cluster = Cluster::quick(1).await;
    add_users(&cluster).await;
    as_root(&cluster, &["user add guest:guest-secret", "auth enable"]).await;
    let node = cluster.node(1);
    let (root, app, guest) =
        (token_of(node, "root").await, token_of(node, "app").await, token_of(node, "guest").await);
    for (token, key, id) in [(&root, "secret", LEASE), (&app, "app/leased", LEASE + 1)] {
        let grant = etcd::LeaseGrantRequest { ttl: 600, id };
        assert_eq!(code_of(node, token, "/etcdserverpb.Lease/LeaseGrant", &grant).await, Code::Ok);
        assert_eq!(attach(node, token, key, id).await, Code::Ok);
    }
    let paths = paths();
    assert!(paths.len() > 60, "{paths:?}");
    for path in paths.iter().filter(|path| !path.ends_with("/Authenticate")) {
        let call =
            |token| first_result(node, token, path, request_of(path, "secret", LEASE).unwrap_or_default());
        if path.starts_with("/grpc.") || path.ends_with("/AuthStatus") || path.ends_with("/Identify") {
            assert!(call("").await.is_ok(), "{path}");
            continue;
        }
        let anonymous = call("").await.expect_err(path);
        match path.starts_with("/distribkv.") {
            true => assert_eq!(anonymous.code(), Code::Unauthenticated, "{path}"),
            false => assert_eq!(anonymous.message(), "etcdserver: user name is empty", "{path}"),
        }
        assert_eq!(call(&root[1..]).await.expect_err(path).code(), Code::Unauthenticated, "{path}");
        let is_in = |list: &[&str]| list.iter().any(|end| path.ends_with(end));
        assert_eq!(is_denied(&call(&guest).await), !is_in(&FOR_USERS), "{path}");
        assert_eq!(is_denied(&call(&app).await), !is_in(&FOR_USERS) && !is_in(&FOR_WRITERS), "{path}");
        if let Some(own) = request_of(path, "app/key", LEASE + 1) {
            let result =
                first_result(node, &app, path, own).await.map_err(|status| status.message().to_owned());
            assert!(result.is_ok() || result == Err("election: not leader".into()), "{path}: {result:?}");
        }
    }
    assert_eq!(attach(node, &app, "app/key", LEASE).await, Code::PermissionDenied);
    let lock = lock::LockRequest { name: "app/lock".into(), lease: LEASE };
    assert_eq!(code_of(node, &app, "/v3lockpb.Lock/Lock", &lock).await, Code::PermissionDenied);
    let raise = etcd::AlarmRequest { action: 1, member_id: 1, alarm: 1 };
    assert_eq!(code_of(node, &app, "/etcdserverpb.Maintenance/Alarm", &raise).await, Code::PermissionDenied);
    let beyond = v1::ScanRequest { start: "app/".into(), ..Default::default() };
    assert_eq!(code_of(node, &app, "/distribkv.v1.KV/Scan", &beyond).await, Code::PermissionDenied);
}
