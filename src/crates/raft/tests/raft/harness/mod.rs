//! A cluster of replicas in one thread: the consensus core with a simulated disk and network.
//!
//! Nothing happens on its own. A test decides which message arrives, which write completes and which process
//! crashes. The harness performs or queues the work that the replicas request, records it in
//! [`Cluster::events`], and checks the rules of [`checks`]. A crash loses pending writes.

pub mod chaos;
pub mod checks;
pub mod describe;
pub mod member_checks;
pub mod member_faults;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use distribkv_base::ids::{Index, NodeId, Term};
use distribkv_raft::{
    Config, CopyRead, Entry, Fetch, Fragment, HardState, Installed, Membership, Message, Persist, Raft,
    ReadMode, Ready, Recovered, Role, SnapshotOffer, Standing,
};

use checks::Checks;

/// The contents of a replica's disk. A table is represented by the entries that it covers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Disk {
    pub hard_state: HardState,
    pub standing: Standing,
    pub membership: Option<Membership>,
    /// All entries. Those up to `released` are only in the table, no longer in the log.
    pub entries: Vec<Entry>,
    pub released: usize,
    pub table: Vec<Entry>,
    /// The entries after each hole, preceded by the damaged one.
    pub fragments: Vec<Vec<Entry>>,
}

impl Disk {
    /// Performs a write.
    pub fn write(&mut self, persist: &Persist) {
        self.hard_state = persist.hard_state.unwrap_or(self.hard_state);
        self.standing = persist.standing.unwrap_or(self.standing);
        self.membership = persist.membership.as_deref().cloned().or(self.membership.take());
        if let Some((index, _)) = persist.restart {
            let length = place(index.next());
            assert!(length <= self.table.len(), "the log restarts at {index}, but no table covers it");
            self.entries = self.table[..length].to_vec();
            self.released = length;
        }
        overwrite(&mut self.entries, &persist.entries);
    }

    /// Whether the log or the table has an entry.
    pub fn holds(&self, entry: &Entry) -> bool {
        let at = place(entry.index);
        let in_log = self.entries.get(at).filter(|_| at >= self.released);
        in_log == Some(entry) || self.table.get(at) == Some(entry)
    }

    /// Term and index of the last entry, in the order that votes use.
    pub fn end(&self) -> (Term, Index) {
        let of = |entry: Option<&Entry>| entry.map_or((Term(0), Index(0)), |last| (last.term, last.index));
        of(self.entries.last()).max(of(self.table.last()))
    }

    /// The index of the last entry.
    pub fn last_index(&self) -> Index {
        let length = self.entries.len().max(self.table.len());
        Index(u64::try_from(length).expect("test logs are short"))
    }

    /// The state that a restarting replica recovers.
    pub fn recovered(&self) -> Recovered {
        let log = &self.entries[self.released.min(self.entries.len())..];
        let table = self.table.last().map_or((Index(0), Term(0)), |last| (last.index, last.term));
        let outline = |entries: &Vec<Entry>| {
            Fragment::new(entries[1].index, runs(entries), entries[entries.len() - 1].index)
        };
        Recovered {
            hard_state: self.hard_state,
            standing: self.standing,
            membership: self.membership.clone(),
            table,
            terms: runs(log),
            fragments: self.fragments.iter().map(outline).collect(),
            last_index: Index(u64::try_from(self.entries.len()).expect("test logs are short")),
        }
    }
}

/// The first index and the term of each run of entries with the same term.
pub fn runs(log: &[Entry]) -> Vec<(Index, Term)> {
    let mut terms: Vec<(Index, Term)> = Vec::new();
    for entry in log {
        if terms.last().is_none_or(|last| last.1 != entry.term) {
            terms.push((entry.index, entry.term));
        }
    }
    terms
}

/// Writes entries to a log, and truncates everything after the first one's index.
pub fn overwrite(log: &mut Vec<Entry>, entries: &[Entry]) {
    if let Some(first) = entries.first() {
        let keep = place(first.index);
        assert!(keep <= log.len(), "entry {} leaves a gap after {}", first.index, log.len());
        log.truncate(keep);
        log.extend_from_slice(entries);
    }
}

