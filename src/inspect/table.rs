//! Verifies the files of a shard down to each key and value.

use std::io;

use bytes::Bytes;
use distribkv_base::ids::ShardId;
use distribkv_log::{TableRef, TableSet, table_name};
use distribkv_state::engine::table::{
    Block, BlockHandle, Footer, Header, PAGE_BYTES, Place, Section, TableError, TableIndex, Tuple,
};
use distribkv_state::engine::values::{ValueTable, handle_of};
use distribkv_state::kv::{self, Limits};
use distribkv_state::machine::{GroupState, Kind};
use distribkv_state::mvcc;

use super::files::Files;
use super::finding::{Finding, Problem, Severity};
use super::two_copy_file::join;

/// The most wrong keys of a table that are reported individually. The others are only counted.
const KEYS_REPORTED_MAX: u64 = 10;

pub(super) struct TableReader<'a, F: Files> {
    files: &'a F,
    file: &'a str,
    bytes: u64,
}

impl<'a, F: Files> TableReader<'a, F> {
    /// Reads a table of this many bytes.
    pub(super) fn new(files: &'a F, file: &'a str, bytes: u64) -> Self {
        Self { files, file, bytes }
    }

    /// Reads the footer.
    pub(super) fn footer(&self) -> Result<Footer, Problem> {
        Footer::decode(&self.page(Footer::offset(self.bytes))?, self.bytes).map_err(Problem::Table)
    }

    /// Reads the index and the filter.
    pub(super) fn index(&self, footer: Footer) -> Result<TableIndex, Problem> {
        let index = self.section(&footer.index)?;
        let filter = self.section(&footer.filter)?;
        TableIndex::open(footer, &index, &filter).map_err(Problem::Table)
    }

    /// Reads the block with this number, from 0.
    pub(super) fn block(&self, index: &TableIndex, at: usize) -> Result<Block, Problem> {
        self.block_at(index.handle(at))
    }

    pub(super) fn block_at(&self, handle: BlockHandle) -> Result<Block, Problem> {
        let bytes = self.part(handle.offset, u64::from(handle.length))?;
        Block::decode(handle, bytes).map_err(Problem::Table)
    }

    /// Opens it as a value file.
    pub(super) fn values(&self) -> Result<ValueTable, Problem> {
        let index = self.index(self.footer()?)?;
        let trailer = self.section(&index.footer().sessions)?;
        ValueTable::open(index, &trailer).map_err(Problem::Table)
    }

    /// Continues a state with this run. Unless it `has_older_runs`, the state lacks some.
    fn state(&self, below: GroupState, has_older_runs: bool) -> Result<GroupState, Problem> {
        let index = self.index(self.footer()?)?;
        let trailer = self.section(&index.footer().sessions)?;
        let state = if has_older_runs {
            below.with_run(index, &trailer)
        } else {
            below.with_any_run(index, &trailer)
        };
        state.map_err(Problem::Table)
    }

    fn section(&self, section: &Section) -> Result<Bytes, Problem> {
        self.part(section.offset, section.padded_length())
    }

    fn page(&self, offset: u64) -> Result<Bytes, Problem> {
        self.part(offset, PAGE_BYTES as u64)
    }

