//! Writes the native keys of a backup into another number of shards.
//!
//! A shard has consecutive slots, so some consecutive new shards need only a few old ones. A *pass* reads
//! those old shards twice: it counts the keys of each new shard, whose filter needs that number, and then
//! writes all its new shards at once.
//!
//! ```text
//!   8 to 32 shards: 8 passes, each from 1 to 4      32 to 8: 8 passes, each from 4 to 1      5 to 7: 1 pass
//! ```
//!
//! The shards of a pass belong to different lanes. So their files are written to the data directory, and
//! moved to a lane when that is created.
//!
//! Invariants:
//! - Apart from the filters and indexes of one pass, memory does not grow with the keys.
//! - The keys of each old shard have the totals of its table, and those of each new one the counted totals.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::path::Path;
use std::rc::Rc;

use distribkv_archive::source::BackupFile;
use distribkv_archive::source::backup::Backup;
use distribkv_archive::source::part::OpenPart;
use distribkv_base::ids::ShardId;
use distribkv_base::slot::{shard_of, shard_of_key, slot_of, slots_of};
use distribkv_env::Env;
use distribkv_log::{TableSet, table_name};
use distribkv_shard::tables::Snapshots;
use distribkv_shard::tables::sink::FileSink;
use distribkv_state::engine::table::{Block, BlockHandle, TableId, Tuple, ValueRef};
use distribkv_state::engine::values::{ValueTable, handle_of};
use distribkv_state::engine::{MergeError, RestoredAt, Run, Sums};
use distribkv_state::kv::redistribution::{LiveEntries, ShardWriter};

use super::error::RestoreError;
use super::new_lane::not_written;

/// The most new shards of a pass. Each has some MiB of buffers.
const PASS_SHARDS_MAX: u32 = 32;
/// The size of each of the two generations of cached blocks of value files.
const CACHE_BYTES_MAX: usize = 32 << 20;
/// The entries that are read between two reports of the progress.
const REPORT_ENTRIES: u64 = 256;

/// The files of the new shards, while they are not in their lanes.
pub(super) struct Redistributed(BTreeMap<ShardId, TableSet>);

/// The source and the target of a redistribution.
pub(super) struct Redistribution<'a> {
    pub(super) backup: &'a Backup,
    pub(super) file: &'a dyn BackupFile,
    /// The new number of shards.
    pub(super) shards: u32,
    /// The position of every new shard.
    pub(super) at: RestoredAt,
    /// Subtracted from each time to live.
    pub(super) elapsed_ms: u64,
}

impl Redistribution<'_> {
    /// Writes the held shards to `dir`. `on_keys` receives the number of keys stored since its last call.
    pub(super) async fn run<E: Env>(
        &self,
        env: &E,
        dir: &Path,
        is_held: impl Fn(ShardId) -> bool,
        on_keys: &mut dyn FnMut(u64),
    ) -> Result<Redistributed, RestoreError> {
        let mut files = BTreeMap::new();
        for new in passes(self.backup.summary.header.shards, self.shards, is_held) {
            let pass = Pass::open(self, new)?;
            let mut outputs = Vec::new();
            for (shard, sums) in pass.new.clone().map(ShardId).zip(pass.count(on_keys)?) {
                let id = TableId { shard, salt: env.random().max(1) };
                // Files of the default size, so that their number stays within the limit of any node.
                let file_bytes_max = Snapshots::default().value_file_bytes_max();
                let writer = ShardWriter::new(id, self.at.clone(), sums, file_bytes_max);
                outputs.push(Output { id, writer, sink: FileSink::new(env, dir, shard) });
            }
            pass.write(&mut outputs, on_keys).await?;
            for output in outputs {
                files.insert(output.id.shard, output.finish().await?);
            }
        }
        Ok(Redistributed(files))
    }
}

