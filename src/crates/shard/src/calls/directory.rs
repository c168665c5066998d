//! The known leader of each shard, and the local replicas that lag, for routing and health checks.
//!
//! Every core of a node has its own copy. The core that holds a shard's replica sends changes to the other
//! cores. With placement, the announcements of the other nodes count too: see `placed`.

use std::collections::{BTreeMap, BTreeSet};

use distribkv_base::ids::{NodeId, ShardId, Term};
use distribkv_base::planted::Planted;
use distribkv_cluster::members::placement::{Announcements, Row};
use distribkv_env::signal::{AnswerReceiver, AnswerSender, answer};

use super::placed::PlacedShard;
use super::term_end::TermEnd;

/// The leader of a shard, as seen by one replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardLeader {
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// The term of the replica.
    pub term: Term,
    /// On a follower: whether the leader sent a message within the last election timeout. On the leader:
    /// whether a quorum answers it.
    pub is_serving: bool,
}

/// A change of a shard's known leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderUpdate {
    pub shard: ShardId,
    /// The new value.
    pub known: ShardLeader,
}

/// The known leaders of all shards.
pub struct Directory {
    shards: Vec<ShardLeader>,
    /// The groups of created keyspaces. An update may arrive before the catalog that lists its group.
    created: BTreeMap<ShardId, ShardLeader>,
    /// One for each native shard. Empty without placement.
    placed: Vec<PlacedShard>,
    /// With placement: the other nodes that have an announcement.
    present: BTreeSet<NodeId>,
    lagging: BTreeSet<ShardId>,
    /// The groups that have had a known leader since the start of the node.
    led: BTreeSet<ShardId>,
    version: u64,
    watchers: Vec<AnswerSender<u64>>,
}

impl Directory {
    /// A directory of `shards` shards without known leaders.
    #[must_use]
    pub fn new(shards: u32) -> Self {
        let shards = vec![ShardLeader::default(); shards as usize];
        Self {
            shards,
            created: BTreeMap::new(),
            placed: Vec::new(),
            present: BTreeSet::new(),
            lagging: BTreeSet::new(),
            led: BTreeSet::new(),
            version: 1,
            watchers: Vec::new(),
        }
    }

    /// Applies an update. Returns whether it changed anything.
    pub fn learn(&mut self, mut update: LeaderUpdate) -> bool {
        if let Some(placed) = self.placed.get_mut(update.shard.0 as usize) {
            placed.local = update.known;
            update.known = placed.known();
        }
        self.set(update)
    }

    fn set(&mut self, update: LeaderUpdate) -> bool {
        let known = self
            .shards
            .get_mut(update.shard.0 as usize)
            .unwrap_or_else(|| self.created.entry(update.shard).or_default());
        if *known == update.known {
            return false;
        }
        *known = update.known;
        if update.known.leader.is_some() {
            self.led.insert(update.shard);
        }
        self.touch();
        true
    }

