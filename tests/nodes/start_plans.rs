//! A start checks everything before it changes its directory, and replaces only its own files.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

use crate::processes::{Cluster, KVSERVER, Process, die_with_parent_flag, free_port, get, put};

fn kvserver(flags: &str) -> Command {
    let mut command = Command::new(KVSERVER);
    command.args(flags.split_whitespace()).args([&die_with_parent_flag(), "--profile", "dev"]);
    command
}

async fn start_and_stop(command: Command) {
    let mut process = Process::start(command);
    process.wait_for_line("kvserver ready").await;
    process.signal("TERM");
    assert_eq!(process.wait_for_exit().await.code, Some(0));
}

/// The hash of each file below a directory.
pub fn files(dir: &Path) -> BTreeMap<PathBuf, u32> {
    let mut all = BTreeMap::new();
    for path in fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").path()) {
        if path.is_dir() {
            all.extend(files(&path));
        } else {
            all.insert(path.clone(), crc32fast::hash(&fs::read(path).expect("a file")));
        }
    }
    all
}

#[tokio::test]
async fn a_settings_file_in_the_data_directory_is_never_replaced() {
    let cluster = Cluster::new(1, &[]);
    let (dir, address) = (&cluster.node(1).data_dir, &cluster.node(1).address);
    let file = dir.join("cluster.toml");
    let flags = format!("--config {} --data-dir {} --id 1", file.display(), dir.display());
    start_and_stop(kvserver(&format!("--id 1 --peers {address} --data-dir {}", dir.display()))).await;
    // An operator may also change or extend the node's own file.
    let own = fs::read_to_string(&file).expect("the node has written it");
    fs::write(&file, own.replace("default", "other")).expect("it is writable");
    start_and_stop(kvserver(&format!("{flags} --cluster-name default"))).await;
    assert_eq!(fs::read_to_string(&file).expect("it is still there"), own.replace("default", "other"));
    let text = own + "[node]\nauto_tls = true\n";
    fs::write(&file, &text).expect("it is writable");
    for more in ["", "--force-new-cluster"] {
        start_and_stop(kvserver(&format!("{flags} {more}"))).await;
        assert_eq!(fs::read_to_string(&file).expect("it is still there"), text, "{more}");
    }

    let foreign = cluster.dir().join("tls/ca.crt");
    fs::create_dir(cluster.dir().join("tls"))
        .and_then(|()| fs::write(&foreign, "mine"))
        .expect("it is writable");
    let mut local = Command::new(KVSERVER);
    local
        .args(["local", "--nodes=1", "--tls", "--base-port", &free_port().to_string(), "--data-dir"])
        .arg(cluster.dir());
    let refused = Process::run(local).await;
    assert!(refused.code == Some(1) && refused.output.contains("ca.crt is not from"), "{}", refused.output);
    assert_eq!(fs::read(foreign).expect("it is still there"), b"mine");
}

#[tokio::test]
async fn a_node_starts_with_any_one_copy_of_its_founding() {
    let cluster = Cluster::new(1, &[]);
    let (node, peers) = (cluster.node(1), format!("http://127.0.0.1:{}", free_port()));
    let flags = format!(
        "--name a --data-dir {} --listen-client-urls http://{} --listen-peer-urls {peers} \
         --initial-advertise-peer-urls {peers}",
        node.data_dir.display(),
        node.address
    );
    // As after a restore by etcdutl, the flags of later starts do not name the cluster.
    start_and_stop(kvserver(&format!("{flags} --initial-cluster-token first"))).await;
    let store = node.data_dir.join("member");
    for damaged in
        [["cluster.toml", "founding-a"], ["cluster.toml", "founding-b"], ["founding-a", "founding-b"]]
    {
        for name in damaged {
            let mut bytes = fs::read(store.join(name)).unwrap_or_default();
            match bytes.get_mut(30).filter(|_| name != "cluster.toml") {
                Some(byte) => {
                    *byte ^= 1;
                    fs::write(store.join(name), bytes).expect("it is writable");
                }
                None => drop(fs::remove_file(store.join(name))),
            }
        }
        let verified = cluster.verify(1);
        assert!(verified.code == Some(3) && verified.output.contains(damaged[1]), "{}", verified.output);
        start_and_stop(kvserver(&flags)).await;
        assert_eq!(cluster.verify(1).code, Some(0), "{damaged:?}");
    }
}

