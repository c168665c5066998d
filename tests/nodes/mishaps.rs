//! Every kind of damage to the files of one node, one after the other and under load: a full disk; flipped
//! bits in segments, tables and manifests, while the node runs and while it is stopped; missing files; a
//! missing data directory. Each time the node must recover by itself, with every acknowledged write applied
//! exactly once.
//!
//! The full disk needs root, loop devices and perl.

use std::cmp::Reverse;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use distribkv::wire::v1;

use crate::processes::Cluster;
use crate::processes::load::Load;
use crate::processes::small_disk::SmallDisk;
use crate::processes::wait::{WAIT, wait_until};

/// The node whose files are damaged. It is a follower of some shards and the leader of others.
const VICTIM: u32 = 3;

/// Frequent snapshots, and a scrub of all files every second. `snapshot_keep_entries` ensures that the log
/// always has sealed segments that are still needed: a segment holds about 800 entries of each shard.
const SETTINGS: &str = "snapshot_bytes_max = 65536
snapshot_keep_entries = 2048
log_segments_max = 6
snapshot_interval_s = 1
block_cache_bytes = 1048576
scrub_bytes_per_s = 1073741824
scrub_interval_s = 1
";

/// Prefix and suffix of the file names of each kind.
const SEGMENT: (&str, &str) = ("seg-", ".log");
const TABLE: (&str, &str) = ("table-", ".tab");
const MANIFEST: (&str, &str) = ("manifest", "-a");

/// A running node scrubs every file within this time, unless the machine is busy.
const SCRUB_MAX: Duration = Duration::from_secs(3);

/// The kind of damage to a file.
#[derive(Clone, Copy, Debug)]
enum Damage {
    /// One bit of its content is flipped.
    FlippedBit,
    /// The file is removed.
    Removed,
}

/// A cluster under load.
struct Scene {
    cluster: Cluster,
    load: Load,
}

impl Scene {
    /// The files in the victim's lanes with this prefix and suffix: segments with the oldest first, tables
    /// with the newest first, because an old table may soon be replaced.
    fn files(&self, begin: &str, end: &str) -> Vec<PathBuf> {
        let lanes = fs::read_dir(&self.cluster.node(VICTIM).data_dir).expect("the node has a data directory");
        let lanes = lanes.flatten().filter(|entry| entry.file_name().to_string_lossy().starts_with("lane-"));
        let files =
            lanes.flat_map(|lane| fs::read_dir(lane.path()).expect("a lane is a directory").flatten());
        let mut files: Vec<PathBuf> = files.map(|file| file.path()).collect();
        let is_named = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            name.starts_with(begin) && name.ends_with(end)
        };
        files.retain(is_named);
        files.sort();
        if (begin, end) == TABLE {
            let made_at = |path: &PathBuf| path.metadata().and_then(|meta| meta.modified()).ok();
            files.sort_by_key(|path| Reverse(made_at(path)));
        }
        files
    }

    /// Damages files of a kind and returns those that were damaged. The node may remove a file first.
    fn damage(kind: (&str, &str), paths: impl IntoIterator<Item = PathBuf>, damage: Damage) -> Vec<PathBuf> {
        let is_done = |path: &PathBuf| match damage {
            // The offsets lie in the first record, key or number after the header of the file.
            Damage::FlippedBit => flip_bit(path, if kind == MANIFEST { 40 } else { 4096 + 60 }).is_ok(),
            Damage::Removed => fs::remove_file(path).is_ok(),
        };
        paths.into_iter().filter(is_done).collect()
    }

    /// The victim's counters of found and repaired damage.
    async fn damage_counters(&self) -> (u64, u64) {
        let mut client = self.cluster.node(VICTIM).cluster();
        let status = client.status(v1::StatusRequest {}).await.expect("the node answers").into_inner();
        let lanes = status.lanes.iter();
        lanes.fold((0, 0), |sum, lane| (sum.0 + lane.damaged_total, sum.1 + lane.repaired_total))
    }

    /// Waits until the victim has recovered, and shows that it counts towards a quorum: node 1 is down
    /// meanwhile.
    async fn assert_recovered(&mut self) {
        self.cluster.wait_until_recovered(VICTIM).await;
        self.cluster.kill(1);
        self.load.wait_for_writes(60).await;
        self.cluster.start_ready(&[1]).await;
    }

    /// The scrub reads only full segments. A busy host takes longer than one wait to fill the first.
    async fn fill_segment(&self) {
        let has_segments = |line: &str| line.contains("scrubbed") && !line.contains(" segments=0 ");
        for _ in 0..500 {
            if self.cluster.node(VICTIM).process().output().lines().any(has_segments) {
                return;
            }
            self.load.wait_for_writes(200).await;
        }
        panic!("no scrub has read a segment");
    }

    /// Flips a bit in a file of the running victim, and waits until the damage is found and repaired. If the
    /// file is removed before the scrubber reads it, or if it is an unused segment kept for recycling, the
    /// next file is damaged. No file is damaged twice, because a second flip would restore the bit.
    async fn damage_running(&mut self, kind: (&str, &str)) {
        let (before, _) = self.damage_counters().await;
        let (mut damaged_at, mut names) = (None, Vec::new());
        let detect = async || {
            if self.damage_counters().await.0 != before {
                return Ok(());
            }
            let is_due = damaged_at.is_none_or(|at: Instant| at.elapsed() > SCRUB_MAX);
            let files = self.files(kind.0, kind.1);
            let fresh = files.into_iter().find(|path| !names.contains(&name(path)));
            for path in Self::damage(kind, fresh.filter(|_| is_due), Damage::FlippedBit) {
                println!("running, flipped a bit: {}", name(&path));
                names.push(name(&path));
                damaged_at = Some(Instant::now());
            }
            Err(self.cluster.node(VICTIM).process().output())
        };
        WAIT.every_ms(20).until("the victim detects the damage", detect).await;
        self.assert_recovered().await;
    }

    /// Stops the victim and damages all files of a kind, because one of them alone may be an unused segment
    /// or an unfinished table.
    async fn damage_stopped(&mut self, kind: (&str, &str), damage: Damage) {
        self.cluster.kill(VICTIM);
        let damaged = Self::damage(kind, self.files(kind.0, kind.1), damage);
        let names: Vec<String> = damaged.iter().map(|path| name(path)).collect();
        println!("stopped, {damage:?}: {names:?}");
        assert_eq!(self.cluster.verify(VICTIM).code, Some(3), "{names:?} must be repairable from peers");
        self.load.wait_for_writes(60).await;
        self.cluster.start_ready(&[VICTIM]).await;
        self.assert_recovered().await;
    }

    /// Fills the victim's disk with another file, and frees it again.
    async fn fill_disk(&mut self, disk: &SmallDisk) {
        disk.fill();
        wait_until("the victim reports a full disk", async || self.reports_full().await).await;
        // The other two nodes still have space.
        self.load.wait_for_writes(100).await;
        disk.free();
        wait_until("the victim has space again", async || !self.reports_full().await).await;
        println!("filled the disk and freed it again");
        self.assert_recovered().await;
    }

    async fn reports_full(&self) -> bool {
        let mut client = self.cluster.node(VICTIM).cluster();
        let status = client.status(v1::StatusRequest {}).await.expect("the node answers").into_inner();
        status.lanes.iter().any(|lane| lane.disk_full)
    }

    /// Removes the victim's data directory and starts it with `--recover`.
    async fn wipe(&mut self) {
        self.cluster.kill(VICTIM);
        let dir = self.cluster.node(VICTIM).data_dir.clone();
        fs::remove_dir_all(&dir).expect("the node is stopped");
        self.load.wait_for_writes(60).await;
        self.cluster.start_with(VICTIM, "--recover");
        self.cluster.wait_until_ready(VICTIM).await;
        println!("wiped and recovered");
        self.assert_recovered().await;
    }
}

