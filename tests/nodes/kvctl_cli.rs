//! kvctl as a process: help texts, usage errors and exit codes without a cluster, and every command against a
//! node.

use std::io::Write as _;
use std::net::TcpListener;
use std::process::{Command, Output, Stdio};

use distribkv::wire::v1;
use serde_json::{Value, json};

use crate::processes::skip::works_or_skip;
use crate::processes::{self, Cluster, KVCTL, SHARDS};

/// Runs kvctl with an endpoint that refuses connections, and an empty standard input.
fn kvctl(args: &[&str]) -> Output {
    kvctl_with_input(args, b"")
}

fn kvctl_with_input(args: &[&str], input: &[u8]) -> Output {
    kvctl_at(&dead_endpoint(), args, input)
}

fn kvctl_at(endpoints: &str, args: &[&str], input: &[u8]) -> Output {
    let mut child = Command::new(KVCTL)
        .args(args)
        .env("KVCTL_ENDPOINTS", endpoints)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the binary was just built");
    let mut stdin = child.stdin.take().expect("the stream is piped");
    // A usage error exits before kvctl reads its input, so the write may fail.
    let _ = stdin.write_all(input);
    drop(stdin);
    child.wait_with_output().expect("the process was started")
}

/// An address without a listener: its port was free a moment ago.
fn dead_endpoint() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("some port is free");
    listener.local_addr().expect("the socket is bound").to_string()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Asserts the exit code, an empty standard output, and a part of standard error.
