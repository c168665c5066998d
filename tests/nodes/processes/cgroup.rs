//! A child of this process's cgroup, for limits on the CPU time, the memory or the threads of a node.
//!
//! It needs root and a controller of version 1. The value must outlive the processes in the cgroup.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

pub struct Cgroup {
    dir: PathBuf,
}

impl Cgroup {
    /// Creates a cgroup of the controller that has this file, such as `pids.max`, and sets its value. Prints
    /// the reason if that is impossible, since the test is then skipped.
    pub fn or_skip(test: &str, file: &str, value: u64) -> Option<Self> {
        // Written directly, because the test harness captures the output of `eprintln!`.
        let report = |why: &String| drop(writeln!(std::io::stderr(), "{test}: SKIPPED, no cgroup: {why}"));
        let cgroup = Self::new(file.split('.').next().unwrap_or(file)).inspect_err(report).ok()?;
        cgroup.set(file, value);
        Some(cgroup)
    }

    fn new(controller: &str) -> Result<Self, String> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let memberships = fs::read_to_string("/proc/self/cgroup").map_err(|error| error.to_string())?;
        let own = memberships.lines().find_map(|line| {
            let (names, path) = line.split_once(':')?.1.split_once(":/")?;
            names.split(',').any(|name| name == controller).then_some(path)
        });
        let own = own.ok_or_else(|| format!("the controller {controller} of version 1 is not mounted"))?;
        let name = format!("distribkv-test-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let dir = Path::new("/sys/fs/cgroup").join(controller).join(own).join(name);
        fs::create_dir(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        Ok(Self { dir })
    }

    pub fn set(&self, file: &str, value: u64) {
        fs::write(self.dir.join(file), value.to_string()).unwrap_or_else(|error| panic!("{file}: {error}"));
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
