//! The safety rules of Raft, with their names in the Raft paper if they have one.

use std::collections::BTreeMap;

use distribkv_base::ids::{Index, NodeId, Term};
use distribkv_raft::{
    AppendOutcome, Ballot, Body, Configuration, Entry, Member, Message, QuorumStatus, ReadState, Role, Stamp,
    Standing,
};

use super::{Node, describe, place};

/// The state that the rules need, and the violations.
pub struct Checks {
    /// Every configuration that was issued, and version 0.
    pub(super) configurations: BTreeMap<Stamp, Configuration>,
    /// The leader of each term.
    leaders: BTreeMap<Term, NodeId>,
    /// Every committed entry, with the term of the first replica that knew it as committed.
    committed: BTreeMap<Index, (Entry, Term)>,
    pub violations: Vec<String>,
}

impl Checks {
    pub fn new(founders: &[NodeId]) -> Self {
        let configurations = [(Stamp::default(), Configuration::founding(founders))].into();
        Self { configurations, leaders: BTreeMap::new(), committed: BTreeMap::new(), violations: Vec::new() }
    }

    pub fn violation(&mut self, what: String) {
        self.violations.push(what);
    }

    /// The highest commit index of all replicas.
    pub fn committed_index(&self) -> Index {
        self.committed.last_key_value().map_or(Index(0), |(&index, _)| index)
    }

    /// All committed entries.
    pub fn committed(&self) -> impl Iterator<Item = &Entry> {
        self.committed.values().map(|(entry, _)| entry)
    }

    /// A vote or an acknowledgement must be durable before it is sent.
    pub fn on_send(&mut self, message: &Message, nodes: &BTreeMap<NodeId, Node>) {
        let (from, Some(to)) = (&nodes[&message.from], nodes.get(&message.to)) else { return };
        let durable = from.disk.hard_state;
        let has_term = durable.term >= message.term;
        let last = from.disk.last_index();
        let is_kept = match message.body {
            Body::VoteReply { ballot: Ballot::Granted } => {
                durable.term > message.term || (has_term && durable.vote == Some(message.to))
            }
            Body::Vote { .. } => has_term,
            Body::AppendReply { outcome: AppendOutcome::Accepted { matched }, .. } => {
                has_term && last >= matched
            }
            Body::HeartbeatReply { durable: matched, .. } => matched.0 == 0 || (has_term && last >= matched),
            Body::PreVote { .. }
            | Body::PreVoteReply { .. }
            | Body::VoteReply { ballot: Ballot::Refused }
            | Body::Append { .. }
            | Body::AppendReply { outcome: AppendOutcome::Rejected { .. }, .. }
            | Body::Heartbeat { .. }
            | Body::EntriesAsk { .. }
            | Body::EntriesReply(_)
            | Body::TermAsk { .. }
            | Body::TermTold { .. }
            | Body::Configuration(_)
            | Body::Replaced { .. }
            | Body::Outdated => true,
            Body::Snapshot { index, term } => {
                from.disk.table.get(place(index)).is_some_and(|last| last.term == term)
            }
            Body::TimeoutNow => {
                let is_whole =
                    to.disk.standing == Standing::Whole && to.disk.replica() == message.envelope.to;
                !is_whole || place(to.disk.last_index().next()) >= from.log.len()
            }
        };
        if !is_kept {
            self.violation(format!("sent before it is durable: {}", describe::message(message)));
        }
        self.check_envelope(message, from, to);
        let founders = self.configurations[&Stamp::default()].members.len();
        self.check_quorum_status(message, from.disk.standing, founders);
    }

    /// A recovering replica must not claim to be whole. Before its peers have reported their terms, a
    /// forgetful replica may only ask for them and serve copies.
    fn check_quorum_status(&mut self, message: &Message, standing: Standing, voters: usize) {
        let is_ask =
            matches!(message.body, Body::TermAsk { .. } | Body::EntriesAsk { .. } | Body::EntriesReply(_));
        let is_honest = match standing {
            Standing::Whole => true,
            Standing::Damaged { .. } => message.voice != QuorumStatus::Whole,
            Standing::Forgetful { told: Some(told), .. } => {
                !message.voice.counts() || (voters == 2 && message.term.next() > told)
            }
            Standing::Forgetful { told: None, .. } => is_ask,
        };
        if !is_honest {
            let what = describe::message(message);
            self.violation(format!("{standing:?} replica sends {what}"));
        }
    }

