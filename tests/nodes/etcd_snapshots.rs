//! Snapshots in etcd's format: `Maintenance/Snapshot`, and `kvserver restore`.
//!
//! etcd 3.7.4 wrote the fixture. It is at revision 9 and compacted at 4, and has access control. The user
//! `alice` may read `app/`. `tests/clients/replacement` gives the files of distribKV to a real etcd.

use std::fs;
use std::path::Path;
use std::process::Command;

use distribkv::wire::etcdserverpb as pb;
use tonic::{Code, Request};

use crate::processes::etcd::{assert_fails, get, kv, leases, maintenance, prefix, put};
use crate::processes::stored::noise;
use crate::processes::tools::fixture;
use crate::processes::wait::wait_until;
use crate::processes::{Cluster, KVSERVER, Node, Process};

async fn log_in(node: &Node, name: &str, password: &str) -> Result<String, tonic::Status> {
    let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
    let answer = pb::auth_client::AuthClient::new(node.channel()).authenticate(request).await;
    Ok(answer?.into_inner().token)
}

fn with<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().expect("a header value"));
    request
}

async fn save(node: &Node, token: &str, file: &Path) {
    let stream = maintenance(node).snapshot(with(token, pb::SnapshotRequest {})).await;
    let (mut stream, mut bytes, mut lengths) = (stream.expect("it is served").into_inner(), vec![], vec![]);
    while let Some(part) = stream.message().await.expect("the stream ends well") {
        bytes.extend_from_slice(&part.blob);
        lengths.push(bytes.len() + part.remaining_bytes as usize);
    }
    assert!(lengths.iter().all(|length| *length == bytes.len()), "{lengths:?}");
    fs::write(file, bytes).expect("the test directory is writable");
}

async fn restore(cluster: &mut Cluster, file: &Path, summary: &str) {
    for id in 1..=cluster.nodes.len() as u32 {
        if cluster.node(id).process.is_some() {
            cluster.kill(id);
        }
        cluster.restore_node(id, file, &[]).await.assert_prints(&[summary]);
    }
    cluster.start_all().await;
}

/// Checks the content of the fixture, and returns its newest revision.
async fn check_fixture(node: &Node) -> i64 {
    let (mut kv, alice) = (kv(node), log_in(node, "alice", "alicepw").await.expect("the hash is verified"));
    assert_eq!(log_in(node, "alice", "other").await.expect_err("it is wrong").code(), Code::InvalidArgument);
    let found = kv.range(with(&alice, prefix("app/"))).await.expect("it is allowed").into_inner();
    let keys = found
        .kvs
        .iter()
        .map(|kv| (&kv.key[..], &kv.value[..], kv.create_revision, kv.mod_revision, kv.version, kv.lease));
    assert!(
        keys.eq([(&b"app/a"[..], &b"2"[..], 2, 4, 2, 0), (b"app/leased", b"4", 7, 7, 1, 7)]),
        "{found:?}"
    );
    assert_fails(kv.range(with(&alice, get("other"))).await, Code::PermissionDenied, "permission denied");
    let past = kv.range(with(&alice, pb::RangeRequest { revision: 8, ..get("app/later") })).await;
    assert_fails(past, Code::OutOfRange, "mvcc: required revision has been compacted");
    let request = with(&alice, pb::LeaseTimeToLiveRequest { id: 7, keys: true });
    let lease = leases(node).lease_time_to_live(request).await.expect("it is allowed").into_inner();
    assert_eq!((lease.granted_ttl, lease.keys), (3600, vec!["app/leased".into()]));
    found.header.expect("a header").revision
}

#[tokio::test]
async fn keys_leases_and_users_of_etcd_survive_a_restore_and_a_second_snapshot() {
    let (mut cluster, summary) = (Cluster::new(2, &[]), "3 keys and 1 leases of revision");
    let file = cluster.backup_file();
    // A restore writes its history beside the file.
    fs::copy(fixture("etcd-snapshot"), &file).expect("the test directory is writable");
    restore(&mut cluster, &file, summary).await;
    let first = check_fixture(cluster.node(1)).await;
    let alice = log_in(cluster.node(2), "alice", "alicepw").await.expect("the hash is verified");
    let refused = maintenance(cluster.node(2)).snapshot(with(&alice, pb::SnapshotRequest {})).await;
    assert_fails(refused, Code::PermissionDenied, "permission denied");
    let root = log_in(cluster.node(2), "root", "rootpw").await.expect("the hash is verified");
    save(cluster.node(2), &root, &file).await;
    restore(&mut cluster, &file, summary).await;
    assert!(check_fixture(cluster.node(2)).await > first && first > 9);
    let root = log_in(cluster.node(1), "root", "rootpw").await.expect("the hash is verified");
    let revoke = with(&root, pb::LeaseRevokeRequest { id: 7 });
    leases(cluster.node(1)).lease_revoke(revoke).await.expect("the lease exists");
    let found = kv(cluster.node(1)).range(with(&root, prefix("app/"))).await.expect("it is allowed");
    assert_eq!(found.into_inner().count, 1);
}

