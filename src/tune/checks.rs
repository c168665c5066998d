//! The checks, one function for each fact: the desired value, the assessment, and how to change it.

use distribkv_base::size::Size;
use distribkv_cluster::config::{CLUSTER_SHARDS_MAX, Cores, Io, Node, Settings};

use super::advice::is_memory_minimal;
use super::assessment::Assessment;
use super::disk::Disk;
use super::facts::{Device, FileSystemKind, Host, IoUring};
use super::finding::{Finding, Measured};
use super::memory::{CACHE_BYTES_MIN, cores_with_lanes, enough_bytes, needed_bytes};
use super::open_files::OpenFiles;
use super::pace::{Pace, SLOT_US};

/// The oldest kernel whose io_uring workers are threads of the process.
const KERNEL_MIN: (u64, u64) = (5, 12);
/// The oldest kernel that reports a read error while it populates a mapping, see [`distribkv_env::os::map`].
const KERNEL_WANTED: (u64, u64) = (5, 14);
/// The oldest kernel with `IORING_ENTER_NO_IOWAIT`.
const KERNEL_WITHOUT_IOWAIT: (u64, u64) = (6, 15);
/// The memory that each executor locks, as in [`distribkv_env::executor`].
pub const LOCKED_BYTES_PER_CORE: u64 = 288 << 10;
/// The limit below which no executor starts.
const LOCKED_LIMIT_MIN: u64 = 512 << 10;
/// Connections that a node should have room for. Each takes one open file.
const CONNECTIONS_WANTED: u64 = 10_000;
/// A starting node logs a warning if there is room for fewer connections.
const CONNECTIONS_AT_START: u64 = 1000;
/// Shorter stalls of a CPU do not matter.
const SLOW_US: u64 = 2 * SLOT_US;
/// A smaller fraction of slow time, in thousandths, does not matter.
const SLOW_MILLI: u64 = 50;
/// With fewer writes in a good slot, a slow slot may be coincidence.
const WRITES_MIN: u64 = 16;
/// A disk with shorter durable writes is not rotational.
const ROTATION_US: u64 = 3000;
/// With at most this swappiness, the kernel hardly swaps out process memory.
const SWAPPINESS_MAX: u64 = 10;

/// All findings about a host for a node with these settings. Measurements of the disk take precedence over
/// the properties that it reports.
#[must_use]
pub fn findings(host: &Host, settings: &Settings, measured: &Measured) -> Vec<Finding> {
    let mut found = vec![
        with_fallback(kernel(host), settings),
        with_fallback(io_uring(host, settings), settings),
        with_fallback(locked_memory(host), settings),
        open_files(host, settings),
        cpus(host, settings),
        shards(host, settings),
        memory(host, settings),
        swap(host),
        file_system(host),
        direct_io(host),
        free_space(host, settings),
    ];
    found.extend(keyspaces(host, settings));
    found.extend(iowait(host, settings));
    if let Some(facts) = &host.device {
        found.extend(device(facts, measured.disk.as_ref()));
    }
    found.extend([huge_pages(host), governor(host), clock_source(host)]);
    found.extend(measured.pace.as_ref().map(pace));
    found.extend(measured.disk_pace.as_ref().and_then(disk_pace));
    found
}

/// The findings that a starting node logs, one line each.
pub fn matters_at_start(host: &Host, settings: &Settings) -> impl Iterator<Item = Finding> + use<> {
    findings(host, settings, &Measured::default()).into_iter().filter(|finding| finding.at_start)
}

/// A requirement of io_uring is only a recommendation if the settings allow the fallback to epoll.
fn with_fallback(finding: Finding, settings: &Settings) -> Finding {
    if finding.state != Assessment::Needed || settings.node.io == Io::IoUring {
        return finding;
    }
    let found = format!("{}; nodes use epoll", finding.found);
    Finding { state: Assessment::Better, found, at_start: false, ..finding }
}

