//! Model checking of the consensus core: every order in which the messages of a small cluster can arrive,
//! writes complete, a process crashes and a disk loses its data. The checker runs the real code, not a
//! separate model of it.
//!
//! The cluster has three replicas, two terms, a proposal, a crash and a wipe. Every message may be delayed
//! forever, and so be lost. Writes complete in order, at any time, and a crash loses pending writes. To keep
//! time out of the model, two rules are relaxed: pre-votes are always granted, and voters never reject a
//! candidate because of a working leader. Safety does not depend on either rule.
//!
//! By symmetry of the node ids, node 1 campaigns first, and the second campaign is by node 1 or 2.
//! [`members`] has searches with four replicas whose members change.

mod members;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use distribkv_base::ids::{Index, NodeId, Term};
use distribkv_raft::{
    Ballot, Body, Campaign, Config, Entry, Envelope, HardState, Member, Membership, Message, Persist, Raft,
    Recovered, Role, Standing, Target,
};
use stateright::{Checker, HasDiscoveries, Model, Property};

use crate::harness::{overwrite, runs};

const CAMPAIGNS_MAX: u32 = 2;

/// A replica: its process, its disk, and its pending writes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Node {
    raft: Raft,
    hard_state: HardState,
    standing: Standing,
    membership: Option<Membership>,
    disk: Vec<Entry>,
    writing: Vec<Persist>,
    log: Vec<Entry>,
}

/// The state of the cluster, and the history that the properties need.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Cluster {
    nodes: Vec<Arc<Node>>,
    wire: BTreeSet<Message>,
    /// The number of actions of the plan that were taken.
    planned: usize,
    campaigns: u32,
    proposals: u32,
    crashes: u32,
    wiped: Option<NodeId>,
    /// The leader of each term.
    leaders: Vec<(Term, NodeId)>,
    /// Every committed entry, with the term of the first replica that knew it as committed.
    committed: Vec<(Entry, Term)>,
    broken: Option<&'static str>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Action {
    Campaign(NodeId),
    /// A leader takes one step towards a target.
    Change(NodeId, Target),
    Propose(NodeId),
    Deliver(Message),
    CompleteWrite(NodeId),
    Crash(NodeId),
    Wipe(NodeId),
}

/// The limits of the search.
struct Bounds {
    config: Config,
    /// The founders, and the nodes that join.
    nodes: u32,
    /// If set, the search begins when node 1 leads and has reached it.
    first_target: Option<Target>,
    /// If not empty, the only campaigns, changes, proposals and faults, in this order.
    plan: Vec<Action>,
    /// The nodes whose writes are durable at once.
    fast_disks: &'static [u32],
    proposals_max: u32,
    crashes_max: u32,
    /// The nodes that may be wiped. Only one of them is wiped in each run.
    wipes: &'static [NodeId],
}

fn bounds(proposals_max: u32, crashes_max: u32) -> Bounds {
    Bounds {
        config: Config::new(NodeId(1), (1..=3).map(NodeId).collect()),
        nodes: 3,
        first_target: None,
        plan: Vec::new(),
        fast_disks: &[],
        proposals_max,
        crashes_max,
        wipes: &[],
    }
}

fn bounds_with_wipe(wipes: &'static [NodeId]) -> Bounds {
    Bounds { wipes, ..bounds(0, 0) }
}

impl Bounds {
    /// Starts a node with an empty disk.
    fn start(&self, id: NodeId, standing: Standing) -> Node {
        let raft = self.raft_of(id, Recovered { standing, ..Recovered::default() });
        let (hard_state, disk, log) = <_>::default();
        Node { raft, hard_state, standing, membership: None, disk, log, writing: Vec::new() }
    }

    fn restart(&self, node: &Node) -> Node {
        let Node { hard_state, standing, membership, disk, .. } = node.clone();
        let last_index = disk.last().map_or(Index(0), |entry| entry.index);
        let recovered = Recovered {
            hard_state,
            standing,
            membership,
            terms: runs(&disk),
            last_index,
            ..Recovered::default()
        };
        Node { raft: self.raft_of(node.raft.id(), recovered), log: disk, writing: Vec::new(), ..node.clone() }
    }

