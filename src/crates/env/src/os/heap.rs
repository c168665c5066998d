//! Heap memory of `kvserver`: freed memory stays with the process, and some may be prefaulted at the start.
//!
//! The kernel clears a page at its first access, with huge pages 2 MiB at once, and in a virtual machine
//! the host may have to allocate it first. Meanwhile the executor stands still with all its shards. Under
//! load, that is the main cause of its pauses. By default, mimalloc returns memory that has been unused for
//! a second. A shard frees its changes with each table, and would then fault the same memory in again.
//! [`keep`] and [`make_ready`] therefore shorten the slowest puts.
//!
//! Only a program that has mimalloc as its allocator calls the public functions of this module.

use std::cell::Cell;
use std::ffi::{c_long, c_ulong};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use libmimalloc_sys::{mi_collect, mi_option_purge_delay, mi_option_set_default};

/// Unused memory is returned after a century. With a negative delay, which means never, mimalloc would not
/// track it for [`trim`].
const KEPT_MILLISECONDS: c_long = 100 * 365 * 24 * 3600 * 1000;

/// Bytes that one call prefaults: a huge page. Threads that map or unmap memory wait for the call, and
/// longer if other processes preempt this thread.
const STEP_BYTES: usize = 2 << 20;

/// Bytes that are prefaulted between two calls of `has_room`.
const LOOK_BYTES: usize = 32 << 20;

/// The nice value of the prefaulting thread.
const NICE: i32 = 19;

/// The least time between two collections of a thread's pages.
const COLLECT_INTERVAL: Duration = Duration::from_secs(1);

/// Whether [`defer_huge_pages`] has disabled huge pages.
static ARE_HUGE_PAGES_DEFERRED: AtomicBool = AtomicBool::new(false);

/// Disables transparent huge pages until [`resume_huge_pages`]. Each thread touches a few bytes in many parts
/// of the heap, so huge pages multiply the size of a small process. Child processes inherit the setting.
pub fn defer_huge_pages() {
    if huge_page_flag(libc::PR_GET_THP_DISABLE, 0) == 0 {
        ARE_HUGE_PAGES_DEFERRED.store(huge_page_flag(libc::PR_SET_THP_DISABLE, 1) == 0, Ordering::Relaxed);
    }
}

/// Restores the setting that the process started with. The kernel joins small pages in the background.
pub fn resume_huge_pages() {
    if ARE_HUGE_PAGES_DEFERRED.swap(false, Ordering::Relaxed) {
        huge_page_flag(libc::PR_SET_THP_DISABLE, 0);
    }
}

fn huge_page_flag(operation: i32, value: c_ulong) -> i32 {
    const UNUSED: c_ulong = 0;
    // SAFETY: both operations on this flag take only numbers, and change no contents of memory.
    unsafe { libc::prctl(operation, value, UNUSED, UNUSED, UNUSED) }
}

/// The resident bytes that no file backs, if the kernel reports them. Blocks.
#[must_use]
pub fn anonymous_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    value.strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// Keeps freed memory in the process for later allocations, unless the environment sets
/// `MIMALLOC_PURGE_DELAY`. Call it before the process has a second thread.
///
/// The memory use of the process then shrinks only by [`trim`]. mimalloc keeps small, medium and large
/// objects apart, so a load of one kind followed by one of another may use as much memory as both together.
pub fn keep() {
    // SAFETY: the option takes any number. No other thread reads it, because there is none.
    unsafe { mi_option_set_default(mi_option_purge_delay, KEPT_MILLISECONDS) };
}

/// The opposite of [`keep`]: freed memory returns to the kernel at once.
pub fn keep_nothing() {
    // SAFETY: as in `keep`.
    unsafe { mi_option_set_default(mi_option_purge_delay, 0) };
}

/// Returns freed memory to the kernel, except the pages that other threads own. The calling thread must have
/// allocated before.
pub fn trim() {
    // SAFETY: any thread may call it. It collects the pages of this thread, and purges unused ones of all.
    unsafe { mi_collect(true) };
}

/// Releases the empty pages of this thread, at most once in [`COLLECT_INTERVAL`]. With another allocator it
/// does nothing.
///
/// Only its owner can release a page, and mimalloc does that after 10,000 slow allocations. A thread that
/// rarely allocates would keep up to 4 MiB for each size of the buffers that other threads have freed.
pub(crate) fn collect_if_due() {
    thread_local! {
        static COLLECTED_AT: Cell<Option<Instant>> = const { Cell::new(None) };
    }
    if COLLECTED_AT.get().is_some_and(|at| at.elapsed() < COLLECT_INTERVAL) {
        return;
    }
    COLLECTED_AT.set(Some(Instant::now()));
    // SAFETY: any thread may call it. Without `force`, it respects the delay that `keep` sets.
    unsafe { mi_collect(false) };
}

