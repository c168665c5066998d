//! Real nodes on real file systems that are full, or with a limit on file sizes.
//!
//! The tests with disks need root, loop devices and perl. Those with a limit need `prlimit`.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::{Duration, Instant};

use distribkv::env::executor::{CorePlacement, ExecutorOptions, start_executor};
use distribkv::env::ring::RingEnv;
use distribkv::env::{Env as _, File as _, OpenMode};
use distribkv::wire::v1;
use tonic::{Code, Response, Status};
use v1::kv_client::KvClient;

use crate::processes::load::Load;
use crate::processes::skip::works_or_skip;
use crate::processes::small_disk::SmallDisk;
use crate::processes::stored::noise;
use crate::processes::wait::{WAIT, observe, wait_until};
use crate::processes::web::wait_for;
use crate::processes::{self, Cluster, WAIT_MAX, assert_refused, error_of, get, put};

type Kv = KvClient<tonic::transport::Channel>;

const MIB: u64 = 1 << 20;
const VALUE_BYTES: usize = 128 << 10;
/// The longest time until a node serves again after space is freed.
const RESUME_MAX: Duration = Duration::from_secs(10);
/// Frequent snapshots, since the disks are small.
pub const SETTINGS: &str = "snapshot_bytes_max = 1048576
snapshot_bytes_min = 131072
snapshot_interval_s = 5
segment_bytes_min = 2097152
block_cache_bytes = 8388608
";

/// A value that cannot be compressed.
fn value(number: usize) -> Vec<u8> {
    noise(number, VALUE_BYTES).into()
}

fn name(number: usize) -> String {
    format!("key-{number:06}")
}

fn delete(key: &str) -> v1::DeleteRequest {
    v1::DeleteRequest { key: key.to_owned().into(), ..v1::DeleteRequest::default() }
}

/// A file whose allocation failed must release its space as soon as it is removed. If the space were released
/// gradually, the next segment would take each piece as it becomes free and never get enough.
#[test]
fn a_failed_allocation_releases_its_space_at_once() {
    let Some(disk) = SmallDisk::or_skip(160 * MIB) else { return };
    let (path, before) = (disk.path().join("segment"), disk.free_bytes());
    let options = ExecutorOptions::new("disk-full", CorePlacement::Anywhere);
    let core = start_executor(options, async move || {
        let env = RingEnv::new().expect("the kernel has random numbers");
        let file = env.open(&path, OpenMode::Create).await.expect("the file can be created");
        let full = file.allocate(before + 64 * MIB).await.expect_err("the disk is small");
        assert_eq!(full.kind(), std::io::ErrorKind::StorageFull, "{full}");
        // A drop only queues the close, and the executor may end before it is submitted.
        file.close().await.expect("the file is open");
        env.remove(&path).await.expect("the file exists");
    });
    core.expect("io_uring works here").join().expect("the executor does not panic");
    let free = disk.free_bytes();
    assert!(free + MIB >= before, "{free} of {before} bytes are free");
}

/// Repeats an idempotent call while a slow disk causes an election.
async fn retry<T>(mut call: impl AsyncFnMut() -> Result<Response<T>, Status>) -> Result<T, Status> {
    use v1::Reason::{NoLeader, NotLeader, OutcomeUnknown};
    let is_election =
        |status: &Status| [NoLeader, NotLeader, OutcomeUnknown].contains(&error_of(status).reason());
    let outcome = async || match call().await {
        Err(status) if is_election(&status) => Err(status),
        outcome => Ok(outcome.map(Response::into_inner)),
    };
    wait_until("a leader answers", outcome).await
}

/// Puts a key, and retries while the node is overloaded. Returns an error if the disk is full.
async fn put_retrying(kv: &mut Kv, number: usize) -> Result<(), Status> {
    let outcome = async || {
        let Err(status) = retry(async || kv.put(put(&name(number), value(number))).await).await else {
            return Ok(Ok(()));
        };
        match error_of(&status).reason() {
            v1::Reason::Overloaded => Err(status),
            v1::Reason::DiskFull => Ok(Err(status)),
            other => panic!("key {number} is refused for {other:?}: {status}"),
        }
    };
    WAIT.every_ms(20).until(&format!("key {number} is admitted"), outcome).await
}