#[tokio::test]
async fn a_survivor_saves_more_than_a_memtable_of_keys() {
    let mut cluster = Cluster::new(2, &[]);
    cluster.start_all().await;
    for number in (0..80).rev() {
        let request = put(&format!("k/{:02}", number % 70), noise(number, 1 << 20));
        kv(cluster.node(1)).put(request).await.expect("it is served");
    }
    let before = kv(cluster.node(1)).range(prefix("k/")).await.expect("it is served").into_inner();
    cluster.kill(2);
    let lacks_leader = async || crate::processes::etcd::status(cluster.node(1)).await.leader == 0;
    wait_until("the quorum is lost", lacks_leader).await;
    let file = cluster.backup_file();
    save(cluster.node(1), "", &file).await;
    restore(&mut cluster, &file, "70 keys").await;
    let after = kv(cluster.node(2)).range(prefix("k/")).await.expect("it is served").into_inner();
    assert!(after.kvs == before.kvs);
    cluster.kill(1);
    assert_eq!(cluster.verify(1).code, Some(0));
}

#[tokio::test]
async fn a_slow_snapshot_outlasts_automatic_compactions() {
    let mut cluster = Cluster::new(1, &["--auto-compaction-retention", "1s"]);
    cluster.start_all().await;
    let mut kv = kv(cluster.node(1));
    for number in 0..30 {
        kv.put(put(&format!("k/{number}"), noise(number, 1 << 20))).await.expect("it is served");
    }
    let stream = maintenance(cluster.node(1)).snapshot(pb::SnapshotRequest {}).await;
    let mut stream = stream.expect("it is served").into_inner();
    while stream.message().await.expect("the revision stays readable").is_some() {
        kv.put(put("k/29", "later")).await.expect("it is served");
        tokio::time::sleep(std::time::Duration::from_millis(30)).await;
    }
    let past = kv.range(pb::RangeRequest { revision: 31, ..get("k/0") }).await;
    assert_fails(past, Code::OutOfRange, "mvcc: required revision has been compacted");
}

#[tokio::test]
async fn a_directory_of_one_member_warns_of_a_longer_initial_cluster() {
    let (mut cluster, url) = (Cluster::new(1, &[]), "http://127.0.0.1:1");
    let file = cluster.backup_file();
    fs::copy(fixture("etcd-snapshot"), &file).expect("the test directory is writable");
    cluster.restore_node(1, &file, &[]).await.assert_prints(&["1 of 1"]);
    let mut command = Command::new(KVSERVER);
    command.arg(format!("--initial-cluster=default=http://{},b={url}", cluster.node(1).address));
    command.arg("--data-dir").arg(&cluster.node(1).data_dir);
    command.args(["--listen-client-urls=http://127.0.0.1:0", "--listen-peer-urls=http://127.0.0.1:0"]);
    command.arg("--profile=dev").arg(crate::processes::die_with_parent_flag());
    let process = Process::start(command);
    assert!(process.wait_for_line("ignoring --initial-cluster").await.ends_with(&cluster.node(1).address));
    process.wait_for_line("kvserver ready: node 1 of 1").await;
}

#[tokio::test]
async fn a_damaged_file_is_refused_and_leaves_nothing() {
    let (mut cluster, whole) = (Cluster::new(1, &[]), fs::read(fixture("etcd-snapshot")).expect("it exists"));
    let (file, mut flipped, database) = (cluster.backup_file(), whole.clone(), &whole[..whole.len() - 32]);
    flipped[10_000] ^= 1;
    for (bytes, cause) in
        [(&whole[..9000], "truncated"), (&flipped, "SHA-256"), (database, "--skip-hash-check")]
    {
        fs::write(&file, bytes).expect("the test directory is writable");
        cluster.restore_node(1, &file, &[]).await.assert_error(17, &[cause, "Nothing was restored"]);
        assert!(!cluster.node(1).data_dir.exists(), "{cause}");
    }
    cluster.restore_node(1, &file, &["--skip-hash-check"]).await.assert_prints(&["3 keys"]);
}

#[tokio::test]
async fn a_snapshot_has_the_deletes_of_its_revision_and_a_storage_version() {
    let mut cluster = Cluster::quick(1).await;
    let (file, mut client) = (cluster.backup_file(), kv(cluster.node(1)));
    let has = |part: &[u8]| fs::read(&file).expect("it exists").windows(part.len()).any(|it| it == part);
    let tombstone = |revision: i64, sub: u64, message: &[u8]| {
        [&revision.to_be_bytes()[..], b"_", &sub.to_be_bytes(), b"t", message].concat()
    };
    for key in ["a", "b", "c"] {
        client.put(put(key, "v")).await.expect("it is served");
    }
    let delete = pb::DeleteRangeRequest { key: "b".into(), range_end: "d".into(), prev_kv: false };
    client.delete_range(delete).await.expect("it is served");
    save(cluster.node(1), "", &file).await;
    assert!(has(&tombstone(5, 0, b"\x0a\x01b")) && has(&tombstone(5, 1, b"\x0a\x01c")));
    assert!(has(b"storageVersion3.6.0"));

    restore(&mut cluster, &file, "1 keys and 0 leases of revision 5").await;
    let header = kv(cluster.node(1)).range(get("a")).await.expect("it is served").into_inner().header;
    save(cluster.node(1), "", &file).await;
    assert!(has(&tombstone(header.expect("a header").revision, 0, b"")), "a revision without a change");
}
