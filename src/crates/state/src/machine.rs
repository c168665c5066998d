//! The state machine of any Raft group: [`kv`] for hashed shards and the system group, [`mvcc`] for the
//! etcd keyspace.
//!
//! [`State`] has the operations that tables, repair and digests need, so that code is the same for both. It
//! is an enum and not a type parameter, because one core drives replicas of both kinds in one collection.

use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::{Index, Revision, ShardId, Term};

use crate::engine::table::{BlockHandle, TableError, TableIndex};
use crate::engine::values::Marks;
use crate::engine::{Frozen, Retired, Run};
use crate::{kv, mvcc};

/// The state machine that a group runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// [`kv::State`].
    Kv,
    /// [`mvcc::State`].
    Mvcc,
}

impl Kind {
    /// The kind of a group in a cluster with this number of hashed shards. The etcd keyspace follows them.
    /// For users of the library: the server asks the `GroupKind` of a replica.
    #[must_use]
    pub fn of(group: ShardId, shards: u32) -> Self {
        if group == ShardId(shards) { Self::Mvcc } else { Self::Kv }
    }
}

/// The state of a group. [`kv::State`] documents the methods in detail.
#[allow(clippy::large_enum_variant, reason = "a replica has one state, and does not move it")]
pub enum State {
    /// Keys without history, and sessions.
    Kv(kv::State),
    /// Keys with history, and leases.
    Mvcc(Box<mvcc::State>),
}

/// Evaluates the same expression for either kind.
macro_rules! either {
    ($value:expr, $state:ident => $result:expr) => {
        match $value {
            State::Kv($state) => $result,
            State::Mvcc($state) => $result,
        }
    };
}

impl State {
    /// The empty state of a new group.
    #[must_use]
    pub fn new(kind: Kind, config: kv::Config) -> Self {
        match kind {
            Kind::Kv => Self::Kv(kv::State::new(config)),
            Kind::Mvcc => Self::Mvcc(Box::new(mvcc::State::new(config))),
        }
    }

    /// A placeholder for a lost state.
    #[must_use]
    pub fn missing(kind: Kind, config: kv::Config, applied: Index) -> Self {
        match kind {
            Kind::Kv => Self::Kv(kv::State::missing(config, applied)),
            Kind::Mvcc => Self::Mvcc(Box::new(mvcc::State::missing(config, applied))),
        }
    }

    /// Opens the state stored in a full run.
    pub fn from_table(
        kind: Kind,
        config: kv::Config,
        table: TableIndex,
        sessions: &Bytes,
    ) -> Result<Self, TableError> {
        Ok(match kind {
            Kind::Kv => Self::Kv(kv::State::from_table(config, table, sessions)?),
            Kind::Mvcc => Self::Mvcc(Box::new(mvcc::State::from_table(config, table, sessions)?)),
        })
    }

    /// Continues a state that is new or was just opened with the next newer run.
    pub fn with_run(self, table: TableIndex, trailer: &Bytes) -> Result<Self, TableError> {
        let state = self.with_any_run(table, trailer)?;
        state.runs()[0].check_below(state.runs().get(1).map(|run| &**run)).map(|()| state)
    }

    /// The same if runs in between may be lost. The state has the totals of the newest run, and
    /// [`Self::freeze_salvage`] saves its keys. It must not get commands or queries.
    pub fn with_any_run(self, table: TableIndex, trailer: &Bytes) -> Result<Self, TableError> {
        Ok(match self {
            Self::Kv(state) => Self::Kv(state.with_run(table, trailer)?),
            Self::Mvcc(state) => Self::Mvcc(Box::new(state.with_run(table, trailer)?)),
        })
    }

    /// Whether an entry is applied in part. The state cannot be frozen until it is complete.
    #[must_use]
    pub fn is_applying(&self) -> bool {
        matches!(self, Self::Mvcc(state) if state.is_applying())
    }

    /// Applies an entry without a command.
    pub fn apply_noop(&mut self, index: Index) {
        either!(self, state => state.apply_noop(index));
    }

    /// Freezes the changes for a full run.
    pub fn freeze(&mut self, applied_term: Term, membership: Bytes) -> Frozen {
        either!(self, state => state.freeze(applied_term, membership))
    }

