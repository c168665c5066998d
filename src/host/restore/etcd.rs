//! Creates the data directory of a node from a verified snapshot of etcd.
//!
//! ```text
//!   live keys, in order ─► memtable ─► runs, value files ─► one run with higher numbers ─► identity, last
//! ```
//!
//! Keys keep their revisions and versions. The keyspace continues ahead of the snapshot and without its
//! history, as after any restore. Users and roles become the policy in the system group. The hashed shards
//! start empty.

use std::path::Path;

use bytes::Bytes;
use distribkv_base::ids::{ClusterId, Index, LaneId, ShardId, Term};
use distribkv_edge::access::POLICY_KEY;
use distribkv_edge::etcd_snapshot::{Contents, ReadAt};
use distribkv_env::Env;
use distribkv_log::{IdentityStore, TableRef, TableSet, table_name};
use distribkv_raft::Entry;
use distribkv_shard::config::Settings;
use distribkv_shard::members::Keyspaces;
use distribkv_shard::route::place::{GroupKind, Layout};
use distribkv_shard::tables::sink::FileSink;
use distribkv_shard::tables::{GroupFiles, OpenTable, Snapshots, open_table};
use distribkv_state::auth::Policy;
use distribkv_state::engine::table::BlockHandle;
use distribkv_state::engine::values::Separation;
use distribkv_state::engine::{Merge, RestoredAt};
use distribkv_state::machine::{Kind, State};
use distribkv_state::{kv, mvcc};

use super::error::RestoreError;
use super::new_lane::{OldPosition, create_lane, write, write_run};
use super::replay::Replay;
use crate::host::open::{fresh_identity, snapshots, stable_hash};

/// The size from which the memtable is written to a run.
const MEMTABLE_BYTES_MAX: usize = 32 << 20;
/// The term of the runs before the last one.
const TERM: Term = Term(1);

/// A verified snapshot.
pub struct EtcdSnapshot<'a> {
    pub contents: &'a Contents,
    /// Reads its file.
    pub read: ReadAt<'a>,
    /// Receives the number of keys that are stored so far.
    pub on_progress: &'a dyn Fn(u64),
}

/// Creates the data directory of a node, and returns the id of its cluster. The directory must be empty, and
/// no other process may use it.
///
/// # Errors
/// See [`RestoreError`]. A node does not start with an incomplete directory.
pub async fn restore_etcd<E: Env>(
    env: &E,
    settings: &Settings,
    cores: u32,
    from: &EtcdSnapshot<'_>,
    attempt: u64,
) -> Result<ClusterId, RestoreError> {
    let (fresh, contents) = (fresh_identity(settings, cores), from.contents);
    let layout = Layout::new(fresh.nodes, fresh.shards, fresh.lanes, cores);
    // Each revision of a group has an entry. Each run of the import takes one too, and has at least one key.
    let index = Index(contents.revision.0.max(contents.key_count() + 1));
    let old = OldPosition { index, term: TERM, revision: contents.revision };
    old.check(ShardId(fresh.shards))?;
    let at = old.ahead(attempt, &layout);
    for lane in (0..fresh.lanes).map(LaneId) {
        let table_of = async |shard: ShardId, dir: &Path| match GroupKind::find(shard, layout.shards) {
            Ok(GroupKind::Etcd) => {
                let import = Import::new(env, dir, shard, snapshots(&settings.node), contents)?;
                import.run(from, at.clone()).await.map(Some)
            }
            Ok(GroupKind::System) if contents.policy != Policy::default() => {
                let mut replay = Replay::new(env, settings, dir, shard, Kind::Kv);
                replay.apply(policy_entry(&contents.policy)).await?;
                replay.finish(at.clone()).await.map(Some)
            }
            _ => Ok(None),
        };
        create_lane(env, settings, &layout, lane, &Keyspaces::default(), table_of).await?;
    }
    let hash: String = contents.hash.iter().map(|byte| format!("{byte:02x}")).collect();
    let text = format!("{} etcd_snapshot={hash} attempt={attempt}", settings.cluster.origin());
    let cluster = ClusterId(stable_hash(&text));
    IdentityStore::create_restored(env.clone(), &settings.data_dir(), fresh, cluster).await?;
    Ok(cluster)
}

