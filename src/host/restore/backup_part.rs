//! The part of one shard in a backup: a full run, or several files and their [`listing`].

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;
use distribkv_env::Env;
use distribkv_log::{TableRef, TableSet};
use distribkv_shard::tables::{footer_checksum, listing};
use distribkv_state::engine::RestoredAt;
use distribkv_state::engine::backup::BackupPart;
use distribkv_state::engine::table::{
    Block, BlockHandle, Footer, Header, PAGE_BYTES, Section, TableError, TableIndex, TableMeta,
};
use distribkv_state::engine::values::ValueTable;
use distribkv_state::kv;
use distribkv_state::machine::{Kind, State};

use super::BackupFile;
use super::error::RestoreError;
use super::new_lane::{copy_values, write_run};

const PAGE: u64 = PAGE_BYTES as u64;

/// A part whose files are verified except for their blocks.
pub(super) struct OpenPart<'a, F> {
    files: PartFiles<'a, F>,
    state: State,
    values: Vec<Rc<ValueTable>>,
}

/// Reads the files of a part.
struct PartFiles<'a, F> {
    from: &'a F,
    part: &'a BackupPart,
    /// The offset of each opened file in the backup, by salt.
    offsets: BTreeMap<u64, u64>,
}

impl<'a, F: BackupFile> OpenPart<'a, F> {
    /// Opens the part at offset `at`, of a cluster with this number of hashed shards.
    pub(super) fn open(
        from: &'a F,
        part: &'a BackupPart,
        at: u64,
        shards: u32,
    ) -> Result<Self, RestoreError> {
        let (shard, mut files) = (part.shard, PartFiles { from, part, offsets: BTreeMap::new() });
        let named = files.list(at)?;
        let (mut tables, mut offset) = (Vec::new(), at);
        for file in named.iter() {
            tables.push(files.open(offset, file)?);
            offset += file.bytes;
        }
        let damaged = |source| RestoreError::Table { shard, source };
        let open_values = |(index, trailer)| ValueTable::open(index, &trailer).map(Rc::new).map_err(damaged);
        let values = tables.drain(named.runs.len()..).map(open_values).collect::<Result<_, _>>()?;
        let mut state = State::new(Kind::of(shard, shards), kv::Config::new(shard, kv::Limits::DEFAULT));
        for (index, trailer) in tables.into_iter().rev() {
            state = state.with_run(index, &trailer).map_err(damaged)?;
        }
        let open = Self { files, state, values };
        let (meta, state) = (open.meta(), &open.state);
        let found = (meta.applied, meta.applied_term, meta.revision, state.keys(), state.bytes());
        let matches = found == (part.index, part.term, part.revision, part.keys, part.bytes);
        if matches { Ok(open) } else { Err(RestoreError::WrongTable { shard }) }
    }

    fn meta(&self) -> &TableMeta {
        self.state.table().expect("a part has a run").meta()
    }

    /// Verifies every block.
    pub(super) fn check(&self) -> Result<(), RestoreError> {
        for index in self.state.tables().chain(self.values.iter().map(|values| values.index())) {
            (0..index.blocks()).try_for_each(|block| self.files.block(index.handle(block)).map(drop))?;
        }
        Ok(())
    }

    /// Writes the shard's files for the new cluster to `dir`.
    pub(super) async fn restore<E: Env>(
        mut self,
        env: &E,
        dir: &Path,
        ahead: RestoredAt,
    ) -> Result<TableSet, RestoreError> {
        let frozen = self.state.freeze(self.files.part.term, Bytes::new()).restored_at(ahead);
        let read_block = async |handle| self.files.block(handle).map(Some);
        let runs = vec![write_run(env, dir, frozen, &[], &read_block).await?];
        Ok(TableSet { runs, values: copy_values(env, dir, self.values.iter(), &read_block).await? })
    }
}

impl<F: BackupFile> PartFiles<'_, F> {
    /// The files of the part at offset `at`.
    fn list(&self, at: u64) -> Result<TableSet, RestoreError> {
        let BackupPart { shard, length, index, term, .. } = *self.part;
        let page = self.read(at + Footer::offset(length), PAGE.min(length))?;
        let Some(listed) = listing::length_of(&page).filter(|listed| *listed < length) else {
            let generation =
                Footer::decode(&page, length).map_err(|source| self.damaged(source))?.header.salt;
            let footer_checksum = footer_checksum(&page);
            return Ok(TableSet::of_run(TableRef {
                generation,
                index,
                term,
                bytes: length,
                footer_checksum,
            }));
        };
        let files = listing::decode(&self.read(at + length - listed, listed)?);
        files.filter(|files| files.bytes() == length - listed).ok_or(RestoreError::WrongTable { shard })
    }

    /// Opens the file at offset `at`. Returns its index and the pages of its trailer.
    fn open(&mut self, at: u64, named: &TableRef) -> Result<(TableIndex, Bytes), RestoreError> {
        let (shard, page) = (self.part.shard, self.read(at + Footer::offset(named.bytes), PAGE)?);
        let footer = Footer::decode(&page, named.bytes).map_err(|source| self.damaged(source))?;
        let header = Header::decode(&self.read(at, PAGE)?).map_err(|source| self.damaged(source))?;
        let is_named = header == Header { shard, salt: named.generation }
            && footer_checksum(&page) == named.footer_checksum;
        if !is_named || footer.header != header {
            return Err(RestoreError::WrongTable { shard });
        }
        self.offsets.insert(header.salt, at);
        let section = |section: &Section| self.read(at + section.offset, section.padded_length());
        let (trailer, filter, index) =
            (section(&footer.sessions)?, section(&footer.filter)?, section(&footer.index)?);
        Ok((TableIndex::open(footer, &index, &filter).map_err(|source| self.damaged(source))?, trailer))
    }

    fn block(&self, handle: BlockHandle) -> Result<Block, RestoreError> {
        let bytes = self.read(self.offsets[&handle.table] + handle.offset, u64::from(handle.length))?;
        Block::decode(handle, bytes).map_err(|source| self.damaged(source))
    }

    fn damaged(&self, source: TableError) -> RestoreError {
        RestoreError::Table { shard: self.part.shard, source }
    }

    fn read(&self, offset: u64, length: u64) -> Result<Bytes, RestoreError> {
        let wanted = usize::try_from(length).expect("a length within a verified file");
        let bytes = self.from.read_at(offset, wanted).map_err(RestoreError::Read)?;
        if bytes.len() < wanted {
            return Err(RestoreError::Read(io::ErrorKind::UnexpectedEof.into()));
        }
        Ok(bytes.into())
    }
}