fn kernel(host: &Host) -> Finding {
    let version = version_of(&host.kernel);
    let state = match version {
        None => Assessment::Unknown,
        Some(version) if version < KERNEL_MIN => Assessment::Needed,
        Some(version) if version < KERNEL_WANTED => Assessment::Better,
        Some(_) => Assessment::Ok,
    };
    Finding::of("kernel", state, format!("Linux {}", host.kernel), "5.14 or newer")
        .or_change("install a newer kernel: io_uring needs 5.12, and 5.14 detects unreadable tables earlier")
}

fn version_of(release: &str) -> Option<(u64, u64)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

fn io_uring(host: &Host, settings: &Settings) -> Finding {
    let (state, found, change) = match &host.io_uring {
        _ if settings.node.io == Io::Epoll => (Assessment::Needed, "turned off".to_owned(), "--io auto"),
        IoUring::Works => (Assessment::Ok, "works".to_owned(), ""),
        IoUring::Refused { error, disabled: Some(disabled), .. } if *disabled > 0 => (
            Assessment::Needed,
            format!("refused: {error} (kernel.io_uring_disabled is {disabled})"),
            "sysctl -w kernel.io_uring_disabled=0, and permanently with tuning/host/99-distribkv.conf",
        ),
        IoUring::Refused { error, is_filtered: true, .. } => (
            Assessment::Needed,
            format!("refused: {error} (a seccomp filter is on)"),
            "start the container with --security-opt seccomp=tuning/host/seccomp.json",
        ),
        IoUring::Refused { error, .. } => (
            Assessment::Needed,
            format!("refused: {error}"),
            "use a kernel with CONFIG_IO_URING, and allow io_uring in the security policy",
        ),
    };
    Finding::of("io_uring", state, found, "works").or_change(change)
}

/// Older kernels count a thread that sleeps in io_uring as waiting for IO. That is no fault of the host, so
/// the finding only explains it.
fn iowait(host: &Host, settings: &Settings) -> Option<Finding> {
    let requirements = [kernel(host), io_uring(host, settings), locked_memory(host)];
    let is_counted = version_of(&host.kernel).is_none_or(|version| version < KERNEL_WITHOUT_IOWAIT);
    if !is_counted || requirements.iter().any(|finding| finding.state == Assessment::Needed) {
        return None;
    }
    let found = "with io_uring, a node's idle CPUs count as iowait";
    Some(Finding::of("iowait", Assessment::Ok, found.into(), "alerts on disk latency, not on iowait"))
}

fn locked_memory(host: &Host) -> Finding {
    let executors = host.cpus.executors.as_ref().map_or(host.cpus.allowed, |executors| *executors);
    let needed = (LOCKED_BYTES_PER_CORE * executors).max(LOCKED_LIMIT_MIN);
    let state = if host.lockable_bytes < needed { Assessment::Needed } else { Assessment::Ok };
    let found = if host.lockable_bytes == u64::MAX {
        "no limit".to_owned()
    } else {
        Size(host.lockable_bytes).to_string()
    };
    let wanted = format!("{} ({} per core)", Size(needed), Size(LOCKED_BYTES_PER_CORE));
    Finding::of("locked memory", state, found, &wanted)
        .or_change("ulimit -l, LimitMEMLOCK=infinity, or limits.d (see tuning/host)")
        .logged_at_start()
}

fn open_files(host: &Host, settings: &Settings) -> Finding {
    let cores = host.cpus.executors.as_ref().map_or(host.cpus.allowed, |executors| *executors);
    let files = OpenFiles::new(settings, cores);
    let (own, wanted) = (files.own, files.limit_for(CONNECTIONS_WANTED));
    let state = match host.open_files_max {
        files if files < own => Assessment::Needed,
        files if files < wanted => Assessment::Better,
        _ => Assessment::Ok,
    };
    let found = host.open_files_max.to_string();
    let wanted = format!("{wanted} for {CONNECTIONS_WANTED} connections ({own} without clients)");
    let mut finding = Finding::of("open files", state, found, &wanted)
        .or_change("ulimit -n, LimitNOFILE=1048576, or limits.d (see tuning/host)");
    finding.at_start = host.open_files_max < files.limit_for(CONNECTIONS_AT_START);
    finding
}

