//! The inputs of merges, and retired memtables, which are dropped in steps.
//!
//! A [`Frozen`] is the state at one index: a frozen memtable, which may be empty, with the newest runs that
//! are merged with it. A flush has no runs, and a full merge has all of them.
//!
//! Invariants:
//! - A [`Frozen`] never changes, even if its state does. A cancelled merge can therefore start again.
//! - Freezing copies no keys or sessions: the memtable and the sessions are shared.
//!
//! Restoring a backup uses the same path. The first run of a new cluster is merged from the backup's runs and
//! an empty frozen memtable without sessions.
//!
//! The driver decides when to freeze. It only freezes at an index whose entries are durable in its log.

use std::cell::RefCell;
use std::rc::{Rc, Weak};

use bytes::Bytes;
use distribkv_base::ids::{Index, Revision, ShardId, Term};
use distribkv_base::planted::{Planted, PlantedBug};

use super::memtable::{Memtable, RetiredMemtable};
use super::run::{Below, Run, RunFacts};
use super::run_merge::Merger;
use super::table::{TableIndex, TableMeta};

/// The state at one index, as the input of a merge. A clone is another reference.
#[derive(Clone)]
pub struct Frozen(Rc<Inner>);

struct Inner {
    shard: ShardId,
    planted: Planted,
    /// The totals are those of the state.
    meta: TableMeta,
    content: Rc<dyn FrozenContent>,
    /// Newest first.
    inputs: Vec<Rc<Run>>,
    /// The runs below the inputs. They may be merged meanwhile, and their files must then be released.
    lower: Vec<Weak<Run>>,
    below: Below,
    /// The number of keys that the lower runs count.
    keys_below: i64,
    is_spill: bool,
    /// The result of the last finished merge, so that the installation need not decode the trailer.
    written: RefCell<Option<RunFacts>>,
}

/// The part of a frozen state that only its state machine understands.
pub(crate) trait FrozenContent {
    /// The memtables. All keys of one are below those of the next.
    fn memtables(&self) -> &[Memtable];

    /// The approximate memory use.
    fn memory_bytes(&self) -> usize;

    /// See [`Frozen::restored_as`]. It sets the totals and the digest in `meta`, which has the new position.
    fn restored_at(&self, meta: &mut TableMeta, elapsed_ms: u64) -> Rc<dyn FrozenContent>;

    /// Starts a merge.
    fn merger(self: Rc<Self>, frozen: &Frozen) -> Box<dyn Merger>;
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
    /// Freezes `content` with the first `inputs` of `runs`.
    pub(crate) fn new(
        shard: ShardId,
        planted: Planted,
        meta: TableMeta,
        content: Rc<dyn FrozenContent>,
        runs: &[Rc<Run>],
        inputs: usize,
    ) -> Self {
        let (inputs, lower) = runs.split_at(inputs);
        Self(Rc::new(Inner {
            shard,
            planted,
            meta,
            content,
            inputs: inputs.to_vec(),
            lower: lower.iter().map(Rc::downgrade).collect(),
            below: lower.first().map_or(Below::Nothing, |run| Below::Index(run.index.meta().applied)),
            keys_below: lower.iter().fold(0, |keys, run| keys.wrapping_add(run.facts.counts.total())),
            is_spill: false,
            written: RefCell::default(),
        }))
    }

    /// Makes a new value the input of a spill. That is never a full run, because it has no whole state.
    pub(super) fn into_spill(self) -> Self {
        let inner = Rc::into_inner(self.0).expect("it has no clone yet");
        Self(Rc::new(Inner { below: Below::Index(Index(0)), is_spill: true, ..inner }))
    }

    /// Whether its run ends within an entry, so that no manifest may name it.
    #[doc(hidden)]
    #[must_use]
    pub fn is_spill(&self) -> bool {
        self.0.is_spill
    }

    pub(super) fn content(&self) -> &Rc<dyn FrozenContent> {
        &self.0.content
    }

    pub(super) fn planted(&self) -> Planted {
        self.0.planted
    }

    pub(super) fn below(&self) -> Below {
        self.0.below
    }

    pub(crate) fn keys_below(&self) -> i64 {
        self.0.keys_below
    }

    /// The runs that are merged, newest first.
    #[must_use]
    pub fn inputs(&self) -> &[Rc<Run>] {
        &self.0.inputs
    }

