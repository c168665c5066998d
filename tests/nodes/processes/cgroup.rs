//! A cgroup of either version, for limits on the CPU time, the memory or the threads of a node.
//!
//! It needs root. The value must outlive the processes in the cgroup.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use super::skip::or_skip;

const MOUNT: &str = "/sys/fs/cgroup";

/// The resource that a cgroup limits.
#[derive(Clone, Copy)]
pub enum Limit {
    /// Microseconds of CPU time in every 100 ms.
    CpuMicros,
    MemoryBytes,
    Threads,
}

pub struct Cgroup {
    dir: PathBuf,
    /// The name of the file that holds the limit.
    file: &'static str,
}

impl Cgroup {
    /// Creates a cgroup with this limit, or skips the test.
    pub fn or_skip(limit: Limit, value: u64) -> Option<Self> {
        let cgroup = or_skip("cgroup", Self::new(limit))?;
        cgroup.set(value);
        Some(cgroup)
    }

    fn new(limit: Limit) -> Result<Self, String> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let (controller, file_v1, file_v2) = match limit {
            Limit::CpuMicros => ("cpu", "cpu.cfs_quota_us", "cpu.max"),
            Limit::MemoryBytes => ("memory", "memory.limit_in_bytes", "memory.max"),
            Limit::Threads => ("pids", "pids.max", "pids.max"),
        };
        let (parent, file) = match own_cgroup(controller) {
            Some(own) => (Path::new(MOUNT).join(controller).join(own), file_v1),
            None => (parent_v2(controller).ok_or(format!("no controller {controller}"))?, file_v2),
        };
        let name = format!("distribkv-test-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let dir = parent.join(name);
        fs::create_dir(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        Ok(Self { dir, file })
    }

    /// Changes the limit.
    pub fn set(&self, value: u64) {
        let file = self.dir.join(self.file);
        fs::write(&file, value.to_string()).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    }

    /// The same command, started inside the cgroup.
    pub fn enclose(&self, command: &Command) -> Command {
        let mut enclosed = Command::new("sh");
        enclosed.args(["-c", r#"echo $$ >"$0" && exec "$@""#]).arg(self.dir.join("cgroup.procs"));
        enclosed.arg(command.get_program()).args(command.get_args());
        enclosed
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.dir) {
            eprintln!("cannot remove {}: {error}", self.dir.display());
        }
    }
}

/// The path of this process's cgroup for a controller of version 1. The empty name selects version 2.
fn own_cgroup(controller: &str) -> Option<String> {
    fs::read_to_string("/proc/self/cgroup").ok()?.lines().find_map(|line| {
        let (names, path) = line.split_once(':')?.1.split_once(":/")?;
        names.split(',').any(|name| name == controller).then(|| path.to_owned())
    })
}

/// The nearest cgroup of version 2 whose children have the controller. Usually that is not this process's
/// own, because only the root can both hold processes and pass controllers on.
fn parent_v2(controller: &str) -> Option<PathBuf> {
    let passes_on = |dir: &&Path| {
        let names = fs::read_to_string(dir.join("cgroup.subtree_control")).unwrap_or_default();
        names.split_whitespace().any(|name| name == controller)
    };
    Path::new(MOUNT).join(own_cgroup("")?).ancestors().find(passes_on).map(Path::to_owned)
}