fn assert_fails(output: &Output, code: i32, expected: &str) {
    let printed = text(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{printed}");
    assert!(printed.contains(expected), "{expected:?} is not in {printed:?}");
    assert_eq!(text(&output.stdout), "");
}

#[test]
fn help_names_every_command_and_the_exit_codes() {
    let output = kvctl(&["--help"]);
    assert_eq!(output.status.code(), Some(0));
    let help = text(&output.stdout);
    for word in [
        "put",
        "get",
        "append",
        "delete",
        "scan",
        "txn",
        "status",
        "stages",
        "shards",
        "health",
        "transfer",
        "snapshot",
        "backup",
        "--endpoints",
        "KVCTL_ENDPOINTS",
        "localhost:10001",
        "--output",
        "--timeout",
        "Exit status",
        "value_base64",
        "kvctl put",
    ] {
        assert!(help.contains(word), "{word} is not in the help:\n{help}");
    }
    let txn = text(&kvctl(&["txn", "--help"]).stdout);
    assert!(
        txn.contains("conditions") && txn.contains("mod_revision") && txn.contains("kvctl txn -"),
        "{txn}"
    );
    assert!(text(&kvctl(&["--version"]).stdout).starts_with("kvctl "));
}

#[test]
fn an_invalid_command_line_is_refused_without_connecting() {
    assert_fails(&kvctl(&[]), 2, "Usage");
    assert_fails(&kvctl(&["frobnicate"]), 2, "frobnicate");
    assert_fails(&kvctl(&["put", "k"]), 2, "VALUE");
    assert_fails(&kvctl(&["get"]), 2, "KEY");
    assert_fails(&kvctl(&["put", "-k", "v"]), 2, "--");
    assert_fails(&kvctl(&["put", "k", "v", "--if-mod-revision", "x"]), 2, "if-mod-revision");
    assert_fails(&kvctl(&["scan", "--prefix", "a", "--start", "b"]), 2, "--start");
    assert_fails(&kvctl(&["transfer", "x"]), 2, "invalid value");
    assert_fails(&kvctl(&["transfer", "0", "0"]), 2, "0");
    assert_fails(&kvctl(&["snapshot", "x"]), 2, "invalid value");
    assert_fails(&kvctl(&["snapshot", "save", "file"]), 2, "`kvctl backup FILE`");
    assert_fails(&kvctl(&["snapshot", "restore", "file"]), 2, "`kvserver restore --from FILE`");
    assert_fails(&kvctl(&["usage", "--interval", "1s"]), 2, "--watch");
    assert_fails(&kvctl(&["usage", "--separator", "::"]), 2, "one byte");
    assert_fails(&kvctl(&["backup"]), 2, "FILE");
    assert_fails(&kvctl(&["backup", "/no/such/dir/file"]), 2, "cannot create");
    assert_fails(&kvctl(&["--timeout", "0", "shards"]), 2, "1ms to a day");
    assert_fails(&kvctl(&["--timeout", "5x", "shards"]), 2, "such as 500ms, 5s");
    assert_fails(&kvctl(&["--output", "xml", "shards"]), 2, "json");
}

#[test]
fn endpoints_must_be_host_and_port() {
    for bad in ["localhost", "grpc://localhost:1", ":1", "localhost:0", "::1:9001", ""] {
        assert_fails(&kvctl(&["--endpoints", bad, "get", "k"]), 2, "host:port");
    }
}

#[test]
fn an_invalid_transaction_is_refused() {
    assert_fails(&kvctl_with_input(&["txn", "-"], b"{"), 2, "not a transaction");
    assert_fails(&kvctl_with_input(&["txn", "-"], br#"{"if": []}"#), 2, "kvctl txn --help");
    assert_fails(&kvctl(&["txn", "/no/such/file"]), 2, "cannot read /no/such/file");
}

#[test]
fn input_over_the_size_limit_is_refused() {
    let input = vec![b'x'; 4 * 1024 * 1024 + 1];
    assert_fails(&kvctl_with_input(&["put", "k", "-"], &input), 2, "longer than");
}

#[test]
fn without_a_cluster_commands_report_that_they_were_not_executed() {
    for args in [
        &["--timeout", "300ms", "get", "k"][..],
        &["--timeout", "300ms", "put", "k", "v"],
        &["--timeout", "300ms", "append", "k", "-"],
        &["--timeout", "300ms", "delete", "--", "-k"],
        &["--timeout", "300ms", "scan"],
        &["--timeout", "300ms", "shards"],
        &["--timeout", "300ms", "transfer", "0", "2"],
    ] {
        assert_fails(&kvctl(args), 3, "not executed");
    }
    let lines = text(&kvctl(&["--timeout", "300ms", "put", "k", "v"]).stderr);
    assert_eq!(lines.lines().count(), 1, "the error must be one line: {lines:?}");
    assert!(lines.contains("127.0.0.1:") && lines.contains("could not be reached"), "{lines}");
}

#[test]
fn status_and_health_name_unreachable_nodes() {
    for args in [&["--timeout", "300ms", "status"][..], &["--timeout", "300ms", "health"]] {
        let output = kvctl(args);
        assert_eq!(output.status.code(), Some(3), "{}", text(&output.stderr));
        let printed = text(&output.stdout).to_lowercase();
        assert!(printed.contains("127.0.0.1:") && printed.contains("unreachable"), "{printed}");
        assert!(text(&output.stderr).contains("KVCTL_ENDPOINTS"), "{}", text(&output.stderr));
    }
    let output = kvctl(&["--output", "json", "--timeout", "300ms", "status"]);
    let line: serde_json::Value = serde_json::from_slice(&output.stdout).expect("one object");
    assert_eq!(line["reachable"], false);
}

/// A cluster of one node, and kvctl with its address.
struct KvctlTest {
    cluster: Cluster,
}

impl KvctlTest {
    async fn start() -> Self {
        Self { cluster: Cluster::quick(1).await }
    }

    fn run(&self, args: &[&str], input: &[u8]) -> Output {
        kvctl_at(&self.cluster.node(1).address, args, input)
    }

    /// Runs a command, asserts its exit code and returns its standard output.
    fn stdout_of(&self, args: &[&str], code: i32) -> String {
        let output = self.run(args, b"");
        assert_eq!(output.status.code(), Some(code), "{args:?}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    /// Runs a command with `--output json` and returns the printed objects, one for each line.
    fn json_of(&self, args: &[&str], code: i32) -> Vec<Value> {
        let printed = self.stdout_of(&[&["--output", "json"], args].concat(), code);
        printed.lines().map(|line| serde_json::from_str(line).expect("every line is a JSON object")).collect()
    }
}

#[tokio::test]
async fn keys_are_put_read_appended_to_and_deleted() {
    let test = KvctlTest::start().await;
    let made = test.stdout_of(&["put", "k", "one"], 0);
    assert!(made.starts_with("ok revision=") && made.ends_with(" version=1\n"), "{made:?}");
    assert_eq!(test.stdout_of(&["get", "k"], 0), "one");
    let again = test.stdout_of(&["put", "k", "two", "--previous"], 0);
    assert!(again.contains(" version=2\nprevious=one\n"), "{again:?}");
    assert!(test.stdout_of(&["append", "k", "+3"], 0).ends_with(" version=3 length=5\n"));
    assert_eq!(test.stdout_of(&["get", "k", "--stale"], 0), "two+3");
    let piped = test.run(&["put", "piped", "-"], b"from\nthere");
    assert_eq!((piped.status.code(), test.stdout_of(&["get", "piped"], 0)), (Some(0), "from\nthere".into()));

    let read = &test.json_of(&["get", "k"], 0)[0];
    let revision = read["mod_revision"].as_u64().expect("every key has a revision").to_string();
    assert_eq!((read["value"].as_str(), read["version"].as_u64()), (Some("two+3"), Some(3)));
    let object = format!("k is at mod revision {revision}");
    assert_fails(&test.run(&["put", "k", "x", "--if-mod-revision", "1"], b""), 1, &object);
    assert_fails(&test.run(&["append", "k", "x", "--if-mod-revision", "1"], b""), 1, "read k for");
    assert_fails(&test.run(&["delete", "no", "--if-mod-revision", "1"], b""), 1, "comparison failed");
    assert_eq!(test.json_of(&["put", "k", "x", "--if-mod-revision", "1"], 1)[0]["succeeded"], false);
    assert_eq!(test.json_of(&["append", "k", "x", "--if-mod-revision", &revision], 0)[0]["length"], 6);

    assert!(test.stdout_of(&["delete", "k", "--previous"], 0).ends_with("\nprevious=two+3x\n"));
    assert_fails(&test.run(&["get", "k"], b""), 1, "no such key: k");
    assert_fails(&test.run(&["delete", "k"], b""), 1, "no such key: k");
    assert_eq!(test.json_of(&["delete", "k"], 1)[0]["existed"], false);
    let long = "k".repeat(5000);
    assert_fails(&test.run(&["put", &long, "v"], b""), 2, "over a limit");
}

#[tokio::test]
async fn keys_are_scanned_and_transactions_applied() {
    let test = KvctlTest::start().await;
    for (key, value) in [("a/1", "x"), ("a/2", "tab\there"), ("b", "y")] {
        assert!(test.stdout_of(&["put", key, value], 0).starts_with("ok"));
    }
    assert_eq!(test.stdout_of(&["scan"], 0), "a/1\tx\na/2\ttab\\there\nb\ty\n");
    assert_eq!(test.stdout_of(&["scan", "--prefix", "a/", "--keys-only"], 0), "a/1\na/2\n");
    assert_eq!(test.stdout_of(&["scan", "--start", "a/2", "--end", "b"], 0), "a/2\ttab\\there\n");
    assert_eq!(test.stdout_of(&["scan", "--limit", "1"], 0), "a/1\tx\n");
    assert_eq!(test.json_of(&["scan", "--keys-only"], 0).len(), 3);
    assert_eq!(test.json_of(&["scan", "--prefix", "b"], 0)[0]["value"], "y");

    let txn = json!({
        "conditions": [{"key": "{t}a", "version": 0}],
        "then": [{"put": {"key": "{t}a", "value": "1"}}, {"append": {"key": "{t}b", "value": "22"}}],
        "otherwise": [{"get": {"key": "{t}a"}}, {"get": {"key": "{t}c"}}, {"delete": {"key": "{t}b"}}],
    });
    let txn = txn.to_string();
    let apply = |format| test.run(&["--output", format, "txn", "-"], txn.as_bytes());
    let (first, second, third) = (apply("text"), apply("text"), apply("json"));
    let codes = [&first, &second, &third].map(|output| output.status.code());
    assert_eq!(codes, [Some(0), Some(1), Some(1)], "{}", text(&first.stderr));
    let printed = text(&first.stdout);
    assert!(printed.starts_with("then revision="), "{printed:?}");
    assert!(printed.ends_with("\nput version=1\nappend version=1 length=2\n"), "{printed:?}");
    let printed = text(&second.stdout);
    assert!(
        printed.contains("get {t}a\t1 mod_revision=") && printed.ends_with("no such key\ndelete\n"),
        "{printed:?}"
    );
    let object: Value = serde_json::from_slice(&third.stdout).expect("the output is one JSON object");
    assert_eq!(
        (&object["succeeded"], &object["results"][2]["delete"]["existed"]),
        (&json!(false), &json!(false))
    );
    let taken = json!({"then": [{"delete": {"key": "{t}a", "return_previous": true}}]}).to_string();
    let printed = text(&test.run(&["txn", "-"], taken.as_bytes()).stdout);
    assert!(printed.ends_with("\ndelete previous=1\n"), "{printed:?}");
    let split = json!({"then": [{"get": {"key": "a"}}, {"get": {"key": "b"}}, {"get": {"key": "c"}}]});
    assert_fails(&test.run(&["txn", "-"], split.to_string().as_bytes()), 2, "keys of several shards");
}

#[tokio::test]
async fn snapshots_and_backups_are_written() {
    let test = KvctlTest::start().await;
    let address = test.cluster.node(1).address.clone();
    assert!(test.stdout_of(&["put", "k", "v"], 0).starts_with("ok"));
    assert_eq!(test.stdout_of(&["snapshot"], 0), format!("{address}  ok\n"));
    assert_eq!(test.json_of(&["snapshot", "0", "7"], 0), [json!({"address": address, "durable": true})]);
    assert_fails(&test.run(&["snapshot", "8"], b""), 2, "there is no shard 8");
    let both = format!("{address},{}", dead_endpoint());
    let partly = kvctl_at(&both, &["--timeout", "2s", "snapshot"], b"");
    assert_eq!(partly.status.code(), Some(1), "{}", text(&partly.stderr));
    assert!(text(&partly.stdout).starts_with(&format!("{address}  ok\n")), "{}", text(&partly.stdout));

    let file = test.cluster.dir().join("a.backup");
    let name = file.to_string_lossy().into_owned();
    let printed = test.stdout_of(&["backup", &name], 0);
    let written = std::fs::read(&file).expect("the backup exists");
    assert!(
        printed.starts_with("SHARD   REVISION") && printed.lines().count() == SHARDS as usize + 4,
        "{printed}"
    );
    assert!(printed.contains(&format!("ok bytes={} hash=", written.len())), "{printed}");
    let object = &test.json_of(&["backup", &name], 0)[0];
    assert_eq!((&object["file"], &object["node"]), (&json!(name), &json!(1)));
    let keys = object["shards"].as_array().expect("a list").iter().map(|shard| shard["keys"].as_u64());
    assert_eq!(keys.map(|keys| keys.expect("a number")).sum::<u64>(), 1, "{object}");

    // To standard output, from the second endpoint, because nothing listens on the first.
    let piped = kvctl_at(&format!("{},{address}", dead_endpoint()), &["backup", "-"], b"");
    assert_eq!(piped.status.code(), Some(0), "{}", text(&piped.stderr));
    assert!(text(&piped.stderr).contains(&format!("ok bytes={} hash=", piped.stdout.len())));
    let mut reader = distribkv::kv::backup::BackupReader::default();
    reader.feed(&piped.stdout).expect("the output is a backup");
    assert_eq!(reader.finish().expect("the backup is complete").shards().count(), SHARDS as usize);
}

#[tokio::test]
async fn the_exit_code_reports_a_change_whose_response_cannot_be_printed() {
    let test = KvctlTest::start().await;
    let run = |args: &[&str], out: Stdio| {
        let mut command = Command::new(KVCTL);
        command.args(args).env("KVCTL_ENDPOINTS", &test.cluster.node(1).address).stdout(out);
        let output = command.stderr(Stdio::piped()).output().expect("the binary was just built");
        (output.status.code(), text(&output.stderr))
    };
    let full = std::fs::File::options().write(true).open("/dev/full").expect("/dev/full exists on Linux");
    let (code, printed) = run(&["append", "k", "x"], full.into());
    assert!(code == Some(4) && printed.contains("the change was made"), "{code:?} {printed}");
    let unread = || std::io::pipe().expect("a pipe").1.into();
    assert_eq!(run(&["append", "k", "y"], unread()), (Some(0), String::new()));
    let refused = ["--output", "json", "put", "k", "z", "--if-mod-revision", "9999"];
    assert_eq!(run(&refused, unread()).0, Some(1), "the condition failed");
    assert_eq!(test.stdout_of(&["get", "k"], 0), "xy");
}

#[test]
fn without_a_cluster_backup_and_snapshot_fail_and_change_nothing() {
    let dir = processes::new_dir();
    let file = dir.path().join("a.backup");
    let name = file.to_string_lossy();
    assert_fails(&kvctl(&["--timeout", "300ms", "backup", &name]), 3, "could not be reached");
    let left: Vec<_> = std::fs::read_dir(dir.path()).expect("the test directory is writable").collect();
    assert!(left.is_empty(), "{left:?}");
    std::fs::write(&file, "an older one").expect("the test directory is writable");
    assert_fails(&kvctl(&["--timeout", "300ms", "backup", &name]), 3, "could not be reached");
    assert_eq!(std::fs::read(&file).expect("the older backup still exists"), b"an older one");
    let partial =
        std::fs::File::create(dir.path().join("a.backup.partial")).expect("the test directory is writable");
    partial.lock().expect("no other process holds the lock");
    assert_fails(&kvctl(&["--timeout", "300ms", "backup", &name]), 2, "another backup is written there");
    drop(partial);
    assert_fails(&kvctl(&["--timeout", "300ms", "backup", &name]), 3, "could not be reached");
    assert_fails(&kvctl(&["--timeout", "300ms", "backup", "-"]), 3, "could not be reached");
    let output = kvctl(&["--timeout", "300ms", "snapshot"]);
    assert_eq!(output.status.code(), Some(3));
    assert!(text(&output.stdout).contains("  failed  no connection"), "{}", text(&output.stdout));
}

#[tokio::test]
async fn status_shards_and_health_are_printed() {
    let test = KvctlTest::start().await;
    let address = &test.cluster.node(1).address;
    assert!(test.stdout_of(&["status"], 0).contains(address.as_str()));
    let all = test.stdout_of(&["status", "--all"], 0);
    assert!(all.lines().count() > SHARDS as usize && all.to_lowercase().contains("leader"), "{all}");
    let object = &test.json_of(&["status"], 0)[0];
    assert_eq!((&object["reachable"], object["replicas"].as_array().map(Vec::len)), (&json!(true), Some(8)));
    test.stdout_of(&["snapshot"], 0);
    for (name, id) in [("etcd", SHARDS), ("system", SHARDS + 1)] {
        let group = &test.json_of(&["status"], 0)[0]["groups"][name];
        assert_eq!((&group["shard"], &group["role"]), (&json!(id), &json!("leader")));
        assert!(group["snapshot_index"].as_u64() > Some(0) && all.contains(name), "{group}\n{all}");
        assert_fails(&test.run(&["transfer", &id.to_string()], b""), 2, "there is no shard");
        assert_fails(&test.run(&["snapshot", &id.to_string()], b""), 2, "there is no shard");
    }
    assert!(test.stdout_of(&["shards"], 0).contains("16383"), "the last slot belongs to a shard");
    assert_eq!(test.json_of(&["shards"], 0)[0]["shards"].as_array().map(Vec::len), Some(8));
    assert!(test.stdout_of(&["health"], 0).to_lowercase().contains("serving"));
    assert_eq!(test.json_of(&["health", "shard/0"], 0).len(), 1);
    assert!(test.stdout_of(&["health", "no/such"], 1).to_lowercase().contains("unknown"));
    assert_eq!(test.stdout_of(&["transfer", "0", "1"], 0), "ok shard=0 leader=1\n");
    assert_fails(&test.run(&["transfer", "99"], b""), 2, "refused");
}

#[tokio::test]
async fn stages_prints_the_time_of_each_stage_of_requests() {
    let test = KvctlTest::start().await;
    let stages = std::thread::scope(|scope| {
        let sampling = scope.spawn(|| test.json_of(&["stages", "--interval", "2s"], 0));
        // At least some of these puts fall between the two samples that `stages` takes.
        while !sampling.is_finished() {
            test.stdout_of(&["put", "k", "v"], 0);
        }
        sampling.join().expect("the thread does not panic")
    });
    let of = |name: &str| {
        let stage = stages.iter().find(|stage| stage["stage"] == name);
        stage.unwrap_or_else(|| panic!("stage {name} is missing in {stages:?}")).clone()
    };
    let work = ["frames", "decode", "route", "turn", "apply", "encode", "send"];
    let waits = ["queue", "batch", "write", "replicate"];
    assert_eq!(stages.len(), work.len() + waits.len(), "a node with one core reports each stage once");
    assert!(work.iter().all(|name| of(name)["is_work"] == true), "{stages:?}");
    assert!(waits.iter().all(|name| of(name)["is_work"] == false), "{stages:?}");
    for name in ["frames", "queue", "turn", "batch", "write", "replicate", "apply", "send"] {
        let (times, items) = (of(name)["times"].as_u64(), of(name)["items"].as_u64());
        assert!(times > Some(0) && items > Some(0), "stage {name} was never entered: {stages:?}");
        let buckets = of(name)["times_by_log2_us"].as_array().cloned().unwrap_or_default();
        assert_eq!(buckets.iter().filter_map(Value::as_u64).sum::<u64>(), times.unwrap_or_default());
    }
    assert!(of("write")["total_us"].as_u64() > Some(0), "a durable write takes some time: {stages:?}");
    let table = test.stdout_of(&["stages", "--interval", "100ms"], 0);
    assert!(table.starts_with("NODE") && table.contains("replicate"), "{table}");
}

/// Keys with bytes that shells, terminals or kvctl treat specially.
const ODD_KEYS: [&[u8]; 8] = [
    b"odd/tab\there",
    b"odd/two\nlines\n",
    b"odd/back\\slash\\n",
    b"odd/\\x41",
    b"odd/\xff\xfe\x80",
    b"odd/caf\xc3\xa9 \x1b[31m\r",
    b"odd/ 'quotes\" $HOME *",
    b"-odd",
];

#[tokio::test]
async fn keys_printed_by_scan_are_accepted_with_escaped() {
    let test = KvctlTest::start().await;
    for (number, key) in ODD_KEYS.into_iter().enumerate() {
        let put = v1::PutRequest { key: key.into(), value: number.to_string().into(), ..Default::default() };
        test.cluster.node(1).kv().put(put).await.expect("the call succeeds");
    }
    let printed = test.stdout_of(&["scan", "--keys-only"], 0);
    let mut keys = ODD_KEYS;
    keys.sort_unstable();
    assert_eq!(printed.lines().count(), keys.len(), "{printed:?}");
    for (line, key) in printed.lines().zip(keys) {
        let number = ODD_KEYS.iter().position(|odd| *odd == key).expect("the key is in the list").to_string();
        assert_eq!(test.stdout_of(&["get", "--escaped", "--", line], 0), number, "{line}");
        assert!(
            test.stdout_of(&["put", "--escaped", "--", line, "a\\tb"], 0).ends_with("version=2\n"),
            "{line}"
        );
        let found = test.stdout_of(&["scan", "--escaped", "--limit", "1", &format!("--start={line}")], 0);
        assert_eq!(found, format!("{line}\ta\\tb\n"));
        assert!(test.stdout_of(&["delete", "--escaped", "--", line], 0).starts_with("ok"), "{line}");
    }
    assert_eq!(test.stdout_of(&["scan"], 0), "");
    // Without `--escaped`, a backslash is an ordinary byte.
    test.stdout_of(&["put", "a\\tb", "c\\nd"], 0);
    assert_eq!(test.stdout_of(&["get", "a\\tb"], 0), "c\\nd");
    assert_fails(&test.run(&["get", "--escaped", "a\\b"], b""), 2, "the backslash at byte 1");
    assert_fails(&test.run(&["get", "--escaped", "no\\xff"], b""), 1, "no such key: no\\xff\n");
}

#[tokio::test]
async fn a_prefix_is_deleted_during_concurrent_writes() {
    let test = KvctlTest::start().await;
    let mut kv = test.cluster.node(1).kv();
    for number in 0..300 {
        for prefix in ["user/", "user0", "\u{e9}/"] {
            kv.put(processes::put(&format!("{prefix}{number:03}"), "v")).await.expect("the call succeeds");
        }
    }
    std::thread::scope(|scope| {
        let deleting = scope.spawn(|| test.stdout_of(&["delete", "--prefix", "user/"], 0));
        // A key is counted once, whether it is deleted before or after it is written again.
        while !deleting.is_finished() {
            test.stdout_of(&["put", "user/299", "again"], 0);
        }
        assert_eq!(deleting.join().expect("the thread does not panic"), "ok deleted=300\n");
    });
    let left = test.stdout_of(&["scan", "--prefix", "user/", "--keys-only"], 0);
    assert!(left.is_empty() || left == "user/299\n", "{left}");
    assert_eq!(test.stdout_of(&["scan", "--prefix", "user0", "--keys-only"], 0).lines().count(), 300);
    let escaped = ["delete", "--escaped", "--prefix", "\\xc3\\xa9/"];
    assert_eq!(test.json_of(&escaped, 0), [json!({"succeeded": true, "deleted": 300})]);
    assert_eq!(test.stdout_of(&escaped, 0), "ok deleted=0\n");
    assert_fails(&test.run(&["delete", "--prefix", ""], b""), 2, "would delete every key");
    assert_fails(&test.run(&["delete", "--prefix", "user", "k"], b""), 2, "cannot be used with");
    assert_fails(&test.run(&["delete"], b""), 2, "KEY");
    assert_fails(&kvctl(&["--timeout", "300ms", "delete", "--prefix", "user"]), 3, "not executed");
}

#[test]
fn the_environment_does_not_change_help_and_usage_texts() {
    for args in [&["--help"][..], &["get", "--help"], &["backup", "--help"], &["get"], &["-h"]] {
        let printed = |endpoints: Option<&str>| {
            let mut command = Command::new(KVCTL);
            command.args(args).env_remove("KVCTL_ENDPOINTS");
            command.envs(endpoints.map(|endpoints| ("KVCTL_ENDPOINTS", endpoints)));
            let output = command.output().expect("the binary was just built");
            text(&output.stdout) + &text(&output.stderr)
        };
        let plain = printed(None);
        assert!(plain.contains("Usage: kvctl"), "{plain}");
        for endpoints in ["", "10.9.8.7:6543", "no endpoint"] {
            assert_eq!(printed(Some(endpoints)), plain, "{args:?} with {endpoints:?}");
        }
    }
}

/// The default endpoints are dialled in a separate network namespace, so that no node of this machine
/// answers.
#[test]
fn an_empty_variable_counts_as_unset() {
    let alone = "--user --map-root-user --net";
    if !works_or_skip(&format!("unshare {alone} true")) {
        return;
    }
    let mut command = Command::new("unshare");
    command.args(alone.split(' '));
    command.arg(KVCTL).args(["--timeout", "300ms", "get", "k"]);
    let output = command.env("KVCTL_ENDPOINTS", "").output().expect("unshare is installed");
    assert_fails(&output, 3, "localhost:1000");
}