impl Redistributed {
    /// Moves the files of a shard to its lane, durably.
    pub(super) async fn move_shard<E: Env>(
        &self,
        env: &E,
        shard: ShardId,
        from: &Path,
        lane: &Path,
    ) -> Result<TableSet, RestoreError> {
        let files = self.0[&shard].clone();
        for name in files.iter().map(|file| table_name(shard, file.generation)) {
            let path = lane.join(&name);
            env.rename(&from.join(name), &path)
                .await
                .map_err(|source| RestoreError::Write { path, source })?;
        }
        for dir in [lane, from] {
            env.sync_dir(dir).await.map_err(|source| RestoreError::Write { path: dir.into(), source })?;
        }
        Ok(files)
    }
}

/// The new shards of each pass. If possible, a pass ends with an old shard, so that no other reads that one.
fn passes(old_shards: u32, shards: u32, is_held: impl Fn(ShardId) -> bool) -> Vec<Range<u32>> {
    let (mut passes, mut first) = (Vec::new(), 0);
    for shard in 0..shards {
        if !is_held(ShardId(shard)) {
            first = shard + 1;
            continue;
        }
        let last_slot = *slots_of(ShardId(shard), shards).end();
        let ends_old_shard = *slots_of(shard_of(last_slot, old_shards), old_shards).end() == last_slot;
        if ends_old_shard || shard + 1 - first == PASS_SHARDS_MAX || !is_held(ShardId(shard + 1)) {
            passes.push(first..shard + 1);
            first = shard + 1;
        }
    }
    passes
}

/// Some new shards, and all old ones that have keys for them.
struct Pass<'a> {
    new: Range<u32>,
    shards: u32,
    old: Vec<OldShard<'a>>,
    old_shards: u32,
    elapsed_ms: u64,
}

struct OldShard<'a> {
    id: ShardId,
    part: OpenPart<'a>,
    /// Newest first.
    runs: Vec<Rc<Run>>,
    /// In the order of their ids.
    values: Vec<Rc<ValueTable>>,
}

impl<'a> Pass<'a> {
    fn open(whole: &Redistribution<'a>, new: Range<u32>) -> Result<Self, RestoreError> {
        let (shards, old_shards) = (whole.shards, whole.backup.summary.header.shards);
        let first = shard_of(*slots_of(ShardId(new.start), shards).start(), old_shards);
        let last = shard_of(*slots_of(ShardId(new.end - 1), shards).end(), old_shards);
        let mut old = Vec::new();
        for id in (first.0..=last.0).map(ShardId) {
            let mut part = whole.backup.open(whole.file, id)?;
            let mut values = part.values().to_vec();
            values.sort_by_key(|file| (file.ids().start, file.ids().end));
            old.push(OldShard { id, runs: part.take_runs(), values, part });
        }
        Ok(Self { new, shards, old, old_shards, elapsed_ms: whole.elapsed_ms })
    }

    fn entries(&self) -> LiveEntries<impl FnMut(usize, BlockHandle) -> Result<Block, RestoreError>> {
        let read_block = |input: usize, handle| Ok(self.old[input].part.block(handle)?);
        LiveEntries::new(self.old.iter().map(|old| &old.runs[..]), self.elapsed_ms, read_block)
    }

    /// The position of a key's new shard in this pass, if it is among them.
    fn output_of(&self, key: &[u8]) -> Option<usize> {
        let shard = shard_of_key(key, self.shards).0;
        self.new.contains(&shard).then(|| (shard - self.new.start) as usize)
    }

    /// Returns the totals of each new shard, and checks those of the old ones.
    fn count(&self, on_keys: &mut dyn FnMut(u64)) -> Result<Vec<Sums>, RestoreError> {
        let mut old_sums = vec![Sums::default(); self.old.len()];
        let mut new_sums = vec![Sums::default(); self.new.len()];
        let (mut entries, mut read) = (self.entries(), 0_u64);
        while let Some(entry) = entries.next_entry()? {
            let tuple = entry.tuple();
            // A key in the wrong shard may exist twice. It is not counted, so the totals differ.
            if shard_of(slot_of(tuple.key), self.old_shards) == self.old[entry.input].id {
                old_sums[entry.input] = old_sums[entry.input].plus(tuple.sums());
            }
            if let Some(output) = self.output_of(tuple.key) {
                new_sums[output] = new_sums[output].plus(entry.rebased().sums());
            }
            read += 1;
            if read.is_multiple_of(REPORT_ENTRIES) {
                on_keys(0);
            }
        }
        for (old, found) in self.old.iter().zip(old_sums) {
            let wanted = old.runs[0].state_sums();
            if wanted != found {
                return Err(RestoreError::Merge { shard: old.id, source: MergeError { wanted, found } });
            }
        }
        Ok(new_sums)
    }

