//! The limits that the cgroups of this process set on CPU time and memory, in version 1 or 2.

use std::fs;
use std::path::{Path, PathBuf};

/// The files of a cgroup that describe its memory.
struct MemoryFiles {
    limits: &'static [&'static str],
    usage: &'static str,
    /// The fields of `memory.stat` that count the page cache, which the kernel reclaims on demand.
    cache: [&'static str; 2],
}

/// Above `memory.high` the kernel throttles a process so much that a node misses its heartbeats.
const MEMORY_V2: MemoryFiles = MemoryFiles {
    limits: &["memory.max", "memory.high"],
    usage: "memory.current",
    cache: ["active_file ", "inactive_file "],
};
const MEMORY_V1: MemoryFiles = MemoryFiles {
    limits: &["memory.limit_in_bytes"],
    usage: "memory.usage_in_bytes",
    cache: ["total_active_file ", "total_inactive_file "],
};

impl MemoryFiles {
    fn limit(&self, dir: &Path) -> Option<u64> {
        self.limits.iter().filter_map(|name| number(dir.join(name))).min()
    }

    fn available(&self, dir: &Path) -> Option<u64> {
        let stat = fs::read_to_string(dir.join("memory.stat")).unwrap_or_default();
        let field = |name| stat.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
        let cache = self.cache.into_iter().filter_map(field).sum();
        let used = number(dir.join(self.usage)).unwrap_or(0).saturating_sub(cache);
        Some(self.limit(dir)?.saturating_sub(used))
    }
}

/// The memory that this process may use: that of the host, or the limit of its cgroups if that is lower.
#[must_use]
pub fn memory_bytes() -> u64 {
    let host = meminfo_bytes("MemTotal:").unwrap_or(u64::MAX);
    Cgroups::of_this_process().memory_limit().map_or(host, |limit| limit.min(host))
}

/// A field of `/proc/meminfo`, such as `MemTotal:`.
#[must_use]
pub fn meminfo_bytes(name: &str) -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix(name))?;
    value.trim_end_matches("kB").trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// The directories of the cgroups of this process, below their mount points. In a container, the mount point
/// may itself be the process's cgroup, and the full path does not exist: the mount point is used then.
pub struct Cgroups {
    v2: Option<PathBuf>,
    cpu: Option<PathBuf>,
    memory: Option<PathBuf>,
}

impl Cgroups {
    /// Finds the directories. A controller that is not mounted sets no limits.
    #[must_use]
    pub fn of_this_process() -> Self {
        let memberships = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        Self {
            v2: group_dir(&memberships, &mounts, None),
            cpu: group_dir(&memberships, &mounts, Some("cpu")),
            memory: group_dir(&memberships, &mounts, Some("memory")),
        }
    }

    /// The lowest CPU quota of the process's cgroup and its ancestors, in thousandths of a CPU.
    #[must_use]
    pub fn quota_milli(&self) -> Option<u64> {
        let of_v2 = |dir: &Path| {
            let line = fs::read_to_string(dir.join("cpu.max")).ok()?;
            let (quota, period) = line.trim().split_once(' ')?;
            Some(quota.parse::<u64>().ok()?.checked_mul(1000)? / period.parse::<u64>().ok()?.max(1))
        };
        let of_v1 = |dir: &Path| {
            let quota = number(dir.join("cpu.cfs_quota_us"))?;
            Some(quota.checked_mul(1000)? / number(dir.join("cpu.cfs_period_us"))?.max(1))
        };
        lowest(self.v2.as_deref(), of_v2).into_iter().chain(lowest(self.cpu.as_deref(), of_v1)).min()
    }

    /// The lowest memory limit of the process's cgroup and its ancestors. It may exceed the host's memory.
    #[must_use]
    pub fn memory_limit(&self) -> Option<u64> {
        self.lowest_of_memory(MemoryFiles::limit)
    }

    /// The bytes that can still be allocated within all of these limits. The page cache counts as available.
    #[must_use]
    pub fn memory_available(&self) -> Option<u64> {
        self.lowest_of_memory(MemoryFiles::available)
    }

