//! Balances leadership over the nodes, and transfers it before a node shuts down.
//!
//! The catalog determines the preferred leader of a group. Only the current leader acts. It transfers
//! leadership if the preferred node is active, caught up and willing (its disk is healthy, and it is not
//! draining), but not within `spread_rest` (30 s by default) after the last transfer, so that two nodes do
//! not pass it back and forth. A leader whose disk is short of space transfers leadership at once to any node
//! with free space, which has no reason to pass it back. So does a leader on a node with a stalled core. A
//! leader whose log is full transfers leadership to any node, unless its own vote is needed to elect a leader
//! and does not fit into the log.
//!
//! Cut [`Links`] come before the preference: a leader transfers at once to a voter that lacks fewer, and
//! never for balance to one that lacks more.

use std::cmp::Reverse;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::{NodeId, ShardId, Term};
use distribkv_cluster::members::placement::Links;
use distribkv_env::{Env, Instant};
use distribkv_log::Lane;
use distribkv_raft::{Peer, QuorumStatus, Raft, Role, Willingness};

use crate::runner_config::Config;

const LOG_TARGET: &str = "distribkv::shard::leadership_balance";

/// The interval between two checks whether another node should lead.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Entries that the target of a transfer may lack. It receives them while proposals wait.
const BEHIND_MAX: u64 = 1024;

/// The times of the last transfer and the last check.
pub(crate) struct LeadershipBalance {
    checked_at: Instant,
    moved_at: Option<Instant>,
    /// The term and the time of the last transfer that this replica began for balance or for disk space.
    tried: Option<(Term, Instant)>,
    is_draining: bool,
    /// Whether another core of this node is stalled.
    pub(crate) is_node_stalled: bool,
    pub(crate) links: Rc<Links>,
    /// The follower that has asked this leader to stay, and whether it did so since the last tick.
    held_by: Option<NodeId>,
    is_hold_renewed: bool,
    /// The remaining ticks at which the preferred leader of a new keyspace campaigns.
    first_ticks: u32,
}

impl LeadershipBalance {
    pub(crate) fn new(shard: ShardId, config: &Config, now: Instant) -> Self {
        let is_first = shard.0 >= config.layout.groups()
            && config.members.get().preferred_leader(shard) == config.node();
        let first_ticks = if is_first { config.times.election_ticks } else { 0 };
        Self {
            checked_at: now,
            moved_at: None,
            tried: None,
            is_draining: false,
            is_node_stalled: false,
            links: Rc::default(),
            held_by: None,
            is_hold_renewed: false,
            first_ticks,
        }
    }

    /// Spares a new keyspace the election timeout. It takes several attempts if other replicas start later.
    pub(crate) fn campaign_if_new(&mut self, ticks: u32, raft: &mut Raft) {
        if self.is_campaigning() {
            raft.campaign_first();
            self.first_ticks =
                if raft.term() == Term(0) { self.first_ticks.saturating_sub(ticks) } else { 0 };
        }
    }

    pub(crate) fn is_campaigning(&self) -> bool {
        self.first_ticks > 0
    }

    /// Records a change of leadership, or an attempt.
    pub(crate) fn moved(&mut self, now: Instant) {
        self.moved_at = Some(now);
        self.held_by = None;
    }

    /// Ends the rest, because placement has changed the holders or the preferred leader.
    pub(crate) fn end_rest(&mut self) {
        if self.held_by.is_none() {
            self.moved_at = None;
        }
    }

    /// Starts the rest again, because a drained follower asks for it.
    pub(crate) fn stay(&mut self, follower: NodeId) {
        (self.held_by, self.is_hold_renewed) = (Some(follower), true);
    }

    /// The time until which no transfer is due. `None`: one may be due now.
    pub(crate) fn idle_until(&self, shard: ShardId, raft: &Raft, config: &Config) -> Option<Instant> {
        let catalog = config.members.get();
        if self.is_draining || self.is_node_stalled {
            return None;
        } else if raft.role() != Role::Leader {
            return Some(Instant::MAX);
        }
        let preferred = catalog.preferred_leader(shard);
        let lack = self.lack(shard, config);
        if raft.configuration().voters().any(|it| lack(it.node) < lack(raft.id())) {
            None
        } else if preferred == raft.id() || lack(preferred) > lack(raft.id()) {
            Some(Instant::MAX)
        } else {
            self.moved_at.map(|at| at + config.times.spread_rest)
        }
    }

    /// Returns [`Links::lack`] of each node. One that the group is about to demote is no remedy.
    fn lack(&self, shard: ShardId, config: &Config) -> impl Fn(NodeId) -> [usize; 3] + use<> {
        let (links, own) = (Rc::clone(&self.links), config.node());
        let row = (!links.are_whole()).then(|| config.members.get().row(shard).into_owned());
        move |node| match &row {
            Some(row) if node == own || row.wants(node) => links.lack(node, row),
            Some(_) => [usize::MAX; 3],
            None => [0; 3],
        }
    }

    fn is_time(&mut self, now: Instant, rest: Duration) -> bool {
        if now.since(self.checked_at) < CHECK_EVERY {
            return false;
        }
        self.checked_at = now;
        self.moved_at.is_none_or(|at| now.since(at) >= rest)
    }
}

/// What the balance of leadership depends on.
pub(crate) struct LeaderConditions<'a, E: Env> {
    pub(crate) shard: ShardId,
    pub(crate) lane: &'a Lane<E>,
    /// The disk of this node is short of space.
    pub(crate) is_disk_short: bool,
}

