//! Writes the first files of a keyspace from a snapshot of etcd or an archive.
//!
//! ```text
//!   live keys, in order ─► memtable ─► runs, value files ─► one run with higher numbers
//! ```
//!
//! Keys keep their revisions and versions. The keyspace continues ahead of the snapshot and without its
//! history, as after any restore. Users and roles become the policy in the system group.

use std::path::Path;

use bytes::Bytes;
use distribkv_archive::source::BackupFile;
use distribkv_base::ids::{Index, ShardId, Term};
use distribkv_env::Env;
use distribkv_log::{TableRef, TableSet, table_name};
use distribkv_raft::Entry;
use distribkv_shard::tables::sink::FileSink;
use distribkv_shard::tables::{GroupFiles, OpenTable, Snapshots, open_table};
use distribkv_state::auth::Policy;
use distribkv_state::engine::table::BlockHandle;
use distribkv_state::engine::values::Separation;
use distribkv_state::engine::{Merge, RestoredAt};
use distribkv_state::etcd_snapshot::Contents;
use distribkv_state::machine::{GroupState, Kind};
use distribkv_state::{kv, mvcc};

use super::error::RestoreError;
use super::new_lane::write;

/// The size from which the memtable is written to a run.
const MEMTABLE_BYTES_MAX: usize = 32 << 20;
/// The term of the runs before the last one.
pub(super) const TERM: Term = Term(1);

/// The first entries of the system group, which store a policy.
pub(super) fn policy_entries(policy: &Policy) -> impl Iterator<Item = Entry> {
    policy.writes_after(&Policy::default()).into_iter().zip(1..).map(|((key, value), index)| {
        let value = value.expect("the default policy has no part to delete");
        let write = kv::Write::Put { key, value, if_mod_revision: None, return_previous: kv::Previous::Omit };
        let mut data = Vec::new();
        kv::Command::Write { id: None, write }.encode(&mut data);
        Entry { index: Index(index), term: TERM, data: data.into() }
    })
}

/// The keyspace while its keys are stored.
pub(super) struct Import<'a, E: Env> {
    env: &'a E,
    dir: &'a Path,
    shard: ShardId,
    config: Snapshots,
    state: GroupState,
    runs: GroupFiles<E>,
    values: Vec<TableRef>,
    next_value_id: u64,
}

impl<'a, E: Env> Import<'a, E> {
    pub(super) fn new(env: &'a E, dir: &'a Path, shard: ShardId, config: Snapshots) -> Self {
        let state = GroupState::new(Kind::Mvcc, kv::Config::new(shard, kv::Limits::DEFAULT));
        Self {
            env,
            dir,
            shard,
            config,
            state,
            runs: GroupFiles::default(),
            values: Vec::new(),
            next_value_id: 0,
        }
    }

    /// `on_keys` receives the number of keys in each run.
    pub(super) async fn run(
        mut self,
        contents: &Contents,
        file: &dyn BackupFile,
        at: RestoredAt,
        on_keys: &mut dyn FnMut(u64),
    ) -> Result<TableSet, RestoreError> {
        let config = kv::Config::new(self.shard, kv::Limits::DEFAULT);
        let leases = contents.leases.iter().map(|(lease, ttl)| (*lease, *ttl));
        let refused = |refusal| RestoreError::EtcdSnapshot(format!("its leases: {refusal:?}"));
        let mut imported = mvcc::MvccState::imported(config, contents.revision, leases).map_err(refused)?;
        if contents.is_fenced {
            imported.fence();
        }
        self.state = GroupState::Mvcc(imported.into());
        let mut stored = 0;
        for (number, kv) in (1..).zip(contents.keys(&|offset, length| file.read_at(offset, length))) {
            let GroupState::Mvcc(state) = &mut self.state else { unreachable!("it is a keyspace") };
            state.import(&kv.map_err(|error| RestoreError::EtcdSnapshot(error.to_string()))?);
            if state.memtable_bytes() >= MEMTABLE_BYTES_MAX || number == contents.key_count() {
                self.flush().await?;
                on_keys(number - stored);
                stored = number;
            }
        }
        let frozen = self.state.freeze(TERM, Bytes::new()).restored_at(at);
        let read_block = async |handle: BlockHandle| {
            let run = self.runs.run(handle.table).expect("a merge reads only blocks of its runs");
            Ok(Some(run.block(handle).await?))
        };
        let mut merge = Merge::new(frozen, None, self.env.random().max(1));
        let runs =
            write(FileSink::new(self.env, self.dir, self.shard), self.shard, &mut merge, read_block).await?;
        for merged in self.runs.iter() {
            let path = self.dir.join(table_name(self.shard, merged.salt()));
            self.env.remove(&path).await.map_err(|source| RestoreError::Write { path, source })?;
        }
        Ok(TableSet { runs, values: self.values })
    }

    /// Writes the memtable to a run above the others, and its large values to value files.
    async fn flush(&mut self) -> Result<(), RestoreError> {
        self.state.apply_noop(self.state.applied().next());
        let (frozen, salt) = (self.state.freeze_flush(TERM, Bytes::new()), self.env.random().max(1));
        let ids = self.next_value_id..self.next_value_id + frozen.entries();
        self.next_value_id = ids.end;
        let mut merge = Merge::new(frozen, None, salt);
        // Files of the default size, so that their number stays within the limit of any node.
        let value_bytes_min = self.config.value_bytes_min();
        let file_bytes_max = Snapshots::default().value_file_bytes_max();
        merge.separate(Separation { value_bytes_min, file_bytes_max, ids });
        let sink = FileSink::new(self.env, self.dir, self.shard);
        let written =
            write(sink, self.shard, &mut merge, async |_| unreachable!("a flush reads no block")).await?;
        drop(merge);
        for named in written {
            if named.generation != salt {
                self.values.push(named);
                continue;
            }
            let OpenTable { file, index, .. } = open_table(self.env, self.dir, self.shard, &named).await?;
            drop(self.state.install_table(index));
            self.runs.edit(&[], Some(file), Vec::new());
        }
        Ok(())
    }
}
