//! The contents of one file: the durable bytes, and the versions in the page cache or the disk's own cache.
//!
//! ```text
//! durable   [sector 0][sector 1][sector 2] ...          survives a power cut
//! cached              [ v3, v7 ]          [ v9 ]        reads see the newest; a power cut leaves any or none
//! lengths   durable_len, then each length set since     a power cut leaves any one of them
//! ```
//!
//! A durable sector can be bad: reads of it fail until it is rewritten.
//!
//! Invariants:
//! - A read returns the newest version of each sector, durable or not.
//! - The versions of a sector are sorted by sequence number. There are at most [`VERSIONS_MAX`].
//! - After a power cut nothing is cached: the visible contents are the durable ones.
//!
//! Names, time and injected faults are the business of [`super`].

use std::collections::{BTreeMap, BTreeSet};

use super::crash_outcome::{CrashOutcomes, SectorOutcome};

/// The unit that a disk writes atomically, unless torn sectors are enabled.
pub const SECTOR_BYTES: usize = 512;
/// The sector size as a file position.
const SECTOR: u64 = SECTOR_BYTES as u64;

/// The most cached versions of a sector.
const VERSIONS_MAX: usize = 8;

/// The contents of a file.
#[derive(Clone, Debug, Default)]
pub(super) struct Contents {
    /// Whole sectors. The file reads as zeros beyond the end of this.
    durable: Vec<u8>,
    durable_len: u64,
    len: u64,
    /// Lengths set since the last sync, each with the sequence number of its operation.
    lengths: Vec<(u64, u64)>,
    cached: BTreeMap<u64, Vec<Version>>,
    /// Unreadable durable sectors.
    bad: BTreeSet<u64>,
    /// The offset from which the file's space was freed.
    freed_from: Option<u64>,
}

/// One cached version of a sector.
#[derive(Clone, Debug)]
struct Version {
    sequence: u64,
    bytes: Box<[u8; SECTOR_BYTES]>,
    writeback: Writeback,
}

/// Whether a sync will write a cached version to the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Writeback {
    Pending,
    /// A sync of it failed, and the page was marked clean: it will not be written.
    Discarded,
}

impl Contents {
    /// The visible length.
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Reads `len` bytes from `pos`; fewer only at the end of the file.
    pub(super) fn read(&self, pos: u64, len: usize) -> Vec<u8> {
        let end = pos.saturating_add(len as u64).min(self.len);
        if pos >= end {
            return Vec::new();
        }
        let mut bytes = Vec::with_capacity(usize_of(end - pos));
        let stored_end = usize_of(end).min(self.durable.len());
        bytes.extend_from_slice(self.durable.get(usize_of(pos)..stored_end).unwrap_or_default());
        bytes.resize(usize_of(end - pos), 0);
        for (sector, versions) in self.cached.range(pos / SECTOR..end.div_ceil(SECTOR)) {
            let Some(newest) = versions.last() else { continue };
            let start = sector * SECTOR;
            let (from, to) = (start.max(pos), (start + SECTOR).min(end));
            bytes[usize_of(from - pos)..usize_of(to - pos)]
                .copy_from_slice(&newest.bytes[usize_of(from - start)..usize_of(to - start)]);
        }
        bytes
    }

    /// Whether a read of this range fails: it contains a bad sector that is not cached.
    pub(super) fn is_bad(&self, pos: u64, len: usize) -> bool {
        let end = pos.saturating_add(len as u64).min(self.len);
        let sectors = pos / SECTOR..end.div_ceil(SECTOR);
        pos < end && self.bad.range(sectors).any(|sector| !self.cached.contains_key(sector))
    }

    /// Makes the sectors of this range unreadable.
    pub(super) fn mark_bad(&mut self, pos: u64, len: usize) {
        self.bad.extend(pos / SECTOR..pos.saturating_add(len as u64).div_ceil(SECTOR));
    }

    /// The visible contents of a sector.
    fn sector(&self, sector: u64) -> [u8; SECTOR_BYTES] {
        match self.cached.get(&sector).and_then(|versions| versions.last()) {
            Some(version) => *version.bytes,
            None => self.durable_sector(sector),
        }
    }

