//! Disk corruption: damages the files of one node at places drawn from the seed, and determines how far that
//! disk can be trusted afterwards.
//!
//! | corruption | target | detected by |
//! |---|---|---|
//! | flipped bit, corrupt sector | a segment, a table, one copy of a manifest or identity | a checksum |
//! | bad block | the same files | an I/O error when it is read |
//! | missing file | the same files | an error when it is opened |
//! | lost or misdirected write | any write | a checksum or a sequence, except for a file's last write |
//!
//! Some corruption is undetectable. If a lane's last batch has no reach mark yet, a corrupt batch
//! looks like a torn tail, and a lost write leaves no trace at all. The node may then have lost state that it
//! acknowledged, without knowing it ([`SilentLoss`]). The simulator ends the next process of such a node
//! before it sends a message, and recovers the node with an empty directory, because its disk
//! cannot be trusted.

use std::path::{Path, PathBuf};

use distribkv_base::ids::NodeId;

use crate::cluster::Cluster;
use crate::disk::{Disk, Fault, SilentFault};
use crate::lane_image::LaneImage;
use crate::random::Random;

/// Blocks at the end of a log that may belong to its last batch, with a margin.
const LAST_BLOCKS: u64 = 10;
const BLOCK: u64 = 4096;

/// Whether a node may have lost acknowledged state without detecting it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SilentLoss {
    /// All losses are detectable.
    #[default]
    None,
    /// State is lost if the log ends with what recovery takes for a torn tail.
    IfTorn,
    /// State may be lost in any case.
    Possible,
}

/// A kind of disk corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corruption {
    /// One bit is flipped.
    BitFlip,
    /// The bytes of one sector are changed.
    Sector,
    /// Reads of one block fail.
    BadBlock,
    /// One file is deleted.
    MissingFile,
    /// A write is acknowledged and discarded.
    LostWrite,
    /// A write is acknowledged and stored at another position of its file.
    MisdirectedWrite,
}

impl Corruption {
    /// All kinds.
    pub const ALL: [Self; 6] = [
        Self::BitFlip,
        Self::Sector,
        Self::BadBlock,
        Self::MissingFile,
        Self::LostWrite,
        Self::MisdirectedWrite,
    ];
}

/// A file that holds data.
struct WrittenFile {
    path: PathBuf,
    /// The offset after the last non-zero byte.
    written: u64,
    /// Whether it is one of the last two segments of its lane.
    is_last: bool,
}

/// Corrupts the disk of a node. Returns whether the node can detect the loss.
pub fn corrupt(cluster: &Cluster, node: NodeId, kind: Corruption, random: &mut Random) -> SilentLoss {
    let disk = cluster.machine(node).disk();
    let fault = match kind {
        Corruption::BitFlip | Corruption::Sector | Corruption::BadBlock | Corruption::MissingFile => None,
        Corruption::LostWrite => Some(SilentFault::Lost),
        Corruption::MisdirectedWrite => Some(SilentFault::Misdirected(random.draw())),
    };
    if let Some(fault) = fault {
        disk.fail(Fault::SilentWrite { fault, after: random.below(30) });
        return SilentLoss::Possible;
    }
    let files = written_files(cluster, node);
    if files.is_empty() {
        return SilentLoss::None;
    }
    let WrittenFile { path, written, is_last } = &files[random.index(files.len())];
    let at = random.below(*written);
    let is_in_last = *is_last && at + LAST_BLOCKS * BLOCK >= *written && !is_covered(disk, path, at);
    match kind {
        Corruption::BitFlip => disk.flip_bit(path, at, (random.below(8)) as u8),
        Corruption::Sector => disk.corrupt_sector(path, at),
        Corruption::BadBlock => disk.mark_block_bad(path, at),
        Corruption::MissingFile | Corruption::LostWrite | Corruption::MisdirectedWrite => {
            disk.lose_file(path)
        }
    }
    let looks_torn = matches!(kind, Corruption::BitFlip | Corruption::Sector);
    if is_in_last && looks_torn { SilentLoss::IfTorn } else { SilentLoss::None }
}

/// Whether a byte of a segment is in a batch that was marked as durable.
fn is_covered(disk: &Disk, path: &Path, at: u64) -> bool {
    let Some(lane) = path.parent().and_then(|dir| LaneImage::read(disk, dir)) else { return false };
    let mut batches = lane.batches().into_iter().filter(|batch| path.ends_with(&batch.file));
    batches.any(|batch| batch.bytes.contains(&(at as usize)) && batch.sequence <= lane.covered())
}

/// The files of a node that hold data. Manifests and identities are stored twice; only the first copy is
/// listed, so that the second stays intact.
fn written_files(cluster: &Cluster, node: NodeId) -> Vec<WrittenFile> {
    let mut files = Vec::new();
    for dir in cluster.data_dirs(node) {
        let first = files.len();
        for (name, bytes) in cluster.machine(node).disk().files(&dir) {
            let is_segment = name.ends_with(".log");
            let is_kept = is_segment || name.ends_with("-a") || name.starts_with("table-");
            let written = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1);
            if is_kept && written > 0 {
                // A segment that holds only its header is not the end of the log.
                let is_last = is_segment && written > BLOCK;
                files.push(WrittenFile { path: dir.join(name), written, is_last });
            }
        }
        for (later, file) in files[first..].iter_mut().rev().filter(|file| file.is_last).enumerate() {
            file.is_last = later < 2;
        }
    }
    files
}
