//! Frozen states, which are merged into tables, and retired memtables, which are dropped in steps.
//!
//! Invariants:
//! - A [`Frozen`] never changes, even if its state does. A cancelled merge can therefore start again.
//! - Freezing copies no keys or sessions: the memtable and the sessions are shared.
//!
//! Restoring a backup uses the same path. The first table of a new cluster is merged from the backup's table
//! and an empty frozen memtable without sessions.
//!
//! The driver decides when to freeze. It only freezes at an index whose entries are durable in its log.

use std::rc::Rc;

use bytes::Bytes;

use super::digest;
use super::memtable::{Memtable, RetiredMemtable};
use super::sessions::FrozenSessions;
use super::table::{TableIndex, TableMeta};
use crate::ids::{Index, Revision, ShardId, Term};

/// The changes since the last table, frozen at one index. A clone is another reference.
#[derive(Clone)]
pub struct Frozen(Rc<Inner>);

struct Inner {
    shard: ShardId,
    meta: TableMeta,
    memtable: Rc<Memtable>,
    sessions: FrozenSessions,
}

/// The position at which a restored shard starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoredAt {
    /// The last entry that the table includes. It must be above the index in the backup.
    pub applied: Index,
    /// The term of that entry.
    pub term: Term,
    /// The shard's revision. It must be above the revision in the backup.
    pub revision: Revision,
    /// The members of the shard's group, in the driver's encoding.
    pub membership: Bytes,
}

impl Frozen {
    pub(super) fn new(
        shard: ShardId,
        meta: TableMeta,
        memtable: Rc<Memtable>,
        sessions: FrozenSessions,
    ) -> Self {
        Self(Rc::new(Inner { shard, meta, memtable, sessions }))
    }

    /// The initial state of a restored shard: the keys of the backup's table at a new index and revision,
    /// without sessions.
    #[must_use]
    pub fn restored(table: &TableIndex, at: RestoredAt) -> Self {
        Self::new(table.footer().header.shard, table.meta().clone(), Rc::default(), Vec::new())
            .restored_at(at)
    }

    /// The keys of this state at a new index and revision, without sessions.
    #[must_use]
    pub fn restored_at(&self, at: RestoredAt) -> Self {
        let before = self.meta();
        let is_ahead = at.applied > before.applied && at.revision > before.revision;
        assert!(is_ahead, "{at:?} is not above entry {}, revision {}", before.applied, before.revision);
        let meta = TableMeta {
            applied: at.applied,
            applied_term: at.term,
            revision: at.revision,
            sums: before.sums,
            digest: digest::of_state(at.revision, before.sums.digest, 0),
            membership: at.membership,
        };
        Self::new(self.shard(), meta, Rc::clone(&self.0.memtable), Vec::new())
    }

    /// The shard.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.0.shard
    }

    /// The metadata for the table's footer.
    #[must_use]
    pub fn meta(&self) -> &TableMeta {
        &self.0.meta
    }

    /// The approximate memory use of the frozen memtable.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.0.memtable.memory_bytes()
    }

    pub(super) fn memtable(&self) -> &Memtable {
        &self.0.memtable
    }

    pub(super) fn sessions(&self) -> &FrozenSessions {
        &self.0.sessions
    }
}

/// Memtables that are no longer in use. Dropping a large one takes long, so it is done in steps.
#[must_use = "dropping a large memtable at once blocks the core"]
#[derive(Default)]
pub struct Retired(Vec<RetiredMemtable>);

impl Retired {
    /// Takes over the memtables that have no other references. A merge and all clones of its [`Frozen`] must
    /// be dropped before. Otherwise the last of them drops the whole memtable at once.
    pub(super) fn of(memtables: impl Iterator<Item = Rc<Memtable>>) -> Self {
        let owned = memtables.filter_map(|memtable| Rc::try_unwrap(memtable).ok());
        Self(owned.map(Memtable::into_retired).collect())
    }

    /// Drops up to `keys` keys. Returns whether any are left.
    pub fn drop_some(&mut self, keys: usize) -> bool {
        let Some(retired) = self.0.last_mut() else { return false };
        if !retired.drop_some(keys) {
            self.0.pop();
        }
        !self.0.is_empty()
    }
}
