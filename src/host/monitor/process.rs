//! The metrics that the kernel reports: those of the process, and of the data directory's file system.

use std::path::Path;

use distribkv_env::metrics::{Metric, Readings};
use distribkv_env::os::usage::Usage;
use distribkv_env::os::{disk, process};

/// Reads them. Blocks. A value that cannot be read is left out.
pub(super) fn measure(data_dir: &Path) -> Readings {
    let (mut readings, usage) = (Readings::default(), Usage::read());
    if let Some(cpu) = usage.cpu {
        readings.add_time(Metric::CpuSeconds, &[], cpu);
    }
    for (metric, value) in [
        (Metric::ResidentBytes, usage.resident_bytes),
        (Metric::VirtualBytes, usage.virtual_bytes),
        (Metric::OpenFiles, usage.open_files),
        (Metric::OpenFilesLimit, process::open_files_max().ok()),
        (Metric::DiskBytes, disk::size_bytes(data_dir).ok()),
        (Metric::DiskFreeBytes, disk::free_bytes(data_dir).ok()),
    ] {
        if let Some(value) = value {
            readings.add(metric, &[], value);
        }
    }
    readings
}