fn cpus(host: &Host, settings: &Settings) -> Finding {
    let cpus = &host.cpus;
    let quota = cpus.quota_milli.map(|milli| format!(", with a quota of {}", milli_text(milli)));
    let found = format!("{} of {}{}", cpus.allowed, cpus.online, quota.clone().unwrap_or_default());
    let executors = match &cpus.executors {
        Ok(executors) => *executors,
        Err(why) => {
            return Finding::of("CPUs", Assessment::Needed, format!("{found}: {why}"), "the CPUs of --cores")
                .or_change("change --cores, or give the process more CPUs");
        }
    };
    let is_shared = cpus.quota_milli.is_some_and(|milli| milli < cpus.allowed.saturating_mul(1000));
    let is_listed = matches!(settings.node.cores(), Ok(Cores::List(_)));
    let pinned = if settings.node.pin && (is_listed || !is_shared) { ", pinned" } else { "" };
    let wanted = format!("time for {executors} executor{}{pinned}", if executors == 1 { "" } else { "s" });
    let time = cpus.quota_milli.unwrap_or(u64::MAX).min(cpus.allowed.saturating_mul(1000));
    let state = if time < executors.saturating_mul(1000) { Assessment::Better } else { Assessment::Ok };
    let fewer = (time / 1000).max(1);
    let change = match cpus.quota_milli {
        Some(_) => format!(
            "--cores {fewer}, or raise the quota to whole CPUs (docker --cpus, CPUQuota=): the kernel \
             throttles executors that exceed it"
        ),
        None => format!("--cores {fewer}: two executors on one CPU wait for each other"),
    };
    Finding::of("CPUs", state, found, &wanted).or_change(&change).logged_at_start()
}

fn pace(pace: &Pace) -> Finding {
    evenness("CPU pace", pace).or_change(
        "use dedicated CPUs: requests stall while other processes, other virtual machines or a \
             quota (docker --cpus, CPUQuota=) interrupt the node",
    )
}

/// Returns `None` for a disk that is so slow that a slot without a write means nothing.
fn disk_pace(pace: &Pace) -> Option<Finding> {
    let finding = evenness("disk pace", pace).or_change(
        "the disk stalls while all CPUs are busy: if disk I/O counts against the CPU quota of \
             this virtual machine, raise the quota",
    );
    (pace.good() >= WRITES_MIN).then_some(finding)
}

fn evenness(what: &'static str, pace: &Pace) -> Finding {
    const WANTED: &str = "even";
    let (slow_us, slow_milli) = (pace.slow_us_max(), pace.slow_milli());
    if slow_us < SLOW_US && slow_milli < SLOW_MILLI {
        return Finding::of(what, Assessment::Ok, "even".into(), WANTED);
    }
    let share = format!("{}.{} %", slow_milli / 10, slow_milli % 10);
    let found = format!("below half speed for up to {} ms, {share} of the time", slow_us / 1000);
    Finding::of(what, Assessment::Better, found, WANTED)
}

fn memory(host: &Host, settings: &Settings) -> Finding {
    let cores = host.cpus.executors.as_ref().map_or(host.cpus.allowed, |executors| *executors);
    let of_node = settings.memory_bytes(|| host.memory.limit());
    let (most, enough) = (needed_bytes(settings, cores, of_node), enough_bytes(settings, cores, of_node));
    let memory = &host.memory;
    let (by, limit) = match memory.cgroup_max {
        Some(limit) if limit < memory.total => (" by cgroup", limit),
        Some(_) | None => ("", memory.total),
    };
    let change = if is_memory_minimal(settings) {
        "add memory, or use fewer --cores: snapshot_bytes_max and block_cache_bytes are at their minimum"
    } else {
        "add memory, or lower snapshot_bytes_max and block_cache_bytes to the values that `kvserver tune` \
         recommends. --config overrides a profile"
    };
    let is_tight = most > limit - limit / 8;
    let state = if most > limit {
        Assessment::Needed
    } else if is_tight || most > memory.available {
        Assessment::Better
    } else {
        Assessment::Ok
    };
    if most <= limit
        && let Some(finding) = memory_setting(settings, cores, limit, most, enough)
        && (finding.at_start || state == Assessment::Ok)
    {
        return finding;
    }
    let found = format!("{}{by}, {} available", Size(limit), Size(memory.available));
    let wanted = format!("{} for these settings", Size(if is_tight { enough } else { most }));
    Finding::of("memory", state, found, &wanted).or_change(change).logged_at_start()
}

