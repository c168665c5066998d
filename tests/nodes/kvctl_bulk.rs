//! `kvctl export` and `kvctl import`.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::process::{Child, Stdio};

use serde_json::{Value, json};

use crate::processes::kvctl::Kvctl;
use crate::processes::wait::wait_until;
use crate::processes::{Cluster, KVCTL, free_port, new_dir, obeying_signals, send_signal};

fn line_of(key: &str, value: &str) -> String {
    format!("{}\n", json!({"key": key, "value": value}))
}

/// Starts an import of standard input, which stays open.
fn start_import(kvctl: &Kvctl, flags: &str, input: &str) -> Child {
    let mut command = obeying_signals(KVCTL);
    command.args(["--endpoints", &kvctl.0, "import"]).args(flags.split_whitespace());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("kvctl was built");
    // The write fails if kvctl stops at a bad line.
    let _ = child.stdin.as_mut().expect("a pipe").write_all(input.as_bytes());
    child
}

/// Closes the input, and asserts the exit status and parts of the output.
fn assert_ends(import: Child, code: i32, parts: &[&str]) {
    let output = import.wait_with_output().expect("kvctl ends");
    let text = String::from_utf8([output.stderr, output.stdout].concat()).expect("text");
    assert!(output.status.code() == Some(code) && parts.iter().all(|it| text.contains(it)), "{text}");
}

