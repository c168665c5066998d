//! Recommended settings for a host, each with its reason. They depend on the memory first, and then on the
//! disk.
//!
//! A node may use at most seven tenths of the available memory. The changes of the shards get up to half of
//! that. The cache follows the node's memory budget, or has a fixed size if the memory is small.

use distribkv_base::size::Size;
use distribkv_cluster::config::{Node, PROFILE_THROUGHPUT, Settings};

use super::disk::Disk;
use super::facts::Host;
use super::memory::{CACHE_BYTES_MIN, cores_with_lanes, memory_bytes_max, replicas};

/// A recommended setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Choice {
    /// Its key in the table `[node]`.
    pub key: &'static str,
    /// Its value in TOML syntax.
    pub value: String,
    pub reason: String,
}

/// The limits of recommended values, in bytes.
const CHANGES_BYTES_MIN: u64 = 1 << 20;
const READY_BYTES_MAX: u64 = 512 << 20;
const SEGMENT_BYTES_MIN: u64 = 16 << 20;
const SEGMENT_BYTES_MAX: u64 = 256 << 20;
/// The profile `throughput` is named if it needs at most this fraction of the memory.
const THROUGHPUT_MEMORY_SHARE: u64 = 8;
/// A negligible cache size. With 0 the cache would take its size from the memory budget.
const NO_CACHE: u64 = 1;
/// The least time in which a single lane may fill a segment.
const SEGMENT_MILLIS: u64 = 500;
/// On a disk with at least this throughput, several tables can be written at once without slowing down the
/// log.
const FAST_BYTES_PER_S: u64 = 200_000_000;

/// The recommended settings for a host, given the current settings of the node.
#[must_use]
pub fn advise(host: &Host, settings: &Settings, disk: Option<&Disk>) -> Vec<Choice> {
    let (cores, placed) = cores(host);
    let lanes = cores_with_lanes(settings, cores);
    let (changes, cache) = memory(host, settings, cores, lanes, disk);
    let mut choices = placed;
    choices.extend(log(host, settings, lanes, disk));
    if settings.node.memory_bytes > 0 {
        let reason = "The memory that the node was given. The other sizes assume it.";
        choices.push(choice("memory_bytes", grouped(node_memory(host, settings)), reason));
    }
    choices.extend([changes, tables_at_once(lanes, disk), cache, heap_ready(host, settings), spin(host)]);
    choices
}

/// The built-in profile that suits a host.
#[must_use]
pub fn built_in(host: &Host, settings: &Settings) -> Choice {
    let layer = [("throughput".into(), PROFILE_THROUGHPUT.into())];
    let mut larger = settings.clone();
    larger.node.snapshot_bytes_max =
        Settings::of_layers(&layer).expect("a built-in profile is valid").node.snapshot_bytes_max;
    let (needed, memory) = (memory_bytes_max(&larger, cores(host).0), node_memory(host, settings));
    let sizes = format!("`throughput` may need {}, and the node has {}", Size(needed), Size(memory));
    if needed <= memory / THROUGHPUT_MEMORY_SHARE {
        let reason = format!("{sizes}. It takes more puts than `balanced`, but delays batches.");
        return choice("profile", "throughput", reason);
    }
    choice("profile", "balanced", format!("It sizes its flushes by the memory and the load. {sizes}."))
}

fn choice(key: &'static str, value: impl ToString, reason: impl Into<String>) -> Choice {
    Choice { key, value: value.to_string(), reason: reason.into() }
}

/// Formats a number of bytes as in the profiles.
fn grouped(bytes: u64) -> String {
    let digits = bytes.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push('_');
        }
        text.push(digit);
    }
    text
}

/// The number of executors, and whether they are pinned.
fn cores(host: &Host) -> (u64, Vec<Choice>) {
    let cpus = &host.cpus;
    let quota = cpus.quota_milli.filter(|milli| *milli < cpus.allowed.saturating_mul(1000));
    if let Some(milli) = quota {
        let count = (milli / 1000).max(1);
        return (
            count,
            vec![
                choice(
                    "cores",
                    format!("\"{count}\""),
                    "One executor for each whole CPU of the cgroup's quota.",
                ),
                choice(
                    "pin",
                    "false",
                    "A quota reserves no CPUs, so the kernel must be free to move executors.",
                ),
            ],
        );
    }
    let reason = format!("Uses all {} allowed CPUs. Set fewer if other programs need some.", cpus.allowed);
    let pin = choice("pin", "true", "Pinning each executor to a CPU keeps its caches warm.");
    (cpus.allowed, vec![choice("cores", "\"auto\"", reason), pin])
}