/// Reports a `memory_bytes` above the memory of the host, or below the need of the node. A start does not log
/// the latter with default memtables, because small nodes for development have it on purpose.
fn memory_setting(settings: &Settings, cores: u64, limit: u64, needed: u64, enough: u64) -> Option<Finding> {
    let (node, set) = (&settings.node, settings.node.memory_bytes);
    let finding = |wanted: &str, change: &str| {
        let found = format!("memory_bytes is {}", Size(set));
        Finding::of("memory", Assessment::Better, found, wanted).or_change(change)
    };
    if set > limit {
        let wanted = format!("at most the {} that this process has", Size(limit));
        let change = "lower memory_bytes. Until then the node assumes that it has all of that memory";
        return Some(finding(&wanted, change).logged_at_start());
    }
    if set == 0 || set >= needed {
        return None;
    }
    let wanted = format!("{} for these settings", Size(enough));
    let more = if enough > limit { "add memory and raise memory_bytes" } else { "raise memory_bytes" };
    if node.snapshot_bytes_max > Node::default().snapshot_bytes_max {
        let change = format!("{more}, or lower snapshot_bytes_max, for example with --profile balanced");
        return Some(finding(&wanted, &change).logged_at_start());
    }
    let fewer_cores = if cores > 1 { ", or use fewer --cores" } else { "" };
    let less_cache =
        if node.block_cache_bytes > CACHE_BYTES_MIN { ", or lower block_cache_bytes" } else { "" };
    Some(finding(&wanted, &format!("{more}{fewer_cores}{less_cache}")))
}

fn swap(host: &Host) -> Finding {
    let Some(swappiness) = host.memory.swappiness else {
        return Finding::of("swap", Assessment::Unknown, "unknown".into(), "none");
    };
    if host.memory.swap == 0 {
        return Finding::of("swap", Assessment::Ok, "none".into(), "none, or swappiness <= 10");
    }
    let state = if swappiness > SWAPPINESS_MAX { Assessment::Better } else { Assessment::Ok };
    let found = format!("{}, swappiness {swappiness}", Size(host.memory.swap));
    Finding::of("swap", state, found, "none, or swappiness <= 10")
        .or_change("sysctl -w vm.swappiness=1: reading a swapped-out page stalls a whole core")
}

fn file_system(host: &Host) -> Finding {
    let dir = &host.dir;
    let (state, change) = match dir.file_system.kind {
        FileSystemKind::InPlace if dir.discards => (
            Assessment::Better,
            "mount it without `discard`, and enable fstrim.timer: discards stall many disks",
        ),
        FileSystemKind::InPlace => (Assessment::Ok, ""),
        FileSystemKind::Copying => {
            (Assessment::Better, "use ext4 or xfs: copy-on-write adds metadata writes to each log write")
        }
        FileSystemKind::Layered => {
            (Assessment::Better, "mount a volume there: this layer is deleted with the container")
        }
        FileSystemKind::Remote => {
            (Assessment::Needed, "use a local disk: a network file system may lose acknowledged writes")
        }
        FileSystemKind::Memory => (Assessment::Needed, "use a disk: a reboot erases this file system"),
        FileSystemKind::Unknown => (Assessment::Better, "use ext4 or xfs: this file system is untested"),
    };
    let how = if dir.discards { " with discard" } else { "" };
    let found = format!("{}{how} at {}", dir.file_system.name, dir.path);
    let finding = Finding::of("file system", state, found, "ext4 or xfs, local").or_change(change);
    // Nodes remove their files in small steps for this reason, so it needs no warning at each start.
    if dir.discards && dir.file_system.kind == FileSystemKind::InPlace {
        finding
    } else {
        finding.logged_at_start()
    }
}

