//! How a connection selects its keyspace, and how a node reports the state of each one.

use std::io::Read as _;
use std::net::{Shutdown, TcpListener};
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use distribkv::http2::frame::PREFACE;
use distribkv_base::keyspace::{PREAMBLE_MAGIC, preamble};
use serde_json::json;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::secure_cluster::{Client, DOMAIN, keyspace_port};
use crate::processes::skip::works_or_skip;
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, Process, web};

const NAME: &str = r#"{"key": 'name'}"#;

/// Creates `red` and `blue`. Like `etcd`, each stores its own name.
async fn red_and_blue(cluster: &Cluster) -> (Client, Client) {
    let (red, blue) = (cluster.create("red").await, cluster.create("blue").await);
    for (client, name) in [(&cluster.root(1), "etcd"), (&red, "red"), (&blue, "blue")] {
        client.ask("Put", &json!({"key": "name", "value": name}).to_string()).await;
    }
    (red, blue)
}

/// The keyspace that a client reaches through the gateway.
fn reached(client: &Client) -> String {
    let answer = client.post("/v3/kv/range", NAME).remove(0);
    let value = answer["kvs"][0]["value"].as_str().unwrap_or_else(|| panic!("{client:?}: {answer}"));
    String::from_utf8(BASE64_STANDARD.decode(value).expect("base64")).expect("a name")
}

/// All that a node answers to these bytes and the start of HTTP/2.
fn answer_to(client: &Client, bytes: &[u8]) -> Vec<u8> {
    let (mut stream, mut answer) =
        (client.send(&[bytes, PREFACE].concat()).expect("a handshake"), Vec::new());
    // The node may reset the connection.
    let _ = stream.sock.shutdown(Shutdown::Write);
    let _ = stream.read_to_end(&mut answer);
    answer
}

