//! Writes a lane of a restored node: one table for each shard, and a log that begins after it.

use std::path::Path;
use std::rc::Rc;

use distribkv_base::ids::{Index, LaneId, Revision, ShardId, Term};
use distribkv_base::planted::Planted;
use distribkv_env::signal::Signal;
use distribkv_env::{Env, File, OpenMode};
use distribkv_log::{Append, Lane, TableRef, table_name};
use distribkv_raft::HardState;
use distribkv_shard::config::Settings;
use distribkv_shard::route::place::Layout;
use distribkv_shard::tables::{footer_checksum, membership_of};
use distribkv_state::engine::table::{Block, BlockHandle, PAGE_BYTES, TableIndex, TableMeta};
use distribkv_state::engine::{Frozen, Merge, MergeStep, RestoredAt};

use super::error::RestoreError;
use crate::host::open::{lane_config, lane_dir};

/// The highest attempt: the restores since the backup was made, of this backup or another, including this
/// one.
pub const ATTEMPTS_MAX: u64 = 64;
/// The distance of new indexes and revisions from those of the source: 12 days at a million a second.
pub const AHEAD: u64 = 1 << 40;
/// The distance of new terms from those of the source.
pub const TERMS_AHEAD: u64 = 1 << 20;

/// The limit for old indexes, so that the new ones fit into a session id: see
/// [`distribkv_state::kv::session_id`].
const INDEX_MAX: u64 = 1 << 47;
/// The limit for old revisions, so that every client can represent the new ones.
const REVISION_MAX: u64 = 1 << 52;
/// The limit for old terms.
const TERM_MAX: u64 = 1 << 61;

/// The bytes of entries that are merged before the output is written.
const STEP_BYTES: usize = 1 << 20;

/// The position of a shard in the old cluster.
#[derive(Clone, Copy)]
pub(super) struct OldPosition {
    pub(super) index: Index,
    pub(super) term: Term,
    pub(super) revision: Revision,
}

impl OldPosition {
    pub(super) fn of(meta: &TableMeta) -> Self {
        Self { index: meta.applied, term: meta.applied_term, revision: meta.revision }
    }

    /// Refuses a position that leaves no room for the numbers of the new cluster.
    pub(super) fn check(self, shard: ShardId) -> Result<(), RestoreError> {
        let fits = self.index.0 < INDEX_MAX && self.revision.0 < REVISION_MAX && self.term.0 < TERM_MAX;
        if fits { Ok(()) } else { Err(RestoreError::NumbersTooHigh { shard }) }
    }

    /// The position at which the new cluster starts.
    pub(super) fn ahead(self, attempt: u64, layout: &Layout) -> RestoredAt {
        assert!((1..=ATTEMPTS_MAX).contains(&attempt), "attempt {attempt}");
        RestoredAt {
            applied: Index(self.index.0 + attempt * AHEAD),
            term: Term(self.term.0 + attempt * TERMS_AHEAD),
            revision: Revision(self.revision.0 + attempt * AHEAD),
            membership: membership_of(&layout.voters()),
        }
    }
}

/// Creates a lane. `table_of` writes the table of a shard into the given directory, or none for a group that
/// starts empty. Everything is durable on return.
pub(super) async fn create_lane<E: Env>(
    env: &E,
    settings: &Settings,
    layout: &Layout,
    id: LaneId,
    mut table_of: impl AsyncFnMut(ShardId, &Path) -> Result<Option<TableRef>, RestoreError>,
) -> Result<(), RestoreError> {
    let dir = settings.data_dir().join(lane_dir(id));
    let config = lane_config(settings, layout, id, false, Planted::NONE);
    let (lane, _) = Lane::open(env.clone(), &dir, config).await?;
    let ended = Signal::default();
    let (running, raised) = (lane.clone(), ended.clone());
    env.spawn(async move {
        running.run().await;
        raised.raise();
    });
    for (number, shard) in (1..).zip(layout.groups_in(id)) {
        let Some(named) = table_of(shard, &dir).await? else { continue };
        if lane.switch_table(shard, named).await.is_none() {
            break;
        }
        // The log begins after the table, in its term and without a vote.
        let hard_state = Some(HardState { term: named.term, vote: None, commit: named.index });
        let restart = Some((named.index, named.term));
        let appended = lane.append(Append { shard, number, hard_state, restart, ..Append::default() });
        assert!(appended.is_ok() || lane.failed().is_some(), "an idle lane refused an append");
        // The completions are not needed: a failure is reported when the lane is closed.
        drop(lane.completions());
    }
    lane.close();
    ended.wait().await;
    lane.failed().map_or(Ok(()), |failure| Err(RestoreError::Log(failure)))
}

/// Merges a frozen state and the table `below` it into a durable table in `dir`. `read_block` returns a block
/// of the old table, or `None` if the frozen state does not count its keys.
pub(super) async fn write_table<E: Env>(
    env: &E,
    dir: &Path,
    frozen: Frozen,
    below: Option<Rc<TableIndex>>,
    read_block: impl AsyncFn(BlockHandle) -> Result<Option<Block>, RestoreError>,
) -> Result<TableRef, RestoreError> {
    let (shard, salt) = (frozen.shard(), env.random().max(1));
    let path = dir.join(table_name(shard, salt));
    let failed = |source| RestoreError::Write { path: path.clone(), source };
    let mut merge = Merge::new(frozen, below, salt);
    let file = env.open(&path, OpenMode::Create).await.map_err(failed)?;
    let mut checksum = 0;
    loop {
        match merge.step(STEP_BYTES).map_err(|source| RestoreError::Merge { shard, source })? {
            MergeStep::Again => {}
            MergeStep::Block(handle) => match read_block(handle).await? {
                Some(block) => merge.feed(block),
                None => merge.skip_block(),
            },
            MergeStep::Output => {
                while let Some(chunk) = merge.take_output() {
                    checksum = footer_checksum(&chunk.bytes[chunk.bytes.len() - PAGE_BYTES..]);
                    let mut buf = env.buf(chunk.bytes.len());
                    buf.as_mut().copy_from_slice(chunk.bytes);
                    file.write_at(Rc::new(buf), chunk.offset).await.map_err(failed)?;
                }
            }
            MergeStep::Done => break,
        }
    }
    file.sync().await.map_err(failed)?;
    file.close().await.map_err(failed)?;
    env.sync_dir(dir).await.map_err(failed)?;
    let footer = merge.footer().expect("a finished merge has a footer");
    Ok(TableRef {
        generation: salt,
        index: footer.meta.applied,
        term: footer.meta.applied_term,
        bytes: footer.file_length,
        footer_checksum: checksum,
    })
}