    /// The durable contents of a sector, zeros if it was never written.
    fn durable_sector(&self, sector: u64) -> [u8; SECTOR_BYTES] {
        let mut bytes = [0; SECTOR_BYTES];
        let start = usize_of(sector * SECTOR);
        if let Some(stored) = self.durable.get(start..start + SECTOR_BYTES) {
            bytes.copy_from_slice(stored);
        }
        bytes
    }

    /// Writes to the cache. The data is durable after a sync.
    pub(super) fn write_cached(&mut self, sequence: u64, pos: u64, data: &[u8]) {
        self.write_cached_sectors(sequence, pos, data, |_| true);
    }

    /// Writes those sectors of the data to the cache for which `is_written` returns true, counted from 0.
    pub(super) fn write_cached_sectors(
        &mut self,
        sequence: u64,
        pos: u64,
        data: &[u8],
        mut is_written: impl FnMut(usize) -> bool,
    ) {
        assert!(pos.is_multiple_of(SECTOR), "a write at {pos} is not sector-aligned");
        let mut end = 0;
        for (number, bytes) in data.as_chunks::<SECTOR_BYTES>().0.iter().enumerate() {
            if is_written(number) {
                let sector = pos / SECTOR + number as u64;
                self.cache_sector(sequence, sector, bytes);
                end = (sector + 1) * SECTOR;
            }
        }
        self.set_len(sequence, end);
    }

    /// Adds the newest version of a sector.
    fn cache_sector(&mut self, sequence: u64, sector: u64, data: &[u8]) {
        let mut bytes = Box::new([0; SECTOR_BYTES]);
        bytes.copy_from_slice(data);
        let versions = self.cached.entry(sector).or_default();
        let last = versions.last().map_or(0, |version| version.sequence);
        assert!(sequence >= last, "write {sequence} of sector {sector} comes after write {last}");
        versions.push(Version { sequence, bytes, writeback: Writeback::Pending });
        if versions.len() > VERSIONS_MAX {
            // Merges the two oldest versions: the newer bytes take the older sequence number. So a sync that
            // covers the oldest version still writes something at least as new.
            let oldest = versions.remove(0);
            versions[0].sequence = oldest.sequence;
        }
    }

    /// Extends the file to `len` in the cache. Never shortens it.
    pub(super) fn set_len(&mut self, sequence: u64, len: u64) {
        if len > self.len {
            self.len = len;
            self.lengths.push((sequence, len));
        }
    }

    /// Writes data and length durably.
    pub(super) fn write_durable(&mut self, pos: u64, data: &[u8]) {
        assert!(pos.is_multiple_of(SECTOR), "a write at {pos} is not sector-aligned");
        let end = pos + data.len() as u64;
        let sectors = pos / SECTOR..end / SECTOR;
        self.cached.extract_if(sectors.clone(), |_, _| true).for_each(drop);
        self.bad.extract_if(sectors.clone(), |_| true).for_each(drop);
        self.set_sectors(sectors.start, &data[..data.len() - data.len() % SECTOR_BYTES]);
        self.len = self.len.max(end);
        self.set_durable_len(end);
    }

    /// Writes a durable sector. A bad sector is remapped by the write and becomes readable.
    fn store_sector(&mut self, sector: u64, bytes: &[u8]) {
        self.bad.remove(&sector);
        self.set_sectors(sector, bytes);
    }

    fn set_sectors(&mut self, first: u64, bytes: &[u8]) {
        let start = usize_of(first * SECTOR);
        if self.durable.len() < start + bytes.len() {
            self.durable.resize(start + bytes.len(), 0);
        }
        self.durable[start..start + bytes.len()].copy_from_slice(bytes);
    }

    /// Extends the durable length. A power cut can no longer leave a shorter file.
    fn set_durable_len(&mut self, len: u64) {
        self.durable_len = self.durable_len.max(len);
        assert!(self.durable_len <= self.len, "durable to {} of {} bytes", self.durable_len, self.len);
        let durable_len = self.durable_len;
        self.lengths.retain(|&(_, len)| len > durable_len);
    }

