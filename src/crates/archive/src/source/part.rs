//! The part of one shard in a backup: a full run, or several files and their [`listing`].

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::rc::Rc;

use bytes::Bytes;
use distribkv_log::{TableRef, TableSet};
use distribkv_shard::tables::{footer_checksum, listing};
use distribkv_state::engine::backup::BackupPart;
use distribkv_state::engine::table::{
    Block, BlockHandle, Footer, Header, PAGE_BYTES, Section, TableError, TableIndex, TableMeta,
};
use distribkv_state::engine::values::ValueTable;
use distribkv_state::engine::{BlockSource, Frozen, Pin, Run};
use distribkv_state::expiring::Expiring;
use distribkv_state::kv;
use distribkv_state::machine::{GroupState, Kind};
use distribkv_state::mvcc::{Answer, KeyRange, KeyValue, LeaseId, PinnedRead, Progress, QueryRun, Stage};

use super::backup_file::BackupFile;
use super::error::BackupFault;

const PAGE: u64 = PAGE_BYTES as u64;
/// The size of the keys that a scan reads at a time, without their separate values.
const SCAN_BYTES_MAX: usize = 1 << 20;

/// The time to live of each lease.
type Leases = BTreeMap<LeaseId, u64>;

/// A part whose files are verified except for their blocks.
pub struct OpenPart<'a> {
    files: PartFiles<'a>,
    state: GroupState,
    values: Vec<Rc<ValueTable>>,
}

/// Reads the files of a part.
struct PartFiles<'a> {
    from: &'a dyn BackupFile,
    part: &'a BackupPart,
    /// The offset of each opened file in the backup, by salt.
    offsets: BTreeMap<u64, u64>,
}

impl<'a> OpenPart<'a> {
    /// Opens the part at offset `at`, of a cluster with this number of hashed shards.
    pub(super) fn open(
        from: &'a dyn BackupFile,
        part: &'a BackupPart,
        at: u64,
        shards: u32,
    ) -> Result<Self, BackupFault> {
        let (shard, mut files) = (part.shard, PartFiles { from, part, offsets: BTreeMap::new() });
        let named = files.list(at)?;
        let (mut tables, mut offset) = (Vec::new(), at);
        for file in named.iter() {
            tables.push(files.open(offset, file)?);
            offset += file.bytes;
        }
        let damaged = |source| BackupFault::Table(shard, source);
        let open_values = |(index, trailer)| ValueTable::open(index, &trailer).map(Rc::new).map_err(damaged);
        let values = tables.drain(named.runs.len()..).map(open_values).collect::<Result<_, _>>()?;
        let mut state = GroupState::new(Kind::of(shard, shards), kv::Config::new(shard, kv::Limits::DEFAULT));
        for (index, trailer) in tables.into_iter().rev() {
            state = state.with_run(index, &trailer).map_err(damaged)?;
        }
        let open = Self { files, state, values };
        let (meta, state) = (open.meta(), &open.state);
        let found = (meta.applied, meta.applied_term, meta.revision, state.keys(), state.bytes());
        let matches = found == (part.index, part.term, part.revision, part.keys, part.bytes);
        if matches { Ok(open) } else { Err(BackupFault::WrongTable(shard)) }
    }

    fn meta(&self) -> &TableMeta {
        self.state.table().expect("a part has a run").meta()
    }

    /// Verifies every block.
    pub(super) fn check(&self) -> Result<(), BackupFault> {
        for index in self.state.tables().chain(self.values.iter().map(|values| values.index())) {
            for block in 0..index.blocks() {
                self.files.block(index.handle(block)).map(drop)?;
            }
        }
        Ok(())
    }

    #[must_use]
    pub fn key_count(&self) -> u64 {
        self.state.keys()
    }

    #[must_use]
    pub fn expiring(&self) -> Expiring {
        Expiring::of(&self.state)
    }

    pub(super) fn mirror_stage(&self) -> Stage {
        self.state.mirror_stage()
    }

    /// The input of a merge of all runs.
    pub fn freeze(&mut self) -> Frozen {
        self.state.freeze(self.files.part.term, Bytes::new())
    }

    /// Its state, its value files, and the offset of each file in the backup, by salt.
    pub(super) fn into_files(self) -> (GroupState, Vec<Rc<ValueTable>>, BTreeMap<u64, u64>) {
        (self.state, self.values, self.files.offsets)
    }

    /// Takes its runs, newest first, and drops its sessions. Afterwards it only reads blocks.
    pub fn take_runs(&mut self) -> Vec<Rc<Run>> {
        let empty = GroupState::new(Kind::Kv, kv::Config::new(self.files.part.shard, kv::Limits::DEFAULT));
        std::mem::replace(&mut self.state, empty).runs().to_vec()
    }

    #[must_use]
    pub fn values(&self) -> &[Rc<ValueTable>] {
        &self.values
    }

    /// Reads a block of one of its files, or a separate value.
    pub fn block(&self, handle: BlockHandle) -> Result<Block, BackupFault> {
        let Some(id) = handle.value_id() else { return self.files.block(handle) };
        let table = self.values.iter().find(|table| table.ids().contains(&id));
        let found = table.and_then(|table| Some((table, table.block_of(id)?)));
        let (table, block) = found.ok_or_else(|| self.mismatch())?;
        table.value(&self.files.block(block)?, handle).map_err(|error| self.files.damaged(error))
    }

