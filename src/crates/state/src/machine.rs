//! The state machine of any Raft group: [`kv`] for hashed shards and the system group, [`mvcc`] for the
//! etcd keyspace.
//!
//! [`Machine`] has the operations that storage, repair and digests need, so that their code is the same for
//! both. [`GroupState`] owns a state of either kind, for code that opens files.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::{Index, Revision, ShardId, Term};

use crate::engine::table::{BlockHandle, TableError, TableIndex};
use crate::engine::values::LiveValues;
use crate::engine::{Frozen, Retired, Run};
pub use crate::kv::Config;
use crate::{kv, mvcc};

/// The state machine that a group runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// [`kv::KvState`].
    Kv,
    /// [`mvcc::MvccState`].
    Mvcc,
}

impl Kind {
    /// The kind of a group in a cluster with this number of hashed shards. The etcd keyspace follows them.
    /// That is also the order of the parts of a backup.
    #[must_use]
    pub fn of(group: ShardId, shards: u32) -> Self {
        if group.0 == shards || group.0 > shards + 1 { Self::Mvcc } else { Self::Kv }
    }
}

/// The state of a group. [`kv::KvState`] documents the methods in detail.
#[allow(clippy::large_enum_variant, reason = "a replica has one state, and does not move it")]
pub enum GroupState {
    /// Keys without history, and sessions.
    Kv(kv::KvState),
    /// Keys with history, and leases.
    Mvcc(Box<mvcc::MvccState>),
}

/// Evaluates the same expression for either kind.
macro_rules! either {
    ($value:expr, $state:ident => $result:expr) => {
        match $value {
            GroupState::Kv($state) => $result,
            GroupState::Mvcc($state) => $result,
        }
    };
}

/// Passes the methods that both states have to another macro.
macro_rules! shared_methods {
    ($expand:ident) => {
        $expand! {
            /// Applies an entry without a command.
            fn apply_noop(self: &mut Self, index: Index);
            /// Freezes the changes for a full run.
            fn freeze(self: &mut Self, applied_term: Term, membership: Bytes) -> Frozen;
            /// Replaces the runs of `Self::freeze_runs` by the table that was merged from them.
            fn install_merged(self: &mut Self, frozen: &Frozen, table: TableIndex);
            /// The values that were replaced since the last call, and are unlikely to be read again.
            fn take_released(self: &mut Self) -> std::vec::Drain<'_, BlockHandle>;
            /// The runs, newest first. The last one is full.
            fn runs(self: &Self) -> &[Rc<Run>];
            /// The frozen state that no table contains yet.
            fn frozen(self: &Self) -> Option<&Frozen>;
            /// Replaces the frozen state by the table that contains it.
            fn install_table(self: &mut Self, table: TableIndex) -> Retired;
            /// The newest run.
            fn table(self: &Self) -> Option<&Rc<TableIndex>>;
            /// The approximate memory use of the changes since the last freeze.
            fn memtable_bytes(self: &Self) -> usize;
            /// The approximate memory use of the frozen changes.
            fn frozen_bytes(self: &Self) -> usize;
            /// The hash that replicas compare.
            fn digest(self: &Self) -> u64;
            /// The counter of changes.
            fn revision(self: &Self) -> Revision;
            /// The last applied entry, or 0.
            fn applied(self: &Self) -> Index;
            /// The number of live keys.
            fn keys(self: &Self) -> u64;
            /// The size of the data that a full merge would keep.
            fn bytes(self: &Self) -> u64;
            /// Corrupts the state, like a memory fault. For tests.
            #[cfg(debug_assertions)]
            fn corrupt(self: &mut Self);
        }
    };
}

/// Declares methods of [`Machine`].
macro_rules! declare {
    ($($method:tt)*) => { $($method)* };
}