#[tokio::test]
async fn any_bytes_pass_through_all_kinds_of_keyspaces() {
    let cluster = Cluster::quick(1).await;
    let (kvctl, file) = (Kvctl(cluster.address(1).into()), cluster.dir().join("keys").display().to_string());
    kvctl.text("keyspace create shop");
    // The later lines overwrite half of the keys.
    let numbered = (0..1500).map(|number| line_of(&format!("n/{:03}", number % 1000), &number.to_string()));
    let mut input: String = numbered.chain([line_of("-", "-"), line_of("empty", "")]).collect();
    input.push_str(r#"{"key_base64": "/wA=", "value_base64": "CoBc"}"#);
    assert_ends(start_import(&kvctl, "", &input), 0, &["ok keys=1503 "]);
    let scanned = kvctl.text("scan");
    assert!(scanned.starts_with("\\x2d\t\\x2d\nempty\t\nn/000\t1000\n"), "{scanned}");
    assert!(scanned.contains("n/499\t1499\nn/500\t500\n") && scanned.ends_with("\\xff\\x00\t\\n\\x80\\\\\n"));
    assert!(kvctl.text(r"put --escaped \x2d \x2d").ends_with("version=2\n"));

    for (from, to) in [("native", "etcd"), ("etcd", "shop"), ("shop", "native")] {
        fs::write(format!("{file}.partial"), vec![b'x'; 200_000]).expect("the rest of a killed export");
        assert_eq!(kvctl.json(&format!("--keyspace {from} export {file}"))["keys"], 1003);
        assert_eq!(fs::metadata(&file).expect("the export").permissions().mode() & 0o777, 0o600);
        let lines = kvctl.text(&format!("--keyspace {from} scan --output json"));
        assert!(fs::read_to_string(&file).expect("the export") == lines);
        assert!(kvctl.text(&format!("--keyspace {from} export")) == lines);
        assert_eq!(kvctl.json(&format!("--keyspace {to} import {file}"))["keys"], 1003);
        assert!(kvctl.text(&format!("--keyspace {to} scan")) == scanned, "{to}");
    }

    let binary: Value =
        serde_json::from_str(&kvctl.text(r"export - --escaped --prefix \xff")).expect("a line");
    assert_eq!(binary["value_base64"], "CoBc");
    kvctl.text("delete --prefix n/00");
    let summary = kvctl.json(&format!("import {file} --prefix n/001"));
    assert_eq!(summary, json!({"keys": 1, "bytes": 9, "skipped": 1002}));
    assert_eq!(kvctl.text("scan --prefix n/00"), "n/001\t1001\n");
    let leased = r#"{"key": "k", "value": "v", "lease": "4d"}"#;
    assert_ends(start_import(&kvctl, "", leased), 0, &["line 1 has a lease"]);
}

#[tokio::test]
async fn a_stopped_import_names_the_written_lines() {
    let mut cluster = Cluster::new(1, &["--shards", "2", "--max-txn-ops", "4"]);
    cluster.start_all().await;
    let kvctl = Kvctl(cluster.address(1).into());
    let good: String = (10..30).map(|number| line_of(&format!("a{number}"), "v")).collect();
    let stops_at = |flags: &str, bad: &str, cause: &str| {
        let import = start_import(&kvctl, flags, &format!("{good}\n{bad}{}", line_of("a99", "v")));
        assert_ends(import, 2, &["line 22: ", cause, "Lines 1 to 21 are imported (keys: 20), and no later"]);
        assert_eq!(kvctl.text(&format!("delete --prefix a {flags}")), "ok deleted=20\n");
    };
    stops_at("--keyspace native", "{\"key\": \"a\"}\n", "--keys-only");
    stops_at("--keyspace native", &line_of(&"a".repeat(4097), "v"), "the key has 4097 bytes");
    stops_at("--keyspace etcd", "oops\n", "not a JSON object");
    assert_ends(
        start_import(&kvctl, "", "{\"key\": \"a"),
        2,
        &["line 1: ", "cut off", "Nothing was written"],
    );

    let waiting_import = async |key: &str| {
        let import = start_import(&kvctl, "--timeout 2s", &line_of(key, "v"));
        wait_until("the line is written", async || !kvctl.text(&format!("scan --prefix {key}")).is_empty())
            .await;
        import
    };
    let mut import = waiting_import("first").await;
    let _open_input = import.stdin.take();
    send_signal(import.id(), "INT");
    assert_ends(import, 4, &["interrupted", "Lines 1 to 1 "]);

    for line in ["user add root:pw", "user add app:pw", "role add r", "user grant-role app r"] {
        kvctl.text(line);
    }
    kvctl.text("role grant-permission r readwrite a --prefix");
    let mut import = waiting_import("second").await;
    kvctl.text("auth enable");
    stops_at("--keyspace etcd --user app:pw", &line_of("denied", "v"), "permission denied");
    cluster.kill(1);
    import.stdin.as_mut().expect("a pipe").write_all(good.as_bytes()).expect("kvctl reads");
    assert_ends(import, 4, &["line 2: ", "Lines 1 to 1 are imported (keys: 1)"]);
}

#[tokio::test]
async fn a_deletion_puts_many_keys_into_each_log_entry() {
    let mut cluster = Cluster::new(1, &["--shards", "1"]);
    cluster.start_all().await;
    let kvctl = Kvctl(cluster.address(1).into());
    let lines = (0..20_000).map(|number| line_of(&format!("a/{number}"), "v"));
    let input: String = lines.chain([line_of("a", "v"), line_of("a0", "v")]).collect();
    assert_ends(start_import(&kvctl, "", &input), 0, &["ok keys=20002 "]);
    let index = || kvctl.json("status")["replicas"][0]["last_index"].as_u64().expect("an index");
    let before = index();
    assert_eq!(kvctl.text("delete --prefix a/"), "ok deleted=20000\n");
    let entries = index() - before;
    assert!((1..300).contains(&entries), "{entries} entries");
    assert_eq!(kvctl.text("scan --keys-only"), "a\na0\n");
}

#[test]
fn a_failed_export_leaves_the_old_file() {
    let (kvctl, dir) = (Kvctl(format!("127.0.0.1:{}", free_port())), new_dir());
    let file = dir.path().join("keys").display().to_string();
    fs::write(&file, "old").expect("a file");
    kvctl.assert_fails(&format!("--timeout 200ms export {file}"), 3, "keys is unchanged");
    assert_eq!(fs::read_to_string(&file).expect("the old file"), "old");
    assert_eq!(fs::read_dir(dir.path()).expect("a directory").count(), 1);
    symlink(&file, format!("{file}-link")).expect("a link");
    kvctl.assert_fails(&format!("export {file}-link"), 2, "no regular file");
    kvctl.assert_fails(&format!("import {file}-missing"), 2, "cannot read");
}
