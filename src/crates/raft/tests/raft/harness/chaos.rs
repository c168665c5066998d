//! Random runs. The network loses, duplicates and reorders messages, disks are slow, crashes lose pending
//! writes, connections fail, tables replace logs, and disks lose data. In the quiet phase at the end, the
//! cluster must make progress and every replica must become whole.
//!
//! A seed determines the whole run. The rules of [`super::checks`] are checked after every step. The loss of
//! data is limited ([`Chaos::may_lose`]), because no cluster could recover beyond that.

use distribkv_base::ids::{Index, NodeId, Term};
use distribkv_raft::{Config, ReadMode, Role, SnapshotOutcome, Standing, Target, Willingness};

use super::{Cluster, Disk, config};

/// In runs from this seed on, replicas without a leader also copy entries from each other.
pub const COPYING_SEEDS_FROM: u64 = 1 << 32;
/// In runs from this seed on, the members change as well; see [`super::member_faults`].
pub const MEMBER_SEEDS_FROM: u64 = 2 << 32;

/// A seeded random number generator (splitmix64).
#[derive(Clone)]
pub struct Chance(u64);

impl Chance {
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// A random number below a limit.
    pub fn below(&mut self, limit: usize) -> usize {
        usize::try_from(self.next() % u64::try_from(limit).expect("small")).expect("small")
    }
}

/// The settings for a seed: the sizes of the cluster, the windows and the caches vary.
pub fn config_of(seed: u64) -> Config {
    let mut chance = Chance::new(seed ^ 0x00c0_ffee);
    let mut config = config([3, 3, 5, 3, 1, 2, 4, 3][chance.below(8)]);
    config.append_bytes_max = [60, 150, 1 << 20][chance.below(3)];
    config.window_messages_max = [1, 2, 64][chance.below(3)];
    config.cache_bytes_max = [0, 300, 8 << 20][chance.below(3)];
    config.uncommitted_bytes_max = [200, 32 << 20][chance.below(2)];
    config.read_mode = [ReadMode::ReadIndex, ReadMode::Lease][chance.below(2)];
    config
}

/// Executes a run, up to its end or to the first violation.
///
/// # Errors
/// The violation, and the last events before it.
pub fn run(seed: u64, config: Config, steps: usize) -> Result<Chaos, String> {
    let mut chaos = Chaos::new(seed, config);
    for _ in 0..steps {
        chaos.step();
        chaos.check()?;
    }
    chaos.end_faults();
    chaos.check()?;
    Ok(chaos)
}

/// A random run.
pub struct Chaos {
    pub cluster: Cluster,
    pub(super) chance: Chance,
    /// The targets so far, oldest first. Empty in a run with fixed members.
    pub(super) targets: Vec<Target>,
    seed: u64,
    count: u64,
    /// A paused process: it gets no ticks and no messages.
    paused: Option<NodeId>,
    /// The number of steps, out of 1000, in which a disk loses data.
    losses: usize,
}

/// The data that a disk loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    /// Everything, without any record of it.
    Wiped,
    /// The end of the log. Index and term of the last entry are still known.
    Tail,
    /// Log and table. Only index and term of the last entry are still known.
    Table,
}

impl Chaos {
    fn new(seed: u64, config: Config) -> Self {
        let mut cluster = Cluster::new(config);
        cluster.nodes.values_mut().for_each(|node| node.is_manual = true);
        let mut chance = Chance::new(seed);
        let losses = [0, 3, 10][chance.below(3)];
        let mut chaos = Self { cluster, chance, targets: Vec::new(), seed, count: 0, paused: None, losses };
        if seed >= MEMBER_SEEDS_FROM {
            chaos.begin_changes();
        }
        chaos
    }

    fn check(&mut self) -> Result<(), String> {
        let events = &mut self.cluster.events;
        if let Some(violation) = self.cluster.checks.violations.first() {
            let last = &events[events.len().saturating_sub(40)..];
            return Err(format!("seed {}: {violation}; before:\n{}", self.seed, last.join("\n")));
        }
        if events.len() > 2000 {
            events.drain(..1000);
        }
        Ok(())
    }

    pub(super) fn any_node(&mut self) -> NodeId {
        self.cluster.ids()[self.chance.below(self.cluster.nodes.len())]
    }

    /// The current leader if there is one, otherwise a random node.
    pub(super) fn likely_leader(&mut self) -> NodeId {
        let any = self.any_node();
        let leads = |id: &&NodeId| {
            let raft = self.cluster.node(**id).raft.as_ref();
            raft.is_some_and(|raft| raft.role() == Role::Leader)
        };
        self.cluster.nodes.keys().find(leads).copied().unwrap_or(any)
    }

