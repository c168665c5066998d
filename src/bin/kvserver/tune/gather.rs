//! Collects facts about this host from `/proc`, `/sys` and a few system calls.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use distribkv::host::exit::Exit;
use distribkv::tune::facts::{Cpus, Device, Dir, FileSystem, Host, IoUring, Memory};
use distribkv_cluster::config::Settings;
use distribkv_env::executor::lockable_bytes;
use distribkv_env::os::cgroup::{Cgroups, meminfo_bytes};
use distribkv_env::os::{cpu, disk, process, uring};

use crate::placement::online_cpus;

const _: () = assert!(
    distribkv::tune::LOCKED_BYTES_PER_CORE == distribkv_env::executor::LOCKED_BYTES_PER_CORE,
    "the check and the executor must use the same limit"
);

/// Collects the facts that matter to a node with these settings.
pub fn host(settings: &Settings) -> Result<Host, Exit> {
    let failed = |what: &str| {
        let what = what.to_owned();
        move |source| Exit::Io { what, source }
    };
    let groups = Cgroups::of_this_process();
    Ok(Host {
        kernel: line("/proc/sys/kernel/osrelease").unwrap_or_else(|| "unknown".into()),
        io_uring: io_uring(settings),
        lockable_bytes: lockable_bytes().map_err(failed("reading RLIMIT_MEMLOCK"))?,
        open_files_max: process::open_files_max().map_err(failed("reading RLIMIT_NOFILE"))?,
        cpus: cpus(settings, &groups).map_err(failed("reading the CPU affinity of this process"))?,
        memory: memory(&groups),
        dir: dir(&settings.data_dir())?,
        device: device(&nearest_directory(&settings.data_dir())),
        huge_pages: line("/sys/kernel/mm/transparent_hugepage/enabled").as_deref().and_then(selected),
        governor: line("/sys/devices/system/cpu/cpu0/cpufreq/scaling_governor"),
        load_milli: line("/proc/loadavg").as_deref().and_then(load_milli),
        clock_source: line("/sys/devices/system/clocksource/clocksource0/current_clocksource"),
    })
}

/// The content of a file with a single line, unless it is missing or empty.
fn line(path: impl AsRef<Path>) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    Some(text.trim().to_owned()).filter(|text| !text.is_empty())
}

fn number(path: impl AsRef<Path>) -> Option<u64> {
    line(path)?.parse().ok()
}

/// The word in brackets in a line such as `always [madvise] never`, or the whole line if it has no brackets.
fn selected(line: &str) -> Option<String> {
    let inside = line.split_once('[').and_then(|(_, rest)| rest.split_once(']'));
    Some(inside.map_or(line, |(word, _)| word).to_owned()).filter(|word| !word.is_empty())
}

/// The load average of the last minute, in thousandths, from a line such as `0.75 0.50 …`.
fn load_milli(line: &str) -> Option<u64> {
    let (whole, hundredths) = line.split(' ').next()?.split_once('.')?;
    Some(whole.parse::<u64>().ok()?.checked_mul(1000)? + hundredths.parse::<u64>().ok()?.checked_mul(10)?)
}

fn io_uring(settings: &Settings) -> IoUring {
    // A filter may end the process for the attempt.
    if settings.node.io == distribkv_cluster::config::Io::Epoll {
        return IoUring::Refused { error: "not tried".into(), disabled: None, is_filtered: false };
    }
    match uring::probe() {
        Ok(_) => IoUring::Works,
        Err(error) => IoUring::Refused {
            error: error.to_string(),
            disabled: number("/proc/sys/kernel/io_uring_disabled"),
            is_filtered: field("/proc/self/status", "Seccomp:").is_some_and(|mode| mode != "0"),
        },
    }
}

/// The value of a name in a file with one name and value per line.
fn field(path: &str, name: &str) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    text.lines().find_map(|line| Some(line.strip_prefix(name)?.trim().to_owned()))
}

fn cpus(settings: &Settings, groups: &Cgroups) -> io::Result<Cpus> {
    let allowed = cpu::allowed()?.len() as u64;
    Ok(Cpus {
        online: (online_cpus() as u64).max(allowed),
        allowed,
        quota_milli: groups.quota_milli(),
        executors: super::executors(settings),
    })
}

/// The CPU quota of this process in thousandths of a CPU, if its cgroup or an ancestor has one.
pub fn cpu_quota_milli() -> Option<u64> {
    Cgroups::of_this_process().quota_milli()
}

/// The memory that is currently available to this process, and its limits.
pub fn memory_now() -> Memory {
    memory(&Cgroups::of_this_process())
}

fn memory(groups: &Cgroups) -> Memory {
    let total = meminfo_bytes("MemTotal:").unwrap_or(0);
    let available = meminfo_bytes("MemAvailable:").unwrap_or(total);
    Memory {
        total,
        available: groups.memory_available().map_or(available, |left| available.min(left)),
        cgroup_max: groups.memory_limit().filter(|limit| *limit < total),
        swap: meminfo_bytes("SwapTotal:").unwrap_or(0),
        swappiness: number("/proc/sys/vm/swappiness"),
    }
}