/// The host and the port of each member.
fn client_urls(client: &Client) -> Vec<(String, u16)> {
    let (answer, mut urls) =
        (client.post("/v3/cluster/member/list", r#"{"linearizable": true}"#), Vec::new());
    for member in answer[0]["members"].as_array().expect("members") {
        let url =
            member["clientURLs"][0].as_str().and_then(|it| it.strip_prefix("https://")?.split_once(':'));
        let (host, port) = url.unwrap_or_else(|| panic!("no URL: {member}"));
        assert!(member["peerURLs"].is_null(), "{member}");
        urls.push((host.to_owned(), port.parse().expect("a port")));
    }
    urls
}

#[tokio::test]
async fn the_port_selects_first_then_the_server_name_and_nothing_falls_back() {
    let cluster = Cluster::secure(1).await;
    let (main, (red, _)) = (cluster.root(1), red_and_blue(&cluster).await);
    for (client, name) in [(&main, "etcd"), (&red, "red")] {
        for same in [client.clone(), client.naming(name), main.naming(name)] {
            assert_eq!(reached(&same), name);
            assert_eq!(same.ask("Range", NAME).await["kvs"][0]["value"], name);
        }
    }
    for (host, name) in [("BLUE.Keyspaces.test", "blue"), (DOMAIN, "etcd"), ("otherkeyspaces.test", "etcd")] {
        assert_eq!(reached(&main.with_server_name(host)), name, "{host}");
        assert_eq!(reached(&red.with_server_name(host)), "red", "{host}");
    }
    for client in [red.clone(), main.naming("red")] {
        assert_eq!(answer_to(&client, &preamble("red")).first(), Some(&0));
        for other in ["blue", "etcd", "green", ""] {
            assert!(
                answer_to(&client, &preamble(other)).ends_with(b"belongs to another keyspace"),
                "{other}"
            );
        }
    }
    for (name, reason) in [("green", "no keyspace green"), ("system", "no keyspace"), ("r_d", "invalid name")]
    {
        let (code, text) = main.naming(name).http("POST", "/v3/kv/put", r#"{"key":"YQ=="}"#).expect(name);
        assert!(code == 400 && text.contains(reason), "{name}: {code} {text}");
        assert!(String::from_utf8_lossy(&answer_to(&main, &preamble(name))).contains(reason), "{name}");
    }
    assert!(main.naming("green").call("Put", NAME).await[0]["code"].is_number());
    for seed in 0..100 {
        let bytes = damaged_preamble(seed);
        let answer = answer_to(&main, &bytes);
        // An acceptance starts with 0, and so does the first frame of HTTP/2.
        assert_ne!(answer.first(), Some(&0), "seed {seed}: {bytes:?} gets {answer:?}");
    }
    assert_eq!(main.ask("Range", NAME).await["header"]["revision"], 2);
}

#[tokio::test]
async fn json_for_another_host_does_not_run_on_a_shared_connection() {
    if !works_or_skip("curl --http2 --version") {
        return;
    }
    let cluster = Cluster::secure(1).await;
    let (main, red) = (cluster.root(1).port, cluster.create("red").await.port);
    for (server_name, port, host, code) in [
        ("red.keyspaces.test", main, "red.node-1.keyspaces.test", 200),
        ("red.keyspaces.test", main, "proxy.test", 200),
        ("red.keyspaces.test", main, "etcd.keyspaces.test", 421),
        (DOMAIN, main, "RED.keyspaces.test", 421),
        (DOMAIN, main, "green.keyspaces.test", 421),
        (DOMAIN, red, "green.keyspaces.test", 200),
        ("127.0.0.1", main, "red.keyspaces.test", 421),
        ("127.0.0.1", main, "proxy.keyspaces.test", 200),
    ] {
        let mut curl = Command::new("curl");
        curl.args("-sSi --http2 --noproxy * --cacert ca.crt --cert root.crt --key root.key".split(' '));
        curl.args(["--connect-to", "::127.0.0.1:", "-H", &format!("Host: {host}:{port}")]);
        curl.args(["-d", r#"{"key":"YQ=="}"#, &format!("https://{server_name}:{port}/v3/kv/put")]);
        curl.current_dir(cluster.dir());
        let output = Process::run(curl).await.output;
        assert!(output.contains(&format!("HTTP/2 {code}")), "{host} on {server_name}:{port}: {output}");
    }
}

fn damaged_preamble(seed: u64) -> Vec<u8> {
    let random = |index: u8| xxh3_64_with_seed(&[index], seed) as u8;
    let mut bytes = preamble("red");
    let at = usize::from(random(0)) % bytes.len();
    match seed % 3 {
        0 => bytes[at] ^= random(1).max(1),
        1 => bytes.truncate(at.max(1)),
        _ => bytes = PREAMBLE_MAGIC.iter().copied().chain((0..=255).map(random)).collect(),
    }
    bytes
}

#[tokio::test]
async fn ports_are_listed_moved_and_bound_again() {
    let mut cluster = Cluster::secure(3).await;
    let (red, blue) = red_and_blue(&cluster).await;
    let urls_from = |port: u16| [0, 1, 2].map(|offset| ("127.0.0.1".to_owned(), port + offset));
    wait_until("all offsets are published", async || {
        observe(client_urls(&red), |it| *it == urls_from(red.port))
    })
    .await;
    let by_name = client_urls(&cluster.root(2).naming("blue"));
    assert_eq!(by_name, [1, 2, 3].map(|id| (format!("blue.node-{id}.{DOMAIN}"), cluster.root(id).port)));
    assert_eq!(reached(&cluster.root(1).with_server_name(&by_name[0].0)), "blue");

    let (freed, red) = (red.clone(), red.on_port(keyspace_port()));
    cluster.kvctl(&format!("keyspace update red --port {}", red.port)).await.assert_prints(&[]);
    assert_moved(&freed, &red, "red").await;
    assert_eq!(client_urls(&red), urls_from(red.port));
    cluster.kvctl(&format!("keyspace update blue --port {}", freed.port)).await.assert_prints(&[]);
    assert_moved(&blue, &freed, "blue").await;

    cluster.kill(3);
    let (third, red_of_third) = (cluster.root(3), red.on_port(red.port + 2));
    red_of_third.wait_for("/version", 0, "refused").await;
    let occupant = TcpListener::bind(("127.0.0.1", red_of_third.port)).expect("the port is free");
    cluster.start(3);
    let line = cluster.node(3).process().wait_for_line("keyspace has no port").await;
    assert!(line.contains(&format!("{} is in use", red_of_third.port)), "{line}");
    third.wait_for("/metrics/keyspaces", 200, "port_failed{keyspace=\"red\"} 1").await;
    third.wait_for("/readyz?exclude=keyspace_ports", 200, "ok").await;
    third.wait_for("/readyz", 503, "[-]keyspace_ports failed").await;
    for client in [third.naming("red"), freed.on_port(freed.port + 2)] {
        client.wait_for("/readyz", 200, "ok").await;
    }
    assert!(web::sum(&third.get("/metrics").1, "keyspace_unavailable") >= 1.0);
    drop(occupant);
    third.wait_for("/metrics/keyspaces", 200, "port_failed{keyspace=\"red\"} 0").await;
    third.wait_for("/readyz", 200, "ok").await;
    assert_eq!(reached(&red_of_third), "red");

    cluster.kill(2);
    cluster.kill(3);
    cluster.root(1).wait_for("/metrics/keyspaces", 200, "has_leader{keyspace=\"red\"} 0").await;
    assert_eq!(["/livez", "/readyz", "/health"].map(|path| red.get(path).0), [200, 503, 503]);
}

#[tokio::test]
async fn a_port_that_no_node_can_bind_fails_the_status_but_leaves_the_nodes_in_service() {
    let mut cluster = Cluster::secure(2).await;
    let (red, mut occupants) = (cluster.create("red").await, Vec::new());
    for (id, port) in [(1, red.port), (2, red.port + 1)] {
        cluster.kill(id);
        red.on_port(port).wait_for("/version", 0, "refused").await;
        occupants.push(TcpListener::bind(("127.0.0.1", port)).expect("the port is free"));
        cluster.start(id);
    }
    for node in [cluster.root(1), cluster.root(2)] {
        node.wait_for("/readyz/keyspace_ports", 503, "not bound: 1").await;
        node.wait_for("/readyz?verbose", 200, "[!]keyspace_ports ignored").await;
        node.naming("red").wait_for("/readyz", 200, "ok").await;
    }
    wait_until("the status fails for the port", async || cluster.kvctl("status").await.observe(1, "port"))
        .await;
    drop(occupants);
    wait_until("the status is good", async || cluster.kvctl("status").await.observe(0, "")).await;
}

async fn assert_moved(from: &Client, to: &Client, name: &str) {
    for offset in 0..3 {
        from.on_port(from.port + offset).wait_for("/version", 0, "refused").await;
        let moved = to.on_port(to.port + offset);
        moved.wait_for("/readyz", 200, "ok").await;
        assert_eq!(reached(&moved), name);
    }
}

#[tokio::test]
async fn each_keyspace_has_its_own_probes_and_series() {
    let cluster = Cluster::secure(1).await;
    let main = cluster.root(1);
    let of_etcd = || {
        // All keyspaces share `etcd_debugging_auth_revision`.
        let prefixes = [
            "etcd_mvcc_",
            "etcd_debugging_mvcc_",
            "etcd_debugging_lease_",
            "etcd_debugging_server_",
            "etcd_server_has_leader",
            "etcd_server_is_leader",
        ];
        let is_of_etcd = |line: &&str| prefixes.iter().any(|prefix| line.starts_with(prefix));
        main.get("/metrics").1.lines().filter(is_of_etcd).map(str::to_owned).collect::<Vec<_>>()
    };
    main.wait_for("/metrics", 200, "\netcd_server_is_leader 1").await;
    let before = of_etcd();
    assert!(before.len() > 5, "{before:?}");
    let (red, blue) = (cluster.create("red").await, cluster.create("blue").await);
    let mut watch = red.open("Watch", r#"{"create_request": {"key": 'a'}}"#).await.expect("open");
    watch.next::<()>().await.expect("the watcher is created");
    for (method, request) in [
        ("LeaseGrant", r#"{"ID": 7, "TTL": 600}"#),
        ("Put", r#"{"key": 'a'}"#),
        ("Put", r#"{"key": 'b'}"#),
        ("DeleteRange", r#"{"key": 'b'}"#),
        ("Compact", r#"{"revision": 2}"#),
        ("Alarm", r#"{"action": "ACTIVATE", "memberID": 1, "alarm": "NOSPACE"}"#),
    ] {
        red.ask(method, request).await;
    }
    assert_eq!([&red, &blue, &main].map(|client| client.get("/health").0), [503, 200, 200]);
    main.wait_for("/metrics/keyspaces", 200, "alarm{keyspace=\"red\"} 1").await;
    let scrape = main.get("/metrics/keyspaces").1;
    for (series, expected) in [
        ("has_leader", [1, 1]),
        ("current_revision", [4, 1]),
        ("live_keys", [1, 0]),
        ("live_leases", [1, 0]),
        ("watchers", [1, 0]),
        ("alarm", [1, 0]),
        ("calls_total", [7, 0]),
    ] {
        let value_of = |name| web::sum(&scrape, &format!("distribkv_keyspace_{series} {name}")) as u64;
        assert_eq!(["red", "blue"].map(value_of), expected, "{series}");
    }
    assert_eq!(of_etcd(), before);
}
