//! `kvserver restore` as a process: which directories are used and created, backups read from a pipe, and
//! repeated restores.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use crate::processes::small_disk::SmallDisk;
use crate::processes::wait::OFTEN;
use crate::processes::{
    Cluster, KVSERVER, Process, free_port, get, obeying_signals, put, sample, send_signal,
};

/// Creates a cluster of one node with one key, takes a backup and stops the node.
async fn backed_up() -> (Cluster, PathBuf) {
    let mut cluster = Cluster::quick(1).await;
    cluster.node(1).kv().put(put("k", "v")).await.expect("the call succeeds");
    let file = cluster.dir().join("a.backup");
    cluster.kvctl("backup a.backup").await.assert_prints(&[]);
    assert_eq!(cluster.terminate(1).await.code, Some(0));
    (cluster, file)
}

fn restore_command(cluster: &Cluster, from: &Path, dir: &Path) -> Command {
    let node = cluster.bare_command(1);
    let mut command = obeying_signals(node.get_program());
    command.arg("restore").args(node.get_args()).arg("--from").arg(from).arg("--data-dir").arg(dir);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Restores from a pipe on standard input.
fn restore_piped(cluster: &Cluster, bytes: &[u8], dir: &Path) -> Output {
    let mut child = restore_command(cluster, Path::new("-"), dir).spawn().expect("the binary was just built");
    let mut stdin = child.stdin.take().expect("the stream is piped");
    // A refusal may exit before the process has read everything.
    let _ = stdin.write_all(bytes);
    drop(stdin);
    child.wait_with_output().expect("the process was started")
}

fn assert_fails(output: &Output, code: i32, words: &[&str]) {
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{text}");
    words.iter().for_each(|word| assert!(text.contains(word), "{word:?} is not in {text:?}"));
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("the directory exists").flatten();
    let mut names: Vec<String> =
        entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

/// Asserts that the node starts in the directory and has the key.
async fn assert_serves(cluster: &mut Cluster, dir: PathBuf) {
    cluster.nodes[0].data_dir = dir;
    cluster.start_all().await;
    let answer = cluster.node(1).kv().get(get("k")).await.expect("the call succeeds").into_inner();
    assert_eq!(answer.kv.expect("the key was restored").value, "v");
    assert_eq!(cluster.terminate(1).await.code, Some(0));
}

#[tokio::test]
async fn a_piped_backup_is_verified_before_it_is_restored() {
    let (mut cluster, file) = backed_up().await;
    let bytes = fs::read(&file).expect("the backup exists");
    let dir = cluster.dir().join("piped");
    let mut flipped = bytes.clone();
    flipped[bytes.len() - 5000] ^= 1;
    let longer = [&bytes[..], b"x"].concat();
    for (bad, word) in [
        (&flipped[..], "checksum"),
        (&bytes[..bytes.len() - 1], "is truncated at byte"),
        (&longer, "trailing bytes"),
        (b"", "is truncated at byte 0"),
    ] {
        let words = ["backup standard input", word, "Nothing was restored"];
        assert_fails(&restore_piped(&cluster, bad, &dir), 17, &words);
        assert!(!dir.exists(), "{word}");
    }
    let restored = restore_piped(&cluster, &bytes, &dir);
    assert!(restored.status.success(), "{}", String::from_utf8_lossy(&restored.stderr));
    assert_eq!(
        names(&dir),
        ["LOCK", "cluster.toml", "founding-a", "founding-b", "identity-a", "identity-b", "lane-0", "member"]
    );
    assert_serves(&mut cluster, dir.clone()).await;
    assert_fails(&restore_piped(&cluster, &bytes, &dir), 2, &["not empty", "Nothing was changed"]);
    // Standard input by its device name, and standard input redirected from a file.
    let (named, redirected) = (cluster.dir().join("named"), cluster.dir().join("redirected"));
    let mut by_name = restore_command(&cluster, Path::new("/dev/stdin"), &named);
    let mut child = by_name.spawn().expect("the binary was just built");
    child
        .stdin
        .take()
        .expect("the stream is piped")
        .write_all(&bytes)
        .expect("the process reads the whole backup");
    assert!(child.wait().expect("the process was started").success());
    let mut by_file = restore_command(&cluster, Path::new("-"), &redirected);
    by_file.stdin(fs::File::open(&file).expect("the backup exists"));
    assert!(by_file.output().expect("the binary was just built").status.success());
    assert_serves(&mut cluster, named).await;
    assert_serves(&mut cluster, redirected).await;
}

#[tokio::test]
async fn an_interrupted_restore_from_a_pipe_leaves_the_directory_empty() {
    let (mut cluster, file) = backed_up().await;
    let (bytes, dir) = (fs::read(&file).expect("the backup exists"), cluster.dir().join("piped"));
    for (name, number) in [("INT", 2), ("TERM", 15), ("KILL", 9)] {
        let mut child =
            restore_command(&cluster, Path::new("-"), &dir).spawn().expect("the binary was just built");
        let mut stdin = child.stdin.take().expect("the stream is piped");
        stdin.write_all(&bytes[..bytes.len() / 2]).expect("the process reads its input");
        OFTEN.block_until("the restore starts", || dir.join("LOCK").exists());
        send_signal(child.id(), name);
        let exit = child.wait().expect("the process was started");
        assert_eq!((exit.signal(), names(&dir)), (Some(number), vec!["LOCK".to_owned()]), "SIG{name}");
    }
    assert!(restore_piped(&cluster, &bytes, &dir).status.success());
    assert_serves(&mut cluster, dir).await;
}

#[tokio::test]
async fn a_directory_with_only_file_system_metadata_counts_as_empty() {
    let (mut cluster, file) = backed_up().await;
    let dir = cluster.dir().join("volume");
    for name in ["lost+found/#12", ".snapshot"] {
        fs::create_dir_all(dir.join(name)).expect("the test directory is writable");
    }
    fs::write(dir.join("aquota.user"), "quotas").expect("the test directory is writable");
    fs::write(dir.join("notes"), "a user's file").expect("the test directory is writable");
    let restore =
        |dir: &Path| restore_command(&cluster, &file, dir).output().expect("the binary was just built");
    assert_fails(&restore(&dir), 2, &["not empty", "notes"]);
    fs::remove_file(dir.join("notes")).expect("the file exists");
    assert!(restore(&dir).status.success());
    let Some(disk) = SmallDisk::or_skip(200 << 20) else {
        return assert_serves(&mut cluster, dir).await;
    };
    assert_eq!(names(&disk.path()), ["lost+found"]);
    let restored = restore_piped(&cluster, &fs::read(&file).expect("the backup exists"), &disk.path());
    assert!(restored.status.success(), "{}", String::from_utf8_lossy(&restored.stderr));
    assert_serves(&mut cluster, dir).await;
    assert_serves(&mut cluster, disk.path()).await;
    let verified = cluster.verify(1);
    assert_eq!(verified.code, Some(0), "{}", verified.output);
}

/// Restores a cluster of one node, writes to both keyspaces, and returns the two revisions.
async fn restore_and_write(cluster: &mut Cluster, from: &Path) -> (u64, i64) {
    cluster.wipe(1);
    let restored = cluster.restore_node(1, from, &[]).await;
    assert_eq!(restored.code, Some(0), "{}", restored.output);
    cluster.start_all().await;
    let native = cluster.node(1).kv().put(put("k", "new")).await.expect("a put").into_inner();
    let ordered = sample::put(cluster.node(1), "k", "new", 0).await.expect("a put");
    (native.header.expect("a header").revision, ordered)
}

#[tokio::test]
async fn a_single_node_continues_above_its_earlier_restores() {
    let mut cluster = Cluster::new(1, &["--shards", "1"]);
    cluster.start_all().await;
    sample::put(cluster.node(1), "k", "v", 0).await.expect("a put");
    cluster.back_up(1).await;
    let (old, newer) = (cluster.dir().join("old.backup"), cluster.backup_file());
    fs::rename(&newer, &old).expect("the backup exists");
    let mut seen = vec![restore_and_write(&mut cluster, &old).await];
    seen.push(restore_and_write(&mut cluster, &old).await);
    // A backup of the restored cluster needs no higher attempt, but the old one has to pass that too.
    cluster.back_up(1).await;
    seen.push(restore_and_write(&mut cluster, &newer).await);
    seen.push(restore_and_write(&mut cluster, &old).await);
    let levels: Vec<_> = seen.iter().map(|(native, ordered)| (native >> 40, ordered >> 40)).collect();
    assert_eq!(levels, [(1, 1), (2, 2), (3, 3), (4, 4)]);
    let repeated = cluster.restore_node(1, &old, &["--attempt", "4"]).await;
    repeated.assert_prints(&["warning: attempt 4 was restored before"]);

    let piped = restore_piped(&cluster, &fs::read(&old).expect("it exists"), &cluster.dir().join("piped"));
    assert_fails(&piped, 0, &["from a pipe are not recorded", "--attempt 2"]);
    let record = cluster.dir().join(".kvserver-restores");
    fs::remove_file(&record).and_then(|()| fs::create_dir(&record)).expect("the record exists");
    cluster.restore_node(1, &old, &[]).await.assert_prints(&["cannot record its restores", "--attempt 2"]);
}

#[tokio::test]
async fn a_node_with_peers_refuses_to_repeat_a_restore_that_may_have_had_clients() {
    let mut cluster = Cluster::quick(2).await;
    cluster.back_up(1).await;
    (1..=2).for_each(|id| cluster.kill(id));
    let survivor = cluster.node(1).data_dir.clone();
    for from in [cluster.backup_file(), survivor] {
        // A directory that was never started has had no clients.
        for id in [1, 1, 2] {
            cluster.restore_node(id, &from, &[]).await.assert_prints(&["this is attempt 1", "--attempt 2"]);
        }
        cluster.start_all().await;
        for id in 1..=2 {
            cluster.wipe(id);
            let refused = cluster.restore_node(id, &from, &[]).await;
            refused.assert_error(2, &["every node with --attempt 2", "Nothing was restored"]);
            let renamed = cluster.restore_node(id, &from, &["--cluster-name", "other"]).await;
            renamed.assert_error(2, &["was restored before"]);
            cluster.restore_node(id, &from, &["--attempt", "2"]).await.assert_prints(&["restored: cluster"]);
        }
        cluster.start_all().await;
        let written = cluster.node(1).kv().put(put("k", "new")).await.expect("a put").into_inner();
        assert_eq!(written.header.map(|header| header.revision >> 40), Some(2));
        (1..=2).for_each(|id| cluster.kill(id));
    }
}

#[tokio::test]
async fn a_directory_of_etcd_is_refused_with_or_without_a_node() {
    let (mut cluster, file) = backed_up().await;
    let (etcd, own) = (cluster.dir().join("etcd"), cluster.node(1).data_dir.clone());
    for dir in [&etcd, &own] {
        fs::create_dir_all(dir.join("member/snap")).expect("the test directory is writable");
        fs::write(dir.join("member/snap/db"), [0; 4096]).expect("the test directory is writable");
    }
    let kvserver = |args: &[&str]| {
        let mut command = Command::new(KVSERVER);
        command.args(args).arg("--data-dir").arg(&etcd);
        command
    };
    let node = |dir: &Path| {
        let mut command = cluster.bare_command(1);
        command.arg("--data-dir").arg(dir);
        command
    };
    let local = kvserver(&["local", "--nodes", "1", "--base-port", &free_port().to_string()]);
    let restore = restore_command(&cluster, &file, &etcd);
    for command in [node(&etcd), node(&etcd.join("member")), local, restore, kvserver(&["verify"])] {
        let exit = Process::run(command).await;
        assert!(exit.code == Some(15) && exit.output.contains("kvctl import-etcd"), "{exit:?}");
    }
    assert_eq!((names(&etcd), names(&etcd.join("member"))), (vec!["member".into()], vec!["snap".into()]));
    cluster.restore_node(1, &etcd, &[]).await.assert_error(15, &["kvctl import-etcd"]);
    cluster
        .restore_node(1, &etcd.join("member/snap/db"), &[])
        .await
        .assert_error(17, &["nor a snapshot of etcd"]);
    let mut beside = cluster.bare_command(1);
    beside.arg("--data-dir").arg(&own);
    let ways = ["two stores", "member out of the directory", "kvserver restore --from"];
    Process::run(beside).await.assert_error(15, &ways);
    fs::remove_dir_all(own.join("member")).expect("the node is stopped");
    assert_serves(&mut cluster, own).await;
}

#[tokio::test]
async fn new_restored_and_older_directories_get_a_file_at_which_etcd_fails() {
    let has_guard = |dir: &Path| {
        let text = fs::read_to_string(dir.join("member/snap/db")).unwrap_or_default();
        text.contains("distribKV") && dir.join("member/wal").is_dir()
    };
    let (mut cluster, file) = backed_up().await;
    assert!(has_guard(&cluster.node(1).data_dir));
    cluster.restore_node(1, &file, &[]).await.assert_prints(&["restored"]);
    let restored = cluster.node(1).data_dir.clone();
    assert!(has_guard(&restored));
    fs::remove_dir_all(restored.join("member")).expect("the node is stopped");
    assert_serves(&mut cluster, restored.clone()).await;
    assert!(has_guard(&restored));
}

#[tokio::test]
async fn only_the_owner_can_enter_new_directories() {
    let mode = |path: &Path| fs::metadata(path).expect("it exists").permissions().mode() & 0o777;
    let (mut cluster, file) = backed_up().await;
    assert_eq!((mode(&cluster.node(1).data_dir), mode(&file)), (0o700, 0o600));
    cluster.restore_node(1, &file, &[]).await.assert_prints(&["restored"]);
    assert_eq!(mode(&cluster.node(1).data_dir), 0o700);

    let local = cluster.dir().join("local");
    let mut command = Command::new(KVSERVER);
    command.args(["local", "--tls", "--nodes", "1", "--base-port", &free_port().to_string(), "--data-dir"]);
    command.arg(&local);
    let running = Process::start(command);
    running.wait_for_line("kvserver ready").await;
    let modes = ["", "node-1", "tls", "tls/node.key", "tls/client.key"].map(|path| mode(&local.join(path)));
    assert_eq!(modes, [0o700, 0o700, 0o700, 0o600, 0o600]);

    let shared = cluster.node(1).data_dir.clone();
    fs::set_permissions(&shared, fs::Permissions::from_mode(0o750)).expect("the directory is ours");
    assert_serves(&mut cluster, shared.clone()).await;
    assert_eq!(mode(&shared), 0o750, "an existing directory keeps its mode");
}
