//! The permissions for leases: races between users, lists, and the cost of the checks.

use std::cell::Cell;
use std::time::Duration;

use distribkv::wire::{etcdserverpb as pb, v3electionpb as election, v3lockpb as lock};
use prost::Message as _;
use tokio::task::JoinSet;
use tonic::{Code, Request};

use super::support::{Stream, add_users, as_root, code_of, token_of};
use crate::processes::etcd::{kv, leases, put, put_op, txn_of};
use crate::processes::{Cluster, Node};

const PUT: &str = "/etcdserverpb.KV/Put";
const REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";

/// One node, on which `app` may use the keys under `app/`, and `web` those under `web/`.
async fn two_users() -> Cluster {
    let cluster = Cluster::quick(1).await;
    add_users(&cluster).await;
    as_root(&cluster, &["user add web:web-secret", "role add web", "user grant-role web web"]).await;
    as_root(&cluster, &["role grant-permission web readwrite web/ --prefix", "auth enable"]).await;
    cluster
}

fn with_token<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().expect("a token is ASCII"));
    request
}

async fn grant(node: &Node, token: &str, id: i64, ttl: i64) {
    let granted = leases(node).lease_grant(with_token(token, pb::LeaseGrantRequest { ttl, id })).await;
    granted.expect("the id is free");
}

fn leased(key: &str, lease: i64) -> pb::PutRequest {
    pb::PutRequest { lease, ..put(key, "") }
}

/// Uses a lease in one of five ways, with a key under `web/` if it needs one.
async fn use_lease(node: &Node, token: &str, way: i64, lease: i64) -> Code {
    let key = format!("web/{lease}");
    match way {
        0 => code_of(node, token, REVOKE, &pb::LeaseRevokeRequest { id: lease }).await,
        1 => code_of(node, token, PUT, &leased(&key, lease)).await,
        2 => {
            let nested = txn_of(vec![put_op(leased(&key, lease))], 1);
            code_of(node, token, "/etcdserverpb.KV/Txn", &nested).await
        }
        3 => {
            code_of(node, token, "/v3lockpb.Lock/Lock", &lock::LockRequest { name: key.into(), lease }).await
        }
        _ => {
            let campaign = election::CampaignRequest { name: key.into(), lease, ..Default::default() };
            code_of(node, token, "/v3electionpb.Election/Campaign", &campaign).await
        }
    }
}

#[tokio::test]
async fn only_one_of_two_users_wins_the_race_for_an_empty_lease() {
    let cluster = two_users().await;
    let node = cluster.node(1);
    let (app, web) = (token_of(node, "app").await, token_of(node, "web").await);
    let mut wrong = Vec::new();
    for lease in 1..=50 {
        grant(node, &app, lease, 600).await;
        let (way, request) = (lease % 5, leased(&format!("app/{lease}"), lease));
        match tokio::join!(code_of(node, &app, PUT, &request), use_lease(node, &web, way, lease)) {
            (Code::Ok, Code::PermissionDenied) => {}
            (Code::NotFound, Code::Ok) if way == 0 => {}
            (Code::PermissionDenied, Code::Ok) if way > 0 => {}
            codes => wrong.push((way, codes)),
        }
    }
    assert_eq!(wrong, []);
}

#[tokio::test]
async fn listing_leases_needs_the_permission_to_read_their_keys() {
    let cluster = two_users().await;
    let node = cluster.node(1);
    let (app, web) = (token_of(node, "app").await, token_of(node, "web").await);
    let list = async |token: &str| {
        let listed = leases(node).lease_leases(with_token(token, pb::LeaseLeasesRequest {})).await;
        let ids = |list: pb::LeaseLeasesResponse| list.leases.iter().map(|it| it.id).collect::<Vec<_>>();
        listed.map(|list| ids(list.into_inner())).map_err(|status| status.message().to_owned())
    };
    grant(node, &app, -1, 600).await;
    grant(node, &app, 2, 600).await;
    assert_eq!(list(&web).await, Ok(vec![-1, 2]));
    assert_eq!(code_of(node, &app, PUT, &leased("app/key", 2)).await, Code::Ok);
    assert_eq!(list(&app).await, Ok(vec![-1, 2]));
    as_root(&cluster, &["role grant-permission web write app/ --prefix"]).await;
    assert_eq!(list(&web).await, Err("etcdserver: permission denied".into()));
    as_root(&cluster, &["role grant-permission web read app/key"]).await;
    assert_eq!(list(&web).await, Ok(vec![-1, 2]));
}

/// `LEASE_KEYS=100000` gives the long form.
#[tokio::test]
async fn puts_to_a_large_lease_do_not_delay_renewals() {
    let cluster = two_users().await;
    let node = cluster.node(1);
    let (app, web) = (token_of(node, "app").await, token_of(node, "web").await);
    let keys: usize = std::env::var("LEASE_KEYS").map_or(16_000, |keys| keys.parse().expect("a number"));
    grant(node, &app, 1, 600).await;
    for first in (0..keys).step_by(4000) {
        let puts = (first..first + 4000).map(|number| put_op(leased(&format!("app/{number}"), 1)));
        kv(node).txn(with_token(&app, txn_of(puts.collect(), 64))).await.expect("the keys are permitted");
    }
    grant(node, &web, 2, 4).await;
    assert_eq!(code_of(node, &web, PUT, &leased("web/key", 2)).await, Code::Ok);

    let (client, mut puts, is_done) = (kv(node), JoinSet::new(), Cell::new(false));
    for number in 0..600 {
        let (mut client, request) = (client.clone(), with_token(&app, leased(&format!("app/x{number}"), 1)));
        puts.spawn(async move { client.put(request).await.is_ok() });
    }
    let writing = async {
        let failed = puts.join_all().await.into_iter().filter(|is_ok| !is_ok).count();
        is_done.set(true);
        failed
    };
    let renewing = async {
        while !is_done.get() {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let request = pb::LeaseKeepAliveRequest { id: 2 }.encode_to_vec();
            let stream = Stream::open(node, &web, "/etcdserverpb.Lease/LeaseKeepAlive", request).await;
            let renewed = stream.expect("the stream opens").next::<pb::LeaseKeepAliveResponse>().await;
            assert_eq!(renewed.expect("the renewal is answered").ttl, 4, "the lease has expired");
        }
    };
    assert_eq!(tokio::join!(writing, renewing).0, 0, "failed Puts");
}
