//! The CPUs of threads, and their scheduling.

use std::io;
use std::sync::OnceLock;
use std::time::Duration;

/// A word of the kernel's CPU sets.
type Word = libc::c_ulong;

/// The words of the largest set, for 4096 CPUs. The sets of rustix hold only 1024.
const WORDS: usize = 4096 / Word::BITS as usize;

type CpuSet = [Word; WORDS];

/// The CPUs that this thread may run on, in ascending order. `taskset`, a container or a service manager
/// may have restricted them.
///
/// # Errors
///
/// The kernel's error, for example if the machine has more than 4096 CPUs.
pub fn allowed() -> io::Result<Vec<usize>> {
    Ok(members(&current()?))
}

/// The time that this thread has run or waited for a CPU. `None`: the kernel does not count it.
#[must_use]
pub fn awake_time() -> Option<Duration> {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    let mut nanos = text.split(' ').map_while(|field| field.parse::<u64>().ok());
    Some(Duration::from_nanos(nanos.next()? + nanos.next()?)).filter(|time| !time.is_zero())
}

fn current() -> io::Result<CpuSet> {
    let mut set = [0; WORDS];
    // SAFETY: the kernel writes at most the given size, which is the array's, and the array lives through
    // the call; 0 is this thread.
    let result = unsafe { libc::sched_getaffinity(0, size_of_val(&set), set.as_mut_ptr().cast()) };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(set)
}

/// The CPUs of this process before it pinned a thread. New threads inherit the CPUs of their parent thread.
static UNPINNED: OnceLock<CpuSet> = OnceLock::new();

/// Restricts this thread to one CPU.
///
/// # Errors
///
/// [`io::ErrorKind::InvalidInput`] if the CPU does not exist, or is not available to this process.
pub fn pin(cpu: usize) -> io::Result<()> {
    let before = current()?;
    UNPINNED.get_or_init(|| before);
    let mut set: CpuSet = [0; WORDS];
    let bits = Word::BITS as usize;
    let word = set.get_mut(cpu / bits).ok_or(io::ErrorKind::InvalidInput)?;
    *word = 1 << (cpu % bits);
    run_on(&set)
}

/// Allows this thread all CPUs that the process had before it pinned a thread. For threads that a pinned
/// thread has started.
pub fn unpin() {
    if let Some(before) = UNPINNED.get() {
        // If these CPUs are no longer available, the thread keeps its current ones, which affects only its
        // speed.
        let _ = run_on(before);
    }
}

fn run_on(set: &CpuSet) -> io::Result<()> {
    // SAFETY: the kernel reads no more than the given size, which is the array's, and the array lives through
    // the call; 0 is this thread.
    let result = unsafe { libc::sched_setaffinity(0, size_of_val(set), set.as_ptr().cast()) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Lets other threads of this CPU run first.
pub fn yield_now() {
    rustix::thread::sched_yield();
}

/// Gives this thread about a third of the weight of its creator when they compete for a CPU.
pub fn lower_priority() {
    // On Linux this affects only this thread, and needs no privilege.
    let _ = rustix::process::nice(5);
}

/// Lowers this thread to `SCHED_IDLE`: it runs only on CPUs that are otherwise idle.
///
/// # Errors
///
/// The kernel's error. Every process may lower its priority.
pub fn run_last() -> io::Result<()> {
    // A direct call, because musl's `sched_setscheduler` always fails, and its `sched_param` has more fields.
    let priority: libc::c_int = 0;
    // SAFETY: the kernel's `sched_param` is this one integer, which lives through the call; 0 is this thread.
    let result =
        unsafe { libc::syscall(libc::SYS_sched_setscheduler, 0, libc::SCHED_IDLE, &raw const priority) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// The CPUs of a set.
fn members(set: &[Word]) -> Vec<usize> {
    let bits = Word::BITS as usize;
    (0..set.len() * bits).filter(|cpu| set[cpu / bits] >> (cpu % bits) & 1 == 1).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_allowed_cpus_are_those_in_proc() {
        let status = std::fs::read_to_string("/proc/thread-self/status").expect("this is Linux");
        let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
        let bounds = list.expect("the kernel lists them").trim().split(',').map(|part| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let number = |text: &str| text.parse::<usize>().expect("a CPU");
            number(first)..=number(last)
        });
        assert_eq!(allowed().expect("it may be asked"), bounds.flatten().collect::<Vec<_>>());
    }

    #[test]
    fn a_thread_of_a_pinned_one_can_use_all_cpus_again() {
        let before = allowed().expect("it may be asked");
        let pinned = std::thread::spawn(|| {
            let cpu = *allowed().expect("it may be asked").last().expect("it runs somewhere");
            pin(cpu).expect("it may run there");
            assert_eq!(allowed().expect("it may be asked"), [cpu]);
            let started = std::thread::spawn(|| {
                unpin();
                allowed().expect("it may be asked")
            });
            started.join().expect("it ends")
        });
        assert_eq!(pinned.join().expect("it ends"), before);
    }

    #[test]
    fn run_last_sets_the_idle_policy() {
        let policy = std::thread::spawn(|| {
            run_last().expect("every process may");
            // SAFETY: it has no pointers; 0 is this thread.
            unsafe { libc::syscall(libc::SYS_sched_getscheduler, 0) }
        });
        assert_eq!(policy.join().expect("it ends"), libc::c_long::from(libc::SCHED_IDLE));
    }

    #[test]
    fn a_set_is_read_across_its_words() {
        assert_eq!(members(&[0b101, 0]), [0, 2]);
        assert_eq!(members(&[0, 1 << 63 | 1]), [64, 127]);
        assert!(members(&[0; WORDS]).is_empty());
    }
}
