//! The surroundings of a replay: its files and its limits.

use bytes::Bytes;
use distribkv_base::codec::DecodeError;
use distribkv_base::ids::Index;
use distribkv_state::engine::table::{TableError, TableIndex};
use distribkv_state::engine::{FileChunk, MergeError};

/// The files of a replay, by salt: the first ones, which it only reads, and temporary ones.
#[allow(async_fn_in_trait, reason = "a replay stays on its thread")]
pub trait ReplayFiles {
    type Error;

    /// Reads exactly `length` bytes, unverified.
    async fn read(&self, salt: u64, offset: u64, length: usize) -> Result<Bytes, Self::Error>;

    /// Appends to a temporary file. A merge writes one run, and one value file after another.
    async fn write(&mut self, output: &FileChunk<'_>, is_run: bool) -> Result<(), Self::Error>;

    /// Opens the files that were written since the last call. Returns the index and the trailer of each.
    async fn open_written(&mut self) -> Result<Vec<(TableIndex, Bytes)>, Self::Error>;

    /// Releases a run that a merge has replaced.
    fn release(&mut self, salt: u64);

    /// A salt that no other file has. Not zero.
    fn new_salt(&mut self) -> u64;

    fn explain(&self, fault: ReplayFault) -> Self::Error;
}

/// A failure other than that of a read or a write.
#[derive(Debug)]
pub enum ReplayFault {
    /// The file with this salt is damaged.
    Table(u64, TableError),
    /// A page of the mapped index of the file with this salt is lost.
    IndexLost(u64),
    Merge(MergeError),
    /// An entry has a command that this version does not know.
    Command(Index, DecodeError),
}

/// The memory of a replay.
#[derive(Clone, Copy, Debug)]
pub struct ReplayLimits {
    /// A larger memtable is flushed.
    pub memtable_bytes_max: u64,
    /// For heads, blocks and values.
    pub cache_bytes_max: usize,
    /// The length from which a value is moved to a value file.
    pub value_bytes_min: usize,
}

impl Default for ReplayLimits {
    fn default() -> Self {
        Self { memtable_bytes_max: 32 << 20, cache_bytes_max: 256 << 20, value_bytes_min: 512 }
    }
}
