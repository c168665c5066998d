//! A driver for tests. Its tables are in memory, and it caches nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use distribkv_base::ids::{ShardId, Term};
use distribkv_base::planted::Planted;

use crate::Config;
use crate::engine::table::{Block, BlockHandle, Footer, Section, TableIndex};
use crate::engine::{BlockSource, Frozen, Merge, MergeStep};
use crate::limits::Limits;
use crate::mvcc::*;

/// The blocks of an operation's last request.
#[derive(Default)]
pub(super) struct Loaded(Vec<Block>);

impl BlockSource for Loaded {
    fn block(&mut self, handle: &BlockHandle) -> Option<Block> {
        self.0.iter().find(|block| block.handle() == *handle).cloned()
    }
}

pub(super) struct Replica {
    pub(super) state: State,
    pub(super) config: Config,
    /// The files by salt.
    files: Vec<(Footer, Bytes)>,
    blocks: BTreeMap<BlockHandle, Block>,
    pub(super) lost: Arc<AtomicBool>,
    /// The number of loaded blocks.
    pub(super) loads: usize,
    /// The number of calls that used up their budget.
    pub(super) pauses: usize,
}

impl Replica {
    pub(super) fn new(planted: Planted) -> Self {
        let config = Config { shard: ShardId(8), limits: Limits::DEFAULT, planted };
        let (state, files, blocks) = (State::new(config), Vec::new(), BTreeMap::new());
        Self { state, config, files, blocks, lost: Arc::default(), loads: 0, pauses: 0 }
    }

    /// Returns the result of an operation, or prepares its next call.
    pub(super) fn handle<T>(&mut self, progress: Progress<T>, loaded: &mut Loaded) -> Option<T> {
        loaded.0.clear();
        match progress {
            Progress::Done(done) => return Some(done),
            Progress::Again => self.pauses += 1,
            Progress::Missing(handles) => {
                assert!(!handles.is_empty());
                self.loads += handles.len();
                loaded.0.extend(handles.iter().map(|handle| self.blocks[handle].clone()));
            }
        }
        None
    }

    pub(super) fn step(&mut self, command: &Command, loaded: &mut Loaded) -> Option<Result<Answer, Refusal>> {
        let progress = self.state.apply(self.state.applied().next(), command, loaded);
        self.handle(progress, loaded)
    }

    pub(super) fn apply(&mut self, command: &Command) -> Result<Answer, Refusal> {
        let loaded = &mut Loaded::default();
        (0..100_000).find_map(|_| self.step(command, loaded)).expect("the command advances")
    }

    pub(super) fn query(&mut self, query: &Query) -> Result<Answer, Refusal> {
        let (run, loaded) = (&mut QueryRun::default(), &mut Loaded::default());
        let outcome = (0..100_000).find_map(|_| self.handle(self.state.query(query, run, loaded), loaded));
        outcome.expect("the query advances").map(|(_, answer)| answer)
    }

    /// Writes a table without a block. Returns its salt.
    pub(super) fn write(&mut self, frozen: Frozen, skipped: Option<BlockHandle>) -> u64 {
        let salt = self.files.len() as u64;
        let (mut merge, mut file) = (Merge::new(frozen, self.state.table().cloned(), salt), Vec::new());
        loop {
            match merge.step(if salt.is_multiple_of(2) { 8192 } else { 100 }).expect("the totals agree") {
                MergeStep::Again => {}
                MergeStep::Block(handle) if Some(handle) == skipped => merge.skip_block(),
                MergeStep::Block(handle) => merge.feed(self.blocks[&handle].clone()),
                MergeStep::Output => {
                    while let Some(chunk) = merge.take_output() {
                        file.extend_from_slice(chunk.bytes);
                    }
                }
                MergeStep::Done => break,
            }
        }
        let file = Bytes::from(file);
        self.files.push((merge.footer().expect("the merge is done").clone(), file.clone()));
        let (index, _) = self.open(salt);
        for handle in (0..index.blocks()).map(|number| index.handle(number)) {
            let bytes = file.slice(handle.offset as usize..).slice(..handle.length as usize);
            let block = Block::decode(handle, bytes).expect("the table is intact");
            assert!(block.iter().all(|entry| entry.has_its_digest() && describe(&entry).is_some()));
            self.blocks.insert(handle, block);
        }
        salt
    }

    /// The index and the trailer of a table.
    pub(super) fn open(&self, salt: u64) -> (TableIndex, Bytes) {
        let (footer, file) = &self.files[salt as usize];
        let pages = |section: Section| {
            file.slice(section.offset as usize..).slice(..section.padded_length() as usize)
        };
        let (index, filter) = (pages(footer.index), pages(footer.filter));
        (
            TableIndex::open_mapped(footer.clone(), &index, &filter, self.lost.clone())
                .expect("the table is intact"),
            pages(footer.sessions),
        )
    }

    /// Replaces the state by that of a full table.
    pub(super) fn load(&mut self, salt: u64) {
        let (index, trailer) = self.open(salt);
        self.state = State::from_table(self.config, index, &trailer).expect("the table is intact");
    }

    /// Opens the state from its tables again.
    pub(super) fn reopen(&mut self) {
        let newest = self.state.table().expect("a table is installed").salt();
        let Some(base) = self.state.base_table() else { return self.load(newest) };
        let ((base, base_trailer), (recent, trailer)) = (self.open(base.salt()), self.open(newest));
        let state = State::from_table(self.config, base, &base_trailer).expect("the table is intact");
        self.state = state.with_recent(recent, &trailer).expect("the table is intact");
    }

    /// Merges and installs the frozen state, if there is one.
    pub(super) fn install(&mut self) {
        let Some(frozen) = self.state.frozen().cloned() else { return };
        let salt = self.write(frozen, None);
        let mut retired = self.state.install_table(self.open(salt).0);
        while retired.drop_some(7) {}
    }

    pub(super) fn freeze(&mut self, is_full: bool) -> Frozen {
        self.install();
        let freeze = if is_full { State::freeze } else { State::freeze_recent };
        freeze(&mut self.state, Term(1), Bytes::new())
    }

    pub(super) fn merge(&mut self, is_full: bool) {
        self.freeze(is_full);
        self.install();
    }
}
