//! Reads all files of a survivor's shard, and finds out which parts of them are damaged.
//!
//! A key in a damaged block of the full run is lost, unless a newer run has it. One in a damaged newer run
//! returns to its older version. A key whose value is damaged is lost.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;

use distribkv_base::ids::{Index, ShardId};
use distribkv_env::Env;
use distribkv_log::{TableRef, TableSet};
use distribkv_shard::tables::{GroupFiles, OpenTable, TableFile, TableReadError, ValueFile, open_table};
use distribkv_state::engine::table::{Block, BlockHandle, TableIndex, TupleValue, ValueRef};
use distribkv_state::machine::{GroupState, Kind};
use distribkv_state::{kv, mvcc};

use super::progress::WorkCounter;
use super::report::Loss;

/// The most ranges of lost keys that are reported for a table. Further keys are only counted.
const RANGES_MAX: usize = 100;

/// The usable files of a shard.
pub(super) struct Salvage {
    /// The newest run, even if it cannot be opened.
    pub(super) newest: TableRef,
    /// The files that can be opened.
    pub(super) files: TableSet,
    pub(super) damaged: BTreeSet<BlockHandle>,
    /// The ids that no intact block of a value file covers, if any is damaged.
    pub(super) lost_ids: Vec<Range<u64>>,
    pub(super) losses: Vec<Loss>,
    pub(super) first_damage: Option<TableReadError>,
}

impl Salvage {
    /// Reads all files of a shard that has some.
    pub(super) async fn read<E: Env>(
        env: &E,
        dir: &Path,
        kind: Kind,
        shard: ShardId,
        all: &TableSet,
        counter: &WorkCounter<'_>,
    ) -> Self {
        let (files, damaged, lost_ids, losses) = Default::default();
        let mut salvage = Self { newest: all.runs[0], files, damaged, lost_ids, losses, first_damage: None };
        salvage.read_values(env, dir, shard, &all.values, counter).await;
        let mut below = Index(0);
        for named in all.runs.iter().rev() {
            let loss = if below == Index(0) {
                Loss::Table(named.index)
            } else {
                Loss::RecentTable { first: below.next(), last: named.index }
            };
            match open(env, dir, kind, shard, &TableSet::of_run(*named)).await {
                Ok((state, files)) => {
                    salvage.files.runs.insert(0, *named);
                    salvage.read_run(kind, &state, &files, loss, counter).await;
                }
                Err(error) => {
                    salvage.losses.push(loss);
                    salvage.first_damage.get_or_insert(error);
                }
            }
            below = named.index;
        }
        salvage
    }

    /// Reads the only run of a state. `loss` describes it as a whole.
    async fn read_run<E: Env>(
        &mut self,
        kind: Kind,
        state: &GroupState,
        files: &GroupFiles<E>,
        loss: Loss,
        counter: &WorkCounter<'_>,
    ) {
        let index = state.table().expect("the state was opened from a run");
        let file = files.run(index.salt()).expect("each run has its file");
        let (mut gaps, mut has_lost_keys) = (KeyGaps::default(), false);
        for at in 0..index.blocks() {
            counter.verified(index.handle(at));
            let Some(block) = self.block(file, index, at).await else {
                has_lost_keys |= at == 0 || live_key(kind, index.first_key(at)).is_some();
                gaps.add_lost();
                continue;
            };
            for tuple in block.tuples() {
                match live_key(kind, tuple.key) {
                    Some(_) if self.is_lost(tuple.value) => gaps.add_lost(),
                    Some(key) => gaps.add_intact(key),
                    None => {}
                }
            }
        }
        let KeyGaps { ranges, keys, .. } = gaps;
        // Other damaged blocks held history, which is not restored anyway.
        match loss {
            Loss::Table(_) if keys < state.keys() => {
                self.losses.extend(ranges.into_iter().chain([Loss::KeyCount(state.keys() - keys)]));
            }
            Loss::RecentTable { .. } if has_lost_keys => self.losses.push(loss),
            Loss::RecentTable { .. } if !self.lost_ids.is_empty() => self.losses.extend(ranges),
            _ => {}
        }
    }