    /// The value of a key of the system group.
    pub(super) fn get(&self, key: Bytes) -> Result<Option<Bytes>, BackupFault> {
        let GroupState::Kv(state) = &self.state else { return Err(self.mismatch()) };
        let (query, mut loaded) = (kv::Query::Get { key }, Loaded::default());
        let base = loop {
            match state.resolve_query(&query, &mut kv::ScanRun::default(), &mut loaded) {
                kv::Resolved::Done(base) => break base,
                kv::Resolved::Missing(handles) => loaded.0.extend(self.load(handles)?.0),
            }
        };
        let Ok((_, kv::QueryAnswer::Get(found))) = state.query(&query, &base) else {
            return Err(self.mismatch());
        };
        Ok(found.map(|found| found.value))
    }

    /// The leases of a keyspace, and its live keys in order.
    pub(super) fn scan(
        &mut self,
    ) -> Result<(Leases, impl Iterator<Item = Result<KeyValue, BackupFault>>), BackupFault> {
        // Its deletion or replacement may have begun during the backup.
        if let GroupState::Mvcc(state) = &mut self.state {
            state.reopen();
        }
        let pin = Pin::default();
        let Answer::Grants(leases) = self.read(PinnedRead::Grants, &pin)? else {
            return Err(self.mismatch());
        };
        let (mut start, mut page) = (KeyRange::all().key, VecDeque::new());
        let mut next = move || {
            if page.is_empty() {
                let read = PinnedRead::Stored { start: start.clone(), bytes_max: SCAN_BYTES_MAX };
                let Answer::Stored(keys) = self.read(read, &pin)? else { return Err(self.mismatch()) };
                if let Some((last, _)) = keys.last() {
                    start = [&last.key[..], &[0]].concat().into();
                }
                page.extend(keys);
            }
            let Some((mut kv, reference)) = page.pop_front() else { return Ok(None) };
            if let Some(reference) = reference {
                let answer = self.read(PinnedRead::Values(vec![reference]), &pin)?;
                let Answer::Values(mut values) = answer else { return Err(self.mismatch()) };
                kv.value = values.pop().ok_or_else(|| self.mismatch())?;
            }
            Ok(Some(kv))
        };
        Ok((leases.into_iter().collect(), std::iter::from_fn(move || next().transpose())))
    }

    fn read(&self, read: PinnedRead, pin: &Pin) -> Result<Answer, BackupFault> {
        let GroupState::Mvcc(state) = &self.state else { return Err(self.mismatch()) };
        let (query, mut run, mut loaded) = (read.with(pin), QueryRun::default(), Loaded::default());
        loop {
            match state.query(&query, &mut run, &mut loaded) {
                Progress::Done(result) => return result.map(|(_, it)| it).map_err(|_| self.mismatch()),
                Progress::Missing(handles) => loaded = self.load(handles)?,
                Progress::Again => {}
            }
        }
    }

    fn load(&self, handles: Vec<BlockHandle>) -> Result<Loaded, BackupFault> {
        handles.into_iter().map(|it| Ok((it, self.block(it)?))).collect::<Result<_, _>>().map(Loaded)
    }

    fn mismatch(&self) -> BackupFault {
        BackupFault::WrongTable(self.files.part.shard)
    }
}

/// The blocks that a query has asked for.
#[derive(Default)]
struct Loaded(BTreeMap<BlockHandle, Block>);

impl BlockSource for Loaded {
    fn block(&mut self, handle: &BlockHandle) -> Option<Block> {
        self.0.get(handle).cloned()
    }
}

impl PartFiles<'_> {
    /// The files of the part at offset `at`.
    fn list(&self, at: u64) -> Result<TableSet, BackupFault> {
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
        files.filter(|files| files.bytes() == length - listed).ok_or(BackupFault::WrongTable(shard))
    }

    /// Opens the file at offset `at`. Returns its index and the pages of its trailer.
    fn open(&mut self, at: u64, named: &TableRef) -> Result<(TableIndex, Bytes), BackupFault> {
        let shard = self.part.shard;
        let page = self.read(at + Footer::offset(named.bytes), PAGE)?;
        let footer = Footer::decode(&page, named.bytes).map_err(|source| self.damaged(source))?;
        let header = Header::decode(&self.read(at, PAGE)?).map_err(|source| self.damaged(source))?;
        let is_named = header == Header { shard, salt: named.generation }
            && footer_checksum(&page) == named.footer_checksum;
        if !is_named || footer.header != header {
            return Err(BackupFault::WrongTable(shard));
        }
        self.offsets.insert(header.salt, at);
        let section = |section: &Section| self.read(at + section.offset, section.padded_length());
        let trailer = section(&footer.sessions)?;
        let filter = section(&footer.filter)?;
        let index = section(&footer.index)?;
        Ok((TableIndex::open(footer, &index, &filter).map_err(|source| self.damaged(source))?, trailer))
    }

    fn block(&self, handle: BlockHandle) -> Result<Block, BackupFault> {
        let bytes = self.read(self.offsets[&handle.table] + handle.offset, u64::from(handle.length))?;
        Block::decode(handle, bytes).map_err(|source| self.damaged(source))
    }

    fn damaged(&self, source: TableError) -> BackupFault {
        BackupFault::Table(self.part.shard, source)
    }

    fn read(&self, offset: u64, length: u64) -> Result<Bytes, BackupFault> {
        let wanted = usize::try_from(length).expect("a length within a verified file");
        let bytes = self.from.read_at(offset, wanted).map_err(BackupFault::Read)?;
        if bytes.len() < wanted {
            return Err(BackupFault::Read(io::ErrorKind::UnexpectedEof.into()));
        }
        Ok(bytes.into())
    }
}
