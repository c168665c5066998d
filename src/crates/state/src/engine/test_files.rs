//! The files of a group in memory, for the tests of both state machines.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use distribkv_base::planted::Planted;

use super::table::{Block, BlockHandle, Footer, PAGE_BYTES, Section, TableId, TableIndex};
use super::values::{LiveValues, Separation, ValueTable};
use super::{BlockSource, Frozen, Merge, MergeStep, SharedHeads};

/// The blocks of an operation's last request. Nothing else is cached.
#[derive(Default)]
pub(crate) struct Loaded(pub(crate) Vec<Block>);

impl BlockSource for Loaded {
    fn block(&mut self, handle: &BlockHandle) -> Option<Block> {
        self.0.iter().find(|block| block.handle() == *handle).cloned()
    }
}

/// The same with heads, by salt.
#[derive(Default)]
pub(crate) struct WithHeads(pub(crate) Loaded, pub(crate) BTreeMap<u64, SharedHeads>);

impl BlockSource for WithHeads {
    fn block(&mut self, handle: &BlockHandle) -> Option<Block> {
        self.0.block(handle)
    }

    fn heads(&self, salt: u64) -> Option<SharedHeads> {
        self.1.get(&salt).cloned()
    }
}

#[derive(Default)]
pub(crate) struct TestFiles {
    /// By salt.
    files: BTreeMap<u64, Bytes>,
    blocks: BTreeMap<BlockHandle, Block>,
    pub(crate) heads: BTreeMap<u64, SharedHeads>,
    /// The value files in use, in order.
    pub(crate) values: Vec<Rc<ValueTable>>,
    /// The length from which full merges and flushes separate values, if they do.
    pub(crate) value_bytes_min: Option<usize>,
    /// The live values of the last full merge.
    pub(crate) live_values: Option<LiveValues>,
    next_id: u64,
    next_salt: u64,
    pub(crate) lost: Arc<AtomicBool>,
}

impl TestFiles {
    /// A block or a value.
    pub(crate) fn load(&self, handle: BlockHandle) -> Block {
        self.load_from(&self.values, handle)
    }

    /// The same with these value files.
    pub(crate) fn load_from(&self, values: &[Rc<ValueTable>], handle: BlockHandle) -> Block {
        let Some(id) = handle.value_id() else { return self.blocks[&handle].clone() };
        let file = values.iter().find(|file| file.ids().contains(&id)).expect("a file has the value");
        let block = &self.blocks[&file.block_of(id).expect("the file has values")];
        file.value(block, handle).expect("a file has the value")
    }

    /// The index and the trailer of a file.
    pub(crate) fn open(&self, salt: u64) -> (TableIndex, Bytes) {
        let file = &self.files[&salt];
        let footer =
            Footer::decode(&file.slice(file.len() - PAGE_BYTES..), file.len() as u64).expect("it is intact");
        let pages = |section: Section| {
            file.slice(section.offset as usize..).slice(..section.padded_length() as usize)
        };
        let (index, filter, trailer) = (pages(footer.index), pages(footer.filter), pages(footer.sessions));
        (TableIndex::open_mapped(footer, &index, &filter, self.lost.clone()).expect("it is intact"), trailer)
    }

    /// Writes a run without a block. Returns its salt.
    pub(crate) fn write(&mut self, frozen: Frozen, skipped: Option<BlockHandle>) -> u64 {
        let (salt, ids) = (self.next_salt, self.next_id..self.next_id + frozen.entries());
        let live_values = frozen
            .is_full()
            .then(|| LiveValues::new(self.values.iter().map(|file| file.ids().start), ids.start));
        self.next_id = ids.end;
        let value_bytes_min = if frozen.is_spill() { None } else { self.value_bytes_min };
        let mut merge = Merge::new(frozen, None, salt);
        if let Some(live_values) = live_values {
            merge.mark(live_values);
        }
        if let Some(value_bytes_min) = value_bytes_min {
            merge.separate(Separation { value_bytes_min, file_bytes_max: 20_000, ids });
        }
        self.run(&mut merge, skipped);
        self.live_values = merge.take_live_values();
        salt
    }

    /// Copies the marked values of each `count` neighbouring files into one.
    pub(crate) fn collect(&mut self, live_values: LiveValues, count: usize) {
        let live_values = Rc::new(live_values);
        for inputs in std::mem::take(&mut self.values).chunks(count) {
            let id = TableId { shard: inputs[0].index().footer().header.shard, salt: self.next_salt };
            self.run(&mut Merge::of_values(inputs.to_vec(), Some(Rc::clone(&live_values)), id), None);
        }
        self.values.retain(|file| file.content().values > 0);
    }

    fn run(&mut self, merge: &mut Merge, skipped: Option<BlockHandle>) {
        self.next_salt += 1;
        let mut open = BTreeMap::<u64, Vec<u8>>::new();
        loop {
            match merge
                .step(if self.next_salt.is_multiple_of(2) { 100 } else { 8192 })
                .expect("the totals agree")
            {
                MergeStep::Again => {}
                MergeStep::Block(handle) if Some(handle) == skipped => merge.skip_block(),
                MergeStep::Block(handle) => merge.feed(self.load(handle)),
                MergeStep::Output => self.take_chunks(merge, &mut open),
                MergeStep::Done => return assert!(open.values().all(Vec::is_empty), "a file is incomplete"),
            }
        }
    }

    fn take_chunks(&mut self, merge: &mut Merge, open: &mut BTreeMap<u64, Vec<u8>>) {
        while let Some(output) = merge.take_chunk() {
            let file = open.entry(output.salt).or_default();
            assert_eq!(output.chunk.offset, file.len() as u64);
            file.extend_from_slice(output.chunk.bytes);
            if output.is_last {
                self.add(output.salt, std::mem::take(file).into());
            }
        }
    }

    fn add(&mut self, salt: u64, file: Bytes) {
        self.files.insert(salt, file.clone());
        let (index, trailer) = self.open(salt);
        for handle in (0..index.blocks()).map(|number| index.handle(number)) {
            let bytes = file.slice(handle.offset as usize..).slice(..handle.length as usize);
            let block = Block::decode(handle, bytes).expect("the table is intact");
            assert!(index.footer().is_packed() || block.tuples().all(|tuple| tuple.has_its_digest()));
            if !index.footer().is_packed() {
                self.heads.entry(salt).or_default().borrow_mut().push(&block, Planted::NONE);
            }
            self.blocks.insert(handle, block);
        }
        if index.footer().is_packed() {
            self.values.push(Rc::new(ValueTable::open(index, &trailer).expect("the file is intact")));
        }
    }
}
