//! A node is started with cluster settings that differ from its data directory or its peers: the message
//! names the setting, both values and the remedy.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::processes::{Cluster, Exit, KVSERVER, Process, free_port, get, put};

const FILE: &str = "cluster.toml";

/// The command of a node with another `--peers` value.
fn with_peers(command: &Command, peers: &str) -> Command {
    let mut changed = Command::new(command.get_program());
    let args: Vec<_> = command.get_args().collect();
    let at = args.iter().position(|arg| *arg == "--peers").expect("every node has the flag") + 1;
    changed.args(&args[..at]).arg(peers).args(&args[at + 1..]);
    changed
}

async fn run_with(cluster: &Cluster, id: u32, more: &[&str]) -> Exit {
    let mut command = cluster.command(id);
    command.args(more);
    Process::run(command).await
}

/// Runs `kvserver verify` on an undamaged directory and returns its output.
fn verified(dir: &Path) -> String {
    let output = Command::new(KVSERVER).arg("verify").arg("--data-dir").arg(dir).output();
    let output = output.expect("the program was built with the test");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(output.status.code(), Some(0), "{text}");
    text
}

#[tokio::test]
async fn a_start_with_changed_settings_names_old_and_new_values() {
    let mut cluster = Cluster::quick(1).await;
    cluster.node(1).kv().put(put("k", "v")).await.expect("the call succeeds");
    assert_eq!(cluster.terminate(1).await.code, Some(0));
    let (old, new) = (cluster.node(1).address.clone(), format!("localhost:{}", free_port()));
    let dir = cluster.node(1).data_dir.clone();
    let named = |setting: &str, old: &str, new: &str| format!("{setting} was {old} and is now {new}.");
    let remedy = ["node-1", "use the old settings", "another --data-dir", "Nothing was changed"];

    let moved = Process::run(with_peers(&cluster.command(1), &new)).await;
    moved.assert_error(15, &[&remedy[..], &[&named("--peers", &old, &new), "kvctl backup"]].concat());
    let grown = Process::run(with_peers(&cluster.command(1), &format!("{old},{new}"))).await;
    grown.assert_error(15, &[&named("--peers", &old, &format!("{old},{new}"))]);
    let renamed = run_with(&cluster, 1, &["--cluster-name", "billing"]).await;
    renamed.assert_error(15, &[&remedy[..], &[&named("--cluster-name", "default", "billing")]].concat());
    let split = run_with(&cluster, 1, &["--shards", "16"]).await;
    split.assert_error(15, &[&remedy[..], &[&named("--shards", "8", "16")]].concat());
    assert!(!split.output.contains("kvctl backup"), "a backup keeps the number of shards: {}", split.output);

    assert!(!verified(&dir).contains(FILE), "verify must not report {FILE}");
    cluster.start_all().await;
    let read = cluster.node(1).kv().get(get("k")).await.expect("the call succeeds").into_inner().kv;
    assert_eq!(read.map(|kv| kv.value), Some("v".into()));
}

#[tokio::test]
async fn a_directory_without_cluster_toml_gets_it_at_the_next_successful_start() {
    let mut cluster = Cluster::quick(1).await;
    assert_eq!(cluster.terminate(1).await.code, Some(0));
    let file = cluster.node(1).data_dir.join(FILE);
    let text = fs::read_to_string(&file).expect("a started node writes the file");
    for name in [FILE, "founding-a", "founding-b"] {
        fs::remove_file(file.with_file_name(name)).expect("the test directory is writable");
    }
    let (old, new) = (cluster.node(1).address.clone(), format!("localhost:{}", free_port()));

    // The identity stores the number of shards and of peers, and a hash of the other settings.
    let split = run_with(&cluster, 1, &["--shards", "16"]).await;
    split.assert_error(15, &["--shards was 8 and is now 16"]);
    let grown = Process::run(with_peers(&cluster.command(1), &format!("{old},{new}"))).await;
    grown.assert_error(15, &["--peers had 1 addresses and has now 2"]);
    let renamed = run_with(&cluster, 1, &["--cluster-name", "billing"]).await;
    renamed.assert_error(15, &["--cluster-name was default and is now billing"]);
    let moved = Process::run(with_peers(&cluster.command(1), &new)).await;
    moved.assert_error(15, &["--cluster-name or --peers has changed", &new, "cluster id "]);
    let ids = moved.output.split(|letter: char| !letter.is_ascii_hexdigit()).filter(|word| word.len() == 16);
    assert_eq!(ids.count(), 2, "{}", moved.output);
    assert!(!file.exists(), "a refused start changes nothing");

    cluster.start_all().await;
    assert_eq!(fs::read_to_string(&file).expect("the file was written again"), text);
}

#[tokio::test]
async fn a_refused_node_names_the_setting_that_differs_from_its_peers() {
    let mut cluster = Cluster::quick(3).await;
    assert_eq!(cluster.terminate(3).await.code, Some(0));
    let [first, second, third] = cluster.addresses().try_into().expect("three nodes");
    let wrong = format!("127.0.0.1:{}", free_port());
    let fresh = |name: &str| {
        let mut command = cluster.bare_command(3);
        command.arg("--data-dir").arg(cluster.dir().join(name));
        command
    };

    let other_peers = with_peers(&fresh("peers"), &format!("{first},{second},{wrong}"));
    let difference = format!("--peers has {wrong} here and another address in its place");
    Process::run(other_peers)
        .await
        .assert_error(19, &["refused by node 1", "belongs to cluster", &difference]);
    let mut other_name = fresh("name");
    other_name.args(["--cluster-name", "billing"]);
    let difference = "--cluster-name is \"billing\" here and another one on ";
    Process::run(other_name).await.assert_error(19, &["refused by node 1", difference]);
    let mut other_shards = fresh("shards");
    other_shards.args(["--shards", "16"]);
    Process::run(other_shards).await.assert_error(19, &["--shards is 16 here and 8 on "]);
    let text = cluster.node(1).process().wait_for_line("this node refuses").await;
    assert!(text.contains(&third) && text.contains("--cluster-name, --peers and --shards"), "{text}");
    let file = cluster.dir().join("other.toml");
    fs::write(&file, "[cluster]\nlease_reads = true\n").expect("the test directory is writable");
    let mut other_reads = fresh("reads");
    other_reads.arg("--config").arg(&file);
    Process::run(other_reads).await.assert_error(19, &["lease_reads is true here and false on "]);
}
