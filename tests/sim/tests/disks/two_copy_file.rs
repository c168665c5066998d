//! A two-copy file on a full disk, with a crash at every point, and its scrub.

use std::path::Path;
use std::time::Duration;

use distribkv_base::ids::{CoreId, LaneId, NodeId};
use distribkv_log::metadata::manifest::ManifestFile;
use distribkv_log::metadata::two_copy_file::{Copies, TwoCopyFile, TwoCopyKind};
use sim::disk::{Crash, DiskConfig, Tearing};
use sim::env::{Machine, SimEnv};
use sim::executor::{World, WorldConfig};

const COPIES: [&str; 2] = ["/data/manifest-a", "/data/manifest-b"];
/// Many sectors, so that a write can tear.
const PAYLOAD_BYTES: usize = 6000;

struct Scene {
    world: World,
    machine: Machine,
}

impl Scene {
    /// A file whose payload consists of ones, on a disk with this much free space.
    fn new(seed: u64, free_bytes: u64) -> Self {
        let world = World::new(WorldConfig::seeded(seed));
        let config = DiskConfig { tearing: Tearing::Garbage, ..DiskConfig::default() };
        let scene = Self { machine: Machine::new(&world, NodeId(1), config), world };
        let disk = scene.machine.disk();
        disk.prepare_dir(Path::new("/data"));
        assert!(scene.write(1));
        let (used, _) = disk.bytes_used_and_cached();
        disk.configure(|config| config.capacity_bytes = used + free_bytes);
        scene
    }

    /// Runs a process with the open file and its payload; `None` if it crashes.
    fn run<T: 'static>(
        &self,
        work: impl AsyncFnOnce(TwoCopyFile<SimEnv>, Vec<u8>) -> T + 'static,
    ) -> Option<T> {
        let process = self.machine.boot();
        let env = self.machine.env(CoreId(0));
        let ended = self.world.run(process, Duration::from_secs(20), async move {
            let opened = TwoCopyFile::open(env, Path::new("/data"), TwoCopyKind::Manifest, Copies::Both);
            let (file, payload, _) = opened.await.expect("one copy is intact");
            work(file, payload.unwrap_or_default()).await
        });
        self.machine.crash(Crash::Process);
        ended.ok()
    }

    /// Returns whether the write completed without a crash.
    fn write(&self, byte: u8) -> bool {
        let written =
            self.run(async move |mut file, _| file.write(&[byte; PAYLOAD_BYTES], Copies::Both).await);
        written.map(|written| written.expect("the payload fits the copies")).is_some()
    }

    fn read(&self) -> u8 {
        self.run(async |_, payload| payload[0]).expect("no crash is due")
    }
}

#[test]
fn a_crash_on_a_full_disk_leaves_the_old_or_the_new_payload() {
    for seed in 0..36 {
        for point in 1.. {
            let scene = Scene::new(seed * 1000 + point, 0);
            let disk = scene.machine.disk();
            if let Some(damaged) = COPIES.get(seed as usize % 3) {
                disk.flip_bit(Path::new(damaged), 100, 0);
            }
            disk.crash_at(disk.points() + point, [Crash::Power, Crash::Process][seed as usize % 2]);
            if scene.write(2) {
                assert!(point > 40, "only {point} crash points");
                break;
            }
            assert!(matches!(scene.read(), 1 | 2), "seed {seed}, point {point}");
            assert!(scene.write(3));
            // Delayed writes of the killed process complete.
            scene.world.run_for(Duration::from_millis(20));
            assert_eq!(scene.read(), 3, "seed {seed}, point {point}");
            scene.machine.crash(Crash::Power);
            assert_eq!(scene.read(), 3, "seed {seed}, point {point}");
        }
    }
}

#[test]
fn a_manifest_grows_by_a_block_on_a_full_disk() {
    let scene = Scene::new(1, 0);
    let written = scene.run(async |mut file, _| file.write(&[2; 2 * PAYLOAD_BYTES], Copies::Both).await);
    assert!(matches!(written, Some(Ok(()))));
    assert_eq!(scene.read(), 2);
}

#[test]
fn a_larger_payload_fails_on_a_full_disk_and_changes_nothing() {
    let scene = Scene::new(1, 0);
    let written = scene.run(async |mut file, _| file.write(&[2; 3 * PAYLOAD_BYTES], Copies::Both).await);
    assert!(matches!(written, Some(Err(failure)) if failure.is_full()));
    assert_eq!(scene.read(), 1);
}

#[test]
fn the_scrub_rewrites_a_damaged_unreadable_or_missing_copy() {
    for copy in COPIES.map(Path::new) {
        for fault in ["flip", "bad block", "missing"] {
            let scene = Scene::new(1, if fault == "missing" { 1 << 20 } else { 0 });
            let disk = scene.machine.disk().clone();
            let ended = scene.run(async move |mut file, payload| {
                match fault {
                    "flip" => disk.flip_bit(copy, 100, 0),
                    "bad block" => disk.mark_block_bad(copy, 0),
                    _ => disk.lose_file(copy),
                }
                let first = file.scrub(&payload, Copies::Both).await;
                assert!(matches!(first, Ok(Some(report)) if !report.agree()), "{fault}: {first:?}");
                assert!(matches!(file.scrub(&payload, Copies::Both).await, Ok(None)), "{fault}");
            });
            assert_eq!(ended, Some(()));
        }
    }
}

/// A lane takes the id of its next segment long before it writes the manifest with that segment.
#[test]
fn the_scrub_leaves_an_intact_manifest_with_unwritten_changes_alone() {
    let scene = Scene::new(1, 1 << 20);
    let (dir, disk) = (Path::new("/data/lane-0"), scene.machine.disk().clone());
    disk.prepare_dir(dir);
    let ended = scene.run(async move |file, _| {
        let opened = ManifestFile::open(file.env().clone(), dir, LaneId(0), Copies::Both).await;
        let (mut file, _) = opened.expect("the lane is new");
        file.write().await.expect("the disk has space");
        let written = disk.files(dir);
        let _ = file.manifest.take_segment_id();
        file.scrub().await.expect("the disk works");
        assert!(disk.files(dir) == written, "the copies were rewritten");
    });
    assert_eq!(ended, Some(()));
}
