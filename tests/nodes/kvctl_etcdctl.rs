//! kvctl for a user of etcdctl: its command lines, and the hints about the two keyspaces.

use crate::processes::kvctl::Kvctl;
use crate::processes::{Cluster, Process, free_port};

#[tokio::test]
async fn the_commands_of_etcdctl_work() {
    let cluster = Cluster::quick(1).await;
    let kvctl = Kvctl(cluster.address(1).into());
    let etcd = |line: &str| kvctl.text(&format!("--keyspace etcd {line}"));
    for line in ["put a/1 old", "put a/1 new --prev-kv", "put a/2 x", "put b y", "put c z"] {
        etcd(line);
    }
    for (theirs, ours) in [
        ("get --prefix a/", "scan --prefix a/"),
        ("get a/ --prefix", "scan --prefix a/"),
        ("get --prefix --keys-only a/ --limit=1", "scan --prefix a/ --keys-only --limit 1"),
        ("get  --prefix -w json", "scan --output json"),
        ("--write-out=json get b", "get b --output json"),
        ("get b -w simple --rev=0", "get b"),
        ("watch a/ --prefix --rev 3 --limit 2", "watch --prefix a/ --revision 3 --limit 2"),
        ("endpoint health", "health"),
    ] {
        assert_eq!(etcd(theirs), etcd(ours), "{theirs}");
    }
    assert_eq!([etcd("get a/1 --rev 2"), etcd("get a/ --prefix --rev=2")], ["old", "a/1\told\n"]);
    assert!(etcd("endpoint status --cluster -w table").starts_with("NODE "));
    assert_eq!([etcd("del a/ --prefix"), etcd("del --prefix b")], ["ok deleted=2\n", "ok deleted=1\n"]);
    assert!(etcd("del c --prev-kv").ends_with("previous=z\n"));
    assert_eq!(etcd("compaction 4"), "ok compacted=4\n");
    for line in ["get a/1", "scan"] {
        kvctl.assert_fails(&format!("--keyspace etcd {line} --rev 2"), 2, "compacted");
    }
}

#[test]
fn a_missing_function_of_etcdctl_names_the_right_command() {
    let kvctl = Kvctl(format!("127.0.0.1:{}", free_port()));
    assert_eq!(kvctl.text("version"), kvctl.text("--version"));
    assert_eq!(kvctl.json("version")["version"], env!("CARGO_PKG_VERSION"));
    for (line, advice) in [
        ("lease grant 60", "`etcdctl lease`"),
        ("put k v --lease=4d", "`etcdctl put --lease`"),
        ("defrag --cluster", "`kvctl compact`"),
        ("endpoint hashkv", "`kvctl status --all`"),
        ("endpoint health --cluster", "`kvctl status`"),
        ("get a b", "`kvctl scan --start KEY --end KEY`"),
        ("del a b", "etcdctl deletes and watches a range"),
        ("watch a b", "etcdctl deletes and watches a range"),
        ("get k --rev 2", "--keyspace etcd"),
        ("get k --prefix --rev 2", "--keyspace etcd"),
        ("get k --keys-only", "--prefix"),
        ("del --prefix", "needs a KEY"),
        ("watch --prefix", "needs a KEY"),
        ("del  --prefix", "would delete every key"),
        ("del a --prefix b", "cannot be used with"),
        ("del --prefix a --prefix b", "cannot be used"),
    ] {
        kvctl.assert_fails(line, 2, advice);
    }
}

#[tokio::test]
async fn a_command_reports_that_its_keys_are_in_the_other_keyspace() {
    let cluster = Cluster::quick(1).await;
    let kvctl = Kvctl(cluster.address(1).into());
    kvctl.text("--keyspace etcd put ordered 1");
    let early = Process::start(kvctl.command("watch --revision 1"));
    early.wait_for_line("ordered").await;
    kvctl.text("put foo bar");
    let named = Process::start(kvctl.command("--keyspace etcd watch --revision 1"));
    named.wait_for_line("ordered").await;
    Process::start(kvctl.command("watch foo")).wait_for_line("writes a native key").await;
    early.wait_for_line("writes a native key").await;

    let errors = |line: &str| {
        String::from_utf8(kvctl.command(line).output().expect("kvctl was built").stderr).expect("text")
    };
    for line in ["get ordered", "del ordered", "del o --prefix", "scan --prefix o", "export --prefix o"] {
        assert!(errors(line).contains("only the etcd keyspace has such a key"), "{line}");
        assert!(!errors(&format!("{line} --keyspace native")).contains("hint"), "{line}");
    }
    assert!(errors("usage f").contains("use --keyspace native"));
    assert_eq!(errors("get order"), "kvctl: no such key: order\n");
    assert_eq!(named.output_lines(), ["2\tput\tordered\t1"]);
}