    fn step(&mut self) {
        if self.chance.below(1000) < self.losses {
            self.lose();
        }
        if !self.targets.is_empty() && self.change_members() {
            return;
        }
        match self.chance.below(if self.seed >= COPYING_SEEDS_FROM { 108 } else { 105 }) {
            0..45 => self.network(),
            45..70 => {
                let id = self.any_node();
                self.cluster.complete_write(id);
            }
            70..80 => self.time(),
            80..87 => self.propose(),
            87..93 => self.read(),
            93 => self.crash(),
            94 | 95 => self.restart(),
            96 => self.cut(),
            97 => self.heal(),
            98 => self.transfer(),
            99 | 100 => self.compact(),
            101 | 102 => {
                let id = self.any_node();
                self.cluster.install(id);
            }
            103 => self.report(),
            105.. => {
                let id = self.any_node();
                self.cluster.act(id, distribkv_raft::Raft::ask_for_entries);
            }
            _ => {
                let id = self.any_node();
                self.cluster.act(id, distribkv_raft::Raft::campaign);
            }
        }
    }

    fn network(&mut self) {
        let waiting = self.cluster.wire.len();
        if waiting == 0 {
            return;
        }
        let position = if self.chance.below(3) == 0 { self.chance.below(waiting) } else { 0 };
        if Some(self.cluster.wire[position].to) == self.paused {
            return;
        }
        match self.chance.below(20) {
            0 => drop(self.cluster.wire.remove(position)),
            1 => {
                let message = self.cluster.wire[position].clone();
                self.cluster.arrive(message);
            }
            _ => self.cluster.deliver(position),
        }
    }

    /// Advances the time of one node or, if leases require synchronous clocks, of all nodes.
    fn time(&mut self) {
        if self.cluster.config.read_mode == ReadMode::ReadIndex {
            let id = self.any_node();
            if Some(id) != self.paused {
                self.tick(id);
            }
            return;
        }
        self.tick_all();
    }

    pub(super) fn tick_all(&mut self) {
        for id in self.cluster.ids() {
            self.tick(id);
        }
    }

    fn tick(&mut self, id: NodeId) {
        self.cluster.jitter = u32::try_from(self.chance.next() >> 40).expect("24 bits");
        self.sleep_through(id);
        self.cluster.tick(id);
    }

    /// Verifies [`distribkv_raft::Raft::ticks_until_due`]: the ticks before the due one must have no effect.
    fn sleep_through(&mut self, id: NodeId) {
        let Some(mut sleeper) = self.cluster.node(id).raft.clone() else { return };
        let (before, due) = ((sleeper.role(), sleeper.term(), sleeper.leader()), sleeper.ticks_until_due());
        let had_ready = sleeper.has_ready();
        for tick in 1..due {
            sleeper.tick(self.cluster.jitter);
            let after = (sleeper.role(), sleeper.term(), sleeper.leader());
            if after != before || sleeper.has_ready() != had_ready {
                let what = format!("n{id}: tick {tick} of {due} makes {after:?} of {before:?}");
                return self.cluster.checks.violation(what);
            }
        }
    }

    fn propose(&mut self) {
        let id = self.likely_leader();
        self.count += 1;
        self.cluster.propose(id.0, &format!("v{}", self.count));
    }

    fn read(&mut self) {
        let id = self.likely_leader();
        self.count += 1;
        self.cluster.read(id.0, self.count);
    }

    fn crash(&mut self) {
        let id = self.any_node();
        let written = self.chance.below(self.cluster.node(id).writing.len() + 1);
        self.cluster.crash(id, written);
    }

    fn restart(&mut self) {
        let id = self.any_node();
        if self.cluster.node(id).raft.is_none() {
            self.cluster.start(id);
        }
    }

    fn cut(&mut self) {
        let (from, to) = (self.any_node(), self.any_node());
        match self.chance.below(3) {
            0 => self.cluster.isolate(from),
            1 => drop(self.cluster.cut.insert((from, to))),
            _ => self.paused = Some(self.likely_leader()),
        }
    }

    fn heal(&mut self) {
        match self.chance.below(2) {
            0 => self.cluster.cut.clear(),
            _ => self.paused = None,
        }
    }

    fn transfer(&mut self) {
        let (id, to) = (self.likely_leader(), self.any_node());
        let willing = [Willingness::Willing, Willingness::Short, Willingness::Draining][self.chance.below(3)];
        self.cluster.act(to, |raft| raft.set_willing(willing));
        self.cluster.act(id, |raft| raft.transfer(Some(to)).is_ok());
    }

    fn compact(&mut self) {
        let id = self.any_node();
        let applied = self.cluster.node(id).applied;
        let kept = u64::try_from(self.chance.below(4)).expect("small");
        self.cluster.compact(id, Index(applied.0.saturating_sub(kept)));
    }