fn log(host: &Host, settings: &Settings, lanes: u64, disk: Option<&Disk>) -> Vec<Choice> {
    let defaults = Node::default();
    let rate = disk.map_or(0, Disk::bytes_per_s_max);
    let by_rate = (rate / 1000 * SEGMENT_MILLIS).next_power_of_two();
    let wanted = if rate == 0 { defaults.segment_bytes } else { by_rate.clamp(64 << 20, SEGMENT_BYTES_MAX) };
    // All segments of all lanes may use a tenth of the free space.
    let segments = settings.node.log_segments_max.saturating_add(2).saturating_mul(lanes).max(1);
    let room = host.dir.free_bytes / 10 / segments;
    let fitting = if room.is_power_of_two() { room } else { room.next_power_of_two() / 2 };
    let segment = wanted.min(fitting.max(SEGMENT_BYTES_MIN));
    let reason = if segment < wanted {
        format!(
            "With {} free, the logs of {lanes} lanes should use about a tenth of the space.",
            Size(host.dir.free_bytes)
        )
    } else if rate == 0 {
        "The default: segment switches are rare, and preallocation is fast.".into()
    } else {
        format!("The disk writes {} MB/s. This size keeps segment switches rare.", rate / 1_000_000)
    };
    let delay = match disk.and_then(Disk::alone) {
        Some(cell) => format!(
            "A durable write takes {}. Requests that arrive meanwhile form the next batch. A delay \
             saves CPU time with many writers, but adds latency.",
            micros_text(cell.p50_us)
        ),
        None => "Requests that arrive during a write form the next batch. A delay adds latency.".into(),
    };
    vec![
        choice("segment_bytes", grouped(segment), reason),
        choice(
            "batch_bytes_max",
            grouped(defaults.batch_bytes_max),
            "The default. A segment must hold two batches.",
        ),
        choice("batch_delay_us", 0, delay),
    ]
}

/// The memory of the host, or the part of it that the settings give to the node.
fn node_memory(host: &Host, settings: &Settings) -> u64 {
    settings.memory_bytes(|| host.memory.limit())
}

/// Whether no host gets a recommendation with less memory for changes and caches than these settings have.
pub(super) fn is_memory_minimal(settings: &Settings) -> bool {
    let node = &settings.node;
    node.snapshot_bytes_max <= CHANGES_BYTES_MIN && node.nominal_cache_bytes() <= CACHE_BYTES_MIN
}

/// The memory for the changes of the shards and for the block caches.
fn memory(host: &Host, settings: &Settings, cores: u64, lanes: u64, disk: Option<&Disk>) -> (Choice, Choice) {
    let limit = node_memory(host, settings);
    let budget = limit / 10 * 7;
    let with = |changes: u64, cache: u64| {
        let mut settings = settings.clone();
        settings.node.snapshot_bytes_max = changes;
        settings.node.block_cache_bytes = cache;
        settings.node.snapshots_at_once_max = at_once(lanes, disk);
        memory_bytes_max(&settings, cores)
    };
    let mut changes = Node::default().snapshot_bytes_max;
    while changes > CHANGES_BYTES_MIN && with(changes, NO_CACHE) > budget / 2 {
        changes /= 2;
    }
    let left = budget.saturating_sub(with(changes, NO_CACHE)) / lanes;
    let (cache, cache_reason) = if with(changes, 0) <= budget {
        (0, "The cores share half of the memory on demand, because one core has the etcd keyspace.")
    } else {
        // The rest is left to the kernel's page cache and to other processes.
        let share = left.min(limit / 4 / lanes).max(CACHE_BYTES_MIN);
        (share >> 20 << 20, "Memory is scarce, so each core gets a fixed share of the remainder.")
    };
    let (shards, groups) = (settings.cluster.shards, replicas(settings));
    let fits = if with(changes, cache) <= budget {
        format!("The node then needs {} of {}", Size(with(changes, cache)), Size(limit))
    } else {
        format!("This is the minimum, because {} is little for {shards} shards", Size(limit))
    };
    (
        choice(
            "snapshot_bytes_max",
            grouped(changes),
            format!(
                "Each of the {groups} groups needs up to twice this size for its memtables, or four times \
             during a flush. {fits}. Busy groups also use spare memory."
            ),
        ),
        choice("block_cache_bytes", grouped(cache), cache_reason),
    )
}