    fn raft_of(&self, id: NodeId, recovered: Recovered) -> Raft {
        Raft::new(Config { id, ..self.config.clone() }, recovered, 0).expect("the written state is valid")
    }
}

fn at(id: NodeId) -> usize {
    usize::try_from(id.0 - 1).expect("ids are small")
}

impl Cluster {
    /// Runs an action on a replica, and then performs the work that it requests.
    fn act(&mut self, id: NodeId, action: impl FnOnce(&mut Node)) {
        let mut node = Node::clone(&self.nodes[at(id)]);
        action(&mut node);
        while node.raft.has_ready() {
            let ready = node.raft.ready();
            self.send(ready.messages);
            if let Some(persist) = ready.persist {
                overwrite(&mut node.log, &persist.entries);
                node.writing.push(persist);
            }
            node.raft.applied(ready.commit);
        }
        self.note_leader(&node);
        self.nodes[at(id)] = Arc::new(node);
        self.note_commit(id);
    }

    /// Sends messages. Drops pre-votes and marks all votes as transfers, as explained at the top of this
    /// file.
    fn send(&mut self, messages: Vec<Message>) {
        for mut message in messages {
            match &mut message.body {
                Body::PreVote { .. } | Body::PreVoteReply { .. } => continue,
                // They can only end a candidacy or a leadership early. The searches with changes have no room
                // for them.
                Body::VoteReply { ballot: Ballot::Refused } | Body::Outdated
                    if message.envelope.stamp.version > 0 =>
                {
                    continue;
                }
                Body::Vote { cause, .. } => *cause = Campaign::Transfer,
                // Its sender does not matter, so all offers of one configuration become one.
                Body::Configuration(offered) => {
                    let stamp = offered.stamp;
                    (message.from, message.term) = (NodeId(message.to.0 % 4 + 1), stamp.term);
                    message.envelope = Envelope { stamp, ..Envelope::default() };
                }
                Body::VoteReply { .. }
                | Body::Append { .. }
                | Body::AppendReply { .. }
                | Body::Heartbeat { .. }
                | Body::HeartbeatReply { .. }
                | Body::TimeoutNow
                | Body::Outdated
                | Body::Snapshot { .. }
                | Body::EntriesAsk { .. }
                | Body::EntriesReply(_)
                | Body::TermAsk { .. }
                | Body::Replaced { .. }
                | Body::TermTold { .. } => {}
            }
            self.wire.insert(message);
        }
    }

    fn complete_write(&mut self, id: NodeId) {
        let mut messages = Vec::new();
        self.act(id, |node| {
            let persist = node.writing.remove(0);
            node.hard_state = persist.hard_state.unwrap_or(node.hard_state);
            node.standing = persist.standing.unwrap_or(node.standing);
            node.membership = persist.membership.as_deref().cloned().or(node.membership.take());
            overwrite(&mut node.disk, &persist.entries);
            let completion = persist.completion();
            messages = persist.then_send;
            node.raft.persisted(completion);
        });
        self.send(messages);
    }

    /// Checks election safety and, for a new leader, leader completeness.
    fn note_leader(&mut self, node: &Node) {
        let (id, term) = (node.raft.id(), node.raft.term());
        if node.raft.role() != Role::Leader || self.leaders.contains(&(term, id)) {
            return;
        }
        if self.leaders.iter().any(|leader| leader.0 == term) {
            self.broken = Some("election safety");
        }
        let lacks = |(place, (entry, known_in)): (usize, &(Entry, Term))| {
            *known_in <= term && node.log.get(place) != Some(entry)
        };
        if self.committed.iter().enumerate().any(lacks) {
            self.broken = Some("leader completeness");
        }
        self.leaders.push((term, id));
        self.leaders.sort_unstable();
    }

