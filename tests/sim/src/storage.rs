//! Runs of the storage engine at tiny sizes, so that flushes, merges, collections and transfers overlap.
//!
//! ```text
//! calls and faults ─► heal ─► read all from each node ─► delete all ─► value files shrink ─► verify
//! ```
//!
//! One client makes one call at a time, so a model predicts every answer. With an even seed, slow readers
//! keep pins between these calls.

mod driver;
mod etcd;
mod faults;
mod files;
mod native;
mod pinned_reader;
mod slow_readers;

use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::ShardId;
use distribkv_env::metrics::Metric;

pub use self::driver::Driver;
pub use self::etcd::EtcdClient;
use self::faults::Faults;
pub use self::files::{FileKind, TableFile, table_files};
pub use self::native::NativeClient;
pub use self::pinned_reader::{PinnedReader, ReaderKind, ReaderStep};
use self::slow_readers::SlowReaders;
use crate::cluster::{Cluster, ClusterConfig};
use crate::disk::DiskConfig;
use crate::executor::{World, WorldConfig};
use crate::network::NetworkConfig;
use crate::random::Random;
use crate::run::{Options, Report};
use crate::scenario::Scenario;

/// The group of the etcd keyspace, beside one native shard.
pub const ETCD: ShardId = ShardId(1);
/// The time within which an idle node must remove the values of deleted keys.
const SHRINK_TIME_MAX: Duration = Duration::from_secs(40);

/// The result of a step, or the description of a failed check.
pub type Checked<T = ()> = Result<T, String>;

/// Runs one seed. Of the options, only the planted bug, the pressure and the text of the trace apply.
///
/// # Errors
/// The first failure found. The same seed and options reproduce it.
pub fn run(seed: u64, options: &Options) -> Checked<Report> {
    let mut config = WorldConfig::seeded(seed);
    config.text = options.text;
    let world = World::new(config);
    let mut random = world.random(0x7374_6f72);
    let cluster = Cluster::new(&world, draw_cluster(&mut random, options));
    cluster.set_varying_pressure(options.has_pressure);
    let faults = Faults::new(&world);
    let mut readers = SlowReaders::new(&world);
    let mut driver = Driver::start(Scenario { world, cluster })?;
    let (mut native, mut etcd) = (NativeClient::default(), EtcdClient::default());
    driver.faults = Some(faults);
    let (keys, steps) = (random.between(24, 200), random.between(160, 300));
    let (native_percent, pause_us_max) = ([10, 50, 90][random.index(3)], [1, 4000, 12_000][random.index(3)]);
    for _ in 0..steps {
        if random.below(100) < native_percent {
            native.step(&mut driver, &mut random, keys)?;
        } else {
            etcd.step(&mut driver, &mut random, keys)?;
        }
        if seed.is_multiple_of(2) {
            readers.step(&etcd, &mut driver)?;
        }
        driver.pass(Duration::from_micros(random.below(pause_us_max)))?;
    }
    driver.heal();
    check_all(&mut driver, &native, &etcd)?;
    readers.finish(&etcd, &mut driver)?;
    native.delete_all(&mut driver)?;
    etcd.delete_all(&mut driver)?;
    driver.wait("the removal of dead values", SHRINK_TIME_MAX, has_few_values)?;
    driver.wait("the release of all views", SHRINK_TIME_MAX, |driver| {
        driver.cluster().nodes().into_iter().all(|node| driver.metric(node, Metric::PinnedBytes) == 0)
    })?;
    check_all(&mut driver, &native, &etcd)?;
    let world = &driver.scenario.world;
    let report = Report {
        trace_hash: world.trace().hash(),
        operations: driver.calls,
        marks: driver.cluster().marks().counts(),
        elapsed: Duration::from_micros(world.time().0),
        steps: world.steps(),
        lines: world.trace().lines(),
    };
    driver.verify_data_dirs()?;
    Ok(report)
}

fn draw_cluster(random: &mut Random, options: &Options) -> ClusterConfig {
    ClusterConfig {
        nodes: [1, 3, 3][random.index(3)],
        cores: 1,
        shards: 1,
        disk: DiskConfig::default(),
        network: NetworkConfig::reliable(100, 800),
        election: Duration::from_millis(200),
        lease_reads: false,
        segment_bytes: 128 << 10,
        batch_delay_us: 0,
        snapshot_bytes_max: [2000, 4000][random.index(2)],
        snapshot_keep_entries: [0, 5][random.index(2)],
        block_cache_bytes: [1, 64 << 10][random.index(2)],
        memory_bytes: 0,
        snapshots_at_once_max: 4,
        fetches_at_once_max: 1,
        scrub_bytes_per_s: 4 << 20,
        scrub_interval_s: 3600,
        planted: options.planted,
    }
}

/// Waits until the replicas agree, and compares all data of each node with the models.
fn check_all(driver: &mut Driver, native: &NativeClient, etcd: &EtcdClient) -> Checked {
    driver.converge()?;
    for node in driver.cluster().nodes() {
        if !(native.read_all(driver, node)? && etcd.read_all(driver, node)?) {
            return Err(format!("node {node} fails a read although all faults have ended"));
        }
    }
    Ok(())
}

/// Whether each node has only the value files that its event window may keep alive. The window has
/// `snapshot_bytes_max`, and its values keep dead neighbours in their files.
fn has_few_values(driver: &Driver) -> bool {
    let cluster = driver.cluster();
    cluster
        .nodes()
        .into_iter()
        .all(|node| driver.value_bytes(node) <= 2 * cluster.config().snapshot_bytes_max)
}

/// The key with this number. Keys sort like their numbers.
#[must_use]
pub fn key(number: u64) -> Bytes {
    format!("key-{number:04}").into()
}

/// A value that begins with random bytes. In half of the cases, the rest is compressible.
pub fn value(random: &mut Random, length: u64) -> Bytes {
    let random_bytes = if random.below(2) == 0 { length } else { 8 + length / 4 };
    (0..length).map(|at| if at < random_bytes { random.draw() as u8 } else { b'v' }).collect()
}

/// A value of up to 300 bytes. One in eight is short enough to stay inline.
fn draw_value(random: &mut Random) -> Bytes {
    let length = if random.below(8) == 0 { random.below(16) } else { random.between(16, 300) };
    value(random, length)
}

/// The number of a key. Half of all draws select one of eight keys, which therefore have many versions.
fn draw_number(random: &mut Random, keys: u64) -> u64 {
    if random.below(2) == 0 { random.below(8) * (keys / 8) } else { random.below(keys) }
}

/// Fails unless an answer equals that of the model.
fn compare<T: PartialEq + std::fmt::Debug>(call: &impl std::fmt::Debug, got: &T, wanted: &T) -> Checked {
    if got == wanted { Ok(()) } else { Err(format!("wrong answer to {call:?}:\n{got:?}\nnot\n{wanted:?}")) }
}
