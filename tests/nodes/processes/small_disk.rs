//! A small disk for nodes that can be filled to the last block and can lose power.
//!
//! It is an ext4 file system on a loop device over a sparse file. `EXT4_IOC_SHUTDOWN` makes the file system
//! discard all unsynced data at once and refuse every later operation. The next mount sees the state that a
//! power cut leaves on the device.
//!
//! Invariants:
//! - Dropping the value unmounts and detaches the disk, also after a panic. The value must outlive the
//!   processes that use the disk.
//! - Creation skips the test without root, loop devices or perl.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use super::disk::{make_file_system, mount, run, unmount};
use super::new_dir;
use super::skip::or_skip;

/// `EXT4_IOC_SHUTDOWN`, `_IOR('X', 125, __u32)`, called from perl, because tests have no unsafe code.
const SHUTDOWN: &str = "open(my $d, '<', $ARGV[0]) or die $!; my $how = pack('L', $ARGV[1]); \
                        ioctl($d, 0x8004587d, $how) or die $!";

/// The unwritten data that still reaches the device when the power fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PowerCut {
    /// All of it.
    AfterAll = 0,
    /// The journal: names and lengths of files, but not their contents.
    AfterJournal = 1,
    /// None of it.
    AtOnce = 2,
}

/// A disk that a node cannot use.
#[derive(Clone, Copy, Debug)]
pub enum Unsuitable {
    Ext3,
    /// Sectors of 8 KiB, which ext4 supports from Linux 6.19 on.
    LargeSectors,
}

/// A small disk that can be filled and can lose power.
pub struct SmallDisk {
    dir: TempDir,
}

impl SmallDisk {
    /// Creates an empty disk of this size, or skips the test.
    pub fn or_skip(bytes: u64) -> Option<Self> {
        or_skip("test disk", Self::new(bytes))
    }

    fn new(bytes: u64) -> Result<Self, String> {
        run("perl", &["-e", "1"].map(Path::new))?;
        let disk = Self { dir: new_dir() };
        fs::create_dir(disk.path()).expect("the test directory is writable");
        make_file_system(&disk.image(), bytes)?;
        mount(&disk.image(), &disk.path())?;
        Ok(disk)
    }

    /// Like [`SmallDisk::or_skip`], for a disk that a node cannot use.
    pub fn unsuitable_or_skip(kind: Unsuitable) -> Option<Self> {
        let (sector, format) = match kind {
            Unsuitable::Ext3 => ("512", "-t ext3"),
            Unsuitable::LargeSectors => ("8192", "-t ext4 -b 8192"),
        };
        let disk = Self { dir: new_dir() };
        // A loop device that is detached while it is mounted goes away when it is unmounted.
        let script = format!(
            r#"mkdir "$1" && truncate -s 200M "$0" && device=$(losetup -f --show -b {sector} "$0") || exit
               trap 'losetup -d $device' EXIT
               mke2fs -q -F {format} $device && mount $device "$1""#
        );
        let made = run("sh", &[Path::new("-c"), Path::new(&script), &disk.image(), &disk.path()]);
        or_skip(&format!("test disk of the kind {kind:?}"), made.map(|()| disk))
    }

    /// The mount point.
    pub fn path(&self) -> PathBuf {
        self.dir.path().join("disk")
    }

    fn image(&self) -> PathBuf {
        self.dir.path().join("disk.img")
    }

    fn filler(&self) -> PathBuf {
        self.path().join("filler")
    }

    /// The free space of the file system.
    pub fn free_bytes(&self) -> u64 {
        distribkv::env::os::disk::free_bytes(&self.path()).expect("the disk is mounted")
    }

    /// Fills the disk to the last block with a file that belongs to no node.
    pub fn fill(&self) {
        let mut filler =
            File::options().create(true).append(true).open(self.filler()).expect("the file can be created");
        for bytes in [1 << 20, 4096] {
            let zeros = vec![0; bytes];
            let full = loop {
                if let Err(error) = filler.write_all(&zeros).and_then(|()| filler.sync_data()) {
                    break error;
                }
            };
            assert_eq!(full.kind(), ErrorKind::StorageFull, "{full}");
        }
    }

    /// Removes the file that fills the disk.
    pub fn free(&self) {
        fs::remove_file(self.filler()).expect("the disk was filled");
    }

    /// Shortens the file that fills the disk, so that about this many bytes are free.
    pub fn free_until(&self, bytes: u64) {
        let filler = File::options().write(true).open(self.filler()).expect("the disk was filled");
        let length = filler.metadata().expect("the file is open").len();
        filler.set_len(length + self.free_bytes() - bytes).expect("the file can be shortened");
        filler.sync_all().expect("the disk works");
    }

    /// Simulates a power failure.
    pub fn cut_power(&self, how: PowerCut) {
        let how = (how as u32).to_string();
        let done = Command::new("perl").args(["-e", SHUTDOWN]).arg(self.path()).arg(how).output();
        let done = done.expect("perl is installed");
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    }

    /// Mounts the disk again after a power cut. No process may use the disk during the call.
    pub fn power_on(&self) {
        unmount(&self.path()).expect("the disk is unused");
        mount(&self.image(), &self.path()).expect("the journal is recovered");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        if let Err(why) = unmount(&self.path()) {
            eprintln!("{} is still in use ({why}) and is unmounted later", self.path().display());
            // Nothing more can be done if this fails as well.
            let _ = run("umount", &[Path::new("--lazy"), &self.path()]);
        }
    }
}

/// Whether the disk of a directory has more free space than the largest `disk_reserve_bytes`.
pub fn exceeds_largest_reserve(dir: &Path) -> bool {
    let df = Command::new("df").args(["--output=avail", "-BT"]).arg(dir).output();
    String::from_utf8_lossy(&df.expect("df is installed").stdout).split_whitespace().last() != Some("1T")
}