    /// Checks state machine safety, and that a quorum of disks holds each committed entry.
    fn note_commit(&mut self, id: NodeId) {
        let node = Arc::clone(&self.nodes[at(id)]);
        let commit = usize::try_from(node.raft.commit().0).expect("logs are short");
        let shared = commit.min(self.committed.len());
        let differs = |(entry, (committed, _)): (&Entry, &(Entry, Term))| entry != committed;
        if node.log.len() < commit || node.log[..shared].iter().zip(&self.committed).any(differs) {
            self.broken = Some("state machine safety");
            return;
        }
        for index in shared..commit {
            let entry = &node.log[index];
            // An acknowledgement that was sent before the loss still counts.
            let holds = |voter: &Member| {
                let Node { disk, standing, raft, .. } = &*self.nodes[at(voter.node)];
                let is_lost = *standing != Standing::Whole || raft.membership().replica != voter.replica;
                disk.get(index) == Some(entry) || is_lost
            };
            let configuration = &node.raft.membership().configuration;
            if configuration.voters().filter(holds).count() < configuration.quorum() {
                self.broken = Some("committed entries are on a quorum");
            }
            self.committed.push((entry.clone(), node.raft.term()));
        }
    }

    /// Removes messages that are older than the durable term of their receiver: their only effect would be
    /// that the sender learns this term. Also removes requests and replies that nobody needs any more.
    fn remove_obsolete_messages(&mut self) {
        let nodes = &self.nodes;
        let is_untold = |id| matches!(nodes[at(id)].standing, Standing::Forgetful { told: None, .. });
        self.wire.retain(|message| {
            if let Body::Configuration(offered) = &message.body {
                let stored = nodes[at(message.to)].membership.as_ref();
                return stored.is_none_or(|stored| stored.configuration.stamp < offered.stamp);
            }
            if matches!(message.body, Body::TermAsk { .. }) {
                return is_untold(message.from);
            }
            let is_told = matches!(message.body, Body::TermTold { .. });
            let is_over = message.term < nodes[at(message.to)].hard_state.term;
            if is_told { is_untold(message.to) } else { !is_over }
        });
    }

    /// Wipes a node's disk and restarts the node immediately.
    fn wipe(&mut self, bounds: &Bounds, id: NodeId) {
        self.wiped = Some(id);
        let standing = Standing::Forgetful { episode: 77, told: None };
        self.nodes[at(id)] = Arc::new(bounds.start(id, standing));
        self.act(id, |node| bounds.first_target.iter().for_each(|_| node.raft.activate()));
    }

    /// Starts an election, as if all pre-votes were granted.
    fn campaign(&mut self, id: NodeId) {
        self.act(id, |Node { raft, .. }| {
            raft.campaign();
            let (Membership { replica, configuration }, asked) = (raft.membership().clone(), raft.term());
            for voter in configuration.voters() {
                let envelope = Envelope { from: voter.replica, to: replica, stamp: configuration.stamp };
                let (voice, body) = (<_>::default(), Body::PreVoteReply { asked, ballot: Ballot::Granted });
                raft.step(Message { from: voter.node, to: id, term: asked, voice, envelope, body });
            }
        });
    }

    /// Completes all writes of the nodes that `is_chosen` selects.
    fn complete_writes(&mut self, is_chosen: impl Fn(NodeId) -> bool) {
        for id in (1..).map(NodeId).take(self.nodes.len()).filter(|id| is_chosen(*id)) {
            while !self.nodes[at(id)].writing.is_empty() {
                self.complete_write(id);
            }
        }
    }

    /// Completes the writes to fast disks, and delivers all replies.
    fn take_prompt_steps(&mut self, fast_disks: &[u32]) {
        let is_reply = |message: &&Message| {
            matches!(message.body, Body::VoteReply { .. } | Body::AppendReply { .. } | Body::Replaced { .. })
        };
        self.complete_writes(|id| fast_disks.contains(&id.0));
        while let Some(reply) = self.wire.iter().find(is_reply).cloned() {
            self.wire.remove(&reply);
            self.act(reply.to, |node| node.raft.step(reply));
            self.complete_writes(|id| fast_disks.contains(&id.0));
        }
    }

    /// Lets node 1 lead and reach a target, without any fault.
    fn reach(&mut self, target: &Target) {
        self.campaign(NodeId(1));
        for id in (1..=self.nodes.len() as u32).map(NodeId).cycle().take(40) {
            self.act(id, |node| node.raft.set_target(target.clone()));
            self.complete_writes(|_| true);
            while let Some(message) = self.wire.pop_first() {
                self.act(message.to, |node| node.raft.step(message));
                self.complete_writes(|_| true);
            }
        }
        assert_eq!(self.nodes[0].raft.settled_revision(), Some(target.revision));
    }

