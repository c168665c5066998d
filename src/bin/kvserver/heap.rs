//! Decides whether a node keeps freed memory and prefaults its heap at the start, and returns kept memory
//! before the node reaches its limit: see [`heap`].

use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use distribkv::tune::memory_bytes_max;
use distribkv_base::memory::MemoryPlan;
use distribkv_base::node_memory::NodeMemory;
use distribkv_cluster::config::Settings;
use distribkv_env::os::usage::Usage;
use distribkv_env::os::{cgroup, heap};

use crate::tune::{executors, gather};

/// Prefaulting stops when less than this fraction (one divided by it) of the usable memory is available. The
/// rest is left for other processes, the page cache and other allocations of the node. Nodes that share a
/// machine see the memory that the others have prefaulted.
const AVAILABLE_DIVISOR_MIN: u64 = 4;

/// The interval between two checks of the resident memory.
const TRIM_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A heap is checked again before it can be full at this rate, but not sooner than after this interval.
const GROWTH_BYTES_PER_MS: usize = 2 << 20;
const FULL_CHECK_INTERVAL: Duration = Duration::from_millis(15);

/// A node is quiet if it has used less than this CPU time in this number of checks: 15 % of a core for 15 s.
const QUIET_CPU_MAX: Duration = Duration::from_millis(2250);
const QUIET_CHECKS: u64 = 30;

/// A heap gets huge pages above this size, which is well above that of an empty node.
const SMALL_HEAP_BYTES: u64 = 16 << 20;
const SMALL_HEAP_BYTES_PER_CORE: u64 = 4 << 20;
/// An empty keyspace holds about 25 KiB. The rest covers the catalogs that its creation writes and sends,
/// whose memory would be spread over huge pages that a quiet node cannot return.
const SMALL_HEAP_BYTES_PER_KEYSPACE: u64 = 192 << 10;

pub fn plan(settings: &Settings) -> MemoryPlan {
    MemoryPlan::new(settings.memory_bytes(cgroup::memory_bytes), settings.node.heap_ready_bytes)
}

/// Whether the node's memory limits add up to at most 70 % of the usable memory, the rule of `kvserver tune
/// --write`. Kept and prefaulted memory adds about 10 % to the use of a node: if memory is short, that could
/// make the kernel kill the process.
fn has_spare_memory(settings: &Settings) -> bool {
    let needed = executors(settings).map(|cores| memory_bytes_max(settings, cores));
    needed.is_ok_and(|needed| needed <= gather::memory_now().limit() / 10 * 7)
}

/// Keeps freed memory in the process, if there is memory to spare. Call it before the process has a second
/// thread.
pub fn keep(settings: &Settings) {
    if plan(settings).is_small {
        heap::keep_nothing();
    } else if has_spare_memory(settings) {
        heap::keep();
    }
}

/// Returns kept memory whenever the process has more than three quarters of the node's memory. The cache
/// fills up with values first and with blocks later, and the allocator cannot use the memory of one for the
/// other. A quiet node returns it too, unless its heap is prefaulted.
pub fn trim_when_due(settings: &Settings) {
    let resident_max = plan(settings).resident as u64;
    let is_prefaulted = settings.node.heap_ready_bytes > 0;
    let check = move || {
        let mut cpu_before = Duration::ZERO;
        for checks in 1..u64::MAX {
            thread::sleep(TRIM_CHECK_INTERVAL);
            let Usage { cpu, resident_bytes, .. } = Usage::read();
            let is_quiet = checks.is_multiple_of(QUIET_CHECKS)
                && cpu.is_some_and(|cpu| cpu < std::mem::replace(&mut cpu_before, cpu) + QUIET_CPU_MAX);
            if (is_quiet && !is_prefaulted) || resident_bytes.is_some_and(|bytes| bytes > resident_max) {
                heap::trim();
            }
        }
    };
    // If no thread can be started, the node fails to start as well, and reports the reason.
    drop(thread::Builder::new().name("heap-trim".into()).spawn(check));
}

/// Reports the size of the heap. Resumes huge pages when it has grown, except on a small node.
pub fn follow_growth(cores: u32, node_memory: NodeMemory) {
    let MemoryPlan { is_small, heap_short, heap_full, .. } = *node_memory.plan();
    let measure = || heap::anonymous_bytes().unwrap_or(0) as usize;
    let check = move || {
        loop {
            let mut bytes = measure();
            let keyspaces = node_memory.keyspaces().load(Ordering::Relaxed);
            // 0: the kernel does not report the size.
            if !is_small && (bytes == 0 || bytes as u64 > small_heap_bytes(cores, keyspaces)) {
                heap::resume_huge_pages();
            }
            // Kept memory goes first.
            if bytes > heap_short {
                heap::trim();
                bytes = measure();
            }
            node_memory.follow_heap(bytes);
            let until_full =
                Duration::from_millis((heap_full.saturating_sub(bytes) / GROWTH_BYTES_PER_MS) as u64);
            thread::sleep(until_full.clamp(FULL_CHECK_INTERVAL, TRIM_CHECK_INTERVAL));
        }
    };
    // If no thread can be started, the node fails to start as well, and reports the reason.
    drop(thread::Builder::new().name("heap-limit".into()).spawn(check));
}

fn small_heap_bytes(cores: u32, keyspaces: usize) -> u64 {
    SMALL_HEAP_BYTES
        + u64::from(cores) * SMALL_HEAP_BYTES_PER_CORE
        + keyspaces as u64 * SMALL_HEAP_BYTES_PER_KEYSPACE
}

/// If the settings ask for a prefaulted heap: resumes huge pages, and prefaults it in the background if there
/// is memory to spare.
pub fn make_ready(settings: &Settings) {
    let bytes = settings.node.heap_ready_bytes;
    if bytes == 0 {
        return;
    }
    heap::resume_huge_pages();
    if !has_spare_memory(settings) {
        return;
    }
    let planned = plan(settings).prefaulted as u64;
    let prefault = move || {
        let has_room = || {
            let memory = gather::memory_now();
            memory.available > memory.limit() / AVAILABLE_DIVISOR_MIN
        };
        match heap::make_ready(planned, has_room) {
            Ok(ready) if ready == bytes => tracing::debug!(bytes, "heap prefaulted"),
            Ok(ready) => {
                tracing::info!(ready, wanted = bytes, "heap prefaulted only in part: memory is short");
            }
            Err(error) => tracing::info!(%error, wanted = bytes, "heap not prefaulted"),
        }
    };
    // If no thread can be started, the node fails to start as well, and reports the reason.
    drop(thread::Builder::new().name("heap-ready".into()).spawn(prefault));
}
