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

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use distribkv_base::ids::{Index, NodeId, Term};
use distribkv_raft::{
    Ballot, Body, Campaign, Config, Entry, HardState, Message, Persist, QuorumStatus, Raft, Recovered, Role,
    Standing,
};
use stateright::{Checker, HasDiscoveries, Model, Property};

const NODES: u32 = 3;
const CAMPAIGNS_MAX: u32 = 2;

/// A replica: its process, its disk, and its pending writes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Node {
    raft: Raft,
    hard_state: HardState,
    standing: Standing,
    disk: Vec<Entry>,
    writing: Vec<Persist>,
    log: Vec<Entry>,
}

/// The state of the cluster, and the history that the properties need.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Cluster {
    nodes: Vec<Arc<Node>>,
    wire: BTreeSet<Message>,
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
    Propose(NodeId),
    Deliver(Message),
    CompleteWrite(NodeId),
    Crash(NodeId),
    Wipe(NodeId),
}

/// The limits of the search.
struct Bounds {
    config: Config,
    proposals_max: u32,
    crashes_max: u32,
    /// The nodes that may be wiped. Only one of them is wiped in each run.
    wipes: &'static [NodeId],
}

fn bounds(proposals_max: u32, crashes_max: u32) -> Bounds {
    let config = Config::new(NodeId(1), (1..=NODES).map(NodeId).collect());
    Bounds { config, proposals_max, crashes_max, wipes: &[] }
}

fn bounds_with_wipe(wipes: &'static [NodeId]) -> Bounds {
    Bounds { wipes, ..bounds(0, 0) }
}

impl Bounds {
    fn start(&self, id: NodeId, hard_state: HardState, standing: Standing, disk: Vec<Entry>) -> Node {
        let mut config = self.config.clone();
        config.id = id;
        let mut terms: Vec<(Index, Term)> = Vec::new();
        for entry in &disk {
            if terms.last().is_none_or(|last| last.1 != entry.term) {
                terms.push((entry.index, entry.term));
            }
        }
        let last_index = disk.last().map_or(Index(0), |entry| entry.index);
        let recovered = Recovered { hard_state, standing, terms, last_index, ..Recovered::default() };
        let raft = Raft::new(config, recovered, 0).expect("the written state is valid");
        Node { raft, hard_state, standing, log: disk.clone(), disk, writing: Vec::new() }
    }
}

fn at(id: NodeId) -> usize {
    usize::try_from(id.0 - 1).expect("ids are small")
}

fn overwrite(log: &mut Vec<Entry>, entries: &[Entry]) {
    if let Some(first) = entries.first() {
        log.truncate(usize::try_from(first.index.0 - 1).expect("logs are short"));
        log.extend_from_slice(entries);
    }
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
                Body::Vote { cause, .. } => *cause = Campaign::Transfer,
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
            let holds =
                |node: &&Arc<Node>| node.disk.get(index) == Some(entry) || node.standing != Standing::Whole;
            let count = self.nodes.iter().filter(holds).count();
            if count <= self.nodes.len() / 2 {
                self.broken = Some("committed entries are on a quorum");
            }
            self.committed.push((entry.clone(), node.raft.term()));
        }
    }

    /// Removes messages that are older than the durable term of their receiver: their only effect would be
    /// that the sender learns this term. Also removes term requests and replies that are no longer needed.
    fn remove_obsolete_messages(&mut self) {
        let nodes = &self.nodes;
        let is_untold = |id| matches!(nodes[at(id)].standing, Standing::Forgetful { told: None, .. });
        self.wire.retain(|message| {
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
        self.nodes[at(id)] = Arc::new(bounds.start(id, HardState::default(), standing, Vec::new()));
        self.act(id, |_| {});
    }

    fn logs_match(&self) -> bool {
        let pair_matches = |one: &Node, other: &Node| {
            let shared = one.log.len().min(other.log.len());
            let same = (0..shared).rev().find(|&index| one.log[index].term == other.log[index].term);
            same.is_none_or(|same| one.log[..=same] == other.log[..=same])
        };
        let pairs = [(0, 1), (0, 2), (1, 2)];
        pairs.iter().all(|&(one, other)| pair_matches(&self.nodes[one], &self.nodes[other]))
    }
}

impl Model for Bounds {
    type State = Cluster;
    type Action = Action;

    fn init_states(&self) -> Vec<Cluster> {
        let start =
            |id| Arc::new(self.start(NodeId(id), HardState::default(), Standing::default(), Vec::new()));
        vec![Cluster {
            nodes: (1..=NODES).map(start).collect(),
            wire: BTreeSet::new(),
            campaigns: 0,
            proposals: 0,
            crashes: 0,
            wiped: None,
            leaders: Vec::new(),
            committed: Vec::new(),
            broken: None,
        }]
    }

    fn actions(&self, state: &Cluster, actions: &mut Vec<Action>) {
        actions.extend(state.wire.iter().cloned().map(Action::Deliver));
        let candidates = if state.campaigns == 0 { 1..=1 } else { 1..=2 };
        for id in candidates.map(NodeId) {
            let raft = &state.nodes[at(id)].raft;
            let may_campaign = raft.role() != Role::Leader && raft.standing() == Standing::Whole;
            if state.campaigns < CAMPAIGNS_MAX && may_campaign {
                actions.push(Action::Campaign(id));
            }
        }
        for (id, node) in (1..).map(NodeId).zip(&state.nodes) {
            if !node.writing.is_empty() {
                actions.push(Action::CompleteWrite(id));
            }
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
        match action {
            Action::Campaign(id) => {
                next.campaigns += 1;
                next.act(id, |node| {
                    node.raft.campaign();
                    let from = NodeId(id.0 % NODES + 1);
                    let asked = node.raft.term();
                    let body = Body::PreVoteReply { asked, ballot: Ballot::Granted };
                    node.raft.step(Message { from, to: id, term: asked, voice: QuorumStatus::Whole, body });
                });
            }
            Action::Propose(id) => {
                next.proposals += 1;
                next.act(id, |node| _ = node.raft.propose(Bytes::from_static(b"x")));
            }
            Action::Deliver(message) => {
                next.wire.remove(&message);
                next.act(message.to, |node| node.raft.step(message));
            }
            Action::CompleteWrite(id) => {
                next.complete_write(id);
                next.remove_obsolete_messages();
            }
            Action::Crash(id) => {
                next.crashes += 1;
                let node = &last.nodes[at(id)];
                next.nodes[at(id)] =
                    Arc::new(self.start(id, node.hard_state, node.standing, node.disk.clone()));
                next.act(id, |_| {});
            }
            Action::Wipe(id) => next.wipe(self, id),
        }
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
