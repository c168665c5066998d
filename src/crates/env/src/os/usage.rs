//! The resources that this process uses. A value is `None` if the kernel does not report it.

use std::fs;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// The resources of this process at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    /// The CPU time of all threads, in user and kernel mode.
    pub cpu: Option<Duration>,
    /// The memory in RAM.
    pub resident_bytes: Option<u64>,
    /// The size of the address space.
    pub virtual_bytes: Option<u64>,
    /// The open file descriptors.
    pub open_files: Option<u64>,
}

impl Usage {
    /// Reads the values. Blocks.
    #[must_use]
    pub fn read() -> Self {
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let bytes = |field: &str| {
            let value = status.lines().find_map(|line| line.strip_prefix(field))?;
            value.strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
        };
        Self {
            cpu: clock_gettime(ClockId::ProcessCPUTime).try_into().ok(),
            resident_bytes: bytes("VmRSS:"),
            virtual_bytes: bytes("VmSize:"),
            open_files: open_files(),
        }
    }
}

fn open_files() -> Option<u64> {
    // Since Linux 6.2 the size of this directory is the number of its entries.
    match fs::metadata("/proc/self/fd").ok()?.len() {
        0 => Some(fs::read_dir("/proc/self/fd").ok()?.count() as u64),
        count => Some(count),
    }
}