fn direct_io(host: &Host) -> Finding {
    // A file system in memory has no page cache to bypass, and its files are opened without the flag.
    let in_memory = host.dir.file_system.kind == FileSystemKind::Memory;
    let (state, found) = match &host.dir.direct_io {
        Ok(()) => (Assessment::Ok, "works".to_owned()),
        Err(_) if in_memory => (Assessment::Ok, "unsupported, but unnecessary in memory".to_owned()),
        Err(why) => (Assessment::Needed, format!("refused: {why}")),
    };
    Finding::of("O_DIRECT", state, found, "works").or_change("put the data directory on ext4 or xfs")
}

/// Only a new cluster can follow this advice, and only the native API gains, so any number is acceptable.
fn shards(host: &Host, settings: &Settings) -> Finding {
    let executors = host.cpus.executors.as_ref().map_or(host.cpus.allowed, |executors| *executors).max(1);
    let shards = u64::from(settings.cluster.shards);
    let found = format!("{shards}, for {} of {executors} executors", shards.min(executors));
    let above = shards.next_multiple_of(executors);
    let even = if above > u64::from(CLUSTER_SHARDS_MAX) { above - executors } else { above };
    Finding::of("shards", Assessment::Ok, found, &format!("{even} in a new cluster, for even native load"))
}

fn free_space(host: &Host, settings: &Settings) -> Finding {
    let node = &settings.node;
    let cores = host.cpus.executors.as_ref().map_or(host.cpus.allowed, |executors| *executors);
    let lanes = cores_with_lanes(settings, cores);
    let needed = node.segment_bytes.saturating_mul(2 * lanes);
    let segments = node.log_segments_max.saturating_add(2).saturating_mul(lanes);
    let wanted = node.segment_bytes.saturating_mul(segments).saturating_add(node.disk_reserve_bytes);
    let state = match host.dir.free_bytes {
        free if free < needed => Assessment::Needed,
        free if free < wanted => Assessment::Better,
        _ => Assessment::Ok,
    };
    // An archiver holds up to four times the segments, and only while four further ones fit.
    let held = node.log_segments_max.saturating_mul(3).saturating_add(4).saturating_mul(lanes);
    let held = Size(node.segment_bytes.saturating_mul(held));
    let wanted = format!("{}, and twice the data; {held} more with an archiver", Size(wanted));
    Finding::of("free space", state, Size(host.dir.free_bytes).to_string(), &wanted)
        .or_change("use a larger disk, or lower segment_bytes and log_segments_max")
}

/// The other findings count only the cores that have groups before a keyspace is created.
fn keyspaces(host: &Host, settings: &Settings) -> Option<Finding> {
    let node = &settings.node;
    let cores = host.cpus.executors.as_ref().map_or(host.cpus.allowed, |executors| *executors);
    let further = cores.saturating_sub(cores_with_lanes(settings, cores));
    // The log, and the reserve for two segments and the changes.
    let segments = node.segment_bytes.saturating_mul(node.log_segments_max.saturating_add(4));
    let disk = Size(segments.saturating_add(node.snapshot_bytes_max.saturating_mul(2)));
    let wanted = match node.block_cache_bytes {
        0 => format!("{disk} more free space for each busy one"),
        cache => format!("{disk} more free space and {} of cache for each busy one", Size(cache)),
    };
    let found = format!("may use {further} more executor{}", if further == 1 { "" } else { "s" });
    (further > 0).then(|| Finding::of("keyspaces", Assessment::Ok, found, &wanted))
}

fn device(device: &Device, disk: Option<&Disk>) -> Vec<Finding> {
    vec![rotation(device, disk), write_cache(device), scheduler(device)]
}

