//! A leader's verdicts on the replicas of its group, for its node's announcement.
//!
//! A replica makes progress while it is current, or stores further entries. Its node announces the progress
//! of a copy, because it may wait for that of another group.

use std::collections::BTreeMap;

use distribkv_base::ids::{Index, NodeId, ShardId};
use distribkv_base::planted::PlantedBug;
use distribkv_cluster::members::placement::{Fault, FaultKind, STANDSTILL_TIMEOUTS};
use distribkv_cluster::members::{Catalog, GroupReport, Votes};
use distribkv_cluster::place::system_group;
use distribkv_env::Instant;
use distribkv_raft::{Peer, QuorumStatus, Raft, ReplicaId, Role, Willingness};

use crate::runner_config::Config;
use crate::turn::Turn;

/// The last progress of a replica.
#[derive(Clone, Copy)]
struct LastProgress {
    /// A new or damaged replica stores its entries again.
    replica: (Option<ReplicaId>, QuorumStatus),
    matched: Index,
    at: Instant,
}

#[derive(Default)]
pub(super) struct Followers {
    progress: BTreeMap<NodeId, LastProgress>,
    due_at: Instant,
    pub(super) faults: Vec<Fault>,
}

impl Followers {
    /// Forgets all verdicts, because the replica sleeps or its leadership has changed.
    pub(super) fn clear(&mut self, turn: &mut Turn<'_>) {
        turn.out.has_verdicts |= !std::mem::take(self).faults.is_empty();
    }

    /// Adds the holders of a new catalog that lack their votes. Its first announcement must name them.
    pub(super) fn add_arrivals(&mut self, group: ShardId, raft: &Raft, catalog: &Catalog) {
        for node in catalog.row(group).arriving().filter(|_| raft.role() == Role::Leader) {
            let is_voter = raft.configuration().voters().any(|it| it.node == node);
            if !is_voter && self.faults.iter().all(|it| it.node != node) {
                self.faults.push(Fault { group, node, kind: FaultKind::NoVote, since: 0 });
            }
        }
    }

    /// Judges the replicas four times in an election timeout.
    pub(super) fn tick(&mut self, group: ShardId, raft: &Raft, turn: &mut Turn<'_>) {
        let Turn { config, now, .. } = *turn;
        if !turn.gives_verdicts || raft.role() != Role::Leader || now < self.due_at {
            return;
        }
        self.due_at = now + config.times.election() / 4;
        let (peers, ready, catalog) = (raft.peers(), raft.ready_nodes(), config.members.get());
        let row = catalog.row(group);
        let should_vote =
            |node| if catalog.placement().is_some() { row.holder(node).is_some() } else { row.wants(node) };
        self.progress.retain(|node, _| peers.iter().any(|peer| peer.id == *node));
        let unadded = row.wanted.iter().filter(|it| raft.configuration().member(it.node).is_none());
        let no_vote = |node| Fault { group, node, kind: FaultKind::NoVote, since: 0 };
        let mut faults: Vec<_> = unadded.map(|it| no_vote(it.node)).collect();
        // Every member has a replica of the system group, which shows whether it works at all.
        let is_system = group == system_group(config.layout.shards);
        for peer in peers.iter().filter(|it| it.is_voter || should_vote(it.id) || is_system) {
            let since = self.last_progress(peer, ready.contains(&peer.id), raft, config, now);
            if now.since(since) >= config.times.election() * STANDSTILL_TIMEOUTS {
                faults.push(Fault { group, node: peer.id, kind: cause(peer, raft), since: since.0 });
            } else if should_vote(peer.id) && !(peer.is_voter && peer.voice == QuorumStatus::Whole) {
                faults.push(no_vote(peer.id));
            }
        }
        turn.out.has_verdicts |= faults != self.faults;
        self.faults = faults;
    }

    fn last_progress(
        &mut self,
        peer: &Peer,
        is_ready: bool,
        raft: &Raft,
        config: &Config,
        now: Instant,
    ) -> Instant {
        let replica = (raft.configuration().member(peer.id).map(|it| it.replica), peer.voice);
        let new = LastProgress { replica, matched: peer.matched, at: now };
        let last = self.progress.entry(peer.id).or_insert(new);
        // A learner that applies its backlog is not ready, and may get no further entry.
        let applies = peer.is_active
            && peer.willing == Willingness::Draining
            && !peer.is_voter
            && peer.matched == raft.last_index();
        let advances = peer.matched > last.matched && !config.planted.is(PlantedBug::SlowHolderReplaced);
        if is_ready || applies || advances || last.replica != replica {
            *last = new;
        }
        last.at
    }
}

fn cause(peer: &Peer, raft: &Raft) -> FaultKind {
    if !peer.is_active {
        FaultKind::Silent
    } else if peer.snapshot.is_some() || peer.matched < raft.log_start() {
        FaultKind::NeedsTable
    } else {
        FaultKind::Stuck
    }
}

/// The answer of a leader that is asked for the state of its members.
pub(super) fn report(raft: &Raft, has_votes: bool) -> GroupReport {
    let ready = raft.ready_nodes();
    let votes = has_votes.then(|| {
        let peers = raft.peers();
        // A voter with a full disk may soon store nothing. If all are full, they still need restarts.
        let has_room = peers.iter().any(|peer| peer.is_voter && peer.willing == Willingness::Willing);
        let is_fit = |node: &NodeId| match peers.iter().find(|peer| peer.id == *node) {
            Some(peer) if has_room => peer.willing == Willingness::Willing,
            Some(peer) => peer.willing.may_lead(),
            None => !raft.is_own_copy_behind(),
        };
        let voters = raft.configuration().voters().map(|it| it.node).collect();
        Votes { voters, fit: ready.iter().copied().filter(is_fit).collect() }
    });
    GroupReport { settled: raft.settled_revision().unwrap_or(0), ready, votes }
}
