//! The state of a disk, and the effect of each operation on it.
//!
//! Timing is handled in [`super`], which calls [`DiskState::perform`] when an operation completes.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use distribkv_env::{BLOCK_BYTES, OpenMode};

use super::action::{Action, Answer, Through};
use super::contents::SECTOR_BYTES;
use super::crash_outcome::{CrashOutcomes, Tearing};
use super::faults::Faults;
use super::mappings::Mappings;
use super::settings::{DiskConfig, FailedSync};
use super::tree::{InodeId, Tree};
use super::{Crash, EIO, ENOSPC, Operation, os_error};
use crate::executor::Process;
use crate::random::{Choices, Random};

/// The contents, settings and in-flight operations of a disk.
pub(super) struct DiskState {
    pub(super) config: DiskConfig,
    pub(super) random: Random,
    pub(super) tree: Tree,
    /// The sequence number of the last completed change. It orders cached writes.
    pub(super) sequence: u64,
    /// The number of operations submitted so far; also the number of the last one.
    pub(super) operations: u64,
    /// The number of writes that were acknowledged but lost or misdirected.
    pub(super) silent_faults: u64,
    pub(super) in_flight: BTreeMap<u64, Operation>,
    /// Operations that were due to complete while the disk was stalled.
    pub(super) stalled: Vec<u64>,
    pub(super) open: BTreeMap<InodeId, u32>,
    pub(super) faults: Faults,
    pub(super) mappings: Mappings,
    pub(super) points: u64,
    pub(super) crash_at: Option<(u64, Crash)>,
}

impl DiskState {
    /// An empty disk without operations.
    pub(super) fn new(config: DiskConfig, random: Random) -> Self {
        Self {
            config,
            random,
            tree: Tree::new(),
            sequence: 0,
            operations: 0,
            silent_faults: 0,
            in_flight: BTreeMap::new(),
            stalled: Vec::new(),
            open: BTreeMap::new(),
            faults: Faults::default(),
            mappings: Mappings::default(),
            points: 0,
            crash_at: None,
        }
    }

    /// Asserts that the process has no overlapping write in flight.
    pub(super) fn assert_no_overlap(&self, process: Process, action: &Action) {
        let Action::Write { inode, pos, data, .. } = action else {
            return;
        };
        let end = pos + data.len() as u64;
        for operation in self.in_flight.values().filter(|operation| operation.process == process) {
            if let Action::Write { inode: other, pos: from, data, .. } = &operation.action {
                let apart = other != inode || end <= *from || from + data.len() as u64 <= *pos;
                assert!(apart, "a write at {pos}..{end} of {inode:?} while one at {from} is in flight");
            }
        }
    }

    /// Applies the complete effect of an operation and returns its result.
    pub(super) fn perform(&mut self, action: &Action) -> io::Result<Answer> {
        let sequence = self.sequence + 1;
        if action.is_change() {
            self.sequence = sequence;
        }
        match action {
            Action::Open { path, mode } => self.open(sequence, path, *mode),
            Action::Read { inode, pos, len } => self.read(*inode, *pos, *len).map(Answer::Bytes),
            Action::Length { inode } => Ok(Answer::Length(self.tree.file(*inode).len())),
            Action::Write { inode, pos, data, through } => self.write(sequence, *inode, *pos, data, *through),
            Action::Sync { inode, through } => {
                self.tree.file_mut(*inode).sync(*through);
                Ok(Answer::Done)
            }
            Action::Allocate { inode, len } => {
                self.check_space(*inode, *len)?;
                self.tree.file_mut(*inode).set_len(sequence, *len);
                Ok(Answer::Done)
            }
            Action::List { path } => self.tree.list(path).map(Answer::Names),
            Action::CreateDir { path } => self.tree.create_directories(sequence, path).map(|()| Answer::Done),
            Action::Rename { from, to } => self.tree.rename(sequence, from, to).map(|()| Answer::Done),
            Action::Remove { path } => self.tree.remove(sequence, path).map(|()| Answer::Done),
            Action::SyncDir { path, through } => {
                self.tree.sync_directory(path, *through)?;
                self.remove_unreachable();
                Ok(Answer::Done)
            }
            Action::Close => Ok(Answer::Done),
        }
    }

