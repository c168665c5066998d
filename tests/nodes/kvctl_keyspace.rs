//! kvctl's commands for the ordered keyspace: `--keyspace etcd`, `watch` and `import-etcd`.

use std::process::Command;

use distribkv::client::keyspace::Keyspace;
use distribkv::wire::etcdserverpb::request_op::Request;
use distribkv::wire::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use serde_json::{Value, json};

use crate::keyspace_clerk::{all_keys, connect};
use crate::processes::etcd::wait_until;
use crate::processes::{Cluster, Process, die_with_parent_flag, free_port};

/// Runs kvctl with these endpoints.
struct Kvctl(String);

impl Kvctl {
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvctl"));
        command.args(["--endpoints", &self.0]).args(line.split(' '));
        command
    }

    /// The standard output of a successful command.
    fn text(&self, line: &str) -> String {
        let output = self.command(line).output().expect("kvctl was built");
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).expect("text")
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.text(&format!("--output json {line}"))).expect("one object")
    }

    fn assert_fails(&self, line: &str, code: i32, message: &str) {
        let output = self.command(line).output().expect("kvctl was built");
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(message), "{line}: {output:?}");
    }
}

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

/// A second distribKV stands in for etcd.
#[tokio::test]
async fn import_copies_keys_and_leases() {
    let cluster = Cluster::quick(1).await;
    let (kvctl, address) = (Kvctl(cluster.node(1).address.clone()), format!("127.0.0.1:{}", free_port()));
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvserver"));
    command.args([&die_with_parent_flag(), "--id", "1", "--profile", "dev", "--peers", &address]);
    command.arg("--data-dir").arg(cluster.dir().join("source"));
    let mut server = Process::start(command);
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