/// Prefaults the heap up to this number of bytes, but not beyond the mapping that contains the heap
/// (mimalloc reserves 1 GiB at first), and only while `has_room` returns true. Returns the populated bytes,
/// including those that were populated before. Their contents do not change.
///
/// This takes about a third of a second for 1 GiB, and lowers the priority of the calling thread
/// permanently. So run it on a thread of its own.
///
/// # Errors
///
/// The kernel's error: `EINVAL` before Linux 5.14. If memory is short, the kernel may kill a process
/// instead, as for any page fault. `has_room` has to prevent that.
pub fn make_ready(bytes: u64, has_room: impl Fn() -> bool) -> io::Result<u64> {
    let here = Box::new(0_u8);
    let heap = &raw const *here as usize;
    let maps = std::fs::read_to_string("/proc/self/maps")?;
    let end = end_of_area(&maps, heap).ok_or(io::ErrorKind::NotFound)?;
    let begin = heap.next_multiple_of(STEP_BYTES);
    let end = end.min(begin.saturating_add(usize::try_from(bytes).unwrap_or(usize::MAX)));
    // On Linux this affects only the calling thread.
    rustix::process::setpriority_process(None, NICE)?;
    let mut at = begin;
    while at < end {
        if (at - begin).is_multiple_of(LOOK_BYTES) && !has_room() {
            break;
        }
        let length = STEP_BYTES.min(end - at);
        // SAFETY: the kernel populates the pages as a write would, and changes no contents. If the range is
        // not mapped or not writable, it returns an error.
        let done = unsafe { libc::madvise(at as *mut libc::c_void, length, libc::MADV_POPULATE_WRITE) };
        if done != 0 {
            return Err(io::Error::last_os_error());
        }
        at += length;
    }
    Ok(at.saturating_sub(begin) as u64)
}

/// The end of the mapping that contains an address, according to the kernel's list (proc_pid_maps(5)).
fn end_of_area(maps: &str, address: usize) -> Option<usize> {
    let number = |text: &str| usize::from_str_radix(text, 16).ok();
    let mut areas = maps.lines().filter_map(|line| {
        let (begin, end) = line.split_once(' ')?.0.split_once('-')?;
        Some(number(begin)?..number(end)?)
    });
    areas.find(|area| area.contains(&address)).map(|area| area.end)
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;
    use crate::pool::blocking;
    use crate::testing::{assert_passes, own_program};

    #[test]
    fn memory_is_kept_unless_the_environment_sets_a_delay() {
        // SAFETY: any option may be read.
        let asked = || unsafe { libmimalloc_sys::mi_option_get(mi_option_purge_delay) };
        let is_said = std::env::var_os("MIMALLOC_PURGE_DELAY").is_some();
        let before = asked();
        keep();
        assert_eq!(asked(), if is_said { before } else { KEPT_MILLISECONDS });
    }

    #[test]
    fn the_area_of_an_address_is_found() {
        let maps = "00400000-0040b000 r-xp 00000000 fe:00 42  /bin/cat\n\
                    7f0000000000-7f0040000000 rw-p 00000000 00:00 0 \n\
                    ffffffffff600000-ffffffffff601000 --xp 00000000 00:00 0  [vsyscall]\n";
        assert_eq!(end_of_area(maps, 0x7f00_0000_0000), Some(0x7f00_4000_0000));
        assert_eq!(end_of_area(maps, 0x7f00_4000_0000), None, "it is after the end");
        assert_eq!(end_of_area("not of this kind", 0), None);
    }

    /// Runs an ignored test in a process of its own, because other tests change the resident memory.
    fn run_alone(name: &str) {
        assert_passes(own_program().args(["--ignored", "--exact", &format!("os::heap::tests::{name}")]));
    }

    fn resident() -> u64 {
        crate::os::usage::Usage::read().resident_bytes.expect("Linux reports it")
    }

    #[test]
    fn freed_memory_is_kept_until_it_is_trimmed() {
        run_alone("free_and_trim");
    }

    #[test]
    #[ignore = "started by the previous test"]
    fn free_and_trim() {
        keep();
        let before = resident();
        let allocate = || drop(std::hint::black_box(vec![vec![1_u8; 4104]; 50_000]));
        std::thread::spawn(allocate).join().expect("it does not panic");
        assert!(resident() > before + (200 << 20), "{} bytes after {before}", resident());
        trim();
        assert!(resident() < before + (50 << 20), "{} bytes after {before}", resident());
    }

    #[test]
    fn a_blocking_thread_releases_the_buffers_that_others_have_freed() {
        run_alone("free_the_buffers_of_a_blocking_call");
    }

    #[test]
    #[ignore = "started by the previous test"]
    fn free_the_buffers_of_a_blocking_call() {
        keep_nothing();
        // No size fills a page, because a thread gives up its full pages.
        let allocate = || [256, 320, 384, 448, 512].map(|kib| vec![vec![1_u8; kib << 10]; 6]);
        let buffers = block_on(blocking(allocate));
        let before = resident();
        drop(buffers);
        std::thread::sleep(COLLECT_INTERVAL);
        block_on(blocking(|| ()));
        assert!(resident() + (8 << 20) < before, "{} bytes after {before}", resident());
    }

    #[test]
    fn prefaulted_memory_is_resident() {
        run_alone("prefault_a_new_heap");
    }

    #[test]
    #[ignore = "started by the previous test"]
    fn prefault_a_new_heap() {
        let (wanted, before) = (64 << 20, resident());
        let ready =
            std::thread::spawn(move || make_ready(wanted, || true)).join().expect("it does not panic");
        assert_eq!(ready.expect("the kernel is new enough"), wanted);
        assert_eq!(make_ready(wanted, || false).expect("it does nothing"), 0, "there is no room");
        let grown = resident().saturating_sub(before);
        assert!(grown >= wanted / 2, "{grown} bytes more are resident");
    }
}