    /// Opens a file. Its contents are kept while it is open, even if it is removed.
    fn open(&mut self, sequence: u64, path: &Path, mode: OpenMode) -> io::Result<Answer> {
        let inode = match mode {
            OpenMode::Read | OpenMode::Durable => self.tree.find_file(path)?,
            OpenMode::Create | OpenMode::CreateDurable => self.tree.create_file(sequence, path)?,
        };
        *self.open.entry(inode).or_default() += 1;
        Ok(Answer::Opened(inode))
    }

    /// Reads a range. Fails with `EIO` if it contains a bad sector.
    pub(super) fn read(&self, inode: InodeId, pos: u64, len: usize) -> io::Result<Vec<u8>> {
        let contents = self.tree.file(inode);
        if contents.is_bad(pos, len) { Err(os_error(EIO)) } else { Ok(contents.read(pos, len)) }
    }

    /// Writes to the cache or to the disk. Fails with `ENOSPC` if the disk is full.
    fn write(
        &mut self,
        sequence: u64,
        inode: InodeId,
        pos: u64,
        data: &[u8],
        through: Through,
    ) -> io::Result<Answer> {
        self.check_space(inode, pos + data.len() as u64)?;
        let contents = self.tree.file_mut(inode);
        match through {
            Through::Cache => contents.write_cached(sequence, pos, data),
            Through::Disk => contents.write_durable(pos, data),
        }
        Ok(Answer::Done)
    }

    /// Fails with `ENOSPC` if the disk has no space for extending a file to `len`.
    pub(super) fn check_space(&self, inode: InodeId, len: u64) -> io::Result<()> {
        let block = BLOCK_BYTES as u64;
        let before = self.tree.file(inode).len().next_multiple_of(block);
        let grown = len.next_multiple_of(block).saturating_sub(before);
        let full = grown > 0 && self.tree.bytes_used(block) + grown > self.config.capacity_bytes;
        if full { Err(os_error(ENOSPC)) } else { Ok(()) }
    }

    /// Applies the partial effect of a failed operation: some sectors of a write may be written, and a failed
    /// sync may mark dirty pages clean.
    pub(super) fn fail(&mut self, action: &Action, choices: &Choices) {
        match action {
            Action::Write { inode, pos, data, .. } => {
                let mut outcomes = CrashOutcomes::new(choices, Tearing::Sectors, self.config.tear_sectors);
                self.write_in_part(*inode, *pos, data, &mut outcomes);
            }
            Action::Sync { inode, through } => match self.config.failed_sync {
                FailedSync::MarksClean => self.tree.file_mut(*inode).discard_dirty(*through),
                FailedSync::KeepsDirty => {}
            },
            Action::Open { .. } | Action::Read { .. } | Action::Length { .. } | Action::Allocate { .. } => {}
            Action::List { .. } | Action::CreateDir { .. } | Action::Rename { .. } => {}
            Action::Remove { .. } | Action::SyncDir { .. } | Action::Close => {}
        }
    }

    /// Writes some sectors of a write to the cache: the possible remains of a crash or an error.
    pub(super) fn write_in_part(
        &mut self,
        inode: InodeId,
        pos: u64,
        data: &[u8],
        outcomes: &mut CrashOutcomes,
    ) {
        if self.check_space(inode, pos + data.len() as u64).is_err() {
            return;
        }
        self.sequence += 1;
        let first = pos / SECTOR_BYTES as u64;
        outcomes.begin_file();
        let contents = self.tree.file_mut(inode);
        contents.write_cached_sectors(self.sequence, pos, data, |number| {
            outcomes.is_written(first + number as u64)
        });
    }

    /// Frees the files that have no name, are not open and have no operation in flight.
    pub(super) fn remove_unreachable(&mut self) {
        let (open, in_flight) = (&self.open, &self.in_flight);
        self.tree.remove_unreachable(|inode| {
            open.contains_key(&inode)
                || in_flight.values().any(|operation| operation.action.inode() == Some(inode))
        });
    }
}
