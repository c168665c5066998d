//! `kvctl put --ttl`, `ttl`, `increment`, and times in the files of `txn`.

use serde_json::json;

use super::support::{HOUR, Lifetime, SHORT, ttl_of};
use crate::clerk_calls::connect;
use crate::processes::kvctl::Kvctl;
use crate::processes::{Cluster, free_port};

#[tokio::test]
async fn a_lock_is_taken_renewed_and_lost() {
    let cluster = Cluster::quick(1).await;
    let (kvctl, clerk) = (Kvctl(cluster.address(1).into()), &connect(&cluster, None));
    let [first, renewed] = [HOUR, 48 * HOUR].map(Lifetime::start);
    assert_eq!(kvctl.text("put lock me --ttl 1h --if-mod-revision 0"), "ok revision=2 version=1\n");
    kvctl.assert_fails("put lock you --ttl 1s --if-mod-revision 0", 1, "lock is at mod revision 2");
    kvctl.assert_fails("ttl lock --remove --if-mod-revision 7", 1, "lock is gone or not at mod revision 7");
    first.assert_kept(clerk, "lock").await;
    let line = kvctl.text(r"ttl --stale --escaped \x6cock");
    assert!(line.starts_with("ttl=3") && line.ends_with("s mod_revision=2\n"), "{line}");
    assert_eq!(kvctl.text("ttl lock 2d --if-mod-revision 2"), "ok\n");
    renewed.assert_kept(clerk, "lock").await;
    assert_eq!(kvctl.json("ttl lock")["ttl_ms"].as_u64().map(|ms| ms.div_ceil(3_600_000)), Some(48));
    assert_eq!(
        kvctl.json("ttl lock --remove --if-mod-revision 2"),
        json!({"succeeded": true, "revision": 4})
    );
    assert_eq!(kvctl.text("ttl lock"), "ttl=none mod_revision=2\n");
    let object =
        json!({"key": "lock", "create_revision": 2, "mod_revision": 2, "version": 1, "ttl_ms": null});
    assert_eq!(kvctl.json("ttl lock"), object);

    let last = Lifetime::start(SHORT);
    assert!(kvctl.text("put lock you --previous --ttl 300ms").ends_with("previous=me\n"));
    last.wait_for_end(clerk, "lock").await;
    for line in ["get lock", "ttl lock", "ttl lock 5", "ttl lock --remove"] {
        kvctl.assert_fails(line, 1, "no such key: lock");
    }

    let txn = json!({
        "conditions": [{"key": "{t}a", "version": 0}],
        "then": [{"put": {"key": "{t}a", "value": ""}},
                 {"put": {"key": "{t}b", "value": "", "ttl_ms": 3_600_000}}],
        "otherwise": [{"put": {"key": "{t}c", "value": "", "ttl_ms": 172_800_000}}],
    });
    std::fs::write(cluster.dir().join("txn"), txn.to_string()).expect("the test directory is writable");
    for (code, branch) in [(0, "then"), (1, "otherwise")] {
        cluster.kvctl("txn txn").await.observe(code, branch).expect(branch);
    }
    assert_eq!(ttl_of(clerk, "{t}a").await, None);
    first.assert_kept(clerk, "{t}b").await;
    renewed.assert_kept(clerk, "{t}c").await;
}

#[tokio::test]
async fn increment_prints_the_sum_or_the_cause() {
    let cluster = Cluster::quick(1).await;
    let (kvctl, lifetime) = (Kvctl(cluster.address(1).into()), Lifetime::start(HOUR));
    assert_eq!(kvctl.text("increment n -5 --ttl 1h"), "ok revision=2 version=1 value=-5\n");
    assert_eq!(kvctl.json("increment n"), json!({"revision": 3, "version": 2, "value": "-4"}));
    assert_eq!(kvctl.json("increment n +14")["value"], "10");
    assert_eq!(kvctl.json("increment -- -n -9223372036854775808")["value"], i64::MIN.to_string());
    lifetime.assert_kept(&connect(&cluster, None), "n").await;
    kvctl.assert_fails("increment n 9223372036854775807", 2, "to n would overflow");
    kvctl.text("append n x");
    kvctl.assert_fails("increment n", 2, "the value of n is not a decimal 64-bit integer");
    kvctl.assert_fails(&format!("increment {}", "k".repeat(5000)), 2, "the request was refused");
    assert_eq!(kvctl.text("get n"), "10x");
}

#[test]
fn invalid_command_lines_are_refused_without_a_cluster() {
    let kvctl = Kvctl(format!("127.0.0.1:{}", free_port()));
    for (line, cause) in [
        ("put k v --ttl 0", "from 1ms to 100 years"),
        ("put k v --ttl -5s", "not a duration"),
        ("put k v --ttl 5s --keyspace etcd", "--keyspace native"),
        ("increment k 1.5", "invalid value"),
        ("increment k --ttl 40000d", "from 1ms to 100 years"),
        ("increment k --keyspace etcd", "--keyspace native"),
        ("ttl k -1", "not a duration"),
        ("ttl k 5s --remove", "cannot be used with"),
        ("ttl k 5s --stale", "cannot be used with"),
        ("ttl k --if-mod-revision 2", "TIME|--remove"),
        ("ttl k --keyspace shop", "--keyspace native"),
    ] {
        kvctl.assert_fails(line, 2, cause);
    }
}