fn at_once(lanes: u64, disk: Option<&Disk>) -> u64 {
    let is_slow = disk.is_some_and(|disk| disk.bytes_per_s_max() < FAST_BYTES_PER_S);
    if is_slow { 1 } else { Node::default().snapshots_at_once_max.min(lanes).max(1) }
}

fn tables_at_once(lanes: u64, disk: Option<&Disk>) -> Choice {
    let count = at_once(lanes, disk);
    let reason = match disk.map(Disk::bytes_per_s_max) {
        Some(rate) if rate < FAST_BYTES_PER_S => {
            format!(
                "The disk writes {} MB/s. One table at a time leaves bandwidth for the log.",
                rate / 1_000_000
            )
        }
        _ => format!(
            "Cores that write tables at the same time: {count} of {lanes}. More would only \
             compete for the disk."
        ),
    };
    choice("snapshots_at_once_max", count, reason)
}

/// The memory that is prefaulted at the start.
fn heap_ready(host: &Host, settings: &Settings) -> Choice {
    let bytes = (node_memory(host, settings) / 16).min(READY_BYTES_MAX) >> 22 << 22;
    let reason = "Memory that is prefaulted at startup, so that requests do not wait for page faults: 1/16 \
             of the memory, at most 512 MiB.";
    choice("heap_ready_bytes", grouped(bytes), reason)
}

/// How long an executor polls before it sleeps.
fn spin(host: &Host) -> Choice {
    if host.cpus.quota_milli.is_some() {
        return choice("spin_us", 0, "Polling uses up the CPU quota, and the node is then throttled.");
    }
    let reason = "A busy core polls this long before it sleeps. This covers a message and a durable write \
             on a fast disk.";
    choice("spin_us", Node::default().spin_us, reason)
}

/// The results of the disk measurement in a few sentences.
#[must_use]
pub fn disk_words(host: &Host, settings: &Settings, disk: &Disk) -> Vec<String> {
    let Some(alone) = disk.alone() else {
        return vec!["The disk was not measured.".into()];
    };
    let mut words = Vec::new();
    if host.load_milli.is_some_and(|load| load > host.cpus.allowed.saturating_mul(1000)) {
        words.push("The host was busy during the benchmark: repeat it when the host is idle.".into());
    }
    words.push(format!(
        "A put waits for a 4 KiB write on a quorum. Such a write takes {} (p50) to {} (p99).",
        micros_text(alone.p50_us),
        micros_text(alone.p99_us)
    ));
    if let Some(depth) = disk.depth_enough() {
        words.push(match depth {
            1 => "More lanes do not raise the write rate. Only larger batches raise throughput.".into(),
            depth => format!("{depth} concurrent lanes (cores) nearly saturate the disk."),
        });
    }
    let timeout_us = settings.cluster.election_timeout_ms.saturating_mul(1000);
    if alone.p99_us.saturating_mul(10) > timeout_us {
        words.push(format!(
            "The election timeout of {} ms is less than ten times the p99 of this disk. Set \
             election_timeout_ms to {} or more on all nodes.",
            settings.cluster.election_timeout_ms,
            (alone.p99_us / 100).next_multiple_of(100)
        ));
    }
    words
}

/// Formats a duration.
fn micros_text(us: u64) -> String {
    match us {
        0..1000 => format!("{us} us"),
        _ => format!("{}.{} ms", us / 1000, us % 1000 / 100),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_grouped_as_in_the_profiles() {
        assert_eq!(grouped(67_108_864), "67_108_864");
        assert_eq!((grouped(0), grouped(999), grouped(1000)), ("0".into(), "999".into(), "1_000".into()));
    }
}
