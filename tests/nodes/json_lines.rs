//! With `--log-format json`, every line on standard output and standard error is one JSON object, however the
//! process exits. The other tests cover the text format.

use std::fs;
use std::process::Command;

use serde_json::Value;

use crate::processes::{Cluster, Exit, KVSERVER, Process, die_with_parent_flag, new_dir};

/// Parses each line as a JSON object, and asserts that it has the fields of a log line.
fn parsed(text: &str) -> Vec<Value> {
    let parse = |line: &str| -> Value {
        let value: Value = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line:?}"));
        for field in ["/timestamp", "/level", "/target", "/fields/message"] {
            assert!(value.pointer(field).is_some_and(Value::is_string), "no {field} in {line}");
        }
        value
    };
    text.lines().map(parse).collect()
}

/// Returns the messages of all lines with this event.
fn messages(lines: &[Value], event: &str) -> Vec<String> {
    let of_event = lines.iter().filter(|line| line["fields"]["event"] == event);
    of_event.map(|line| line["fields"]["message"].as_str().expect("a message is text").to_owned()).collect()
}

/// Asserts that a process logged the reason for its exit as one object with its exit code.
fn assert_exit(exit: &Exit, code: i32, word: &str) {
    assert_eq!(exit.code, Some(code), "{}", exit.output);
    let lines = parsed(&exit.output);
    let [reason] = &messages(&lines, "exit")[..] else {
        panic!("expected exactly one exit event: {}", exit.output)
    };
    assert!(reason.starts_with("kvserver: ") && reason.contains(word), "{reason}");
    let event =
        lines.iter().find(|line| line["fields"]["event"] == "exit").expect("the event was found above");
    assert_eq!((&event["fields"]["code"], &event["level"]), (&code.into(), &"ERROR".into()));
}

#[tokio::test]
async fn a_node_logs_waiting_ready_and_exit_events_in_json() {
    let mut cluster = Cluster::new_quick(2);
    let json = |id: u32, more: &[&str]| {
        let mut command = cluster.command(id);
        command.args(["--log-format", "json"]).args(more);
        command
    };
    let mut first = Process::start(json(1, &[]));
    first.wait_for_line("kvserver waiting: node 1 of 2").await;
    assert_exit(&Process::run(json(1, &[])).await, 10, "in use");
    let mut second = Process::start(json(2, &[]));
    // Neither node becomes ready without the other.
    for node in [&first, &second] {
        node.wait_for_line("kvserver ready: ").await;
    }
    for (node, id) in [(&mut first, 1), (&mut second, 2)] {
        node.signal("TERM");
        let exit = node.wait_for_exit().await;
        assert_eq!(exit.code, Some(0), "{}", exit.output);
        let lines = parsed(&exit.output);
        let ready = messages(&lines, "ready");
        assert!(ready[0].starts_with(&format!("kvserver ready: node {id} of 2, listening on ")), "{ready:?}");
        assert!(ready.len() == 1 && (id == 2 || !messages(&lines, "waiting").is_empty()), "{}", exit.output);
    }
    assert_exit(&Process::run(json(2, &["--shards", "16"])).await, 15, "--shards was 8 and is now 16");
    let file = cluster.node(1).data_dir.join("identity-a");
    fs::write(&file, "no identity").expect("the test directory is writable");
    fs::remove_file(file.with_file_name("identity-b")).expect("the second copy exists");
    assert_exit(&Process::run(json(1, &[])).await, 17, "identity-a");
    cluster.nodes.clear();
}

#[tokio::test]
async fn invalid_settings_are_reported_in_json_if_the_format_is_known() {
    let dir = new_dir();
    let file = dir.path().join("json.toml");
    let node = |args: &[&str]| {
        let mut command = Command::new(KVSERVER);
        command.arg(die_with_parent_flag()).args(args).arg("--data-dir").arg(dir.path().join("data"));
        Process::run(command)
    };
    fs::write(&file, "[node]\nlog_format = \"json\"\nspin_us = 5000\n")
        .expect("the test directory is writable");
    let config = file.to_string_lossy().into_owned();
    for (args, word) in [
        (&["--log-format", "json", "--shards", "0"][..], "--shards"),
        (&["--log-format=json", "--no-such-flag"], "--no-such-flag"),
        (&["--log-format", "json", "--log-level", "loud"], "loud"),
        (&["--config", &config, "--id", "1", "--peers", "localhost:10001"], "spin_us"),
    ] {
        assert_exit(&node(args).await, 2, word);
    }
    node(&["--shards", "0"]).await.assert_error(2, &["--shards"]);
}

#[tokio::test]
async fn a_local_cluster_adds_the_node_to_each_json_line() {
    let (dir, port) = (new_dir(), crate::processes::free_port());
    let mut command = Command::new(KVSERVER);
    command.args(["local", "--nodes", "1", "--log-format", "json", "--base-port", &port.to_string()]);
    command.arg("--data-dir").arg(dir.path());
    let mut local = Process::start(command);
    local.wait_for_line("1 nodes serve on").await;
    local.signal("INT");
    let exit = local.wait_for_exit().await;
    assert_eq!(exit.code, Some(0), "{}", exit.output);
    let lines = parsed(&exit.output);
    let ready = lines.iter().find(|line| line["fields"]["event"] == "ready").expect("the node was ready");
    assert_eq!(ready["node"], 1);
    assert!(messages(&lines, "local").iter().any(|text| text == "stopping 1 nodes"), "{}", exit.output);
}