    /// Whether the merge takes all runs.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.0.below == Below::Nothing
    }

    /// The most entries that the merge writes.
    #[must_use]
    pub fn entries(&self) -> u64 {
        let in_memory = self.content().memtables().iter().map(|memtable| memtable.len() as u64);
        in_memory
            .chain(self.inputs().iter().map(|run| run.index.meta().sums.keys))
            .fold(0, u64::saturating_add)
    }

    pub(super) fn set_written(&self, facts: RunFacts) {
        self.0.written.replace(Some(facts));
    }

    /// Replaces the inputs among `runs` by the table that the last merge wrote.
    pub(crate) fn install(&self, runs: &mut Vec<Rc<Run>>, table: TableIndex) {
        let (wanted, found) = (self.meta(), table.meta());
        let is_same = (wanted.applied, wanted.digest) == (found.applied, found.digest);
        assert!(is_same, "the table contains {found:?}, the frozen state is {wanted:?}");
        assert!(table.footer().header.shard == self.shard(), "wrong shard: {:?}", table.footer().header);
        let facts = self.0.written.take().expect("the merge that wrote the table has left its facts");
        let first = self
            .inputs()
            .first()
            .map_or(Some(0), |newest| runs.iter().position(|run| Rc::ptr_eq(run, newest)));
        let first = first.expect("the inputs of a merge stay until it is installed");
        let replaced: Vec<_> = runs.drain(first..first + self.inputs().len()).collect();
        let are_inputs = replaced.iter().zip(self.inputs()).all(|(run, input)| Rc::ptr_eq(run, input));
        assert!(are_inputs, "another merge has replaced inputs of the run at {}", found.applied);
        runs.insert(first, Rc::new(Run { index: Rc::new(table), facts }));
        if self.0.planted.is(PlantedBug::RunsInWrongOrder) {
            runs[..=first].rotate_right(1);
        }
    }

    /// The keys of this state at a new index and revision, without sessions. The etcd keyspace keeps its
    /// leases, and all older revisions count as compacted.
    #[must_use]
    pub fn restored_at(&self, at: RestoredAt) -> Self {
        self.restored_as(self.shard(), at, 0)
    }

    /// Like [`Self::restored_at`], for a group that gets another id. Only the header and the footer of a
    /// table have that id: no entry and no digest does. Native keys lose `elapsed_ms` of their time to live.
    #[doc(hidden)]
    #[must_use]
    pub fn restored_as(&self, group: ShardId, at: RestoredAt, elapsed_ms: u64) -> Self {
        let before = self.meta();
        let is_ahead = at.applied > before.applied && at.revision > before.revision;
        assert!(is_ahead, "{at:?} is not above entry {}, revision {}", before.applied, before.revision);
        let RestoredAt { applied, term: applied_term, revision, membership } = at;
        let mut meta = TableMeta { applied, applied_term, revision, membership, ..*before };
        let content = self.content().restored_at(&mut meta, elapsed_ms);
        let lower = self.0.lower.iter().map(|run| run.upgrade().expect("the state still has its runs"));
        let runs: Vec<_> = self.inputs().iter().cloned().chain(lower).collect();
        Self::new(group, self.planted(), meta, content, &runs, runs.len())
    }

    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.0.shard
    }

    /// The position, the totals and the digest of the state.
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
    /// Each drops one key of other data in each step.
    others: Vec<Box<dyn Iterator<Item = ()>>>,
}

impl Retired {
    pub(crate) fn add(&mut self, memtable: Memtable) {
        if memtable.len() > 0 {
            self.memtables.push(memtable.into_retired());
        }
    }

    /// Adds other data, as an iterator that drops one key in each step.
    pub(crate) fn add_other(&mut self, other: impl Iterator<Item = ()> + 'static) {
        self.others.push(Box::new(other));
    }

    /// Drops up to `keys` keys. Returns whether any are left.
    pub fn drop_some(&mut self, keys: usize) -> bool {
        self.others.pop_if(|other| other.take(keys).count() < keys);
        if !self.others.is_empty() {
            return true;
        }
        let Some(retired) = self.memtables.last_mut() else { return false };
        if !retired.drop_some(keys) {
            self.memtables.pop();
        }
        !self.memtables.is_empty()
    }
}