fn rotation(device: &Device, disk: Option<&Disk>) -> Finding {
    let name = &device.name;
    let measured = disk.and_then(Disk::alone).map(|cell| cell.p50_us);
    let (state, found) = match (device.is_rotational, measured) {
        (None, _) => (Assessment::Unknown, format!("{name}: unknown")),
        (Some(false), _) => (Assessment::Ok, format!("{name}: solid state")),
        (Some(true), Some(us)) if us < ROTATION_US => {
            (Assessment::Ok, format!("{name}: reported as rotational, but fast"))
        }
        (Some(true), _) => (Assessment::Better, format!("{name}: reported as rotational")),
    };
    Finding::of("disk", state, found, "solid state")
        .or_change("use an SSD: each durable write waits for a rotation (virtual disks often misreport this)")
}

fn write_cache(device: &Device) -> Finding {
    let (state, found) = match device.write_cache.as_deref() {
        None => (Assessment::Unknown, "unknown"),
        Some("write through") => (Assessment::Ok, "write through"),
        Some(other) => (Assessment::Better, other),
    };
    Finding::of("write cache", state, found.into(), "write through").or_change(
        "use a disk with power-loss protection: each durable write flushes this cache. Do not set \
             it to write through in sysfs: that disables the flushes, and a power cut loses data",
    )
}

fn scheduler(device: &Device) -> Finding {
    let (state, found) = match device.scheduler.as_deref() {
        None => (Assessment::Unknown, "unknown"),
        Some(name @ ("none" | "mq-deadline" | "noop" | "deadline")) => (Assessment::Ok, name),
        Some(name) => (Assessment::Better, name),
    };
    let change = format!("echo none > /sys/block/{}/queue/scheduler", device.name);
    Finding::of("scheduler", state, found.into(), "none or mq-deadline").or_change(&change)
}

fn huge_pages(host: &Host) -> Finding {
    let (state, found) = match host.huge_pages.as_deref() {
        None => (Assessment::Unknown, "unknown"),
        Some("madvise") => (Assessment::Ok, "madvise"),
        Some(other) => (Assessment::Better, other),
    };
    Finding::of("huge pages", state, found.into(), "madvise").or_change(
        "echo madvise > enabled, in /sys/kernel/mm/transparent_hugepage: only the heap benefits \
             from huge pages, and it requests them",
    )
}

fn governor(host: &Host) -> Finding {
    let (state, found) = match host.governor.as_deref() {
        None => (Assessment::Unknown, "unknown (virtual?)"),
        Some("performance") => (Assessment::Ok, "performance"),
        Some(other) => (Assessment::Better, other),
    };
    Finding::of("governor", state, found.into(), "performance")
        .or_change("cpupower frequency-set -g performance: other governors slow down an idle core")
}

fn clock_source(host: &Host) -> Finding {
    const FAST: [&str; 4] = ["tsc", "kvm-clock", "hyperv_clocksource_tsc_page", "arch_sys_counter"];
    let (state, found) = match host.clock_source.as_deref() {
        None => (Assessment::Unknown, "unknown"),
        Some(name) if FAST.contains(&name) => (Assessment::Ok, name),
        Some(name) => (Assessment::Better, name),
    };
    Finding::of("clock", state, found.into(), "tsc or kvm-clock")
        .or_change("check dmesg for why tsc is not used: each read of this clock is a system call")
}

/// Formats thousandths, for example `1.5` or `2`.
fn milli_text(milli: u64) -> String {
    match milli % 1000 {
        0 => (milli / 1000).to_string(),
        rest => format!("{}.{}", milli / 1000, format!("{rest:03}").trim_end_matches('0')),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernels_are_read() {
        assert_eq!(version_of("6.18.44-generic"), Some((6, 18)));
        assert_eq!(version_of("5.4.0"), Some((5, 4)));
        assert_eq!(version_of("strange"), None);
    }

    #[test]
    fn quotas_have_no_trailing_zeros() {
        assert_eq!((milli_text(1500), milli_text(2000)), ("1.5".to_owned(), "2".to_owned()));
        assert_eq!(milli_text(250), "0.25");
    }
}