/// The position of an entry in a vector of all entries.
pub fn place(index: Index) -> usize {
    usize::try_from(index.0 - 1).expect("test logs are short")
}

/// A node of the cluster.
pub struct Node {
    pub id: NodeId,
    /// `None` while the process is down.
    pub raft: Option<Raft>,
    pub disk: Disk,
    /// The pending writes.
    pub writing: VecDeque<Persist>,
    /// The log, including the pending writes.
    pub log: Vec<Entry>,
    pub applied: Index,
    /// The offered table that is not fetched yet.
    pub offer: Option<SnapshotOffer>,
    /// The pending reads, with the lowest index that the answer may have.
    pub reads: BTreeMap<u64, Index>,
    /// Whether writes complete only on command.
    pub is_manual: bool,
    told: (Role, Term, Option<NodeId>),
}

/// A cluster. Node ids start at 1.
pub struct Cluster {
    pub config: Config,
    pub nodes: BTreeMap<NodeId, Node>,
    /// The messages in flight, oldest first.
    pub wire: Vec<Message>,
    /// The connections that lose all messages.
    pub cut: BTreeSet<(NodeId, NodeId)>,
    /// The events so far, one per line.
    pub events: Vec<String>,
    pub checks: Checks,
    pub jitter: u32,
}

/// Settings with short timeouts: T of 10 ticks, a heartbeat every 2.
pub fn config(voters: u32) -> Config {
    let mut config = Config::new(NodeId(1), (1..=voters).map(NodeId).collect());
    config.election_ticks = 10;
    config.heartbeat_ticks = 2;
    config.read_mode = ReadMode::ReadIndex;
    config
}

impl Cluster {
    /// A cluster of nodes with empty disks.
    pub fn new(config: Config) -> Self {
        let mut cluster = Self {
            nodes: BTreeMap::new(),
            wire: Vec::new(),
            cut: BTreeSet::new(),
            events: Vec::new(),
            checks: Checks::new(&config.voters),
            jitter: 0,
            config,
        };
        cluster.config.voters.clone().into_iter().for_each(|id| cluster.add(id, Disk::default()));
        cluster
    }

    /// Starts a node that is no founder. Its replica id is ten times its own.
    pub fn join(&mut self, id: NodeId) {
        let standing = Standing::Forgetful { episode: u64::from(id.0) * 10, told: None };
        self.add(id, Disk { standing, ..Disk::default() });
    }

    fn add(&mut self, id: NodeId, disk: Disk) {
        let node = Node {
            id,
            raft: None,
            disk,
            writing: VecDeque::new(),
            log: Vec::new(),
            applied: Index(0),
            offer: None,
            reads: BTreeMap::new(),
            is_manual: false,
            told: (Role::Follower, Term(0), None),
        };
        self.nodes.insert(id, node);
        self.start(id);
    }

    /// The ids of all nodes.
    pub fn ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    /// Starts a node from its disk.
    pub fn start(&mut self, id: NodeId) {
        let (mut config, jitter) = (self.config.clone(), self.jitter);
        config.id = id;
        let node = self.node_mut(id);
        let recovered = node.disk.recovered();
        let raft = Raft::new(config, recovered, jitter).expect("the disk of a test is valid");
        node.told = (Role::Follower, raft.term(), None);
        node.log.clone_from(&node.disk.entries);
        if raft.last_index() == raft.log_start() {
            node.log.clone_from(&node.disk.table);
        }
        node.applied = raft.log_start();
        node.offer = None;
        node.raft = Some(raft);
        self.pump(id);
    }

    /// Stops a node. Its first `written` pending writes complete, the others are lost.
    pub fn crash(&mut self, id: NodeId, written: usize) {
        let node = self.node_mut(id);
        let writing = std::mem::take(&mut node.writing);
        for persist in writing.iter().take(written) {
            node.disk.write(persist);
        }
        node.raft = None;
        node.reads.clear();
        node.log.clone_from(&node.disk.entries);
        if node.log.len() < node.disk.table.len() {
            node.log.clone_from(&node.disk.table);
        }
        self.events.push(format!("n{id} is down"));
    }