    fn part(&self, offset: u64, len: u64) -> Result<Bytes, Problem> {
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        match self.files.read(self.file, offset, len) {
            Ok(bytes) => Ok(bytes.into()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(Problem::Missing),
            Err(error) => Err(Problem::Unreadable(error.into())),
        }
    }
}

/// Verifies the files of a shard, and adds the problems to the findings. Returns the number of its keys. The
/// kind of its state is unknown if the identity is lost.
pub(super) fn check_snapshot<F: Files>(
    files: &F,
    dir: &str,
    (shard, kind): (ShardId, Option<Kind>),
    named: &TableSet,
    findings: &mut Vec<Finding>,
) -> u64 {
    let before = findings.len();
    let mut check = Check {
        shard,
        kind,
        file: String::new(),
        findings,
        keys: 0,
        wrong_keys: 0,
        values: Vec::new(),
        has_all_values: false,
        state: None,
        has_older_runs: true,
    };
    for named in &named.values {
        check.table(files, dir, named, true);
    }
    check.values.sort_unstable_by_key(BlockHandle::value_id);
    check.has_all_values = check.findings.len() == before;
    for named in named.runs.iter().rev() {
        check.table(files, dir, named, false);
    }
    check.state.map_or(0, |state| state.keys())
}

struct Check<'a> {
    shard: ShardId,
    kind: Option<Kind>,
    /// The current file, with its entries so far and those that are wrong.
    file: String,
    keys: u64,
    wrong_keys: u64,
    findings: &'a mut Vec<Finding>,
    /// The intact values, and whether there are no others.
    values: Vec<BlockHandle>,
    has_all_values: bool,
    /// The state of the runs so far, and whether all of them could be opened.
    state: Option<GroupState>,
    has_older_runs: bool,
}

/// The sums over the keys of a table.
#[derive(Default)]
struct Sums {
    bytes: u64,
    digest: u64,
    last_key: Option<Vec<u8>>,
}

