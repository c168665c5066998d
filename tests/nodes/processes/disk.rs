//! A disk with injectable faults: an ext4 file system whose block device is a file on a second file system.
//!
//! ```text
//! disk/        ext4 on a loop device ─► backing/blocks    holds the node's data
//! backing/     ext4 on a loop device ─► backing.img       its writes are made to fail
//! ```
//!
//! A fault of the backing file system reaches the node as a fault of a real disk does: as a block I/O error
//! below the file system that the node uses.
//!
//! Invariants:
//! - Dropping the value unfreezes, unmounts and detaches everything, also after a panic. The value must
//!   outlive the processes that use the disk.
//! - Creation skips the test without root or loop devices.
//!
//! Faults damage no data: everything written before the fault can be read after [`Disk::repair`].

use std::fs;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use super::new_dir;
use super::skip::or_skip;
use super::wait::OFTEN;

/// Sizes of the disk and of the backing file system. Both files are sparse.
const DISK_BYTES: u64 = 768 << 20;
const BACKING_BYTES: u64 = 1024 << 20;
/// Bytes in one write that fills the backing file system.
const FILL_BYTES: usize = 1 << 20;

/// A disk with injectable faults.
pub struct Disk {
    dir: TempDir,
}

/// Blocks all writes to the file system until it is dropped.
pub struct Frozen<'a> {
    disk: &'a Disk,
}

/// Runs a command to completion. The error contains its standard error.
pub(super) fn run(program: &str, args: &[&Path]) -> Result<(), String> {
    let output = Command::new(program).args(args).output().map_err(|error| format!("{program}: {error}"))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(format!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim())),
    }
}

/// Creates a sparse file of this size with an ext4 file system in it.
pub(super) fn make_file_system(file: &Path, bytes: u64) -> Result<(), String> {
    let made = fs::File::create(file).and_then(|made| made.set_len(bytes));
    made.map_err(|error| format!("{}: {error}", file.display()))?;
    // All metadata is written now; otherwise the kernel initializes it in the background.
    let flags = ["-q", "-F", "-m", "0", "-E", "lazy_itable_init=0,lazy_journal_init=0"].map(Path::new);
    run("mkfs.ext4", &[&flags[..], &[file]].concat())
}

pub(super) fn mount(file: &Path, at: &Path) -> Result<(), String> {
    run(
        "mount",
        &["-o", "loop,errors=remount-ro"].map(Path::new).into_iter().chain([file, at]).collect::<Vec<_>>(),
    )
}

impl Disk {
    /// Creates an empty disk without faults, or skips the test.
    pub fn or_skip() -> Option<Self> {
        or_skip("disk with injectable faults", Self::new())
    }

    fn new() -> Result<Self, String> {
        let disk = Self { dir: new_dir() };
        for directory in [disk.backing(), disk.path()] {
            fs::create_dir(directory).expect("the test directory is writable");
        }
        make_file_system(&disk.image(), BACKING_BYTES)?;
        mount(&disk.image(), &disk.backing())?;
        make_file_system(&disk.blocks(), DISK_BYTES)?;
        mount(&disk.blocks(), &disk.path())?;
        Ok(disk)
    }

    /// The mount point.
    pub fn path(&self) -> PathBuf {
        self.dir.path().join("disk")
    }

    fn backing(&self) -> PathBuf {
        self.dir.path().join("backing")
    }

    fn image(&self) -> PathBuf {
        self.dir.path().join("backing.img")
    }

    fn blocks(&self) -> PathBuf {
        self.backing().join("blocks")
    }

    fn filler(&self) -> PathBuf {
        self.backing().join("filler")
    }

    /// Makes every write fail from now on: the backing file system becomes read-only.
    pub fn fail_writes(&self) {
        let mounts = fs::read_to_string("/proc/self/mounts").expect("/proc is mounted");
        let backing = self.backing();
        let is_ours = |line: &&str| line.split(' ').nth(1).is_some_and(|at| Path::new(at) == backing);
        let device = mounts.lines().find(is_ours).and_then(|line| line.split(' ').next());
        let name =
            device.and_then(|device| device.strip_prefix("/dev/")).expect("the file system is on a device");
        let trigger = format!("/sys/fs/ext4/{name}/trigger_fs_error");
        fs::write(&trigger, "a test").unwrap_or_else(|error| panic!("{trigger}: {error}"));
    }

    /// Makes every write to a block of zeros fail from now on, as on a thinly provisioned disk without space.
    /// No process may write to the disk during the call.
    pub fn fill_backing_store(&self) {
        run("fallocate", &[Path::new("--dig-holes"), &self.blocks()]).expect("ext4 supports holes");
        let mut filler = fs::File::create(self.filler()).expect("the backing file system has space");
        let zeros = vec![0; FILL_BYTES];
        let full = loop {
            if let Err(error) = filler.write(&zeros) {
                break error;
            }
        };
        assert_eq!(full.kind(), ErrorKind::StorageFull, "{full}");
    }

    /// Removes the fault; the written data is kept. No process may use the disk during the call.
    pub fn repair(&self) {
        unmount(&self.path()).expect("the disk is unused");
        // The filler exists only after `fill_backing_store`.
        let _ = fs::remove_file(self.filler());
        unmount(&self.backing()).expect("the backing file system is unused");
        mount(&self.image(), &self.backing()).expect("the backing file system can be mounted again");
        mount(&self.blocks(), &self.path()).expect("the disk can be mounted again");
    }

    /// Blocks every write until the returned value is dropped.
    pub fn freeze(&self) -> Frozen<'_> {
        run("fsfreeze", &[Path::new("--freeze"), &self.path()]).expect("the disk is mounted");
        Frozen { disk: self }
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        run("fsfreeze", &[Path::new("--unfreeze"), &self.disk.path()]).expect("the disk is frozen");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        for mounted in [self.path(), self.backing()] {
            if let Err(why) = unmount(&mounted) {
                eprintln!("{} is still in use ({why}) and is unmounted later", mounted.display());
                // Nothing more can be done if this fails as well.
                let _ = run("umount", &[Path::new("--lazy"), &mounted]);
            }
        }
    }
}

/// Unmounts a file system. It retries, because the last writes of a killed process may still be in progress.
pub(super) fn unmount(at: &Path) -> Result<(), String> {
    OFTEN.try_block(|| {
        while run("mountpoint", &[Path::new("-q"), at]).is_ok() {
            run("umount", &[at])?;
        }
        Ok(())
    })
}
