//! The facts about a host. Unknown ones are `None`, as containers and virtual machines hide many.

/// A host, as seen by a process on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// The kernel's release, as `uname -r` prints it.
    pub kernel: String,
    /// Whether this process may use io_uring.
    pub io_uring: IoUring,
    /// The bytes that this process may lock in memory; `u64::MAX` without a limit.
    pub lockable_bytes: u64,
    /// The limit on open files.
    pub open_files_max: u64,
    pub cpus: Cpus,
    pub memory: Memory,
    /// The directory of the node's data.
    pub dir: Dir,
    /// The block device of the directory, if there is one.
    pub device: Option<Device>,
    /// The setting of transparent huge pages: `always`, `madvise` or `never`.
    pub huge_pages: Option<String>,
    /// The frequency governor of the first CPU.
    pub governor: Option<String>,
    /// The load average of the last minute, in thousandths.
    pub load_milli: Option<u64>,
    /// The kernel's clock source.
    pub clock_source: Option<String>,
}

/// Whether io_uring may be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IoUring {
    /// A ring was created.
    Works,
    /// No ring could be created.
    Refused {
        /// The kernel's error.
        error: String,
        /// `kernel.io_uring_disabled`, if the kernel has it.
        disabled: Option<u64>,
        /// Whether a seccomp filter applies to this process, as in most containers.
        is_filtered: bool,
    },
}

/// The CPUs of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cpus {
    /// The online CPUs of the machine.
    pub online: u64,
    /// The CPUs that this process may run on.
    pub allowed: u64,
    /// The CPU quota of its cgroup, in thousandths of a CPU.
    pub quota_milli: Option<u64>,
    /// The number of executors of a node with the given settings, or the reason why they cannot be placed.
    pub executors: Result<u64, String>,
}

/// The memory of a process, in bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Memory {
    /// The memory of the machine.
    pub total: u64,
    /// The available memory.
    pub available: u64,
    /// The limit of the cgroup.
    pub cgroup_max: Option<u64>,
    /// The size of the swap space.
    pub swap: u64,
    /// `vm.swappiness`.
    pub swappiness: Option<u64>,
}

impl Memory {
    /// The memory that the process may use.
    #[must_use]
    pub fn limit(&self) -> u64 {
        self.cgroup_max.map_or(self.total, |limit| limit.min(self.total))
    }
}

/// The directory of a node's data, which may not exist yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dir {
    /// The directory that was checked: the data directory, or its nearest existing parent.
    pub path: String,
    pub file_system: FileSystem,
    /// Whether it is mounted with `discard`, so that the disk is informed of freed blocks immediately.
    pub discards: bool,
    /// Whether a file in it can be opened with `O_DIRECT`, or the error.
    pub direct_io: Result<(), String>,
    /// The free space.
    pub free_bytes: u64,
}

/// A type of file system, identified by the magic number of `statfs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileSystem {
    /// Its common name.
    pub name: &'static str,
    /// Its kind, which determines what a durable write means.
    pub kind: FileSystemKind,
}

/// The kinds of file systems, by their treatment of durable writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystemKind {
    /// A local one that overwrites blocks in place.
    InPlace,
    /// A local copy-on-write file system.
    Copying,
    /// The upper layer of a container image.
    Layered,
    /// A network file system. The remote machine decides what is durable.
    Remote,
    /// A file system in memory, which does not survive a reboot.
    Memory,
    /// An unknown one.
    Unknown,
}

impl FileSystem {
    /// The file system with this magic number of `statfs`.
    #[must_use]
    pub fn of_magic(magic: u64) -> Self {
        use FileSystemKind::{Copying, InPlace, Layered, Memory, Remote, Unknown};
        let (name, kind) = match magic {
            0xEF53 => ("ext4", InPlace),
            0x5846_5342 => ("xfs", InPlace),
            0xF2F5_2010 => ("f2fs", Copying),
            0x9123_683E => ("btrfs", Copying),
            0x2FC1_2FC1 => ("zfs", Copying),
            0xCA45_1A4E => ("bcachefs", Copying),
            0x794C_7630 => ("overlayfs", Layered),
            0x6969 => ("nfs", Remote),
            0xFE53_4D42 | 0xFF53_4D42 | 0x517B => ("smb", Remote),
            0x0102_1997 => ("9p", Remote),
            0x00C3_6400 => ("ceph", Remote),
            0x0BD0_0BD0 => ("lustre", Remote),
            0x0102_1994 => ("tmpfs", Memory),
            0x8584_58F6 => ("ramfs", Memory),
            0x6573_5546 => ("fuse", Unknown),
            _ => ("unknown", Unknown),
        };
        Self { name, kind }
    }
}

/// A block device, according to `/sys/block`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Device {
    pub name: String,
    /// The mode of its write cache: `write back` or `write through`.
    pub write_cache: Option<String>,
    /// Its I/O scheduler.
    pub scheduler: Option<String>,
    /// Whether it reports to be rotational.
    pub is_rotational: Option<bool>,
}
