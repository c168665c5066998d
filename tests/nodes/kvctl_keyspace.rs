//! kvctl's commands for the etcd keyspace: `--keyspace etcd`, `watch` and `import-etcd`.

use std::fs::File;
use std::io::Read as _;
use std::process::{Command, Stdio};

use distribkv::client::keyspace::{Keyspace, WatchError};
use distribkv::wire::etcdserverpb::request_op::Request;
use distribkv::wire::etcdserverpb::{
    LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
};
use serde_json::{Value, json};

use crate::keyspace_clerk::{all_keys, connect};
use crate::processes::etcd::leader;
use crate::processes::kvctl::Kvctl;
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, KVSERVER, Process, SHARDS, WAIT_MAX, die_with_parent_flag, free_port};

#[tokio::test]
async fn both_keyspaces_have_the_same_output_and_exit_status() {
    let mut cluster = Cluster::new(1, &["--shards", "1"]);
    cluster.start_all().await;
    let kvctl = Kvctl(cluster.node(1).address.clone());
    assert_eq!(kvctl.text("put native 1"), kvctl.text("--keyspace etcd put ordered 1"));
    kvctl.assert_fails("--keyspace etcd get native", 1, "no such key");
    let script = r"put a/1 x; put a/1 y --previous; put a/1 z --if-mod-revision 2
        get a/1; get a/1 --stale; get b
        --output json put a/1 z --if-mod-revision 0; --output json put a/1 z --if-mod-revision 4
        put --escaped a/\xff \t --if-mod-revision 0; put b 1; scan --prefix a/; scan --limit 2 --keys-only
        scan --start a/2 --end c; scan --escaped --end \x00; --output json delete b --if-mod-revision 1
        --output json delete b --previous; delete b; delete --prefix a/; delete --prefix=; scan --end c";
    for line in script.split([';', '\n']).map(str::trim) {
        let run =
            |name| kvctl.command(&format!("--keyspace {name} {line}")).output().expect("kvctl was built");
        assert_eq!(run("etcd"), run("native"), "{line}");
    }
    kvctl.assert_fails("--keyspace etcd put  value", 2, "key is not provided");
    kvctl.assert_fails("--keyspace etcd append a b", 2, "only with --keyspace native");
    kvctl.assert_fails("--keyspace native watch", 2, "only with --keyspace etcd");
    cluster.kill(1);
    // The kernel closes the sockets of an io_uring some time after its process has ended.
    wait_until("the port is closed", async || std::net::TcpStream::connect(&kvctl.0).is_err()).await;
    kvctl.assert_fails("--keyspace etcd --timeout 1s put a b", 3, "not executed");
}

#[tokio::test]
async fn an_empty_read_names_the_only_keyspace_with_keys() {
    let cluster = Cluster::quick(1).await;
    let kvctl = Kvctl(cluster.node(1).address.clone());
    let run = |keyspace: &str, line: &str, code| {
        let output = kvctl.command(line).env("KVCTL_KEYSPACE", keyspace).output().expect("kvctl was built");
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        String::from_utf8(output.stderr).expect("text")
    };
    assert_eq!(run("native", "scan", 0), "");
    for (used, empty) in [("etcd", "native"), ("native", "etcd")] {
        run(used, "put k v", 0);
        for (line, code) in [("get none", 1), ("scan --prefix none", 0), ("usage none", 0)] {
            assert!(run(empty, line, code).contains(&format!("use --keyspace {used}")), "{line}");
            assert!(!run(used, line, code).contains("hint"), "{line}");
        }
        run(used, "delete k", 0);
    }
    run("etcd", "put k v", 0);
    assert!(run("etcd", "append k v", 2).contains("works only with --keyspace native"));
    run("etcd", "append k v --keyspace native", 0);
    assert_eq!(run("native", "get none", 1), "kvctl: no such key: none\n");
}