    /// Follows the stored rows, in the order of their shards.
    pub(crate) fn place<'a>(&mut self, rows: impl Iterator<Item = (ShardId, &'a Row)>, own: NodeId) {
        for (shard, row) in rows {
            if self.placed(shard).is_none() {
                self.placed.push(PlacedShard::new(self.known(shard)));
            }
            self.placed[shard.0 as usize].set_row(row, own);
        }
    }

    /// Follows the announcements of the other nodes. Returns the changed shards, and the ended terms.
    pub(crate) fn follow(
        &mut self,
        announced: &Announcements,
        planted: Planted,
    ) -> (Vec<ShardId>, Vec<TermEnd>) {
        let (mut changed, mut ends) = (Vec::new(), Vec::new());
        self.present = announced.keys().copied().collect();
        for placed in &mut self.placed {
            placed.withdraw();
        }
        for (node, announcement) in announced {
            for led in &announcement.leads {
                if let Some(placed) = self.placed.get_mut(led.shard.0 as usize) {
                    ends.extend(placed.announce(*node, led, planted));
                }
            }
        }
        for shard in (0..).map(ShardId).take(self.placed.len()) {
            if self.set(LeaderUpdate { shard, known: self.placed[shard.0 as usize].known() }) {
                changed.push(shard);
            }
        }
        (changed, ends)
    }

    pub(crate) fn has_placement(&self) -> bool {
        !self.placed.is_empty()
    }

    pub(super) fn placed(&self, shard: ShardId) -> Option<&PlacedShard> {
        self.placed.get(shard.0 as usize)
    }

    pub(super) fn is_present(&self, node: NodeId) -> bool {
        self.present.contains(&node)
    }

    /// The other holders of a shard, unless the local replica is certain to be in contact with them.
    pub(crate) fn remote_holders(&self, shard: ShardId) -> Vec<NodeId> {
        self.placed(shard).filter(|it| !it.is_resident).map(|it| it.others.clone()).unwrap_or_default()
    }

    /// The node for an attempt of a stale read. A replica that moves may be empty or dropped, so it is last.
    pub(super) fn reader(&self, shard: ShardId, own: NodeId, attempt: u32) -> Option<NodeId> {
        let Some(placed) = self.placed(shard) else { return Some(own) };
        let leader = self.known(shard).leader;
        let followers =
            placed.others.iter().copied().filter(|it| Some(*it) != leader && self.is_present(*it));
        let first = placed.is_resident.then_some(own);
        let last = (placed.is_listed && !placed.is_resident).then_some(own);
        first.into_iter().chain(leader).chain(followers).chain(last).cycle().nth(attempt as usize)
    }

    /// Records whether the local replica of a shard is too far behind to serve clients.
    pub(crate) fn note_lag(&mut self, shard: ShardId, is_lagging: bool) {
        let has_changed = if is_lagging { self.lagging.insert(shard) } else { self.lagging.remove(&shard) };
        if has_changed {
            self.touch();
        }
    }

    pub(crate) fn is_lagging(&self, shard: ShardId) -> bool {
        self.lagging.contains(&shard)
    }

    /// The known leader of a shard.
    #[must_use]
    pub fn known(&self, shard: ShardId) -> ShardLeader {
        self.shards.get(shard.0 as usize).or_else(|| self.created.get(&shard)).copied().unwrap_or_default()
    }

    pub(crate) fn awaits_first_leader(&self, shard: ShardId) -> bool {
        !self.led.contains(&shard)
    }

    pub(crate) fn forget(&mut self, is_deleted: impl Fn(ShardId) -> bool) {
        self.created.retain(|group, _| !is_deleted(*group));
        self.lagging.retain(|group| !is_deleted(*group));
        self.led.retain(|group| !is_deleted(*group));
    }

    /// All shards in order, without the groups of created keyspaces.
    pub fn iter(&self) -> impl Iterator<Item = (ShardId, ShardLeader)> + '_ {
        (0u32..).map(ShardId).zip(self.shards.iter().copied())
    }

    /// The version of the directory, which increases with every change.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Increases the version and wakes the watchers.
    pub fn touch(&mut self) {
        self.version += 1;
        for watcher in std::mem::take(&mut self.watchers) {
            watcher.send(self.version);
        }
    }

    /// Resolves to the first version after `seen`, immediately if that exists. The number of watchers is
    /// bounded by the number of streams.
    pub fn changed(&mut self, seen: u64) -> AnswerReceiver<u64> {
        let (sender, receiver) = answer();
        if self.version > seen {
            sender.send(self.version);
        } else {
            // Only before the list grows, because there may be very many health watchers.
            if self.watchers.len() == self.watchers.capacity() {
                self.watchers.retain(AnswerSender::is_awaited);
                self.watchers.reserve(self.watchers.len());
            }
            self.watchers.push(sender);
        }
        receiver
    }
}