/// Puts keys from `first` on until one is refused; returns its number and the refusal.
async fn fill(kv: &mut Kv, first: usize) -> (usize, Status) {
    for number in first..5000 {
        if let Err(status) = put_retrying(kv, number).await {
            return (number, status);
        }
    }
    panic!("the disk is small");
}

/// Waits until a put succeeds again.
async fn serves_again(kv: &mut Kv) {
    let started = Instant::now();
    let write = async || {
        let outcome = retry(async || kv.put(put("again", "v")).await).await;
        outcome.inspect_err(|status| assert_eq!(status.code(), Code::ResourceExhausted, "{status}"))
    };
    WAIT.within(RESUME_MAX).until("a put after space was freed", write).await;
    println!("serves again after {:?}", started.elapsed());
}

/// Asserts that every key below `end` has its value, except the deleted ones.
async fn check(kv: &mut Kv, end: usize, deleted: &BTreeSet<usize>) {
    for number in 0..end {
        let found = retry(async || kv.get(get(&name(number))).await).await.expect("reads are served").kv;
        let expected = (!deleted.contains(&number)).then(|| value(number));
        assert!(
            found.map(|kv| kv.value.to_vec()) == expected,
            "key {number} does not match the acknowledged writes"
        );
    }
}

async fn disk_full_lanes(cluster: &Cluster, id: u32) -> usize {
    let status = cluster.node(id).cluster().status(v1::StatusRequest {}).await.expect("the node answers");
    status.into_inner().lanes.iter().filter(|lane| lane.disk_full).count()
}

/// Fills the disks until a put is refused and a node reports a full disk. A merge that ends between the
/// refusal and the report frees space, so that more keys fit.
async fn fill_until_reported(cluster: &Cluster, kv: &mut Kv) -> (usize, Status) {
    let mut refused = fill(kv, 0).await;
    let report = async || {
        for node in &cluster.nodes {
            if disk_full_lanes(cluster, node.id).await > 0 {
                return Ok(refused.clone());
            }
        }
        refused = fill(kv, refused.0).await;
        Err(refused.clone())
    };
    WAIT.within(2 * WAIT_MAX).every_ms(0).until("a node reports a full disk", report).await
}

#[tokio::test]
async fn a_full_disk_refuses_growing_writes_and_deletes_free_space() {
    let disks: Vec<SmallDisk> = (0..3).map_while(|_| SmallDisk::or_skip(160 * MIB)).collect();
    if disks.len() < 3 {
        return;
    }
    let mut cluster = Cluster::with_small_files(3, SETTINGS, &[]);
    for (node, disk) in cluster.nodes.iter_mut().zip(&disks) {
        node.data_dir = disk.path().join("data");
    }
    cluster.start(1);
    cluster.set_io("epoll");
    cluster.start_all().await;
    let mut kv = cluster.node(1).kv();
    let (end, status) = fill_until_reported(&cluster, &mut kv).await;
    println!("{end} values of {VALUE_BYTES} bytes were stored before: {}", status.message());
    assert_eq!(status.code(), Code::ResourceExhausted);
    // The refusal cites either the leader's own disk or those of a quorum of followers.
    let reasons = ["bytes are free", "to form a quorum"];
    assert!(reasons.into_iter().any(|part| status.message().contains(part)), "{status}");
    assert!(end as u64 * VALUE_BYTES as u64 > 30 * MIB, "only {end} values fit on a disk of 160 MiB");
    check(&mut kv, end, &BTreeSet::new()).await;
    let before = disks.iter().map(SmallDisk::free_bytes).max().unwrap_or_default();
    let deleted: BTreeSet<usize> = (0..end).filter(|number| number % 3 != 0).collect();
    for number in &deleted {
        let deleted = retry(async || kv.delete(delete(&name(*number))).await).await;
        deleted.expect("deletes are served on a full disk");
    }
    serves_again(&mut kv).await;
    let started = Instant::now();
    wait_until(&format!("20 MiB more than {before} bytes are free"), async || {
        let free: Vec<u64> = disks.iter().map(SmallDisk::free_bytes).collect();
        observe(free, |free| free.iter().all(|bytes| *bytes >= before + 20 * MIB))
    })
    .await;
    println!("every disk has freed space {:?} after the last delete", started.elapsed());
    check(&mut kv, end, &deleted).await;
    (1..=3).for_each(|id| cluster.kill(id));
    cluster.start_all().await;
    check(&mut cluster.node(2).kv(), end, &deleted).await;
    cluster.wait_until_converged().await;
}