    fn logs_match(&self) -> bool {
        let pair_matches = |one: &Node, other: &Node| {
            let shared = one.log.len().min(other.log.len());
            let same = (0..shared).rev().find(|&index| one.log[index].term == other.log[index].term);
            same.is_none_or(|same| one.log[..=same] == other.log[..=same])
        };
        let mut pairs = (0..self.nodes.len()).flat_map(|one| (0..one).map(move |other| (one, other)));
        pairs.all(|(one, other)| pair_matches(&self.nodes[one], &self.nodes[other]))
    }
}

impl Model for Bounds {
    type State = Cluster;
    type Action = Action;

    fn init_states(&self) -> Vec<Cluster> {
        let start = |id| {
            let is_founder = self.config.voters.contains(&id);
            let joining = Standing::Forgetful { episode: u64::from(id.0), told: None };
            Arc::new(self.start(id, if is_founder { Standing::Whole } else { joining }))
        };
        let mut cluster = Cluster {
            nodes: (1..=self.nodes).map(NodeId).map(start).collect(),
            planned: 0,
            wire: BTreeSet::new(),
            campaigns: 0,
            proposals: 0,
            crashes: 0,
            wiped: None,
            leaders: Vec::new(),
            committed: Vec::new(),
            broken: None,
        };
        self.first_target.iter().for_each(|target| cluster.reach(target));
        vec![cluster]
    }

    fn actions(&self, state: &Cluster, actions: &mut Vec<Action>) {
        actions.extend(state.wire.iter().cloned().map(Action::Deliver));
        let writing = (1..).map(NodeId).zip(&state.nodes).filter(|(_, node)| !node.writing.is_empty());
        actions.extend(writing.map(|(id, _)| Action::CompleteWrite(id)));
        if !self.plan.is_empty() {
            return actions.extend(self.plan.get(state.planned).cloned());
        }
        let candidates = if state.campaigns == 0 { 1..=1 } else { 1..=2 };
        for id in candidates.map(NodeId) {
            let raft = &state.nodes[at(id)].raft;
            let may_campaign = raft.role() != Role::Leader && raft.standing() == Standing::Whole;
            if state.campaigns < CAMPAIGNS_MAX && may_campaign {
                actions.push(Action::Campaign(id));
            }
        }
        for (id, node) in (1..).map(NodeId).zip(&state.nodes) {
            if node.raft.role() == Role::Leader && state.proposals < self.proposals_max {
                actions.push(Action::Propose(id));
            }
            if state.crashes < self.crashes_max && state.campaigns > 0 {
                actions.push(Action::Crash(id));
            }
            if self.wipes.contains(&id) && state.wiped.is_none() && state.campaigns > 0 {
                actions.push(Action::Wipe(id));
            }
        }
    }