#[tokio::test]
async fn the_etcd_keyspace_is_counted_and_named_like_a_shard() {
    let mut cluster = Cluster::quick(3).await;
    let kvctl = Kvctl(cluster.node(1).address.clone());
    for line in ["put a 1", "--keyspace etcd put b 2", "--keyspace etcd put c 3", "role add r"] {
        kvctl.text(line);
    }
    // For at least one of these transfers, the leader is not the endpoint.
    for node in [2, 3] {
        assert_eq!(kvctl.text(&format!("transfer etcd {node}")), format!("ok shard=etcd leader={node}\n"));
        wait_until("the target leads", async || observe(leader(&cluster).await, |it| *it == node)).await;
    }
    assert_ne!(kvctl.json("transfer etcd")["leader"], 3);
    kvctl.assert_fails("transfer etcd 9", 2, "bad leader transferee");
    cluster.wait_until_converged().await;
    assert!(kvctl.text("health shard/etcd").ends_with(" SERVING\n"));
    let table = kvctl.text("status");
    let keys = table.lines().filter_map(|line| line.split_whitespace().nth(7));
    assert_eq!(Vec::from_iter(keys), ["KEYS", "3", "3", "3"]);
    kvctl.text("snapshot 0 etcd");
    let nodes = kvctl.text("--output json status");
    let first: Value = serde_json::from_str(nodes.lines().next().expect("a node")).expect("an object");
    assert!(first["keys"] == 3 && first["groups"]["etcd"]["snapshot_index"].as_u64() > Some(0), "{first}");

    cluster.kill(1);
    for (name, id) in [("etcd", SHARDS), ("system", SHARDS + 1)] {
        assert_eq!(cluster.dump_group(1, name).await.output, cluster.dump_group(1, id).await.output);
    }
    let survivor = cluster.node(1).data_dir.clone();
    cluster.restore_node(1, &survivor, &[]).await.assert_prints(&["8 shards, 3 keys"]);
}

#[tokio::test]
async fn watch_prints_events_as_they_come() {
    let mut cluster = Cluster::quick(1).await;
    let kvctl = Kvctl(cluster.node(1).address.clone());
    kvctl.text("--keyspace etcd put a/1 x");
    let mut watch = Process::start(kvctl.command("--timeout 2s watch --prefix a/ --revision 1 --previous"));
    watch.wait_for_line("put").await;
    kvctl.text("--keyspace etcd put b y");
    kvctl.text("--keyspace etcd delete a/1");
    watch.wait_for_line("delete").await;
    assert_eq!(watch.output_lines(), ["2\tput\ta/1\tx", "4\tdelete\ta/1\tprevious=x"]);
    assert_eq!(
        kvctl.json("watch --revision 3 --limit 1"),
        json!({"event": "put", "revision": 3, "key": "b", "value": "y", "create_revision": 3,
               "mod_revision": 3, "version": 1, "lease": null, "previous": null})
    );
    connect(&kvctl.0).compact(4).await.expect("a compaction");
    kvctl.assert_fails("watch b --revision 3", 1, "before revision 4 is compacted");
    cluster.kill(1);
    let exit = watch.wait_for_exit().await;
    assert!(exit.code == Some(3) && exit.output.contains("cannot watch from revision 5"), "{exit:?}");
}

/// All keys with their values and leases.
async fn contents(keyspace: &Keyspace) -> Vec<PutRequest> {
    let kvs = keyspace.range(all_keys()).await.expect("a range").kvs.into_iter();
    kvs.map(|kv| PutRequest { key: kv.key, value: kv.value, lease: kv.lease, ..Default::default() }).collect()
}

/// Starts a second distribKV, which stands in for etcd. Returns it with its address.
fn start_source(cluster: &Cluster) -> (Process, String) {
    let address = format!("127.0.0.1:{}", free_port());
    let mut command = Command::new(KVSERVER);
    command.args([&die_with_parent_flag(), "--id", "1", "--profile", "dev", "--peers", &address]);
    command.arg("--data-dir").arg(cluster.dir().join("source"));
    (Process::start(command), address)
}