#[tokio::test]
async fn a_node_survives_a_disk_filled_by_other_files_and_serves_again() {
    for io in crate::processes::BACKENDS {
        fill_with_other_files(io).await;
    }
}

async fn fill_with_other_files(io: &str) {
    let Some(disk) = SmallDisk::or_skip(200 * MIB) else { return };
    let mut cluster = Cluster::with_small_files(1, SETTINGS, &[]);
    cluster.nodes[0].data_dir = disk.path().join("data");
    cluster.set_io(io);
    cluster.start_all().await;
    let mut kv = cluster.node(1).kv();
    for number in 0..200 {
        put_retrying(&mut kv, number).await.expect("the disk has space");
    }
    disk.fill();
    let write = async || retry(async || kv.put(put("last", "v")).await).await.is_err();
    WAIT.within(RESUME_MAX).every_ms(0).until("a put fails without space", write).await;
    assert_refused(kv.put(put("last", "v")).await, Code::ResourceExhausted, v1::Reason::DiskFull);
    assert_eq!(disk_full_lanes(&cluster, 1).await, 1);
    wait_for(cluster.node(1), "/health", 503, |body| body.contains("ALARM NOSPACE")).await;
    wait_for(cluster.node(1), "/health?exclude=NOSPACE", 200, |body| body.contains("true")).await;
    // Deletes are logged until the preallocated segments are full; then they are refused as well.
    let (mut deletes, started) = (0, Instant::now());
    let refused = loop {
        assert!(started.elapsed() < 4 * WAIT_MAX, "{deletes} deletes were logged on a full disk");
        // A merge or a removal that ends late frees space, with which the log could be reused for ever.
        if disk.free_bytes() >= 4096 {
            disk.fill();
        }
        // Long keys fill the rest of the log with fewer syncs.
        let key = noise(deletes, if deletes > 500 { 4096 } else { 16 });
        match retry(async || kv.delete(delete(&key)).await).await {
            Ok(_) => deletes += 1,
            Err(status) => break status,
        }
    };
    assert_eq!(error_of(&refused).reason(), v1::Reason::DiskFull, "after {deletes} deletes: {refused}");
    assert_eq!(needed_bytes(&refused), 12 * MIB, "a delete needs one segment");
    assert!(deletes > 500, "{deletes} deletes were logged");
    cluster.node(1).process().wait_for_line("the log cannot be written until space is freed").await;
    check(&mut kv, 200, &BTreeSet::new()).await;
    disk.free();
    serves_again(&mut kv).await;
    retry(async || kv.delete(delete("last")).await).await.expect("deletes are served too");
    check(&mut kv, 200, &BTreeSet::new()).await;
    let exit = cluster.terminate(1).await;
    assert_eq!(exit.code, Some(0), "{}", exit.output);
    assert!(exit.output.contains("the disk has room again"), "{}", exit.output);
    // A node started on a full disk serves reads.
    disk.fill();
    cluster.start_ready(&[1]).await;
    check(&mut cluster.node(1).kv(), 200, &BTreeSet::new()).await;
}

/// The free space that a refusal asks for.
fn needed_bytes(status: &Status) -> u64 {
    let before = status.message().split_once(" must be free").map(|(before, _)| before);
    before.and_then(|text| text.rsplit(' ').next()?.parse().ok()).unwrap_or_else(|| panic!("{status}"))
}