fn name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Flips a bit. Fails if the node has removed the file, or if the file is shorter.
fn flip_bit(path: &Path, at: u64) -> std::io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, at)?;
    byte[0] ^= 4;
    file.write_all_at(&byte, at)?;
    file.sync_all()
}

#[tokio::test]
async fn every_damage_to_the_files_of_a_node_is_repaired_under_load() {
    tokio::task::LocalSet::new().run_until(damage_everything()).await;
}

async fn damage_everything() {
    let disk = SmallDisk::or_skip(256 << 20);
    let mut cluster = Cluster::with_small_files(3, SETTINGS, &[]);
    if let Some(disk) = &disk {
        cluster.nodes[VICTIM as usize - 1].data_dir = disk.path().join("data");
    }
    cluster.start_all().await;
    let load = Load::start(cluster.addresses(), 4);
    load.wait_for_writes(400).await;
    let mut scene = Scene { cluster, load };
    if let Some(disk) = &disk {
        scene.fill_disk(disk).await;
    }
    scene.damage_running(TABLE).await;
    scene.fill_segment().await;
    scene.damage_running(SEGMENT).await;
    // A manifest is read only at startup, so this damage is found by the next start.
    let manifest = scene.files(MANIFEST.0, MANIFEST.1);
    for path in Scene::damage(MANIFEST, manifest, Damage::FlippedBit) {
        println!("running, flipped a bit: {}", name(&path));
    }
    for damage in [Damage::FlippedBit, Damage::Removed] {
        for kind in [TABLE, SEGMENT, MANIFEST] {
            scene.damage_stopped(kind, damage).await;
        }
    }
    scene.wipe().await;
    let Scene { mut cluster, load } = scene;
    println!("{:?}", load.stop_and_check().await);
    cluster.wait_until_converged().await;
    for id in 1..=3 {
        let exit = cluster.terminate(id).await;
        assert_eq!(exit.code, Some(0), "node {id} after SIGTERM: {}\n{}", exit.status, exit.output);
        let verified = cluster.verify(id);
        assert_eq!(verified.code, Some(0), "node {id}: {}", verified.output);
    }
}
