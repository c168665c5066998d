//! Snapshots on request, for an operator or for a backup: the waiters of each shard, and when they are
//! answered.
//!
//! ```text
//!   ask ─► wanted state applied? ── no ──► check again, until the deadline: Behind
//!            │ yes
//!            ▼
//!          durable table has it? ── yes ──► Durable: which table, and its path
//!            │ no
//!            ▼
//!          disk has room for it? ── no ───► Unwritten, after ROOM_WAIT
//!            │ yes
//!            ▼
//!          request a snapshot ─► check again, until the deadline: Making
//!            └─ its file cannot be written: Unwritten, at once
//! ```
//!
//! Invariants:
//! - `Durable` names files of the manifest that hold at least the wanted state.
//! - Every request is answered by its deadline, or one tick later. A full disk is reported before the
//!   deadline.
//! - At most [`WAITING_MAX`] requests wait for one shard.
//!
//! The waiters live on the core of their shard; requests of other cores arrive through the mesh.

use std::path::PathBuf;
use std::time::Duration;

use distribkv_base::ids::{CoreId, Index, Revision, ShardId};
use distribkv_env::{Env, Instant};
use distribkv_log::{TableRef, TableSet};
use distribkv_state::engine::table::TableMeta;
use distribkv_state::machine::Machine;

use crate::storage::stored::Stored;

/// The most requests that wait for a table of one shard.
const WAITING_MAX: usize = 64;

/// How long a full disk may take to free space, for example by a merge, before a request fails.
const ROOM_WAIT: Duration = Duration::from_millis(500);

/// The time within which a backup repeats a request whose table was not ready.
const REPEAT_WAIT: Duration = Duration::from_secs(5);

/// A request of a core for a durable table of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotAsk {
    /// The asking core.
    pub from: CoreId,
    /// The number of the request, unique on that core.
    pub number: u64,
    pub shard: ShardId,
    /// The state that the table has to contain.
    pub wanted: Wanted,
    /// How long the answer may take.
    pub patience: Duration,
}

/// The state that a table has to contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// All entries that its replica has applied at the time of the request.
    Applied,
    /// All entries up to this index, which the replica may not have yet.
    Index(Index),
    /// All changes up to this revision, which the replica may not have yet.
    Revision(Revision),
}

/// The answer to a [`SnapshotAsk`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotAnswer {
    /// The table is durable. `None`: the shard is empty and has no table.
    Durable(Option<TablePlace>),
    /// The replica has not applied the wanted state in time.
    Behind,
    /// The replica has applied the wanted state, but its table was not finished in time.
    Making,
    /// Too many requests wait for this shard.
    Busy,
    /// The file of the table cannot be written.
    Unwritten(WriteFault),
}

/// Why the file of a table cannot be written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteFault {
    /// Whether the disk, a quota or a file size limit has no room for it.
    pub is_disk_full: bool,
    /// The error message.
    pub reason: String,
}

/// The location of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TablePlace {
    /// The manifest's entry of its newest run.
    pub named: TableRef,
    /// Its file, which is removed when a newer table replaces it.
    pub path: PathBuf,
    /// All its files, which are in the same directory.
    pub files: TableSet,
}

/// A request that waits for its table.
struct Waiter {
    ask: SnapshotAsk,
    target: Target,
    /// The index that the table needs for the shard's clock, which takes no revisions. A full disk waives it.
    clock: Index,
    /// The index that was requested for it. A later one would cause a second full merge.
    requested: Option<Index>,
    since: Instant,
    until: Instant,
}

/// The position in the log that the table has to include.
#[derive(Clone, Copy)]
enum Target {
    Index(Index),
    Revision(Revision),
}

/// A request with its answer.
pub(crate) struct SnapshotReply {
    pub(crate) ask: SnapshotAsk,
    pub(crate) answer: SnapshotAnswer,
}

/// The requests that wait for a table of one shard.
#[derive(Default)]
pub(crate) struct SnapshotRequests {
    waiters: Vec<Waiter>,
    /// The `clock` for a repeated request, and until when it holds. With a new one it might never end.
    repeated: Option<(Index, Instant)>,
}

/// The inputs of a reply, other than the state.
pub(crate) struct SnapshotConditions {
    /// The state is damaged, and must not get into a backup: another node has an intact one.
    pub(crate) is_damaged: bool,
    /// The lane has no room for the entries that a replica has yet to apply.
    pub(crate) is_log_full: bool,
    /// The next table fits on the disk.
    pub(crate) fits_disk: bool,
    /// This core writes a table, which frees the space of the table that it replaces.
    pub(crate) is_core_merging: bool,
    /// Only the full run counts, because the request has to drop compacted history.
    pub(crate) needs_full: bool,
    /// The free disk space, for the error message.
    pub(crate) free_bytes: u64,
    /// The expected size of the next table, for the error message.
    pub(crate) needed_bytes: u64,
}

impl SnapshotConditions {
    /// The fault if the disk has no room for the next table. A full log also keeps a replica from applying
    /// the state that the table has to contain.
    fn disk_full(&self, has_applied: bool) -> Option<WriteFault> {
        let is_full = self.is_log_full || (has_applied && !self.fits_disk);
        let (free, needed) = (self.free_bytes, self.needed_bytes);
        let reason = || format!("the disk is full: {free} bytes are free, about {needed} are needed");
        (is_full && !self.is_core_merging).then(|| WriteFault { is_disk_full: true, reason: reason() })
    }
}