    async fn write<E: Env>(
        &self,
        outputs: &mut [Output<'_, E>],
        on_keys: &mut dyn FnMut(u64),
    ) -> Result<(), RestoreError> {
        let (mut entries, mut cache) = (self.entries(), ValueCache::default());
        let (mut read, mut stored) = (0_u64, 0);
        while let Some(entry) = entries.next_entry()? {
            let tuple = entry.rebased();
            if let Some(output) = self.output_of(tuple.key) {
                self.old[entry.input].copy(tuple, &mut cache, &mut outputs[output].writer)?;
                outputs[output].write().await?;
                stored += 1;
            }
            read += 1;
            if read.is_multiple_of(REPORT_ENTRIES) {
                on_keys(std::mem::take(&mut stored));
            }
        }
        on_keys(stored);
        Ok(())
    }
}

impl OldShard<'_> {
    /// Copies an entry with its value.
    fn copy(
        &self,
        tuple: Tuple<'_>,
        cache: &mut ValueCache,
        to: &mut ShardWriter,
    ) -> Result<(), RestoreError> {
        let Some(reference) = tuple.value.reference() else {
            to.push(tuple, &[]);
            return Ok(());
        };
        let source = MergeError { wanted: tuple.sums(), found: Sums::default() };
        let missing = || RestoreError::Merge { shard: self.id, source };
        let block = cache.get(self, self.block_of(reference).ok_or_else(missing)?)?;
        let record = block.get(&reference.id.to_be_bytes());
        let record = record.filter(|it| handle_of(it) == Some(reference.handle())).ok_or_else(missing)?;
        to.push(tuple, record.value);
        Ok(())
    }

    fn block_of(&self, value: ValueRef) -> Option<BlockHandle> {
        self.values.get(self.values.partition_point(|file| file.ids().end <= value.id))?.block_of(value.id)
    }
}

/// The recently used blocks of value files. A flush writes its values in the order of their keys, so a pass
/// reads each block once, if one block of each flush fits into the cache.
#[derive(Default)]
struct ValueCache {
    recent: HashMap<(ShardId, BlockHandle), Block>,
    recent_bytes: usize,
    older: HashMap<(ShardId, BlockHandle), Block>,
}

impl ValueCache {
    fn get(&mut self, shard: &OldShard<'_>, handle: BlockHandle) -> Result<Block, RestoreError> {
        let key = (shard.id, handle);
        if let Some(block) = self.recent.get(&key) {
            return Ok(block.clone());
        }
        let block = self.older.remove(&key).map_or_else(|| shard.part.block(handle), Ok)?;
        if self.recent_bytes >= CACHE_BYTES_MAX {
            (self.older, self.recent_bytes) = (std::mem::take(&mut self.recent), 0);
        }
        self.recent_bytes += block.memory_bytes();
        self.recent.insert(key, block.clone());
        Ok(block)
    }
}

/// A new shard while it is written.
struct Output<'a, E: Env> {
    id: TableId,
    writer: ShardWriter,
    sink: FileSink<'a, E>,
}

impl<E: Env> Output<'_, E> {
    /// Writes the finished pages.
    async fn write(&mut self) -> Result<(), RestoreError> {
        while let Some(chunk) = self.writer.take_chunk() {
            self.sink.write(&chunk).await.map_err(not_written)?;
        }
        Ok(())
    }

    async fn finish(mut self) -> Result<TableSet, RestoreError> {
        self.writer.finish().map_err(|source| RestoreError::Merge { shard: self.id.shard, source })?;
        self.write().await?;
        let files = self.sink.finish().await.map_err(not_written)?;
        let (runs, values) = files.into_iter().partition(|file| file.generation == self.id.salt);
        Ok(TableSet { runs, values })
    }
}