#[tokio::test]
async fn import_copies_keys_and_leases() {
    let cluster = Cluster::quick(1).await;
    let (kvctl, (mut server, address)) = (Kvctl(cluster.node(1).address.clone()), start_source(&cluster));
    let (source, target) = (connect(&address), connect(&kvctl.0));
    let lease = source.grant(600).await.expect("a lease").id;
    let without_keys = source.grant(700).await.expect("a lease").id;
    for batch in 0..4 {
        let puts = (0..100).map(|number| {
            let (key, lease) = (vec![batch * 85, number].into(), if number == 7 { lease } else { 0 });
            let put = PutRequest { key, value: vec![number; 9].into(), lease, ..Default::default() };
            RequestOp { request: Some(Request::RequestPut(put)) }
        });
        source.txn(TxnRequest { success: puts.collect(), ..Default::default() }).await.expect("a txn");
    }
    // The largest value that etcd accepts.
    source.put("s", vec![1; 1_572_839]).await.expect("a put");

    let import = format!("import-etcd {address}");
    let summary = kvctl.json(&import);
    assert_eq!(json!([summary["keys"], summary["leases"], summary["source_revision"]]), json!([401, 2, 6]));
    assert!(contents(&target).await == contents(&source).await);
    assert_eq!(target.renew(without_keys).await, Ok(700));
    assert_eq!(kvctl.json(r"--keyspace etcd get --escaped \x00\x07")["lease"], format!("{lease:x}"));

    source.put("s", "new").await.expect("a put");
    kvctl.assert_fails(&import, 2, "the target has 401 keys");
    assert!(kvctl.text(&format!("{import} --overwrite")).starts_with("ok keys=401 "));
    assert!(contents(&target).await == contents(&source).await);
    server.kill();
    kvctl.assert_fails(&format!("{import} --overwrite --timeout 1s"), 3, "cannot read the source");
}

#[tokio::test]
async fn import_continues_above_the_source_and_is_compacted_there() {
    let mut cluster = Cluster::quick(3).await;
    let (kvctl, (_server, address)) = (Kvctl(cluster.node(1).address.clone()), start_source(&cluster));
    let (source, target) = (connect(&address), connect(&kvctl.0));
    for number in 0..20 {
        source.put("k", [number]).await.expect("a put");
    }
    // A client of the source has moved to the target before the import.
    let resumed = WatchCreateRequest { key: "k".into(), start_revision: 22, ..Default::default() };
    let mut early = target.watch(resumed).await.expect("a watch");
    let revision = kvctl.json(&format!("import-etcd {address}"))["revision"].as_i64().expect("a number");
    assert!(revision > 21 + (1 << 32), "the source is at revision 21, the target at {revision}");
    assert!(revision < 1 << 40, "a restore of an earlier backup would continue below {revision}");
    let ended = tokio::time::timeout(WAIT_MAX, early.next()).await.expect("the watcher is cancelled");
    assert!(matches!(ended, Err(WatchError::Compacted { .. })), "{ended:?}");

    // The revision survives in the log of one node, and in the table of another.
    kvctl.text("snapshot");
    (1..=2).for_each(|id| cluster.kill(id));
    cluster.start_all().await;
    for node in &cluster.nodes {
        let keyspace = connect(&node.address);
        let found = keyspace.get("k").await.expect("a range");
        assert_eq!(found.header.map(|header| header.revision), Some(revision));
        assert!(found.kvs[0].mod_revision > 1 << 32, "{found:?}");
        let older = keyspace.range(RangeRequest { revision: revision - 1, ..all_keys() }).await;
        assert!(older.is_err_and(|error| error.to_string().contains("compacted")));
    }
    kvctl.assert_fails("watch k --revision 22", 1, &format!("before revision {revision} is compacted"));
    assert_eq!(target.advance_revision(5).await, Ok(revision), "a revision never goes back");
    assert!(target.advance_revision(i64::MAX).await.is_err());
    cluster.wait_until_converged().await;
}

#[tokio::test]
async fn import_does_not_drop_access_control_silently() {
    let cluster = Cluster::quick(1).await;
    let (kvctl, (_server, address)) = (Kvctl(cluster.node(1).address.clone()), start_source(&cluster));
    let protect = |kvctl: &Kvctl| {
        let role = ["role add r", "role grant-permission r readwrite  --prefix", "user grant-role mover r"];
        for line in ["user add root:pw", "user add mover:pw"].into_iter().chain(role).chain(["auth enable"]) {
            kvctl.text(line);
        }
    };
    connect(&address).put("secret", "v").await.expect("a put");
    protect(&Kvctl(address.clone()));
    let import = |user| format!("import-etcd {address} --overwrite --source-user {user}:pw");
    for user in ["root", "mover"] {
        kvctl.assert_fails(&import(user), 2, "the source has access control and the target has none");
    }
    assert_eq!(kvctl.text("--keyspace etcd scan"), "");
    kvctl.assert_fails(&(import("mover") + " --allow-public"), 0, "importing");
    protect(&kvctl);
    kvctl.assert_fails(&(import("mover") + " --user mover:pw"), 0, "users and roles are not copied");
}