impl Check<'_> {
    /// Verifies a value file, or the next newer run.
    fn table<F: Files>(&mut self, files: &F, dir: &str, named: &TableRef, has_values: bool) {
        let file = join(dir, &table_name(self.shard, named.generation));
        (self.file, self.keys, self.wrong_keys) = (file.clone(), 0, 0);
        if let Err(problem) = self.all(&TableReader::new(files, &file, named.bytes), named, has_values) {
            self.has_older_runs &= has_values;
            self.add(problem);
        }
        if let Some(more) = self.wrong_keys.checked_sub(KEYS_REPORTED_MAX + 1) {
            self.add(Problem::MoreKeys { count: more + 1 });
        }
    }

    /// Verifies all parts. Returns an error if it prevents reading the others.
    fn all<F: Files>(
        &mut self,
        reader: &TableReader<'_, F>,
        named: &TableRef,
        has_values: bool,
    ) -> Result<(), Problem> {
        match reader.files.len(&self.file) {
            Ok(found) if found != named.bytes => {
                return Err(Problem::Length { expected: named.bytes, found });
            }
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(Problem::Missing),
            Err(error) => return Err(Problem::Unreadable(error.into())),
        }
        let footer = reader.footer()?;
        self.compare_reference(&reader.page(Footer::offset(named.bytes))?, &footer, named);
        match reader.page(0).map(|page| Header::decode(&page)) {
            Ok(Ok(header)) if header == footer.header => {}
            Ok(Ok(_)) => self.add(Problem::TableOther { what: "header than footer" }),
            Ok(Err(error)) => self.add(Problem::Table(error)),
            Err(problem) => self.add(problem),
        }
        if has_values {
            let values = reader.values()?;
            self.blocks(reader, values.index(), Some(&values));
            return Ok(());
        }
        let index = reader.index(footer)?;
        let open = |below| reader.state(below, self.has_older_runs);
        let empty = |kind| GroupState::new(kind, kv::Config::new(self.shard, Limits::DEFAULT));
        let opened = match (self.state.take(), self.kind) {
            (Some(below), _) => open(below),
            (None, Some(kind)) => open(empty(kind)),
            (None, None) => open(empty(Kind::Mvcc)).or_else(|_| open(empty(Kind::Kv))),
        };
        self.has_older_runs &= opened.is_ok();
        self.state = opened.map_err(|problem| self.add(problem)).ok();
        self.blocks(reader, &index, None);
        Ok(())
    }

    fn compare_reference(&mut self, page: &[u8], footer: &Footer, named: &TableRef) {
        let checksum = page.first_chunk().map(|first| u64::from_le_bytes(*first));
        let meta = &footer.meta;
        let facts = [
            ("shard", footer.header.shard == self.shard),
            ("index", (meta.applied, meta.applied_term) == (named.index, named.term)),
            ("footer checksum", checksum == Some(named.footer_checksum)),
        ];
        for (what, _) in facts.into_iter().filter(|(_, is_same)| !is_same) {
            self.add(Problem::TableOther { what });
        }
    }

    fn blocks<F: Files>(
        &mut self,
        reader: &TableReader<'_, F>,
        index: &TableIndex,
        values: Option<&ValueTable>,
    ) {
        let mut sums = Sums::default();
        let mut is_whole = true;
        for at in 0..index.blocks() {
            let block = match reader.block(index, at) {
                Ok(block) => block,
                Err(problem) => {
                    is_whole = false;
                    self.add(problem);
                    continue;
                }
            };
            for tuple in block.tuples() {
                let wrong = match values {
                    Some(values) => self.wrong_value(values, &block, &tuple),
                    None => self.wrong_key(index, &block, &tuple),
                };
                self.key(&tuple, wrong, &mut sums);
            }
        }
        let footer = index.meta().sums;
        let facts = [
            ("keys:", footer.keys, self.keys),
            ("bytes:", footer.bytes, sums.bytes),
            ("digest of keys:", footer.digest, sums.digest),
        ];
        for (what, wanted, found) in facts {
            if is_whole && wanted != found {
                self.add(Problem::Sums { what, wanted, found });
            }
        }
    }

    /// What is wrong with an entry of a run, if anything.
    fn wrong_key(&self, index: &TableIndex, block: &Block, tuple: &Tuple<'_>) -> Option<&'static str> {
        let is_missing = |wanted: BlockHandle| {
            let found = self.values.binary_search_by_key(&wanted.value_id(), BlockHandle::value_id);
            found.map_or(self.has_all_values, |at| self.values[at] != wanted)
        };
        if !tuple.has_its_digest() {
            Some("its digest does not match its key and value")
        } else if index.locate(tuple.key) != Place::Block(block.handle()) {
            Some("the index or the filter does not find the key")
        } else if tuple.mod_revision > index.meta().revision {
            Some("its revision is greater than the shard's")
        } else if self.kind == Some(Kind::Mvcc) && mvcc::describe_tuple(tuple).is_none() {
            Some("it is no entry of the etcd keyspace")
        } else if tuple.value.reference().is_some_and(|reference| is_missing(reference.handle())) {
            Some("no value file has its value")
        } else {
            None
        }
    }

    /// What is wrong with an entry of a value file, if anything.
    fn wrong_value(&mut self, values: &ValueTable, block: &Block, tuple: &Tuple<'_>) -> Option<&'static str> {
        let handle = tuple.value.inline().and_then(|stored| handle_of(&tuple.with_value(stored)));
        let Some((handle, id)) = handle.and_then(|handle| Some((handle, handle.value_id()?))) else {
            return Some("it is no entry of a value file");
        };
        if !values.ids().contains(&id) || values.block_of(id) != Some(block.handle()) {
            return Some("the index does not find the value");
        }
        if values.value(block, handle).is_err() {
            return Some("the value does not match its hash");
        }
        self.values.push(handle);
        None
    }

    /// Counts an entry, and reports it if it is `wrong` or out of order.
    fn key(&mut self, entry: &Tuple<'_>, wrong: Option<&'static str>, sums: &mut Sums) {
        let is_unordered = sums.last_key.as_ref().is_some_and(|last| &last[..] >= entry.key);
        let wrong = is_unordered.then_some("the keys are not in ascending order").or(wrong);
        if let Some(what) = wrong {
            self.wrong_keys += 1;
            if self.wrong_keys <= KEYS_REPORTED_MAX {
                self.add(Problem::Key { number: self.keys, what });
            }
        }
        self.keys += 1;
        sums.bytes += entry.sums().bytes;
        sums.digest = sums.digest.wrapping_add(entry.digest);
        let last = sums.last_key.get_or_insert_default();
        last.clear();
        last.extend_from_slice(entry.key);
    }

    fn add(&mut self, problem: Problem) {
        let offset = if let Problem::Table(TableError { offset, .. }) = &problem { *offset } else { 0 };
        let (severity, file, shards) = (Severity::Peers, self.file.clone(), vec![self.shard]);
        self.findings.push(Finding { severity, file, offset, shards, what: problem });
    }
}