    fn is_lost(&self, value: TupleValue<'_>) -> bool {
        let TupleValue::Separate(ValueRef { id, .. }) = value else { return false };
        self.lost_ids
            .get(self.lost_ids.partition_point(|ids| ids.end <= id))
            .is_some_and(|ids| ids.start <= id)
    }

    async fn read_values<E: Env>(
        &mut self,
        env: &E,
        dir: &Path,
        shard: ShardId,
        all: &[TableRef],
        counter: &WorkCounter<'_>,
    ) {
        let (mut intact, damaged) = (Vec::<Range<u64>>::new(), self.damaged.len());
        for named in all {
            let opened = open_table(env, dir, shard, named).await.and_then(ValueFile::open);
            let opened = opened.map_err(|error| self.first_damage.get_or_insert(error));
            let Ok(ValueFile { file, table }) = opened else { continue };
            self.files.values.push(*named);
            for at in 0..table.index().blocks() {
                counter.verified(table.index().handle(at));
                intact.extend(self.block(&file, table.index(), at).await.map(|_| table.ids_of_block(at)));
            }
        }
        if self.files.values.len() < all.len() || self.damaged.len() > damaged {
            intact.sort_by_key(|ids| ids.start);
            let starts = [0].into_iter().chain(intact.iter().map(|ids| ids.end));
            let gaps = starts.zip(intact.iter().map(|ids| ids.start).chain([u64::MAX]));
            self.lost_ids = gaps.map(|(start, end)| start..end).filter(|gap| !gap.is_empty()).collect();
        }
    }

    /// Reads a block, or records its damage.
    async fn block<E: Env>(&mut self, file: &TableFile<E>, index: &TableIndex, at: usize) -> Option<Block> {
        let read = file.block(index.handle(at)).await;
        if let Err(error) = &read {
            self.damaged.insert(index.handle(at));
            self.first_damage.get_or_insert_with(|| error.clone());
        }
        read.ok()
    }
}

/// Finds the ranges of lost keys in one pass over a run.
#[derive(Default)]
struct KeyGaps {
    ranges: Vec<Loss>,
    /// The number of intact keys, and the last one.
    keys: u64,
    last_key: Option<Vec<u8>>,
}

impl KeyGaps {
    fn add_lost(&mut self) {
        if !matches!(self.ranges.last(), Some(Loss::Keys { before: None, .. }))
            && self.ranges.len() < RANGES_MAX
        {
            self.ranges.push(Loss::Keys { after: self.last_key.take(), before: None });
        }
    }

    fn add_intact(&mut self, key: &[u8]) {
        if let Some(Loss::Keys { before: before @ None, .. }) = self.ranges.last_mut() {
            *before = Some(key.to_vec());
        }
        key.clone_into(self.last_key.get_or_insert_default());
        self.keys += 1;
    }
}

/// The client's key of a table entry. `None`: the entry belongs to the history or to a lease.
fn live_key(kind: Kind, stored: &[u8]) -> Option<&[u8]> {
    match kind {
        Kind::Kv => Some(stored),
        Kind::Mvcc => mvcc::live_key(stored),
    }
}

/// Opens files of a shard and the state that they hold. Runs may be missing between them.
pub(super) async fn open<E: Env>(
    env: &E,
    dir: &Path,
    kind: Kind,
    shard: ShardId,
    named: &TableSet,
) -> Result<(GroupState, GroupFiles<E>), TableReadError> {
    let mut state = GroupState::new(kind, kv::Config::new(shard, kv::Limits::DEFAULT));
    let mut files = GroupFiles::default();
    for named in named.runs.iter().rev() {
        let OpenTable { file, index, sessions } = open_table(env, dir, shard, named).await?;
        state = state.with_any_run(index, &sessions).map_err(|source| file.damaged(source))?;
        files.edit(&[], Some(file), Vec::new());
    }
    let mut values = Vec::new();
    for named in &named.values {
        values.push(ValueFile::open(open_table(env, dir, shard, named).await?)?);
    }
    files.edit(&[], None, values);
    Ok((state, files))
}