/// The first entry of the system group, which stores a policy.
fn policy_entry(policy: &Policy) -> Entry {
    let (value, return_previous, mut data) = (policy.encode().into(), kv::Previous::Omit, Vec::new());
    let write = kv::Write::Put { key: POLICY_KEY, value, if_mod_revision: None, return_previous };
    kv::Command::Write { id: None, write }.encode(&mut data);
    Entry { index: Index(1), term: TERM, data: data.into() }
}

/// The keyspace while its keys are stored.
struct Import<'a, E: Env> {
    env: &'a E,
    dir: &'a Path,
    shard: ShardId,
    config: Snapshots,
    state: State,
    runs: GroupFiles<E>,
    values: Vec<TableRef>,
    next_value_id: u64,
}

impl<'a, E: Env> Import<'a, E> {
    fn new(
        env: &'a E,
        dir: &'a Path,
        shard: ShardId,
        config: Snapshots,
        contents: &Contents,
    ) -> Result<Self, RestoreError> {
        let leases = contents.leases.iter().map(|(lease, ttl)| (*lease, *ttl));
        let state =
            mvcc::State::imported(kv::Config::new(shard, kv::Limits::DEFAULT), contents.revision, leases);
        let state =
            state.map_err(|refusal| RestoreError::EtcdSnapshot(format!("its leases: {refusal:?}")))?;
        let (state, runs) = (State::Mvcc(Box::new(state)), GroupFiles::default());
        Ok(Self { env, dir, shard, config, state, runs, values: Vec::new(), next_value_id: 0 })
    }

    async fn run(mut self, from: &EtcdSnapshot<'_>, at: RestoredAt) -> Result<TableSet, RestoreError> {
        for (number, kv) in (1..).zip(from.contents.keys(from.read)) {
            let State::Mvcc(state) = &mut self.state else { unreachable!("`new` has made a keyspace") };
            state.import(&kv.map_err(|error| RestoreError::EtcdSnapshot(error.to_string()))?);
            if state.memtable_bytes() >= MEMTABLE_BYTES_MAX || number == from.contents.key_count() {
                self.flush().await?;
                (from.on_progress)(number);
            }
        }
        let frozen = self.state.freeze(TERM, Bytes::new()).restored_at(at);
        let read_block = async |handle: BlockHandle| {
            let run = self.runs.run(handle.table).expect("a merge reads only blocks of its runs");
            Ok(Some(run.block(handle).await?))
        };
        let run = write_run(self.env, self.dir, frozen, &[], read_block).await?;
        for merged in self.runs.iter() {
            let path = self.dir.join(table_name(self.shard, merged.salt()));
            self.env.remove(&path).await.map_err(|source| RestoreError::Write { path, source })?;
        }
        Ok(TableSet { runs: vec![run], values: self.values })
    }

    /// Writes the memtable to a run above the others, and its large values to value files.
    async fn flush(&mut self) -> Result<(), RestoreError> {
        self.state.apply_noop(self.state.applied().next());
        let (frozen, salt) = (self.state.freeze_flush(TERM, Bytes::new()), self.env.random().max(1));
        let ids = self.next_value_id..self.next_value_id + frozen.entries();
        self.next_value_id = ids.end;
        let mut merge = Merge::new(frozen, None, salt);
        // Files of the default size, so that their number stays within the limit of any node.
        let (value_bytes_min, file_bytes_max) =
            (self.config.value_bytes_min(), Snapshots::default().value_file_bytes_max());
        merge.separate(Separation { value_bytes_min, file_bytes_max, ids });
        let sink = FileSink::new(self.env, self.dir, self.shard);
        for named in write(sink, self.shard, merge, async |_| unreachable!("a flush reads no block")).await? {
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
