//! What a core knows of a shard that not all nodes hold.
//!
//! The local replica may be missing, not added to its group yet, or dropped without its knowledge. So the
//! terms decide between its reports and the announcements, and not the catalog.
//!
//! Invariant: the announced term never falls.

use distribkv_base::ids::{NodeId, Term};
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_cluster::members::placement::{LedShard, Row};

use super::directory::ShardLeader;
use super::term_end::TermEnd;

#[derive(Default)]
pub(super) struct PlacedShard {
    /// The last report of the local replica.
    pub(super) local: ShardLeader,
    announced: ShardLeader,
    /// The last term that was announced to have ended with a transfer of leadership.
    pub(super) handed_over: Term,
    /// Whether this node holds the shard, and no move brings or takes its replica.
    pub(super) is_resident: bool,
    /// Whether this node has a replica.
    pub(super) is_listed: bool,
    /// The other nodes with a replica.
    pub(super) others: Vec<NodeId>,
}

impl PlacedShard {
    pub(super) fn new(local: ShardLeader) -> Self {
        Self { local, ..Self::default() }
    }

    pub(super) fn set_row(&mut self, row: &Row, own: NodeId) {
        self.is_resident = row.wants(own) && row.arriving().all(|node| node != own);
        self.is_listed = row.holder(own).is_some();
        self.others = row.listed().map(|holder| holder.node).filter(|node| *node != own).collect();
    }

    pub(super) fn known(&self) -> ShardLeader {
        let rank = |known: ShardLeader| (known.term, known.is_serving);
        if rank(self.announced) > rank(self.local) { self.announced } else { self.local }
    }

    /// Forgets the announced leader, but not its term.
    pub(super) fn withdraw(&mut self) {
        self.announced = ShardLeader { term: self.announced.term, ..ShardLeader::default() };
    }

    /// Records an announced leader. Returns the end of the earlier terms, unless the local log will show it.
    pub(super) fn announce(&mut self, leader: NodeId, led: &LedShard, planted: Planted) -> Option<TermEnd> {
        let before = self.announced.term;
        let mut is_outdated = led.term < before;
        if planted.is(PlantedBug::OlderAnnouncementWins) {
            is_outdated = false;
        }
        if is_outdated {
            return None;
        }
        self.announced = ShardLeader { leader: Some(leader), term: led.term, is_serving: true };
        if led.is_handed_over {
            self.handed_over = Term(led.term.0.saturating_sub(1));
        }
        // A call without a term has term 0.
        let terms = before.max(Term(1))..led.term;
        (!terms.is_empty() && !self.is_resident)
            .then(|| TermEnd::announced(led.shard, terms, self.handed_over))
    }
}