#[tokio::test]
async fn a_refused_start_changes_nothing() {
    let mut cluster = Cluster::quick(1).await;
    cluster.node(1).kv().put(put("k", "v")).await.expect("it is served");
    assert_eq!(cluster.terminate(1).await.code, Some(0));
    let before = files(cluster.dir());
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let listen = format!("--listen {}", taken.local_addr().expect("it is bound"));
    for (flags, code, word) in [
        ("--cert-file /nowhere.crt --key-file /nowhere.key", 2, "/nowhere"),
        ("--peer-auto-tls --cert-file /nowhere.crt --key-file /nowhere.key", 2, "/nowhere"),
        ("--auto-tls --trusted-ca-file /nowhere.crt", 2, "/nowhere"),
        (&*listen, 11, "in use"),
    ] {
        for more in ["--force-new-cluster".to_owned(), format!("--data-dir={}/new", cluster.dir().display())]
        {
            let mut command = cluster.command(1);
            command.args(flags.split(' ')).arg(&more);
            Process::run(command).await.assert_error(code, &[word]);
            assert_eq!(files(cluster.dir()), before, "{flags} {more}");
        }
    }
    cluster.start_all().await;
    let read = cluster.node(1).kv().get(get("k")).await.expect("it is served").into_inner().kv;
    assert_eq!(read.map(|kv| kv.value), Some("v".into()));
}

#[tokio::test]
async fn a_flag_without_its_value_takes_no_later_word() {
    for flags in ["--trusted-ca-file --no-pin ca.pem", "--client-crl-file --auto-tls", "--data-dir -no-pin d"]
    {
        let exit = Process::run(kvserver(&format!("--dry-run {flags}"))).await;
        assert_eq!(exit.code, Some(2), "{flags}: {}", exit.output);
    }
}

#[tokio::test]
async fn a_unix_socket_may_be_in_the_new_data_directory() {
    let cluster = Cluster::new(1, &[]);
    let flags = format!(
        "--id 1 --peers {} --data-dir new --listen-client-urls unix://new/s",
        cluster.node(1).address
    );
    let mut command = kvserver(&flags);
    command.current_dir(cluster.dir());
    start_and_stop(command).await;
}

#[tokio::test]
async fn a_start_reads_no_file_before_it_has_the_lock() {
    let mut cluster = Cluster::quick(1).await;
    assert_eq!(cluster.terminate(1).await.code, Some(0));
    let dir = &cluster.node(1).data_dir;
    let lock = fs::File::open(dir.join("LOCK")).expect("the node has created it");
    lock.lock().expect("the node has ended");
    let events = inotify::init(CreateFlags::NONBLOCK).expect("inotify is available");
    inotify::add_watch(&events, dir.join("identity-a"), WatchFlags::OPEN).expect("the file exists");
    Process::run(cluster.command(1)).await.assert_error(10, &["in use"]);
    assert_eq!(rustix::io::read(&events, &mut [0; 1024]), Err(rustix::io::Errno::AGAIN));
}

#[tokio::test]
async fn a_dry_run_prints_the_plan_and_each_source_but_no_secret() {
    let mut cluster = Cluster::new(1, &[]);
    let dry_run = async |cluster: &Cluster, flags: &str| {
        let mut command = cluster.command(1);
        command.arg("--dry-run").args(flags.split_whitespace());
        command.env("ETCD_AUTH_TOKEN_TTL", "1m").env("ETCD_ROOT_PASSWORD", "unguessable");
        Process::run(command).await
    };
    let first = dry_run(&cluster, "--memory-bytes 2GiB --auto-tls").await;
    first.assert_prints(&[
        "plan: found cluster ",
        "node.memory_bytes = 2147483648  # --memory-bytes",
        "node.auth_token_ttl_s = 60  # variable ETCD_AUTH_TOKEN_TTL",
        "node.pin = false  # --profile dev",
        "node.trusted_ca_file = null  # default",
        "root-password = (hidden)  # variable ETCD_ROOT_PASSWORD",
    ]);
    assert!(!first.output.contains("unguessable") && !cluster.node(1).data_dir.exists(), "{}", first.output);
    cluster.start_all().await;
    dry_run(&cluster, "--listen 0.0.0.0:1").await.assert_prints(&["plan: open ", "warning: serving clients"]);
    dry_run(&cluster, "--force-new-cluster").await.assert_prints(&["plan: restore "]);
    let refused = dry_run(&cluster, "--shards 16").await;
    assert!(refused.code == Some(15) && refused.output.contains("--shards was 8"), "{}", refused.output);
    assert!(!cluster.node(1).data_dir.join("forced").exists());
}