#[tokio::test]
async fn puts_resume_at_the_free_space_that_the_refusal_names() {
    let Some(disk) = SmallDisk::or_skip(100 * MIB) else { return };
    let mut cluster = Cluster::with_small_files(1, SETTINGS, &[]);
    cluster.nodes[0].data_dir = disk.path().join("data");
    cluster.start_all().await;
    let mut kv = cluster.node(1).kv();
    disk.fill();
    cluster.node(1).process().wait_for_line("refusing writes that grow the data").await;
    let needed = needed_bytes(&kv.put(put("k", "v")).await.expect_err("the disk is full"));
    disk.free_until(needed - MIB);
    // Longer than a node takes to notice enough free space.
    tokio::time::sleep(Duration::from_millis(1600)).await;
    let later = needed_bytes(&kv.put(put("k", "v")).await.expect_err("too little is free"));
    // The reserve includes the tables, and a periodic flush may have written a small one meanwhile.
    assert!(later.abs_diff(needed) < MIB / 4, "{later} after {needed}");
    disk.free_until(needed + MIB / 2);
    serves_again(&mut kv).await;
}

/// Limits the size of the files that a process may write.
fn limit_files(id: u32, bytes: &str) {
    let limit = format!("--fsize={bytes}:");
    let done = Command::new("prlimit").args(["--pid", &id.to_string(), &limit]).output();
    let done = done.expect("prlimit is installed");
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
}

/// A batch write that exceeds the file size limit of the process, in part or in full, is a failed write.
#[tokio::test]
async fn a_log_write_over_the_file_size_limit_stops_the_node_and_loses_no_write() {
    if !works_or_skip("prlimit --version") {
        return;
    }
    tokio::task::LocalSet::new()
        .run_until(async {
            let mut cluster = Cluster::new_quick(3);
            cluster.start(1);
            cluster.set_io("epoll");
            cluster.start_all().await;
            let load = Load::start(cluster.addresses(), 6);
            // The first limit is not a multiple of the block size, so the write that crosses it is a short
            // write.
            for (id, limit) in [(1, "411000"), (2, "1050000")] {
                load.wait_for_writes(300).await;
                limit_files(cluster.node(id).process().id(), limit);
                cluster
                    .exit_of(id)
                    .await
                    .assert_error(18, &["a log write failed", "lane-", "seg-", " at byte "]);
                load.wait_for_writes(200).await;
                cluster.start_ready(&[id]).await;
            }
            println!("{:?}", load.stop_and_check().await);
            cluster.wait_until_converged().await;
        })
        .await;
}

/// A snapshot that exceeds the file size limit fails and is retried. The node goes on serving.
#[tokio::test]
async fn a_snapshot_over_the_file_size_limit_is_retried() {
    if !works_or_skip("prlimit --version") {
        return;
    }
    // The value file of a flush is longer than a segment, unless a full log starts the flush early.
    let settings = "snapshot_bytes_max = 16777216\nsnapshot_bytes_min = 16777216\nlog_segments_max = 4\n";
    let mut cluster = Cluster::with_small_files(1, settings, &["--shards", "1"]);
    cluster.start_ready(&[1]).await;
    let mut kv = cluster.node(1).kv();
    let process = cluster.node(1).process().id();
    limit_files(process, "13631488");
    let (end, status) = fill(&mut kv, 0).await;
    println!("{end} values were stored before: {}", status.message());
    assert!(status.message().contains("a file size limit"), "the free space is not the cause: {status}");
    cluster.node(1).process().wait_for_line("snapshot failed, retrying later").await;
    check(&mut kv, end, &BTreeSet::new()).await;
    limit_files(process, "unlimited");
    serves_again(&mut kv).await;
    check(&mut kv, end, &BTreeSet::new()).await;
    cluster.kill(1);
    cluster.start_ready(&[1]).await;
    check(&mut cluster.node(1).kv(), end, &BTreeSet::new()).await;
}

/// A start without space for its first segment fails, and the message names the file and the cause.
#[tokio::test]
async fn a_start_without_space_for_a_segment_names_the_cause() {
    if !works_or_skip("prlimit --version") {
        return;
    }
    let cluster = Cluster::with_small_files(1, SETTINGS, &[]);
    let mut command = Command::new("prlimit");
    command.arg("--fsize=1000000:1000000").arg(cluster.command(1).get_program());
    command.args(cluster.command(1).get_args());
    let exit = processes::Process::run(command).await;
    exit.assert_error(1, &["seg-", "File too large"]);
}