    fn lowest_of_memory(&self, value: fn(&MemoryFiles, &Path) -> Option<u64>) -> Option<u64> {
        let versions = [(MEMORY_V2, &self.v2), (MEMORY_V1, &self.memory)];
        versions.iter().filter_map(|(files, dir)| lowest(dir.as_deref(), |dir| value(files, dir))).min()
    }
}

fn number(path: PathBuf) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// The lowest value in a cgroup's directory and its ancestors up to the mount point.
fn lowest(dir: Option<&Path>, value: impl Fn(&Path) -> Option<u64>) -> Option<u64> {
    let groups =
        dir?.ancestors().take_while(|dir| dir.starts_with("/sys/fs/cgroup") || dir.join("tasks").exists());
    groups.filter_map(value).min()
}

/// The process's cgroup directory of a version 1 controller, or that of version 2 for `None`. `memberships`
/// is the content of `/proc/self/cgroup`, and `mounts` that of `/proc/self/mounts`.
fn group_dir(memberships: &str, mounts: &str, controller: Option<&str>) -> Option<PathBuf> {
    let path = memberships.lines().find_map(|line| {
        let mut parts = line.splitn(3, ':');
        let (_, names, path) = (parts.next()?, parts.next()?, parts.next()?);
        let matches = match controller {
            None => names.is_empty(),
            Some(controller) => names.split(',').any(|name| name == controller),
        };
        matches.then_some(path)
    })?;
    let root = mounts.lines().find_map(|line| {
        let parts: Vec<&str> = line.split(' ').collect();
        let at = parts.get(1)?;
        let kind = parts.get(2)?;
        let options = parts.get(3)?;
        let matches = match controller {
            None => *kind == "cgroup2",
            Some(controller) => *kind == "cgroup" && options.split(',').any(|option| option == controller),
        };
        matches.then(|| PathBuf::from(at))
    })?;
    let whole = root.join(path.trim_start_matches('/'));
    Some(if whole.is_dir() { whole } else { root })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroups_of_both_versions_are_found() {
        let members = "4:memory:/a/b\n2:cpu,cpuacct:/\n0::/user.slice\n";
        let mounts = "cgroup /proc cgroup rw,memory 0 0\ncgroup2 /sys cgroup2 rw 0 0\n";
        let of = |controller| group_dir(members, mounts, controller);
        assert_eq!(of(Some("memory")), Some("/proc".into()), "the path belongs to another namespace");
        assert_eq!(of(Some("cpu")), None, "the controller is not mounted");
        assert_eq!(of(None), Some("/sys".into()));
    }

    /// Creates a cgroup with these files.
    fn cgroup(dir: &Path, files: &[(&str, &str)]) -> Option<PathBuf> {
        fs::create_dir_all(dir).expect("a new directory");
        for (name, text) in [("tasks", "")].iter().chain(files) {
            fs::write(dir.join(name), text).expect("the directory is writable");
        }
        Some(dir.to_owned())
    }

    #[test]
    fn limits_of_ancestor_cgroups_apply() {
        let root = tempfile::tempdir().expect("a temporary directory");
        cgroup(root.path(), &[("cpu.max", "150000 100000\n"), ("memory.max", "max\n")]);
        let v2 = cgroup(&root.path().join("inner"), &[("cpu.max", "max 100000\n"), ("memory.max", "4096\n")]);
        let groups = Cgroups { v2, cpu: None, memory: None };
        assert_eq!(groups.quota_milli(), Some(1500));
        assert_eq!((groups.memory_limit(), groups.memory_available()), (Some(4096), Some(4096)));
    }

    #[test]
    fn memory_high_is_a_limit_and_the_page_cache_is_available() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let stat = "anon 200\nfile 700\ninactive_file 400\nactive_file 250\n";
        let files = [
            ("memory.max", "4096"),
            ("memory.high", "1000"),
            ("memory.current", "900"),
            ("memory.stat", stat),
        ];
        let groups = Cgroups { v2: cgroup(root.path(), &files), cpu: None, memory: None };
        assert_eq!((groups.memory_limit(), groups.memory_available()), (Some(1000), Some(750)));
    }
}