    /// Stops a node and wipes its disk. It will restart as forgetful.
    pub fn wipe(&mut self, id: NodeId, episode: u64) {
        self.crash(id, 0);
        let standing = Standing::Forgetful { episode, told: None };
        let node = self.node_mut(id);
        node.disk = Disk { standing, ..Disk::default() };
        node.log.clear();
    }

    /// Stops a node and removes the end of its log, after `keep` entries or after the table's end, whichever
    /// is later. The node still knows the old last entry, unless it was already forgetful.
    pub fn damage(&mut self, id: NodeId, keep: usize, episode: u64) {
        self.crash(id, 0);
        let node = self.node_mut(id);
        let disk = &mut node.disk;
        let (last_term, last_index) = disk.end();
        disk.standing = disk.standing.after_damage(last_index, last_term, episode);
        let detached = disk.entries.split_off(keep.max(disk.table.len()).min(disk.entries.len()));
        disk.fragments.extend(Some(detached).filter(|entries| entries.len() > 1));
        node.log.clone_from(&disk.entries);
    }

    /// Like [`Self::damage`], but the table is lost as well, so nothing remains.
    pub fn damage_table(&mut self, id: NodeId, episode: u64) {
        self.damage(id, 0, episode);
        let node = self.node_mut(id);
        (node.disk.released, node.log) = (0, Vec::new());
        node.disk.entries.clear();
        node.disk.table.clear();
    }

    /// Creates a table of all entries that a node has applied and stored durably, and compacts its log up to
    /// an index.
    pub fn compact(&mut self, id: NodeId, index: Index) {
        let node = self.node_mut(id);
        let Some(raft) = node.raft.as_mut() else { return };
        let last = place(node.applied.min(raft.persisted_index()).next());
        if last > node.disk.table.len() {
            node.disk.table = node.log[..last].to_vec();
        }
        let index = index.min(Index(u64::try_from(last).expect("test logs are short")));
        raft.compact(index);
        node.disk.released = node.disk.released.max(place(index.next()));
        self.pump(id);
    }

    /// Installs the offered table on a node, if the offering node can provide it.
    pub fn install(&mut self, id: NodeId) {
        let Some(offer) = self.node(id).offer else { return };
        let giver = self.node(offer.from);
        let has_it = giver.disk.table.get(place(offer.index)).is_some_and(|last| last.term == offer.term);
        let is_there = giver.raft.is_some() && !self.cut.contains(&(offer.from, id)) && has_it;
        let table = giver.disk.table.clone();
        let node = self.node_mut(id);
        node.offer = None;
        let Some(raft) = node.raft.as_mut() else { return };
        let is_wanted = |last: &&Entry| is_there && raft.wants_table(last.index, last.term);
        let Some(last) = table.last().filter(is_wanted) else {
            raft.install_failed();
            self.events.push(format!("n{id} cannot have the table of n{}", offer.from));
            return self.pump(id);
        };
        let (index, term) = (last.index, last.term);
        node.disk.table.clone_from(&table);
        self.events.push(format!("n{id} has the table to {index}@{term} of n{}", offer.from));
        self.checks.on_install(id, self.node(id).applied, &table);
        self.take_table(id, &table, index, term);
        self.pump(id);
    }

    fn take_table(&mut self, id: NodeId, table: &[Entry], index: Index, term: Term) {
        let node = self.node_mut(id);
        let Some(raft) = node.raft.as_mut() else { return };
        match raft.installed(index, term) {
            Installed::Restarted => {
                node.log = table.to_vec();
                node.applied = index;
            }
            Installed::Kept => node.applied = node.applied.max(index),
            Installed::Stale => {}
        }
    }