    /// Freezes the changes for a run above the present ones.
    pub fn freeze_flush(&mut self, applied_term: Term, membership: Bytes) -> Frozen {
        either!(self, state => state.freeze_with(0, applied_term, membership))
    }

    /// The input of a merge of some runs, by their positions in [`Self::runs`]. `trailer` has the pages of
    /// the newest one's trailer.
    pub fn freeze_runs(&self, inputs: std::ops::Range<usize>, trailer: &Bytes) -> Result<Frozen, TableError> {
        either!(self, state => state.freeze_runs(&state.runs()[inputs.start..], inputs.len(), trailer))
    }

    /// The input of a full merge that skips damaged blocks and values. The state must be that of its runs.
    #[must_use]
    pub fn freeze_salvage(&self) -> Frozen {
        match self {
            Self::Kv(state) => state.freeze_salvage(),
            Self::Mvcc(state) => state.freeze_part(),
        }
    }

    /// Replaces the runs of [`Self::freeze_runs`] by the table that was merged from them.
    pub fn install_merged(&mut self, frozen: &Frozen, table: TableIndex) {
        either!(self, state => state.install_merged(frozen, table));
    }

    /// Adds the values that only memory refers to, after a full merge has marked those of its run.
    pub fn complete_marks(&self, marks: &mut Marks) {
        if let Self::Mvcc(state) = self {
            state.mark_window(marks);
        }
    }

    /// The values that were replaced since the last call, and are unlikely to be read again.
    pub fn take_released(&mut self) -> std::vec::Drain<'_, BlockHandle> {
        either!(self, state => state.take_released())
    }

    /// The runs, newest first. The last one is full.
    #[must_use]
    pub fn runs(&self) -> &[Rc<Run>] {
        either!(self, state => state.runs())
    }

    /// The frozen state that no table contains yet.
    #[must_use]
    pub fn frozen(&self) -> Option<&Frozen> {
        either!(self, state => state.frozen())
    }

    /// Replaces the frozen state by the table that contains it.
    pub fn install_table(&mut self, table: TableIndex) -> Retired {
        either!(self, state => state.install_table(table))
    }

    /// The newest run.
    #[must_use]
    pub fn table(&self) -> Option<&Rc<TableIndex>> {
        either!(self, state => state.table())
    }

    /// The full run, if there are newer ones.
    #[must_use]
    pub fn base_table(&self) -> Option<&Rc<TableIndex>> {
        self.runs().iter().skip(1).next_back().map(|run| run.index())
    }

    /// The indexes of all runs, newest first.
    pub fn tables(&self) -> impl Iterator<Item = &Rc<TableIndex>> {
        self.runs().iter().map(|run| run.index())
    }

    /// Consumes a state that another one replaces.
    pub fn retire(self) -> Retired {
        either!(self, state => state.retire())
    }

    /// The approximate memory use of the changes since the last freeze.
    #[must_use]
    pub fn memtable_bytes(&self) -> usize {
        either!(self, state => state.memtable_bytes())
    }

    /// The approximate memory use of the frozen changes.
    #[must_use]
    pub fn frozen_bytes(&self) -> usize {
        either!(self, state => state.frozen_bytes())
    }

    /// The hash that replicas compare.
    #[must_use]
    pub fn digest(&self) -> u64 {
        either!(self, state => state.digest())
    }

    /// The counter of changes.
    #[must_use]
    pub fn revision(&self) -> Revision {
        either!(self, state => state.revision())
    }

    /// The last applied entry, or 0.
    #[must_use]
    pub fn applied(&self) -> Index {
        either!(self, state => state.applied())
    }

    /// The number of live keys.
    #[must_use]
    pub fn keys(&self) -> u64 {
        either!(self, state => state.keys())
    }

    /// The size of the data that a full merge would keep.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        either!(self, state => state.bytes())
    }

    /// Corrupts the state, like a memory fault. For tests.
    #[cfg(debug_assertions)]
    pub fn corrupt(&mut self) {
        either!(self, state => state.corrupt());
    }
}
