//! `cp -r` of a running node, as in `kubeadm upgrade`. "Copies of a running node" in the manual promises that
//! no file goes during a copy, and that `kvserver verify` tells whether the copy starts.

use std::cell::Cell;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use distribkv::env::os::disk::free_bytes;
use distribkv::wire::v1;
use futures_lite::future::or;

use crate::processes::skip::skip;
use crate::processes::stored::{lane_files, noise};
use crate::processes::wait::{OFTEN, observe, wait_until};
use crate::processes::{Cluster, Node, Process, etcd, free_port};

/// A node keeps files only while 4 GiB are free.
const FREE_BYTES_MIN: u64 = 5 << 30;
const RACING_COPIES: usize = 4;
const VALUE_BYTES: usize = 60_000;
const DAMAGED_FILES: i32 = 17;

/// A directory, and the number of writes that were acknowledged before it was copied.
type Copied = (PathBuf, usize);

/// The files in the lane of a node with the settings of etcd, without the temporary ones.
fn files(data_dir: &Path, prefix: &str) -> Vec<PathBuf> {
    let mut files = lane_files(&data_dir.join("member"), prefix);
    files.retain(|file| file.extension().is_none_or(|it| it != "new"));
    files
}

/// Flushes after each write, so that new tables replace older ones.
async fn write_and_flush(node: &Node, written: &Cell<usize>) -> ! {
    loop {
        let put = etcd::put(&format!("k{:06}", written.get()), noise(written.get(), VALUE_BYTES));
        wait_until("a put", async || etcd::kv(node).put(put.clone()).await).await;
        written.update(|written| written + 1);
        wait_until("a flush", async || node.maintenance().snapshot(v1::SnapshotRequest::default()).await)
            .await;
    }
}

/// Acts as one long copy, so that no pause of the host exceeds the 10 s for which an opened file counts.
async fn open_files(node: &Node) -> ! {
    loop {
        // A file may go until the node has noticed the copy.
        files(&node.data_dir, "").into_iter().for_each(|file| drop(File::open(file)));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn copy(cluster: &Cluster, from: &str, name: &str, written: usize) -> Copied {
    let mut command = cluster.tool("cp");
    command.args(["-r", from, name]).env("LC_ALL", "C");
    let exit = Process::run(command).await;
    // A node renames its next manifest even during a copy, which does not need that file.
    let is_renamed = |line: &str| line.contains(".new'") && line.ends_with("No such file or directory");
    assert!(
        exit.output.lines().all(is_renamed) && exit.status.success() == exit.output.is_empty(),
        "{exit:?}"
    );
    (cluster.dir().join(name), written)
}

/// Returns the files at the beginning, which all outlast the copies, and the copies. The last one is of a
/// frozen process.
async fn copy_under_load(cluster: &Cluster, written: &Cell<usize>) -> (Vec<PathBuf>, Vec<Copied>) {
    let node = cluster.node(1);
    let wait_for_writes = async || {
        let wanted = written.get() + 3;
        OFTEN.until("further writes", async || observe(written.get(), |it| *it >= wanted)).await
    };
    // For one second after the node has opened a file, it takes each opening of that file for its own.
    tokio::time::sleep(Duration::from_millis(1200)).await;
    wait_for_writes().await;
    let (listed, mut copies) = (files(&node.data_dir, ""), Vec::new());
    for number in 0..RACING_COPIES {
        copies.push(copy(cluster, "node-1", &format!("racing-{number}"), wait_for_writes().await).await);
    }
    let gone = Vec::from_iter(listed.iter().filter(|file| !file.exists()));
    assert!(gone.is_empty(), "files were removed during a copy: {gone:?}");
    node.process().signal("STOP");
    copies.push(copy(cluster, "node-1", "frozen", written.get()).await);
    (listed, copies)
}

/// Starts the node on a copy, and returns whether it serves. That must agree with `kvserver verify`.
async fn serves(cluster: &mut Cluster, (dir, written): &Copied) -> bool {
    cluster.node_mut(1).data_dir.clone_from(dir);
    let verdict = cluster.verify(1);
    cluster.start(1);
    let process = cluster.node_mut(1).process.as_mut().expect("it was started");
    let has_exited = async || match process.has_exited() {
        true => Ok(true),
        false => observe(process.output(), |it| it.contains("kvserver ready:")).map(|_| false),
    };
    if OFTEN.until("the end of the start", has_exited).await {
        cluster.exit_of(1).await.assert_error(DAMAGED_FILES, &[]);
        assert_eq!(verdict.code, Some(4), "{dir:?} does not start: {}", verdict.output);
        return false;
    }
    // A node repairs one copy of a two-copy file from the other.
    assert!(matches!(verdict.code, Some(0 | 3)), "{dir:?} starts: {}", verdict.output);
    let read = async || etcd::kv(cluster.node(1)).range(etcd::prefix("k")).await;
    let found = wait_until("a read", read).await.into_inner().kvs;
    assert!(found.len() >= *written, "{dir:?} has {} of {written} earlier writes", found.len());
    for (number, kv) in found.iter().enumerate() {
        assert!(kv.value == noise(number, VALUE_BYTES), "{dir:?} has another value {number}");
    }
    cluster.kill(1);
    true
}

#[tokio::test]
async fn a_copy_of_a_loaded_node_misses_no_file_and_starts_unless_verify_rejects_it() {
    let mut cluster = Cluster::with_small_files(1, "spin_us = 0\n", &["--shards=1"]);
    if free_bytes(cluster.dir()).expect("the directory exists") < FREE_BYTES_MIN {
        return skip("less than 5 GiB are free");
    }
    let peer = format!("http://127.0.0.1:{}", free_port());
    let peer = format!("--listen-peer-urls {peer} --initial-advertise-peer-urls {peer}");
    cluster.set_membership(1, format!("--name a --listen-client-urls http://{} {peer}", cluster.address(1)));
    cluster.start_all().await;
    let (node, written) = (cluster.node(1), Cell::new(0));
    wait_until("the node watches its files", async || {
        let threads = fs::read_dir(format!("/proc/{}/task", node.process().id())).expect("it runs").flatten();
        threads.flat_map(|it| fs::read_to_string(it.path().join("comm"))).any(|name| name == "copies\n")
    })
    .await;
    let load = async { or(open_files(node), write_and_flush(node, &written)).await };
    let (listed, copies) = or(load, copy_under_load(&cluster, &written)).await;
    cluster.kill(1);

    // The kept files were unused, because the next start removes them.
    cluster.start_all().await;
    wait_until("unused files are removed", async || listed.iter().any(|file| !file.exists())).await;
    cluster.kill(1);

    // A slow copy gets manifests that name tables which it has not listed.
    let (frozen, racing) = copies.split_last().expect("there are copies");
    let slow = copy(&cluster, "racing-0", "slow", 0).await;
    for (later, earlier) in files(&frozen.0, "manifest-").iter().zip(files(&slow.0, "manifest-")) {
        fs::copy(later, earlier).expect("the copy is writable");
    }
    assert!(!serves(&mut cluster, &slow).await, "an inconsistent copy serves");
    assert!(serves(&mut cluster, frozen).await, "a consistent copy does not start");
    for copy in racing {
        println!("{:?} serves: {}", copy.0, serves(&mut cluster, copy).await);
    }
}
