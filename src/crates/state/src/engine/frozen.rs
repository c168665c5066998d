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
use distribkv_base::ids::{Index, Revision, ShardId, Term};

use super::memtable::{Memtable, RetiredMemtable};
use super::merge::Merger;
use super::table::{TableIndex, TableMeta};

/// The changes since the last table, frozen at one index. A clone is another reference.
#[derive(Clone)]
pub struct Frozen(Rc<Inner>);

struct Inner {
    shard: ShardId,
    meta: TableMeta,
    content: Rc<dyn FrozenContent>,
}

/// The part of a frozen state that only its state machine understands.
pub(crate) trait FrozenContent {
    /// The approximate memory use.
    fn memory_bytes(&self) -> usize;
    /// The approximate number of entries in the next table.
    fn entries(&self) -> u64;
    /// The chunks that a merge writes at once.
    fn chunks(&self) -> usize;
    /// See [`Frozen::restored_at`].
    fn restored_at(&self, at: RestoredAt) -> Frozen;
    /// Starts a merge with the table below.
    fn merger(self: Rc<Self>, table: Option<Rc<TableIndex>>) -> Box<dyn Merger>;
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
    pub(crate) fn new(shard: ShardId, meta: TableMeta, content: Rc<dyn FrozenContent>) -> Self {
        Self(Rc::new(Inner { shard, meta, content }))
    }

    pub(super) fn content(&self) -> &Rc<dyn FrozenContent> {
        &self.0.content
    }

    /// The keys of this state at a new index and revision, without sessions. The etcd keyspace keeps its
    /// leases, and all older revisions count as compacted.
    #[must_use]
    pub fn restored_at(&self, at: RestoredAt) -> Self {
        let before = self.meta();
        let is_ahead = at.applied > before.applied && at.revision > before.revision;
        assert!(is_ahead, "{at:?} is not above entry {}, revision {}", before.applied, before.revision);
        self.content().restored_at(at)
    }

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
        self.content().memory_bytes()
    }
}

/// Memtables that are no longer in use. Dropping a large one takes long, so it is done in steps.
#[must_use = "dropping a large memtable at once blocks the core"]
#[derive(Default)]
pub struct Retired {
    memtables: Vec<RetiredMemtable>,
    /// Drops one key of other data in each step.
    others: Option<Box<dyn Iterator<Item = ()>>>,
}

impl Retired {
    /// Takes over the memtables that have no other references. A merge and all clones of its [`Frozen`] must
    /// be dropped before. Otherwise the last of them drops the whole memtable at once.
    pub(crate) fn of(memtables: impl Iterator<Item = Rc<Memtable>>) -> Self {
        let owned = memtables.filter_map(|memtable| Rc::try_unwrap(memtable).ok());
        Self { memtables: owned.map(Memtable::into_retired).collect(), others: None }
    }

    /// Adds other data, as an iterator that drops one key in each step.
    pub(crate) fn with(self, others: impl Iterator<Item = ()> + 'static) -> Self {
        Self { others: Some(Box::new(others)), ..self }
    }

    /// Drops up to `keys` keys. Returns whether any are left.
    pub fn drop_some(&mut self, keys: usize) -> bool {
        self.others.take_if(|others| others.take(keys).count() < keys);
        if self.others.is_some() {
            return true;
        }
        let Some(retired) = self.memtables.last_mut() else { return false };
        if !retired.drop_some(keys) {
            self.memtables.pop();
        }
        !self.memtables.is_empty()
    }
}