    /// Gives a leader a random report about a table transfer, true or false.
    fn report(&mut self) {
        let (id, to) = (self.likely_leader(), self.any_node());
        let outcome = [SnapshotOutcome::Finished, SnapshotOutcome::Failed][self.chance.below(2)];
        self.cluster.act(id, |raft| raft.snapshot_ended(to, outcome));
    }

    fn lose(&mut self) {
        let id = self.any_node();
        let loss = [Loss::Wiped, Loss::Tail, Loss::Table][self.chance.below(3)];
        if !(if self.targets.is_empty() { self.may_lose(id, loss) } else { self.member_may_lose(id) }) {
            return;
        }
        let episode = self.chance.next() >> if self.targets.is_empty() { 0 } else { 40 } | 1;
        let length = self.cluster.node(id).disk.entries.len();
        match loss {
            Loss::Wiped => self.cluster.wipe(id, episode),
            Loss::Tail => {
                let keep = self.chance.below(length + 1);
                self.cluster.damage(id, keep, episode);
            }
            Loss::Table => self.cluster.damage_table(id, episode),
        }
        self.cluster.events.push(format!("n{id} has lost: {loss:?}"));
    }

    /// Whether a node may lose data. This is always allowed while a minority of the nodes is affected. Beyond
    /// that, forgetful nodes must stay a minority, and one whole node must hold all committed entries and be
    /// electable by the damaged ones.
    fn may_lose(&self, id: NodeId, loss: Loss) -> bool {
        let nodes = &self.cluster.nodes;
        let minority = if nodes.len() == 2 { 1 } else { nodes.len() - self.cluster.config.quorum() };
        let disks = || nodes.values().filter(|node| node.id != id).map(|node| &node.disk);
        let is_forgetful = |disk: &&Disk| matches!(disk.standing, Standing::Forgetful { .. });
        if disks().filter(|disk| disk.standing != Standing::Whole).count() < minority {
            return true;
        }
        if loss == Loss::Wiped || disks().filter(is_forgetful).count() > minority {
            return false;
        }
        let lost = Disk {
            standing: Standing::Damaged { last_index: Index(0), last_term: Term(0) },
            ..nodes[&id].disk.clone()
        };
        let floor = |disk: &Disk| match disk.standing {
            Standing::Damaged { last_index, last_term } => disk.end().max((last_term, last_index)),
            Standing::Whole => disk.end(),
            Standing::Forgetful { .. } => (Term(u64::MAX), Index(0)),
        };
        let others: Vec<_> = disks().cloned().chain([lost]).collect();
        let would_be_elected = |best: &&Disk| {
            let votes = others.iter().filter(|disk| floor(disk) <= best.end()).count();
            let holds_all = self.cluster.checks.committed().all(|entry| best.holds(entry));
            votes >= self.cluster.config.quorum() && holds_all
        };
        let is_quiet = nodes.values().all(|node| node.writing.is_empty()) && self.cluster.wire.is_empty();
        let whole = others.iter().filter(|disk| disk.standing == Standing::Whole);
        is_quiet && whole.into_iter().any(|disk| would_be_elected(&disk))
    }

    /// Ends all faults. One more proposal must then be committed and applied on all nodes.
    fn end_faults(&mut self) {
        self.cluster.cut.clear();
        for id in self.cluster.ids() {
            if self.cluster.node(id).raft.is_none() {
                self.cluster.start(id);
            }
            self.cluster.node_mut(id).is_manual = false;
            self.cluster.act(id, |raft| raft.set_willing(Willingness::Willing));
        }
        let (last, expected) = (format!("last of {}", self.seed), self.end_changes());
        for round in 0..300 {
            if !self.cluster.checks.violations.is_empty() {
                return;
            }
            self.tick_all();
            self.cluster.stabilize();
            for id in self.cluster.ids() {
                self.cluster.install(id);
            }
            if round == 200 {
                let id = self.likely_leader();
                self.cluster.propose(id.0, &last);
            }
        }
        self.check_target_is_met(&expected);
        for id in expected {
            let node = self.cluster.node(id);
            let has_it = node.log.last().is_some_and(|entry| entry.data == last.as_bytes());
            let is_whole = node.disk.standing == Standing::Whole;
            if !has_it || !is_whole || node.applied.0 != u64::try_from(node.log.len()).expect("small") {
                let (applied, length, standing) = (node.applied, node.log.len(), node.disk.standing);
                let what =
                    format!("no progress without faults: n{id} applied {applied} of {length}, {standing:?}");
                self.cluster.checks.violation(what);
            }
        }
    }
}