#[tokio::test]
async fn a_scan_that_ends_early_reports_incomplete_output() {
    let mut cluster = Cluster::quick(1).await;
    let (kvctl, keyspace) = (Kvctl(cluster.node(1).address.clone()), connect(&cluster.node(1).address));
    // The first page exceeds a pipe, so kvctl waits for the reader before it requests the second.
    for number in 0..40 {
        keyspace.put(format!("k{number}"), vec![b'v'; 50_000]).await.expect("a put");
    }
    let scan = || {
        let mut command = kvctl.command("--keyspace etcd --timeout 2s scan");
        let mut child =
            command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("kvctl was built");
        child.stdout.as_mut().expect("a pipe").read_exact(&mut [0]).expect("the first page");
        child
    };
    let assert_incomplete = |child: std::process::Child, reason: &str| {
        let output = child.wait_with_output().expect("kvctl ends");
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(text.contains("the output is incomplete") && text.contains(reason), "{text}");
        assert_eq!(output.status.code(), Some(3), "{text}");
    };
    let (overtaken, abandoned) = (scan(), scan());
    let revision = keyspace.put("later", "").await.expect("a put").header.expect("a header").revision;
    keyspace.compact(revision).await.expect("a compaction");
    assert_incomplete(overtaken, "compacted after 32 keys");
    cluster.kill(1);
    assert_incomplete(abandoned, "failed after 32 keys");
}

#[test]
fn an_empty_key_is_not_watched() {
    Kvctl(format!("127.0.0.1:{}", free_port())).assert_fails("--timeout 1s watch ", 2, "the key is empty");
}

#[tokio::test]
async fn a_negative_lease_is_printed_as_etcdctl_accepts_it() {
    let mut cluster = Cluster::quick(1).await;
    let (kvctl, keyspace) = (Kvctl(cluster.node(1).address.clone()), connect(&cluster.node(1).address));
    for (lease, text) in [(-77, "-4d"), (i64::MIN, "-8000000000000000")] {
        keyspace.grant_with(LeaseGrantRequest { id: lease, ttl: 600 }).await.expect("a lease");
        keyspace.put_with(PutRequest { key: "k".into(), lease, ..Default::default() }).await.expect("a put");
        assert_eq!(kvctl.json("--keyspace etcd get k")["lease"], text);
    }
    cluster.kill(1);
    cluster.dump_group(1, SHARDS).await.assert_prints(&["grant lease=-00000000000004d "]);
}

#[tokio::test]
async fn an_unwritable_standard_error_does_not_change_the_exit_status() {
    let mut cluster = Cluster::quick(1).await;
    let (kvctl, (_server, address)) = (Kvctl(cluster.node(1).address.clone()), start_source(&cluster));
    let full = || File::options().write(true).open("/dev/full").expect("Linux has it");
    let code = |command: &mut Command| command.stderr(full()).output().expect("it was built").status.code();
    for (line, expected) in [("get none", 1), ("backup -", 0), (&format!("import-etcd {address}"), 0)] {
        assert_eq!(code(&mut kvctl.command(line)), Some(expected), "{line}");
    }
    let (missing, dir) = (cluster.dir().join("missing"), cluster.node(1).data_dir.clone());
    for tool in [env!("CARGO_BIN_EXE_grpc-test-client"), env!("CARGO_BIN_EXE_grpc-test-server")] {
        let mut command = Command::new(tool);
        assert_eq!(code(command.arg("--cert").arg(&missing).arg("--key").arg(&missing)), Some(1), "{tool}");
    }
    cluster.kill(1);
    let mut dump = Command::new(KVSERVER);
    let output = dump.args(["dump", "--data-dir"]).arg(dir).stdout(full()).output().expect("it was built");
    assert!(String::from_utf8_lossy(&output.stderr).starts_with("kvserver: output: "), "{output:?}");
    assert_eq!(code(&mut dump), Some(1));
}
