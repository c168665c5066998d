//! Injected damage to stored data: corrupt bits and sectors, unreadable blocks, deleted files, and writes
//! that are acknowledged but lost or misdirected.
//!
//! | damage | detected by |
//! |---|---|
//! | flipped bit or corrupt sector | a checksum, when it is read |
//! | bad block | `EIO` from every read until it is rewritten |
//! | missing file | an error when it is opened; open handles keep working |
//! | lost write | the old data in its place, if the reader can tell that it is old |
//! | misdirected write | the same, and the data that it has overwritten |
//!
//! A write that was in flight when its process was killed does not count as lost: it was not acknowledged.

use std::io;
use std::path::Path;

use distribkv_env::BLOCK_BYTES;

use super::action::{Action, Answer};
use super::contents::SECTOR_BYTES;
use super::state::DiskState;
use super::{Disk, os_error};

/// A write that the disk acknowledges but does not perform correctly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SilentFault {
    /// Lost write: the old data stays. The length of the file is updated.
    Lost,
    /// Misdirected write: the data is stored at another block of the file, chosen by this number. If the file
    /// has no other place for it, the write is lost.
    Misdirected(u64),
}

impl Disk {
    /// Flips one bit of a file, in the cache and on the disk.
    pub fn flip_bit(&self, path: &Path, at: u64, bit: u8) {
        let mut state = self.inner.state.borrow_mut();
        match state.tree.find_file(path) {
            Ok(inode) => state.tree.file_mut(inode).flip_bit(at, bit),
            Err(error) => panic!("cannot flip a bit of {}: {error}", path.display()),
        }
    }

    /// Replaces the contents of a file without cached writes by as many other bytes.
    pub fn overwrite(&self, path: &Path, bytes: &[u8]) {
        let mut state = self.inner.state.borrow_mut();
        match state.tree.find_file(path) {
            Ok(inode) => state.tree.file_mut(inode).overwrite(bytes),
            Err(error) => panic!("cannot overwrite {}: {error}", path.display()),
        }
    }

    /// Flips one bit in each byte of the sector that contains the byte `at`.
    pub fn corrupt_sector(&self, path: &Path, at: u64) {
        let first = at - at % SECTOR_BYTES as u64;
        let len = self.inner.state.borrow().tree.find_file(path).map(|inode| self.len_of(inode));
        let end = len.unwrap_or_default().min(first + SECTOR_BYTES as u64);
        (first..end).for_each(|byte| self.flip_bit(path, byte, (byte % 7) as u8));
    }

    /// Makes the block that contains the byte `at` unreadable until it is rewritten. Mappings of it are lost;
    /// newer cached data can still be read.
    pub fn mark_block_bad(&self, path: &Path, at: u64) {
        let mut state = self.inner.state.borrow_mut();
        match state.tree.find_file(path) {
            Ok(inode) => {
                let start = at - at % BLOCK_BYTES as u64;
                state.tree.file_mut(inode).mark_bad(start, BLOCK_BYTES);
                state.mappings.lose(inode, &(start..start + BLOCK_BYTES as u64));
            }
            Err(error) => panic!("cannot make a block of {} unreadable: {error}", path.display()),
        }
    }

    /// Reads a part of a file without simulated time, cached writes included; fewer bytes only at the end of
    /// the file.
    ///
    /// # Errors
    /// The file does not exist, or a block is bad.
    pub fn read_now(&self, path: &Path, at: u64, len: usize) -> io::Result<Vec<u8>> {
        let state = self.inner.state.borrow();
        state.read(state.tree.find_file(path)?, at, len)
    }

    /// Deletes a file durably. Open handles keep working.
    pub fn lose_file(&self, path: &Path) {
        let mut state = self.inner.state.borrow_mut();
        let state = &mut *state;
        state.sequence += 1;
        let lost = state.tree.remove(state.sequence, path).and_then(|()| {
            let dir = path.parent().ok_or_else(|| os_error(super::ENOENT))?;
            state.tree.sync_directory(dir, state.sequence)
        });
        assert!(lost.is_ok(), "cannot delete {}: {lost:?}", path.display());
        state.remove_unreachable();
    }

    /// The number of writes so far that were acknowledged but lost or misdirected.
    #[must_use]
    pub fn silent_faults(&self) -> u64 {
        self.inner.state.borrow().silent_faults
    }

    fn len_of(&self, inode: super::tree::InodeId) -> u64 {
        self.inner.state.borrow().tree.file(inode).len()
    }
}

impl DiskState {
    /// Performs a write incorrectly, and acknowledges it.
    pub(super) fn perform_with_silent_fault(
        &mut self,
        action: &Action,
        fault: SilentFault,
    ) -> io::Result<Answer> {
        let Action::Write { inode, pos, data, through } = action else { return self.perform(action) };
        self.sequence += 1;
        self.silent_faults += 1;
        let (end, sequence) = (pos + data.len() as u64, self.sequence);
        self.check_space(*inode, end)?;
        let contents = self.tree.file_mut(*inode);
        contents.set_len(sequence, end);
        let block = BLOCK_BYTES as u64;
        let (places, here) = ((contents.len() - data.len() as u64) / block + 1, pos / block);
        match fault {
            SilentFault::Misdirected(draw) if places > 1 => {
                let there = (here + 1 + draw % (places - 1)) % places;
                let (inode, data, through) = (*inode, data.clone(), *through);
                self.perform(&Action::Write { inode, pos: there * block, data, through })
            }
            SilentFault::Misdirected(_) | SilentFault::Lost => Ok(Answer::Done),
        }
    }
}