    /// A table contains only committed entries, and never reverts applied ones.
    pub fn on_install(&mut self, id: NodeId, applied: Index, table: &[Entry]) {
        let differs = |entry: &&Entry| self.committed.get(&entry.index).map(|known| &known.0) != Some(*entry);
        if let Some(entry) = table.iter().find(differs) {
            let what = describe::entry(entry);
            self.violation(format!("n{id} installs a table with uncommitted entry {what}"));
        }
        if place(applied.next()) > table.len() {
            self.violation(format!(
                "n{id} has applied {applied}, but installs a table up to {}",
                table.len()
            ));
        }
    }

    /// State machine safety, and the durability of committed entries on a quorum.
    pub fn on_commit(&mut self, id: NodeId, term: Term, entry: &Entry, nodes: &BTreeMap<NodeId, Node>) {
        if let Some((before, _)) = self.committed.get(&entry.index) {
            if before != entry {
                let (was, is) = (describe::entry(before), describe::entry(entry));
                self.violation(format!("state machine safety: n{id} applies {is}, another node {was}"));
            }
            return;
        }
        // An acknowledgement that was sent before a loss of data still counts.
        let configuration = self.configuration_of(&nodes[&id].disk);
        let holds = |voter: &Member| {
            let disk = nodes.get(&voter.node).map(|node| &node.disk);
            disk.is_some_and(|it| {
                it.holds(entry) || it.standing != Standing::Whole || it.replica() != voter.replica
            })
        };
        let count = configuration.voters().filter(holds).count();
        if count < configuration.quorum() {
            let what = describe::entry(entry);
            self.violation(format!("n{id} commits {what}, but only {count} disks hold it"));
        }
        self.committed.insert(entry.index, (entry.clone(), term));
    }

    /// A read includes everything that was committed when it was requested.
    pub fn on_read(&mut self, id: NodeId, read: ReadState, floor: Option<Index>) {
        match floor {
            Some(floor) if read.index >= floor => {}
            Some(floor) => {
                let index = read.index;
                self.violation(format!(
                    "stale read: n{id} answers at {index}, but {floor} was committed before"
                ));
            }
            None => self.violation(format!("n{id} answers read {}, which was not requested", read.token)),
        }
    }

    /// The invariants of the whole cluster.
    pub fn on_state(&mut self, nodes: &BTreeMap<NodeId, Node>) {
        self.check_candidates(nodes);
        for node in nodes.values() {
            self.check_leader(node);
            self.check_persisted(node);
            for other in nodes.range(node.id.next()..).map(|(_, other)| other) {
                self.check_log_matching(node, other);
            }
        }
    }

    /// Election safety and leader completeness.
    fn check_leader(&mut self, node: &Node) {
        let Some(raft) = node.raft.as_ref().filter(|raft| raft.role() == Role::Leader) else { return };
        let (id, term) = (node.id, raft.term());
        let first = *self.leaders.entry(term).or_insert(id);
        if first != id {
            self.violation(format!("election safety: n{first} and n{id} lead in term {term}"));
        }
        for (index, (entry, known_in)) in &self.committed {
            if *known_in <= term && node.log.get(place(*index)) != Some(entry) {
                let what = describe::entry(entry);
                self.violations.push(format!("leader completeness: n{id} leads term {term} without {what}"));
                return;
            }
        }
    }

    /// A replica's durable entries are on its disk and match its current log.
    fn check_persisted(&mut self, node: &Node) {
        let Some(raft) = &node.raft else { return };
        let upto = place(raft.persisted_index().next());
        let start = place(raft.log_start().next());
        let is_there = node.log.iter().take(upto).all(|entry| node.disk.holds(entry));
        let in_log = (1..).zip(&node.log).skip(start).take(upto.saturating_sub(start));
        let differs = |(index, entry): (u64, &Entry)| raft.term_at(Index(index)) != Some(entry.term);
        if node.log.len() < upto || !is_there || in_log.into_iter().any(differs) {
            self.violation(format!(
                "n{} reports {upto} durable entries that its disk does not hold",
                node.id
            ));
        }
    }

    /// Log matching: if two logs have an entry with the same index and term, they are equal up to it.
    fn check_log_matching(&mut self, one: &Node, other: &Node) {
        let shared = one.log.len().min(other.log.len());
        let same = (0..shared).rev().find(|&at| one.log[at].term == other.log[at].term);
        if let Some(same) = same
            && one.log[..=same] != other.log[..=same]
        {
            let (one, other) = (one.id, other.id);
            self.violation(format!("log matching: n{one} and n{other} differ below {}", same + 1));
        }
    }
}
