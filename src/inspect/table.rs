//! Verifies a table down to each key.

use std::io;

use bytes::Bytes;
use distribkv_base::ids::ShardId;
use distribkv_log::TableRef;
use distribkv_state::engine::table::{
    Block, EntryRef, Footer, Header, PAGE_BYTES, Place, Section, TableError, TableIndex,
};
use distribkv_state::kv::{self, Limits};
use distribkv_state::machine::{Kind, State};
use distribkv_state::mvcc;

use super::files::Files;
use super::finding::{Finding, Problem, Severity};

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
        let (index, filter) = (self.section(&footer.index)?, self.section(&footer.filter)?);
        TableIndex::open(footer, &index, &filter).map_err(Problem::Table)
    }

    /// Reads the block with this number, from 0.
    pub(super) fn block(&self, index: &TableIndex, at: usize) -> Result<Block, Problem> {
        let handle = index.handle(at);
        let bytes = self.part(handle.offset, u64::from(handle.length))?;
        Block::decode(handle, bytes).map_err(Problem::Table)
    }

    /// Reads the state without its keys.
    fn state(&self, kind: Kind, shard: ShardId, index: TableIndex) -> Result<State, Problem> {
        let sessions = self.section(&index.footer().sessions)?;
        State::from_table(kind, kv::Config::new(shard, Limits::DEFAULT), index, &sessions)
            .map_err(Problem::Table)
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

/// What a table holds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Content {
    /// A whole state. Its kind is unknown if the identity is lost.
    Full(Option<Kind>),
    /// The changes of the etcd keyspace since its full table. Its number of keys is that of both tables.
    Recent,
}

/// Verifies a table of the manifest, and adds the problems to the findings. Returns the number of its keys.
pub(super) fn check_table<F: Files>(
    files: &F,
    file: &str,
    shard: ShardId,
    content: Content,
    named: &TableRef,
    findings: &mut Vec<Finding>,
) -> u64 {
    let reader = TableReader::new(files, file, named.bytes);
    let mut check = Check { shard, content, file, findings, keys: 0, live_keys: 0, wrong_keys: 0 };
    if let Err(problem) = check.all(&reader, named) {
        check.add(problem);
    }
    if let Some(more) = check.wrong_keys.checked_sub(KEYS_REPORTED_MAX + 1) {
        check.add(Problem::MoreKeys { count: more + 1 });
    }
    check.live_keys
}

struct Check<'a> {
    shard: ShardId,
    content: Content,
    file: &'a str,
    findings: &'a mut Vec<Finding>,
    keys: u64,
    /// The same without the entries of history and leases.
    live_keys: u64,
    wrong_keys: u64,
}

/// The sums over the keys of a table.
#[derive(Default)]
struct Sums {
    bytes: u64,
    digest: u64,
    last_key: Option<Vec<u8>>,
}

impl Check<'_> {
    /// Verifies all parts. Returns an error if it prevents reading the others.
    fn all<F: Files>(&mut self, reader: &TableReader<'_, F>, named: &TableRef) -> Result<(), Problem> {
        match reader.files.len(self.file) {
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
        let index = reader.index(footer.clone())?;
        let Content::Full(kind) = self.content else {
            self.blocks(reader, &index);
            let (config, trailer) =
                (kv::Config::new(self.shard, Limits::DEFAULT), reader.section(&footer.sessions)?);
            self.live_keys =
                mvcc::State::without_base(config, index, &trailer).map_err(Problem::Table)?.keys();
            return Ok(());
        };
        let open =
            |kind| reader.index(footer.clone()).and_then(|index| reader.state(kind, self.shard, index));
        match kind.map_or_else(|| open(Kind::Mvcc).or_else(|_| open(Kind::Kv)), open) {
            Ok(_) => {}
            Err(problem) => self.add(problem),
        }
        self.blocks(reader, &index);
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

    fn blocks<F: Files>(&mut self, reader: &TableReader<'_, F>, index: &TableIndex) {
        let mut sums = Sums::default();
        let mut is_whole = true;
        for at in 0..index.blocks() {
            match reader.block(index, at) {
                Ok(block) => block.iter().for_each(|entry| self.key(index, &block, &entry, &mut sums)),
                Err(problem) => {
                    is_whole = false;
                    self.add(problem);
                }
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

    fn key(&mut self, index: &TableIndex, block: &Block, entry: &EntryRef<'_>, sums: &mut Sums) {
        let is_etcd = matches!(self.content, Content::Full(Some(Kind::Mvcc)) | Content::Recent);
        let wrong = if !entry.has_its_digest() {
            Some("its digest does not match its key and value")
        } else if sums.last_key.as_ref().is_some_and(|last| &last[..] >= entry.key) {
            Some("the keys are not in ascending order")
        } else if index.locate(entry.key) != Place::Block(block.handle()) {
            Some("the index or the filter does not find the key")
        } else if entry.mod_revision > index.meta().revision {
            Some("its revision is greater than the shard's")
        } else if is_etcd && mvcc::describe(entry).is_none() {
            Some("it is no entry of the etcd keyspace")
        } else {
            None
        };
        if let Some(what) = wrong {
            self.wrong_keys += 1;
            if self.wrong_keys <= KEYS_REPORTED_MAX {
                self.add(Problem::Key { number: self.keys, what });
            }
        }
        self.keys += 1;
        self.live_keys += u64::from(!is_etcd || mvcc::live_key(entry.key).is_some());
        sums.bytes += (entry.key.len() + entry.value.len()) as u64;
        sums.digest = sums.digest.wrapping_add(entry.digest);
        let last = sums.last_key.get_or_insert_default();
        last.clear();
        last.extend_from_slice(entry.key);
    }

    fn add(&mut self, problem: Problem) {
        let offset = if let Problem::Table(TableError { offset, .. }) = &problem { *offset } else { 0 };
        let (severity, file, shards) = (Severity::Peers, self.file.to_owned(), vec![self.shard]);
        self.findings.push(Finding { severity, file, offset, shards, what: problem });
    }
}