    /// Stops a node, replaces its disk, and restarts it.
    pub fn start_with(&mut self, id: NodeId, disk: Disk) {
        let node = self.node_mut(id);
        node.writing.clear();
        node.disk = disk;
        self.start(id);
    }

    pub fn node(&self, id: NodeId) -> &Node {
        self.nodes.get(&id).expect("the node exists")
    }

    pub fn node_mut(&mut self, id: NodeId) -> &mut Node {
        self.nodes.get_mut(&id).expect("the node exists")
    }

    /// The replica of a running node.
    pub fn raft(&self, id: u32) -> &Raft {
        self.node(NodeId(id)).raft.as_ref().expect("the node runs")
    }

    /// Runs an action on a running replica, and performs the work that it requests.
    pub fn act<T>(&mut self, id: NodeId, action: impl FnOnce(&mut Raft) -> T) -> Option<T> {
        let answer = self.node_mut(id).raft.as_mut().map(action);
        self.pump(id);
        answer
    }

    pub fn tick(&mut self, id: NodeId) {
        let jitter = self.jitter;
        self.act(id, |raft| raft.tick(jitter));
    }

    pub fn propose(&mut self, id: u32, data: &str) {
        let data = Bytes::copy_from_slice(data.as_bytes());
        let answer = self.act(NodeId(id), |raft| raft.propose(data));
        if let Some(Err(error)) = answer {
            self.events.push(format!("n{id} refuses: {}", describe::propose_error(&error)));
        }
    }

    /// Requests a read. Its answer must include everything that is committed now.
    pub fn read(&mut self, id: u32, token: u64) {
        let floor = self.checks.committed_index();
        self.node_mut(NodeId(id)).reads.insert(token, floor);
        let answer = self.act(NodeId(id), |raft| raft.read(token));
        if let Some(Err(error)) = answer {
            self.node_mut(NodeId(id)).reads.remove(&token);
            self.events.push(format!("n{id} refuses: {}", describe::read_error(&error)));
        }
    }

    /// Delivers the message at a position of the wire.
    pub fn deliver(&mut self, position: usize) {
        let message = self.wire.remove(position);
        self.arrive(message);
    }

    /// Delivers a message, unless its connection is cut.
    pub fn arrive(&mut self, message: Message) {
        if self.cut.contains(&(message.from, message.to)) || !self.nodes.contains_key(&message.to) {
            self.events.push(format!("lost: {}", describe::message(&message)));
            return;
        }
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        let decoded = Message::decode(Bytes::from(bytes)).expect("an encoded message can be decoded");
        assert_eq!(decoded, message, "the codec changed a message");
        self.act(message.to, |raft| raft.step(decoded));
    }

    /// Completes the oldest pending write of a node. Returns whether there was one.
    pub fn complete_write(&mut self, id: NodeId) -> bool {
        let node = self.node_mut(id);
        let Some(persist) = node.writing.pop_front() else { return false };
        node.disk.write(&persist);
        self.events.push(format!("n{id} #{} is durable", persist.number));
        let completion = persist.completion();
        for message in persist.then_send {
            self.send(message);
        }
        self.act(id, |raft| raft.persisted(completion));
        true
    }

    /// Delivers messages and completes writes until none are left. Reports a violation if this takes too
    /// long.
    pub fn stabilize(&mut self) {
        for _ in 0..10_000 {
            if self.wire.is_empty() {
                return;
            }
            self.deliver(0);
        }
        self.checks.violation("messages are still in flight after 10000 deliveries".to_owned());
    }

    /// Cuts all connections of a node.
    pub fn isolate(&mut self, id: NodeId) {
        for other in self.ids() {
            self.cut.insert((id, other));
            self.cut.insert((other, id));
        }
    }

    fn send(&mut self, message: Message) {
        self.events.push(describe::message(&message));
        self.checks.on_send(&message, &self.nodes);
        self.wire.push(message);
    }

