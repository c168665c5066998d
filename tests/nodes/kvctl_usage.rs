//! `kvctl usage`, with and without `--watch`.

use serde_json::{Value, json};
use tokio::io::{self, AsyncReadExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::keyspace_clerk::connect;
use crate::processes::kvctl::Kvctl;
use crate::processes::{Cluster, Process};

const TABLES: &str = r"
SIZE  SHARE  KEYS  PREFIX
67 B  94.4%  3     /registry/
43 B  60.6%  2     /registry/pods/
(2 more; raise --limit to see them)

SIZE  LARGEST KEYS
24 B  /registry/events/a/e
23 B  /registry/pods/a/\xff
";

#[tokio::test]
async fn sizes_are_reported_for_both_keyspaces_and_for_permitted_prefixes() {
    let cluster = Cluster::quick(1).await;
    let kvctl = Kvctl(cluster.node(1).address.clone());
    for name in ["etcd", "native"] {
        for pair in [
            r"/registry/pods/a/\xff 12345",
            "/registry/pods/b/p 12",
            "/registry/events/a/e 1234",
            r"\xff/k 1",
        ] {
            kvctl.text(&format!("--keyspace {name} put --escaped {pair}"));
        }
    }
    assert_eq!(
        kvctl.text("--keyspace native usage --limit 2"),
        format!("native keyspace: 4 keys, 71 B\n{TABLES}")
    );
    let text = kvctl.text("usage --limit 2");
    assert!(text.starts_with("etcd keyspace at revision 5: 4 keys, 71 B\nwith history: "), "{text}");
    assert!(text.ends_with(TABLES), "{text}");
    let binary = json!({"prefix_base64": "/y8=", "keys": 1, "bytes": 4});
    assert_eq!(kvctl.json("usage --depth 1 --limit 0")["prefixes"][1], binary);
    assert_eq!(kvctl.json(r"usage --escaped \xff")["keys"], 1);

    let script = "user add root:pw; user add u:pw; role add r; user grant-role u r
        role grant-permission r read /registry/events/ --prefix; auth enable";
    for line in script.split([';', '\n']) {
        kvctl.text(line.trim());
    }
    kvctl.assert_fails("--user u:pw usage", 2, "name a PREFIX that the user may read");
    assert_eq!(
        kvctl.json("--user u:pw usage /registry/events/"),
        json!({"keyspace": "etcd", "revision": 5, "keys": 1, "bytes": 24, "omitted_prefixes": 0,
               "db_size": null, "db_size_in_use": null,
               "prefixes": [{"prefix": "/registry/events/a/", "keys": 1, "bytes": 24}],
               "largest_keys": [{"key": "/registry/events/a/e", "bytes": 24}]})
    );
}

/// Runs `kvctl usage` through a proxy, with the node as the second endpoint. After the first parts of the
/// answer the proxy awaits `continues`, and closes the connection if the result is false.
async fn interrupted_usage(node: &str, continues: impl Future<Output = bool>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let endpoints = format!("{},{node}", listener.local_addr().expect("it is bound"));
    let mut usage = Process::start(Kvctl(endpoints).command("usage"));
    let proxy = async move {
        let (mut requests, mut to_client) = listener.accept().await?.0.into_split();
        let (mut answers, mut to_node) = TcpStream::connect(node).await?.into_split();
        let answer = async {
            io::copy(&mut (&mut answers).take(3 << 20), &mut to_client).await?;
            if continues.await { io::copy(&mut answers, &mut to_client).await } else { Ok(0) }
        };
        futures_lite::future::or(answer, io::copy(&mut requests, &mut to_node)).await
    };
    let (_, exit) = tokio::join!(proxy, usage.wait_for_exit());
    exit.assert_prints(&[]);
    exit.output
}

#[tokio::test]
async fn a_count_survives_a_compaction_and_starts_again_after_a_failure() {
    let cluster = Cluster::quick(1).await;
    let node = &cluster.node(1).address;
    let keyspace = connect(node);
    for number in 0..48 {
        keyspace.put(format!("k/{number}"), vec![7; 256 << 10]).await.expect("a put");
    }
    let compact = async {
        keyspace.delete("k/9").await.expect("a delete");
        keyspace.compact(50).await.expect("a compaction");
        true
    };
    let text = interrupted_usage(node, compact).await;
    assert!(text.contains("at revision 49: 48 keys"), "{text}");
    let text = interrupted_usage(node, async { false }).await;
    assert!(text.contains("starting again") && text.contains("at revision 50: 47 keys"), "{text}");
}

#[tokio::test]
async fn each_write_is_reported_once_until_no_node_is_left() {
    let mut cluster = Cluster::quick(1).await;
    let kvctl = Kvctl(cluster.node(1).address.clone());
    kvctl.text("--keyspace etcd put a/old/k v");
    assert_eq!(kvctl.json("usage --watch --interval 10ms --count 1")["puts"], 0);
    let mut watch =
        Process::start(kvctl.command("--output json --timeout 1s usage a/ --watch --interval 50ms"));
    watch.wait_for_line("counting writes from revision 3").await;
    for line in ["put a/x/1 v", "put a/x/1 w", "put b/x/1 v", "delete a/x/1", "put a/last v"] {
        kvctl.text(&format!("--keyspace etcd {line}"));
    }
    watch.wait_for_line("a/last").await;
    let reports = watch.output_lines().into_iter().filter_map(|line| serde_json::from_str(&line).ok());
    let reports: Vec<Value> = reports.collect();
    let sum = |path: &str| reports.iter().filter_map(|report| report.pointer(path)?.as_u64()).sum::<u64>();
    assert_eq!(["/puts", "/deletes", "/bytes"].map(sum), [3, 1, 24]);
    assert_eq!(["/prefixes/0/puts", "/prefixes/0/deletes", "/prefixes/0/bytes"].map(sum), [2, 1, 17]);
    cluster.kill(1);
    assert_eq!(watch.wait_for_exit().await.code, Some(3));
}