/// The directory itself, or its nearest existing ancestor.
fn nearest_directory(dir: &Path) -> PathBuf {
    let whole = std::path::absolute(dir).unwrap_or_else(|_| dir.to_path_buf());
    whole.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("/")).to_path_buf()
}

fn dir(data_dir: &Path) -> Result<Dir, Exit> {
    let path = nearest_directory(data_dir);
    let failed = |source| Exit::Io { what: format!("data directory {}", path.display()), source };
    let magic = disk::file_system_magic(&path).map_err(failed)?;
    let free_bytes = disk::free_bytes(&path).map_err(failed)?;
    let direct_io = direct_io(&path).map_err(|error| error.to_string());
    Ok(Dir {
        path: path.display().to_string(),
        file_system: FileSystem::of_magic(magic),
        discards: discards(&path),
        direct_io,
        free_bytes,
    })
}

/// Whether the file system of a directory is mounted with `discard`.
fn discards(dir: &Path) -> bool {
    let number = fs::metadata(dir).ok().map(|metadata| metadata.dev());
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    number.is_some_and(|number| {
        has_option(&mounts, &format!("{}:{}", libc::major(number), libc::minor(number)), "discard")
    })
}

/// Whether a device is mounted with an option. `mounts` has lines such as
/// `36 35 98:0 / /mnt rw - ext4 /dev/sda rw,discard`.
fn has_option(mounts: &str, device: &str, option: &str) -> bool {
    mounts.lines().filter(|line| line.split(' ').nth(2) == Some(device)).any(|line| {
        let options = line.rsplit(' ').next().unwrap_or_default();
        options.split(',').any(|set| set == option || set.starts_with(&format!("{option}=")))
    })
}

/// Checks whether the file system supports `O_DIRECT` as the log uses it. The test file has no name if the
/// file system supports that, and is otherwise removed immediately.
fn direct_io(dir: &Path) -> io::Result<()> {
    let open = |path: &Path, flags| OpenOptions::new().write(true).custom_flags(flags).mode(0o600).open(path);
    let file = match open(dir, libc::O_TMPFILE | libc::O_DIRECT) {
        Err(error) if matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::EISDIR)) => {
            let scratch = dir.join(format!("tune-scratch-{}", std::process::id()));
            let opened = open(&scratch, libc::O_CREAT | libc::O_EXCL | libc::O_DIRECT);
            // The kernel may create the file before it rejects the flag.
            let _ = fs::remove_file(&scratch);
            opened?
        }
        opened => opened?,
    };
    match disk::try_log_write(&file) {
        // Other errors, such as a full disk, do not show what the file system supports.
        Err(error) if error.kind() == io::ErrorKind::Unsupported => Err(error),
        _ => Ok(()),
    }
}

/// The disk that contains a directory, even if its file system is on a partition.
fn device(dir: &Path) -> Option<Device> {
    let number = fs::metadata(dir).ok()?.dev();
    let (major, minor) = (libc::major(number), libc::minor(number));
    let found = fs::canonicalize(format!("/sys/dev/block/{major}:{minor}")).ok()?;
    let whole = found.ancestors().take(2).find(|dir| dir.join("queue").is_dir())?;
    let queue = whole.join("queue");
    Some(Device {
        name: whole.file_name()?.to_string_lossy().into_owned(),
        write_cache: line(queue.join("write_cache")),
        scheduler: line(queue.join("scheduler")).as_deref().and_then(selected),
        is_rotational: line(queue.join("rotational")).map(|text| text == "1"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_selected_value_is_in_brackets() {
        assert_eq!(selected("always [madvise] never").as_deref(), Some("madvise"));
        assert_eq!(selected("none").as_deref(), Some("none"));
        assert_eq!(load_milli("7.25 3.00 1.50 2/400 77"), Some(7250));
    }

    #[test]
    fn mount_options_are_found_by_device() {
        let mounts = "22 1 254:0 / / rw,relatime - ext4 /dev/vda rw,discard,errors=remount-ro\n\
                      23 22 8:1 / /mnt/discard rw shared:2 - btrfs /dev/sda1 rw,discard=async\n\
                      24 22 8:2 / /srv rw - xfs /dev/sda2 rw,nodiscard\n";
        let found = ["254:0", "8:1", "8:2", "8:3"].map(|device| has_option(mounts, device, "discard"));
        assert_eq!(found, [true, true, false, false]);
    }

    #[test]
    fn checks_of_this_host_leave_no_files() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut settings = Settings::default();
        settings.node.data_dir = Some(dir.path().join("not").join("there"));
        let host = host(&settings).expect("the facts are available");
        assert_eq!(host.dir.path, dir.path().display().to_string());
        assert!(host.memory.total > 0 && host.cpus.allowed > 0 && host.lockable_bytes > 0);
        assert_eq!(host.io_uring == IoUring::Works, uring::probe().is_ok());
        assert_eq!(fs::read_dir(dir.path()).expect("the directory exists").count(), 0);
    }
}