    /// Performs the work that a replica requests, until there is none left.
    fn pump(&mut self, id: NodeId) {
        while let Some(raft) = self.node_mut(id).raft.as_mut().filter(|raft| raft.has_ready()) {
            let ready = raft.ready();
            self.tell_role(id);
            self.carry_out(id, ready);
        }
        self.tell_role(id);
        if !self.node(id).is_manual && self.node(id).raft.is_some() {
            while self.complete_write(id) {}
        }
        self.checks.on_state(&self.nodes);
    }

    fn tell_role(&mut self, id: NodeId) {
        let Some(raft) = &self.node(id).raft else { return };
        let now @ (role, term, leader) = (raft.role(), raft.term(), raft.leader());
        let node = self.node_mut(id);
        if node.told != now {
            node.told = now;
            self.events.push(format!("n{id} {}", describe::role(role, term, leader, id)));
        }
    }

    fn carry_out(&mut self, id: NodeId, ready: Ready) {
        let Ready { messages, persist, commit, reads, reads_lost, fetch, copies, snapshots, offer } = ready;
        for message in messages {
            self.send(message);
        }
        if let Some(persist) = persist {
            self.events.push(describe::persist(id, &persist));
            self.checks.on_persist(id, &persist, &self.nodes);
            let node = self.node_mut(id);
            overwrite(&mut node.log, &persist.entries);
            node.writing.push_back(persist);
        }
        self.apply(id, commit);
        for read in reads {
            self.events.push(format!("n{id} answers read {} at {}", read.token, read.index));
            let floor = self.node_mut(id).reads.remove(&read.token);
            self.checks.on_read(id, read, floor);
        }
        for token in reads_lost {
            self.events.push(format!("n{id} gives up read {token}"));
            self.node_mut(id).reads.remove(&token);
        }
        for fetch in fetch {
            self.answer_fetch(id, fetch);
        }
        for read in copies {
            self.answer_copy(id, read);
        }
        for need in snapshots {
            self.events.push(format!("n{id} has a table to {} for n{}", need.index, need.to));
        }
        if let Some(offer) = offer {
            let SnapshotOffer { from, index, term } = offer;
            self.events.push(format!("n{id} is offered a table to {index}@{term} by n{from}"));
            self.node_mut(id).offer = Some(offer);
        }
    }

    fn apply(&mut self, id: NodeId, commit: Index) {
        let term = self.raft(id.0).term();
        while self.node(id).applied < commit {
            let node = self.node_mut(id);
            node.applied = node.applied.next();
            let index = node.applied;
            let Some(entry) = node.log.get(place(index)).cloned() else {
                return self.checks.violation(format!("n{id} commits {index} beyond its log"));
            };
            self.events.push(format!("n{id} applies {}", describe::entry(&entry)));
            self.checks.on_commit(id, term, &entry, &self.nodes);
        }
        if let Some(raft) = self.node_mut(id).raft.as_mut() {
            raft.applied(commit);
        }
    }

    fn answer_copy(&mut self, id: NodeId, read: CopyRead) {
        let node = self.node_mut(id);
        let source = read.fragment.map_or(&node.disk.entries, |at| &node.disk.fragments[at]);
        let entries =
            source.iter().filter(|entry| (read.fetch.first..=read.fetch.last).contains(&entry.index));
        if let Some(raft) = node.raft.as_mut() {
            raft.copy_read(read, entries.cloned().collect());
        }
    }

    fn answer_fetch(&mut self, id: NodeId, fetch: Fetch) {
        self.events.push(format!("n{id} reads {}..{} for n{}", fetch.first, fetch.last, fetch.to));
        let node = self.node_mut(id);
        assert!(
            place(fetch.first) >= node.disk.released,
            "n{id} reads {fetch:?}, but these entries are compacted"
        );
        let mut bytes = 0;
        let mut entries = Vec::new();
        for entry in &node.log[place(fetch.first)..=place(fetch.last)] {
            bytes += entry.cost_bytes();
            if !entries.is_empty() && bytes > fetch.bytes_max {
                break;
            }
            entries.push(entry.clone());
        }
        if let Some(raft) = node.raft.as_mut() {
            raft.fetched(fetch.to, entries);
        }
    }
}