    /// Makes everything durable that was written up to a sequence number.
    pub(super) fn sync(&mut self, through: u64) {
        let mut stored = Vec::new();
        self.cached.retain(|&sector, versions| {
            let written =
                |version: &&Version| version.sequence <= through && version.writeback == Writeback::Pending;
            let newest = versions.iter().rfind(written);
            if let Some(version) = newest {
                stored.push((sector, version.bytes.clone()));
                let stored_at = version.sequence;
                versions.retain(|version| version.sequence > stored_at);
            }
            !versions.is_empty()
        });
        for (sector, bytes) in stored {
            self.store_sector(sector, &bytes[..]);
        }
        let lengths = self.lengths.iter().filter(|&&(sequence, _)| sequence <= through);
        if let Some(len) = lengths.map(|&(_, len)| len).max() {
            self.set_durable_len(len);
        }
    }

    /// Marks the cached versions clean after a failed sync, as Linux does: later syncs skip them.
    pub(super) fn discard_dirty(&mut self, through: u64) {
        for version in self.cached.values_mut().flatten() {
            if version.sequence <= through {
                version.writeback = Writeback::Discarded;
            }
        }
    }

    /// Applies a power cut: `outcomes` decide which length and which sectors remain.
    pub(super) fn power_cut(&mut self, outcomes: &mut CrashOutcomes) {
        let lengths: Vec<u64> =
            std::iter::once(self.durable_len).chain(self.lengths.drain(..).map(|(_, len)| len)).collect();
        self.len = lengths[outcomes.length(lengths.len())];
        self.durable_len = self.len;
        outcomes.begin_file();
        for (sector, versions) in std::mem::take(&mut self.cached) {
            if sector * SECTOR >= self.len {
                continue;
            }
            match outcomes.sector(sector, versions.len()) {
                SectorOutcome::Lost => {}
                SectorOutcome::Kept(age) => {
                    let version = &versions[versions.len() - 1 - age];
                    self.store_sector(sector, &version.bytes[..]);
                }
                SectorOutcome::Garbage(bytes) => self.store_sector(sector, &bytes[..]),
            }
        }
        self.durable.truncate(usize_of(self.len.next_multiple_of(SECTOR)));
    }

    /// Flips one bit in the newest version of a sector, cached or durable.
    pub(super) fn flip_bit(&mut self, at: u64, bit: u8) {
        assert!(at < self.len, "no bit to flip: byte {at} of a file of {} bytes", self.len);
        let (sector, within) = (at / SECTOR, usize_of(at % SECTOR));
        let mut bytes = self.sector(sector);
        bytes[within] ^= 1 << bit;
        match self.cached.get_mut(&sector).and_then(|versions| versions.last_mut()) {
            Some(version) => *version.bytes = bytes,
            None => self.set_sectors(sector, &bytes),
        }
    }

    /// Frees the space from an offset to the end.
    pub(super) fn free_from(&mut self, pos: u64) {
        self.freed_from = Some(pos.min(self.allocated()));
    }

    /// The bytes that take disk space.
    pub(super) fn allocated(&self) -> u64 {
        self.freed_from.unwrap_or(self.len)
    }

    /// Replaces the durable contents by as many other bytes.
    pub(super) fn overwrite(&mut self, bytes: &[u8]) {
        assert_eq!(bytes.len() as u64, self.len, "the length of the file stays");
        for (sector, part) in (0..).zip(bytes.chunks(SECTOR_BYTES)) {
            let mut whole = self.sector(sector);
            if whole[..part.len()] != *part {
                whole[..part.len()].copy_from_slice(part);
                self.set_sectors(sector, &whole);
            }
        }
    }

    /// The number of cached bytes that are not durable.
    pub(super) fn cached_bytes(&self) -> u64 {
        self.cached.len() as u64 * SECTOR
    }
}

/// Converts a file position to an index: simulated files are held in memory.
fn usize_of(number: u64) -> usize {
    usize::try_from(number).expect("a position within a file in memory")
}
