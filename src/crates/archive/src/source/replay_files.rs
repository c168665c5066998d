//! The files of a shard's replay: those in its base, and temporary ones.
//!
//! Each run has a file of its own, so that a merge frees its space. All new value files share one.

use std::collections::BTreeMap;
use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use distribkv_base::ids::ShardId;
use distribkv_log::{TableRef, TableSet};
use distribkv_shard::replay::{ReplayFault, ReplayFiles};
use distribkv_shard::tables::{footer_checksum, listing};
use distribkv_state::engine::FileChunk;
use distribkv_state::engine::table::{Footer, PAGE_BYTES, Section, TableIndex};
use distribkv_state::engine::values::ValueTable;

use super::error::{BackupFault, SourceError};
use super::joined_file::{Extent, JoinedFile};
use super::spool;
use crate::error::{ArchiveError, Damage};

pub(super) struct SpoolFiles<'a> {
    /// The name of the base in messages.
    name: &'a str,
    shard: ShardId,
    spool_dir: Option<&'a Path>,
    /// By salt: the file, and the start in it.
    places: BTreeMap<u64, (Arc<File>, u64)>,
    /// The file of the values, and its length.
    values: Option<(Arc<File>, u64)>,
    /// The salt and the length of each file that is complete, but not opened.
    written: Vec<(u64, u64)>,
}

impl<'a> SpoolFiles<'a> {
    /// `offsets` has the start of each file in the base, by salt.
    pub(super) fn new(
        name: &'a str,
        shard: ShardId,
        base: &Arc<File>,
        offsets: BTreeMap<u64, u64>,
        spool_dir: Option<&'a Path>,
    ) -> Self {
        let places = offsets.into_iter().map(|(salt, start)| (salt, (Arc::clone(base), start))).collect();
        Self { name, shard, spool_dir, places, values: None, written: Vec::new() }
    }

    /// Appends these files and their listing, as in the part of a backup.
    pub(super) fn append_part<'t>(
        &self,
        runs: impl Iterator<Item = &'t Rc<TableIndex>>,
        values: &[Rc<ValueTable>],
        to: &mut JoinedFile,
    ) -> Result<(), SourceError> {
        let mut append = |index: &Rc<TableIndex>| {
            let (generation, bytes, meta) = (index.salt(), index.footer().file_length, index.meta());
            let footer_checksum =
                footer_checksum(&self.read_now(generation, Footer::offset(bytes), PAGE_BYTES)?);
            to.append(self.extent(generation), bytes);
            Ok(TableRef { generation, index: meta.applied, term: meta.applied_term, bytes, footer_checksum })
        };
        let runs = runs.map(&mut append).collect::<Result<_, SourceError>>()?;
        let values = values.iter().map(|it| append(it.index())).collect::<Result<_, SourceError>>()?;
        let listing = listing::encode(&TableSet { runs, values });
        to.append(Extent::Bytes(listing.clone()), listing.len() as u64);
        Ok(())
    }

    fn extent(&self, salt: u64) -> Extent {
        let (file, start) = self.places[&salt].clone();
        Extent::File(file, start)
    }

    fn read_now(&self, salt: u64, offset: u64, length: usize) -> Result<Bytes, SourceError> {
        let bytes = self.extent(salt).read_at(offset, length).map_err(ArchiveError::Spool)?;
        if bytes.len() < length {
            return Err(ArchiveError::Spool(io::ErrorKind::UnexpectedEof.into()).into());
        }
        Ok(bytes.into())
    }

    fn open(&self, salt: u64, length: u64) -> Result<(TableIndex, Bytes), SourceError> {
        let damaged = |source| self.explain(ReplayFault::Table(salt, source));
        let page = self.read_now(salt, Footer::offset(length), PAGE_BYTES)?;
        let footer = Footer::decode(&page, length).map_err(damaged)?;
        let section = |it: &Section| self.read_now(salt, it.offset, it.padded_length() as usize);
        let (trailer, index, filter) =
            (section(&footer.sessions)?, section(&footer.index)?, section(&footer.filter)?);
        Ok((TableIndex::open(footer, &index, &filter).map_err(damaged)?, trailer))
    }
}

impl ReplayFiles for SpoolFiles<'_> {
    type Error = SourceError;

    async fn read(&self, salt: u64, offset: u64, length: usize) -> Result<Bytes, SourceError> {
        self.read_now(salt, offset, length)
    }

    async fn write(&mut self, output: &FileChunk<'_>, is_run: bool) -> Result<(), SourceError> {
        let FileChunk { salt, chunk, is_last } = output;
        if chunk.offset == 0 {
            let place = match self.values.clone().filter(|_| !is_run) {
                Some(end) => end,
                None => (Arc::new(spool::create(self.spool_dir)?), 0),
            };
            self.places.insert(*salt, place);
        }
        let ((file, start), length) = (&self.places[salt], chunk.offset + chunk.bytes.len() as u64);
        file.write_all_at(chunk.bytes, start + chunk.offset).map_err(ArchiveError::Spool)?;
        if !is_run {
            self.values = Some((Arc::clone(file), start + length));
        }
        if *is_last {
            self.written.push((*salt, length));
        }
        Ok(())
    }

    async fn open_written(&mut self) -> Result<Vec<(TableIndex, Bytes)>, SourceError> {
        std::mem::take(&mut self.written).into_iter().map(|(salt, length)| self.open(salt, length)).collect()
    }

    fn release(&mut self, salt: u64) {
        self.places.remove(&salt);
    }

    fn new_salt(&mut self) -> u64 {
        RandomState::new().hash_one(self.shard).max(1)
    }

    fn explain(&self, fault: ReplayFault) -> SourceError {
        let shard = self.shard;
        match fault {
            ReplayFault::Table(_, source) => BackupFault::Table(shard, source).of(self.name),
            ReplayFault::IndexLost(_) | ReplayFault::Merge(_) => BackupFault::WrongTable(shard).of(self.name),
            ReplayFault::Command(index, source) => {
                let object = format!("entry {index} of shard {shard}, after {}", self.name);
                ArchiveError::Object { object, damage: Damage::Field(source) }.into()
            }
        }
    }
}