/// Implements methods of [`Machine`] by the state's own.
macro_rules! forward {
    ($($(#[$meta:meta])* fn $name:ident(self: $this:ty $(, $arg:ident: $of:ty)*) $(-> $out:ty)?;)*) => {
        $($(#[$meta])* #[inline] fn $name(self: $this $(, $arg: $of)*) $(-> $out)? {
            Self::$name(self $(, $arg)*)
        })*
    };
}

/// Defines methods of [`GroupState`].
macro_rules! dispatch {
    ($($(#[$meta:meta])* fn $name:ident(self: $this:ty $(, $arg:ident: $of:ty)*) $(-> $out:ty)?;)*) => {
        $($(#[$meta])* pub fn $name(self: $this $(, $arg: $of)*) $(-> $out)? {
            either!(self, state => state.$name($($arg),*))
        })*
    };
}

/// The state of a group, without its commands and queries. The defaults describe a state without history.
pub trait Machine {
    shared_methods!(declare);

    /// See [`GroupState::freeze_flush`]. Within an entry, the result [is a spill](Frozen::is_spill).
    fn freeze_flush(&mut self, applied_term: Term, membership: Bytes) -> Frozen;

    /// See [`GroupState::freeze_runs`].
    fn freeze_runs(&self, inputs: Range<usize>, trailer: &Bytes) -> Result<Frozen, TableError>;

    /// Whether a page of a run's mapped index is lost. No result that was found meanwhile may be used.
    fn is_index_lost(&self) -> bool {
        self.runs().iter().chain(self.spills()).any(|run| run.index().is_lost())
    }

    /// The entries that reads have skipped since the last call, and that a full merge would drop.
    fn take_skipped(&self) -> u64 {
        0
    }

    /// The temporary runs above [`Self::runs`], newest first. The next flush merges them.
    fn spills(&self) -> &[Rc<Run>] {
        &[]
    }

    /// The part of the memtable that revokes, deletes of several keys and kept values have added. Their
    /// entries are short, so no limit of requests bounds it.
    fn bulk_bytes(&self) -> usize {
        0
    }

    /// The approximate memory of the answer of an unfinished entry.
    fn answer_bytes(&self) -> usize {
        0
    }

    /// The approximate memory of the answers that sessions store.
    fn stored_answer_bytes(&self) -> usize {
        0
    }

    /// The approximate memory of the leases.
    fn lease_bytes(&self) -> usize {
        0
    }

    /// See [`GroupState::is_applying`].
    fn is_applying(&self) -> bool {
        false
    }

    /// The number of entries that a full merge would keep.
    fn entries(&self) -> u64 {
        self.keys()
    }

    /// See [`GroupState::complete_live_values`].
    fn complete_live_values(&self, _live_values: &mut LiveValues) {}

    /// The size of the event window, and that of all events since the start.
    fn window_bytes(&self) -> (usize, u64) {
        (0, 0)
    }

    fn resize_window(&mut self, _bytes_max: usize) {}

    /// The ids of the views, oldest first, and whether a reader pins each.
    fn views(&self) -> Vec<(Revision, bool)> {
        Vec::new()
    }

    /// The memory that only views keep.
    fn view_bytes(&self) -> usize {
        0
    }

    fn release_view(&mut self, _view: Revision) -> Retired {
        Retired::default()
    }
}

impl Machine for kv::KvState {
    shared_methods!(forward);

    fn take_skipped(&self) -> u64 {
        Self::take_skipped(self)
    }

    fn stored_answer_bytes(&self) -> usize {
        self.stored_answers().total()
    }

    fn freeze_flush(&mut self, applied_term: Term, membership: Bytes) -> Frozen {
        self.freeze_with(0, applied_term, membership)
    }

    fn freeze_runs(&self, inputs: Range<usize>, trailer: &Bytes) -> Result<Frozen, TableError> {
        self.freeze_runs(&self.runs()[inputs.start..], inputs.len(), trailer)
    }
}

impl Machine for mvcc::MvccState {
    shared_methods!(forward);

    fn freeze_flush(&mut self, applied_term: Term, membership: Bytes) -> Frozen {
        if Self::is_applying(self) {
            return self.freeze_spill(applied_term, membership);
        }
        self.freeze_with(0, applied_term, membership)
    }

    fn freeze_runs(&self, inputs: Range<usize>, trailer: &Bytes) -> Result<Frozen, TableError> {
        self.freeze_runs(&self.runs()[inputs.start..], inputs.len(), trailer)
    }

    fn complete_live_values(&self, live_values: &mut LiveValues) {
        self.mark_window(live_values);
    }

    fn views(&self) -> Vec<(Revision, bool)> {
        self.views().collect()
    }

    forward! {
        fn is_applying(self: &Self) -> bool;
        fn spills(self: &Self) -> &[Rc<Run>];
        fn bulk_bytes(self: &Self) -> usize;
        fn answer_bytes(self: &Self) -> usize;
        fn lease_bytes(self: &Self) -> usize;
        fn entries(self: &Self) -> u64;
        fn window_bytes(self: &Self) -> (usize, u64);
        fn resize_window(self: &mut Self, bytes_max: usize);
        fn view_bytes(self: &Self) -> usize;
        fn release_view(self: &mut Self, view: Revision) -> Retired;
    }
}

impl GroupState {
    shared_methods!(dispatch);

    /// The empty state of a new group.
    #[must_use]
    pub fn new(kind: Kind, config: kv::Config) -> Self {
        match kind {
            Kind::Kv => Self::Kv(kv::KvState::new(config)),
            Kind::Mvcc => Self::Mvcc(Box::new(mvcc::MvccState::new(config))),
        }
    }

    /// Its stage as a mirror. Every other state serves.
    #[doc(hidden)]
    #[must_use]
    pub fn mirror_stage(&self) -> mvcc::Stage {
        let Self::Mvcc(state) = self else { return mvcc::Stage::Serving };
        state.mirror().map_or(mvcc::Stage::Serving, |mirror| mirror.stage)
    }

    /// A placeholder for a lost state.
    #[must_use]
    pub fn missing(kind: Kind, config: kv::Config, applied: Index) -> Self {
        match kind {
            Kind::Kv => Self::Kv(kv::KvState::missing(config, applied)),
            Kind::Mvcc => Self::Mvcc(Box::new(mvcc::MvccState::missing(config, applied))),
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
            Kind::Kv => Self::Kv(kv::KvState::from_table(config, table, sessions)?),
            Kind::Mvcc => Self::Mvcc(Box::new(mvcc::MvccState::from_table(config, table, sessions)?)),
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

    /// Freezes the changes for a run above the present ones.
    pub fn freeze_flush(&mut self, applied_term: Term, membership: Bytes) -> Frozen {
        either!(self, state => state.freeze_flush(applied_term, membership))
    }

    /// The input of a merge of some runs, by their positions in [`Self::runs`]. `trailer` has the pages of
    /// the newest one's trailer.
    pub fn freeze_runs(&self, inputs: Range<usize>, trailer: &Bytes) -> Result<Frozen, TableError> {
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

    /// Adds the values that only memory refers to, after a full merge has marked those of its run.
    pub fn complete_live_values(&self, live_values: &mut LiveValues) {
        if let Self::Mvcc(state) = self {
            state.mark_window(live_values);
        }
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
}