impl SnapshotRequests {
    /// Queues a request, or returns the answer if too many wait. `applied` is the last applied entry.
    pub(crate) fn add(
        &mut self,
        ask: SnapshotAsk,
        applied: Index,
        has_expiring_keys: bool,
        now: Instant,
    ) -> Option<SnapshotReply> {
        if self.waiters.len() >= WAITING_MAX {
            return Some(SnapshotReply { ask, answer: SnapshotAnswer::Busy });
        }
        let target = match ask.wanted {
            Wanted::Applied => Target::Index(applied),
            Wanted::Index(index) => Target::Index(index),
            Wanted::Revision(revision) => Target::Revision(revision),
        };
        let clock = match self.repeated {
            _ if !has_expiring_keys => Index(0),
            Some((index, until)) if now < until => index,
            _ => applied,
        };
        self.waiters.push(Waiter {
            ask,
            target,
            clock,
            requested: None,
            since: now,
            until: now + ask.patience,
        });
        None
    }

    /// Whether no request waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    /// Whether a request of an operator waits. Those of backups name their state.
    pub(crate) fn has_operator(&self) -> bool {
        self.waiters.iter().any(|waiter| waiter.ask.wanted == Wanted::Applied)
    }

    /// Returns the answers that are known now, and the index that a snapshot for the other requests needs.
    pub(crate) fn settle<E: Env>(
        &mut self,
        stored: &Stored<'_, E>,
        conditions: &SnapshotConditions,
        now: Instant,
    ) -> (Vec<SnapshotReply>, Option<Index>) {
        let (mut replies, mut wanted) = (Vec::new(), None);
        for mut waiter in std::mem::take(&mut self.waiters) {
            let has_applied = waiter.target.is_applied(stored.state);
            if conditions.is_log_full || !conditions.fits_disk {
                waiter.clock = Index(0);
            }
            match waiter.answer(stored, has_applied, conditions, now) {
                Some(answer) => {
                    self.repeated =
                        matches!(answer, SnapshotAnswer::Making).then_some((waiter.clock, now + REPEAT_WAIT));
                    replies.push(SnapshotReply { ask: waiter.ask, answer });
                }
                None => {
                    let is_flushed = waiter.is_in(stored.state.table().map(|newest| newest.meta()));
                    let index = if is_flushed { stored.table_end() } else { stored.state.applied() };
                    waiter.requested = waiter.requested.or(has_applied.then_some(index));
                    wanted = wanted.max(waiter.requested);
                    self.waiters.push(waiter);
                }
            }
        }
        (replies, wanted)
    }

    /// Fails all requests, because the file of the table could not be written.
    pub(crate) fn fail(&mut self, fault: &WriteFault) -> Vec<SnapshotReply> {
        let failed = std::mem::take(&mut self.waiters).into_iter();
        let answer = SnapshotAnswer::Unwritten(fault.clone());
        failed.map(|waiter| SnapshotReply { ask: waiter.ask, answer: answer.clone() }).collect()
    }
}

impl Waiter {
    fn is_in(&self, meta: Option<&TableMeta>) -> bool {
        self.target.is_in(meta) && Target::Index(self.clock).is_in(meta)
    }

    /// The answer, if it is known now.
    fn answer<E: Env>(
        &self,
        stored: &Stored<'_, E>,
        has_applied: bool,
        conditions: &SnapshotConditions,
        now: Instant,
    ) -> Option<SnapshotAnswer> {
        if conditions.is_damaged {
            return Some(SnapshotAnswer::Behind);
        }
        let skipped = if conditions.needs_full { stored.state.runs().len().saturating_sub(1) } else { 0 };
        if self.is_in(stored.tables().nth(skipped).map(|run| run.meta())) {
            return Some(SnapshotAnswer::Durable(place_of(stored, skipped)));
        }
        if now >= self.until.min(self.since + ROOM_WAIT)
            && let Some(fault) = conditions.disk_full(has_applied)
        {
            return Some(SnapshotAnswer::Unwritten(fault));
        }
        let late = if has_applied { SnapshotAnswer::Making } else { SnapshotAnswer::Behind };
        (now >= self.until).then_some(late)
    }
}

impl Target {
    fn is_applied(self, state: &dyn Machine) -> bool {
        match self {
            Self::Index(index) => state.applied() >= index,
            Self::Revision(revision) => state.revision() >= revision,
        }
    }

    fn is_in(self, meta: Option<&TableMeta>) -> bool {
        match self {
            Self::Index(index) => meta.map_or(Index(0), |meta| meta.applied) >= index,
            Self::Revision(revision) => meta.is_some_and(|meta| meta.revision >= revision),
        }
    }
}

/// The snapshot without its `skipped` newest runs.
fn place_of<E: Env>(stored: &Stored<'_, E>, skipped: usize) -> Option<TablePlace> {
    let newest = stored.runs().nth(skipped)?.file;
    let runs = stored.runs().skip(skipped).map(|run| run.file.named()).collect();
    let values = stored.files.values().iter().map(|values| values.file.named()).collect();
    Some(TablePlace {
        named: newest.named(),
        path: newest.path().to_path_buf(),
        files: TableSet { runs, values },
    })
}
