//! Tables in memory, merged, opened and read as a shard's driver does with files.
//!
//! The blocks for each command or query are loaded separately and then dropped, so that the code for missing
//! blocks is always exercised.

use bytes::Bytes;
use distribkv_state::engine::table::{Block, BlockHandle, Footer, TableError, TableIndex};
use distribkv_state::engine::{BlockSource, Merge, MergeError, MergeStep};
use distribkv_state::kv::{Base, Command, Config, KvState, Query, Resolved, ScanRun};

/// The number of bytes in one merge step. It is small, so that merges take many steps.
const STEP_BYTES: usize = 1000;

/// The file of a table.
#[derive(Clone)]
pub struct File(Bytes);

/// The loaded blocks.
#[derive(Default)]
struct Loaded(Vec<Block>);

impl BlockSource for Loaded {
    fn block(&mut self, handle: &BlockHandle) -> Option<Block> {
        self.0.iter().find(|block| block.handle() == *handle).cloned()
    }
}

impl File {
    /// Merges the frozen state with its last table into a new one, and installs it.
    pub fn merge(state: &mut KvState, before: Option<&Self>, salt: u64) -> Result<Self, MergeError> {
        let frozen = state.frozen().expect("the script has frozen the state").clone();
        let mut merge = Merge::new(frozen, state.table().cloned(), salt);
        let mut file = Vec::new();
        loop {
            match merge.step(STEP_BYTES)? {
                MergeStep::Again => {}
                MergeStep::Block(handle) => {
                    merge.feed(before.expect("only a table has blocks").block(handle));
                }
                MergeStep::Output => {
                    while let Some(chunk) = merge.take_output() {
                        assert_eq!(chunk.offset, file.len() as u64);
                        file.extend_from_slice(chunk.bytes);
                    }
                }
                MergeStep::Done => break,
            }
        }
        drop(merge);
        let file = Self(file.into());
        let mut retired = state.install_table(file.index().expect("the table is valid"));
        while retired.drop_some(10) {}
        Ok(file)
    }

    /// The state of a shard that starts from this table.
    pub fn state(&self, config: Config) -> Result<KvState, TableError> {
        let index = self.index()?;
        let sessions = index.footer().sessions;
        KvState::from_table(config, index, &self.part(sessions.offset, sessions.padded_length()))
    }

    /// The contents of the file.
    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// Its length in bytes.
    pub fn length(&self) -> usize {
        self.0.len()
    }

    fn index(&self) -> Result<TableIndex, TableError> {
        let length = self.0.len() as u64;
        let footer = Footer::decode(&self.part(Footer::offset(length), 4096), length)?;
        let [index, filter] =
            [footer.index, footer.filter].map(|section| self.part(section.offset, section.padded_length()));
        TableIndex::open(footer, &index, &filter)
    }

    fn block(&self, handle: BlockHandle) -> Block {
        let bytes = self.part(handle.offset, u64::from(handle.length));
        Block::decode(handle, bytes).expect("the table is valid")
    }

    fn part(&self, offset: u64, length: u64) -> Bytes {
        self.0.slice(offset as usize..(offset + length) as usize)
    }
}

/// Loads the data of the table that a command needs.
pub fn base_of(state: &KvState, file: Option<&File>, command: &Command) -> Base {
    load_missing(file, |source| state.resolve(command, source))
}

/// Loads the data of the table that a query needs.
pub fn base_of_query(state: &KvState, file: Option<&File>, query: &Query) -> Base {
    let mut run = ScanRun::default();
    load_missing(file, |source| state.resolve_query(query, &mut run, source))
}

fn load_missing(file: Option<&File>, mut resolve: impl FnMut(&mut Loaded) -> Resolved) -> Base {
    let mut source = Loaded::default();
    loop {
        match resolve(&mut source) {
            Resolved::Done(base) => return base,
            Resolved::Missing(handles) => {
                let file = file.expect("only a table has blocks");
                assert!(!handles.is_empty(), "unresolved, although no block is missing");
                source.0 = handles.into_iter().map(|handle| file.block(handle)).collect();
            }
        }
    }
}
