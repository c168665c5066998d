//! The files of a replay on the disks of a node: those of a survivor, and temporary ones without names.

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::ShardId;
use distribkv_env::Env;
use distribkv_shard::replay::{ReplayFault, ReplayFiles};
use distribkv_shard::tables::sink::FileSink;
use distribkv_shard::tables::{GroupFiles, OpenTable, TableFile, open_table};
use distribkv_state::engine::FileChunk;
use distribkv_state::engine::table::TableIndex;

use super::error::RestoreError;
use super::new_lane::not_written;
use super::progress::WorkCounter;

pub(super) struct LaneFiles<'a, E: Env> {
    pub(super) env: &'a E,
    /// The directory of the new lane.
    pub(super) dir: &'a Path,
    pub(super) shard: ShardId,
    pub(super) counter: &'a WorkCounter<'a>,
    open: BTreeMap<u64, Rc<TableFile<E>>>,
    sink: FileSink<'a, E>,
}

impl<'a, E: Env> LaneFiles<'a, E> {
    pub(super) fn new(
        env: &'a E,
        dir: &'a Path,
        shard: ShardId,
        first: &GroupFiles<E>,
        counter: &'a WorkCounter<'a>,
    ) -> Self {
        let open = first.iter().map(|file| (file.salt(), Rc::clone(file))).collect();
        Self { env, dir, shard, counter, open, sink: FileSink::new(env, dir, shard) }
    }
}

impl<E: Env> ReplayFiles for LaneFiles<'_, E> {
    type Error = RestoreError;

    async fn read(&self, salt: u64, offset: u64, length: usize) -> Result<Bytes, RestoreError> {
        self.counter.copied(length);
        Ok(self.open[&salt].part(offset, length).await?)
    }

    async fn write(&mut self, output: &FileChunk<'_>, _: bool) -> Result<(), RestoreError> {
        self.sink.write(output).await.map_err(not_written)
    }

    async fn open_written(&mut self) -> Result<Vec<(TableIndex, Bytes)>, RestoreError> {
        let mut sink = std::mem::replace(&mut self.sink, FileSink::new(self.env, self.dir, self.shard));
        let mut opened = Vec::new();
        for named in sink.finish().await.map_err(not_written)? {
            let OpenTable { file, index, sessions } =
                open_table(self.env, self.dir, self.shard, &named).await?;
            let path = file.path().to_owned();
            self.env.remove(&path).await.map_err(|source| RestoreError::Write { path, source })?;
            self.open.insert(file.salt(), Rc::new(file));
            opened.push((index, sessions));
        }
        Ok(opened)
    }

    fn release(&mut self, salt: u64) {
        self.open.remove(&salt);
    }

    fn new_salt(&mut self) -> u64 {
        self.env.random().max(1)
    }

    fn explain(&self, fault: ReplayFault) -> RestoreError {
        let shard = self.shard;
        match fault {
            ReplayFault::Table(salt, source) => self.open[&salt].damaged(source).into(),
            ReplayFault::IndexLost(salt) => self.open[&salt].lost().into(),
            ReplayFault::Merge(source) => RestoreError::Merge { shard, source },
            ReplayFault::Command(index, source) => RestoreError::Command { shard, index, source },
        }
    }
}