impl<E: Env> LeaderConditions<'_, E> {
    /// Whether the leader is about to be replaced by a node with free disk space.
    pub(crate) fn yields_for_space(&self, raft: &Raft) -> bool {
        let leaves = if self.lane.is_exhausted() { self.allows_election(raft) } else { self.is_disk_short };
        leaves && successors(raft).next().is_some()
    }

    /// Whether a successor can be elected although the log is full.
    fn allows_election(&self, raft: &Raft) -> bool {
        self.lane.takes_votes() || others_can_elect(raft)
    }
}

impl LeadershipBalance {
    /// Transfers leadership to the preferred node if that is due. Only leaders call this.
    pub(crate) fn transfer_if_due<E: Env>(
        &mut self,
        conditions: &LeaderConditions<'_, E>,
        raft: &mut Raft,
        config: &Config,
        now: Instant,
    ) {
        let LeaderConditions { shard, lane, is_disk_short } = *conditions;
        if std::mem::take(&mut self.is_hold_renewed) {
            self.moved_at = Some(now);
        }
        if self.is_draining || lane.is_exhausted() {
            if self.is_draining || conditions.allows_election(raft) {
                let to = self.held_by.and_then(|drained| successors(raft).find(|id| *id != drained));
                // This fails during a transfer, or if no follower is caught up. The next tick retries.
                let _ = raft.transfer(to);
            }
            return;
        }

        let lack = self.lack(shard, config);
        let has_better = !self.links.are_whole() && successors(raft).any(|id| lack(id) < lack(raft.id()));
        let must_leave = is_disk_short || self.is_node_stalled || has_better;
        let is_due = if must_leave {
            // An attempt holds proposals back for up to T. After a failed one, deletes get their turn.
            let has_rested = |at| now.since(at) >= 2 * config.times.election();
            self.tried.is_none_or(|(term, at)| term != raft.term() || has_rested(at))
        } else {
            // A leaving leader keeps its work during the copy. Raft replaces it afterwards.
            self.is_time(now, config.times.spread_rest) && !config.members.get().is_moving(shard)
        };
        if !is_due {
            return;
        }
        let preferred = config.members.get().preferred_leader(shard);
        let is_preferred = |id| id == preferred && lack(id) <= lack(raft.id());
        // The leaderships of a node with a cut link spread over the others.
        let turn = |id: NodeId| has_better.then_some(id.0.wrapping_add(shard.0) % 3);
        let order =
            |id: &NodeId| (Reverse(lack(*id)), Some(*id) != self.held_by, *id == preferred, turn(*id));
        let wanted = successors(raft).filter(|id| must_leave || is_preferred(*id));
        let wanted = wanted.filter(|id| reaches_quorum(*id, raft, &self.links));
        let Some(to) = wanted.max_by_key(order) else { return };
        // A failed transfer counts as well, because proposals wait for it.
        self.moved(now);
        self.tried = Some((raft.term(), now));
        if raft.transfer(Some(to)).is_ok() {
            tracing::debug!(target: LOG_TARGET, %shard, %to, is_disk_short, "transferring leadership");
        }
    }

    /// Prepares the shutdown of the node: this replica transfers its leadership and accepts none.
    pub(crate) fn drain(&mut self) {
        self.is_draining = true;
    }

    /// Whether the node shuts down.
    pub(crate) fn is_draining(&self) -> bool {
        self.is_draining
    }
}

/// The followers that vote.
fn other_voters(raft: &Raft) -> impl Iterator<Item = Peer> + use<> {
    raft.peers().into_iter().filter(|peer| peer.is_voter)
}

/// The followers that have free disk space and can take over now. One that is still probed may not have
/// reported its disk space in this term.
fn successors(raft: &Raft) -> impl Iterator<Item = NodeId> + use<> {
    let last = raft.last_index();
    let is_ready = move |peer: &Peer| {
        let is_close = last.0.saturating_sub(peer.matched.0) <= BEHIND_MAX;
        let follows = peer.is_active && !peer.is_probed && peer.snapshot.is_none() && is_close;
        follows && peer.willing == Willingness::Willing && peer.voice == QuorumStatus::Whole
    };
    other_voters(raft).filter(is_ready).map(|peer| peer.id)
}

/// Whether a follower has the links to be elected by the voters that answer this leader.
fn reaches_quorum(node: NodeId, raft: &Raft, links: &Links) -> bool {
    let active = other_voters(raft).filter(|peer| peer.is_active).map(|peer| peer.id).chain([raft.id()]);
    links.are_whole() || active.filter(|id| !links.is_cut(node, *id)).count() >= raft.configuration().quorum()
}

/// Whether the other nodes can elect a leader without this one. If they cannot, and the log has no room for
/// the vote of this node either, it should continue to lead, so that reads are served.
fn others_can_elect(raft: &Raft) -> bool {
    let votes = |peer: &Peer| peer.is_active && peer.willing.may_lead() && peer.voice == QuorumStatus::Whole;
    other_voters(raft).filter(votes).count() >= raft.configuration().quorum()
}

/// Whether the node may stop without interrupting this shard's leader: the replica does not lead, or no other
/// node can take over.
pub(crate) fn is_drained(raft: &Raft) -> bool {
    let takes_over = |peer: Peer| peer.is_active && peer.willing.may_lead();
    raft.role() != Role::Leader || !other_voters(raft).any(takes_over)
}