    fn next_state(&self, last: &Cluster, action: Action) -> Option<Cluster> {
        let mut next = last.clone();
        let is_planned = self.plan.get(last.planned) == Some(&action);
        next.planned += usize::from(is_planned);
        let writer = match action {
            Action::Campaign(id) | Action::Change(id, _) | Action::Propose(id) if is_planned => Some(at(id)),
            _ => None,
        };
        match action {
            Action::Campaign(id) => {
                next.campaigns += 1;
                next.campaign(id);
            }
            Action::Change(id, target) => next.act(id, |node| node.raft.set_target(target)),
            Action::Propose(id) => {
                next.proposals += 1;
                next.act(id, |node| _ = node.raft.propose(Bytes::from_static(b"x")));
            }
            Action::Deliver(message) => {
                next.wire.remove(&message);
                next.act(message.to, |node| node.raft.step(message));
            }
            Action::CompleteWrite(id) => next.complete_write(id),
            Action::Crash(id) => {
                next.crashes += 1;
                next.nodes[at(id)] = Arc::new(self.restart(&last.nodes[at(id)]));
                next.act(id, |_| {});
            }
            Action::Wipe(id) => next.wipe(self, id),
        }
        // A planned action waits until the replica accepts it.
        if writer.is_some_and(|at| next.nodes[at].writing.len() == last.nodes[at].writing.len()) {
            return None;
        }
        if self.first_target.is_some() {
            next.take_prompt_steps(self.fast_disks);
        }
        next.remove_obsolete_messages();
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("no rule is broken", |_, state: &Cluster| state.broken.is_none()),
            Property::always("log matching", |_, state: &Cluster| state.logs_match()),
            Property::sometimes("a second leader commits", |_, state: &Cluster| {
                state.committed.last().is_some_and(|(entry, _)| entry.term == Term(2))
            }),
            Property::sometimes("an entry is overwritten", |_, state: &Cluster| {
                let overwritten =
                    |node: &Arc<Node>| node.log.iter().zip(&node.disk).any(|(log, disk)| log != disk);
                state.nodes.iter().any(overwritten)
            }),
            Property::sometimes("the plan is completed", |bounds: &Self, state: &Cluster| {
                state.planned > 0 && state.planned == bounds.plan.len()
            }),
            Property::sometimes("wiped node becomes whole", |_, state: &Cluster| {
                state.wiped.is_some_and(|id| {
                    let node = &state.nodes[at(id)];
                    node.standing == Standing::Whole && node.raft.commit() > Index(0)
                })
            }),
        ]
    }
}

/// Searches all reachable states, up to the first violation. Returns the names of all violated `always`
/// properties and of all reached `sometimes` properties.
fn check(bounds: Bounds) -> Vec<&'static str> {
    let (proposals, crashes, wipes) = (bounds.proposals_max, bounds.crashes_max, bounds.wipes);
    let checker = bounds.checker().threads(2).finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let states = checker.unique_state_count();
    println!("{proposals} proposals, {crashes} crashes, wipes of {wipes:?}: {states} states");
    let mut found: Vec<_> = checker.discoveries().into_keys().collect();
    found.sort_unstable();
    found
}

/// States that a sufficiently large search must reach. They show that the model is not trivial.
const SEEN: [&str; 2] = ["a second leader commits", "an entry is overwritten"];
const SEEN_WITH_WIPE: [&str; 3] =
    ["a second leader commits", "an entry is overwritten", "wiped node becomes whole"];

#[test]
fn every_order_of_two_elections_and_a_crash_is_safe() {
    assert_eq!(check(bounds(0, 1)), SEEN);
}

#[test]
fn every_order_of_two_elections_and_a_proposal_is_safe() {
    assert_eq!(check(bounds(1, 0)), SEEN);
}

#[test]
#[ignore = "three minutes on two cores, some gigabytes"]
fn every_order_of_two_elections_a_proposal_and_a_crash_is_safe() {
    assert_eq!(check(bounds(1, 1)), SEEN);
}

#[test]
fn every_order_of_two_elections_and_a_voters_wipe_is_safe() {
    assert_eq!(check(bounds_with_wipe(&[NodeId(3)])), SEEN_WITH_WIPE);
}

#[test]
#[ignore = "two minutes on two cores, some gigabytes"]
fn every_order_of_two_elections_and_any_wipe_is_safe() {
    assert_eq!(check(bounds_with_wipe(&[NodeId(1), NodeId(2), NodeId(3)])), SEEN_WITH_WIPE);
}

/// The same searches find deliberate faults, so the checks can fail.
#[cfg(debug_assertions)]
#[test]
fn deliberate_faults_are_detected() {
    use distribkv_base::planted::{Planted, PlantedBug};
    for bug in [
        PlantedBug::OwnCopyCountedEarly,
        PlantedBug::AcknowledgeBeforeWrite,
        PlantedBug::VoteNotDurable,
        PlantedBug::VoteIgnoresLog,
    ] {
        let mut bounds = bounds(0, 1);
        bounds.config.planted = Planted::bug(bug);
        assert!(check(bounds).contains(&"no rule is broken"), "{bug:?} is not detected");
    }
    let mut bounds = bounds_with_wipe(&[NodeId(3)]);
    bounds.config.planted = Planted::bug(PlantedBug::WipedVotesInForgottenTerm);
    assert!(check(bounds).contains(&"no rule is broken"), "a second vote in a term is not found");
}
