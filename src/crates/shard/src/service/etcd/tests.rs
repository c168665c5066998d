//! Reads and leases on a leader whose state machine is busy.

use std::time::Duration;

use distribkv_env::ring::RingEnv;
use distribkv_state::machine::Kind;
use distribkv_state::mvcc::{KeyRange, LeaseId, Progress, Put, Range};

use super::*;
use crate::replica::start::{Recovered, ReplicaStart, StartTable};
use crate::route::call;
use crate::route::etcd::{Body, LeaseTime};
use crate::route::parcel::{CallId, Parcel};
use crate::storage::files::cache::{BlockCache, Pinned};
use crate::turn::Output;

const SHARD: ShardId = ShardId(1);
const LEASE: LeaseId = LeaseId(7);
const NOW: Instant = Instant(0);

/// The leader of a cluster of one node. It applies entries only on request.
struct Leader {
    config: Config,
    raft: Raft,
    machine: StateMachine<RingEnv>,
    ordered: Ordered,
    out: Output,
}

fn turn<'a>(config: &'a Config, out: &'a mut Output) -> Turn<'a> {
    Turn { config, now: NOW, random: 0, out, watch: None }
}

impl Leader {
    fn with_lease() -> Self {
        let config = Config::for_tests(1);
        let start =
            ReplicaStart::<RingEnv> { shard: SHARD, recovered: <_>::default(), table: StartTable::None };
        let Recovered { raft, state, .. } =
            start.recover(&config, Kind::Mvcc, 0).expect("an empty log is valid");
        let machine = StateMachine::new(ShardId(0), state, <_>::default(), BlockCache::new(1 << 20));
        let ordered = Ordered::new(SHARD, &config, NOW);
        let mut leader = Self { config, raft, machine, ordered, out: Output::default() };
        for _ in 0..200 {
            leader.raft.tick(0);
            leader.drive();
        }
        leader.machine.apply_noop(Index(1));
        let grant = Command::Grant { lease: LEASE, ttl: 9 };
        leader.commit(&grant);
        leader.apply(&grant);
        leader
    }

    /// Runs a turn, and returns its answers.
    fn drive(&mut self) -> Vec<Body> {
        let turn = &mut turn(&self.config, &mut self.out);
        while self.raft.has_ready() {
            let ready = self.raft.ready();
            self.ordered.confirmed(&ready.reads, &ready.reads_lost, &self.raft, turn);
            if let Some(persist) = ready.persist {
                self.raft.persisted(persist.completion());
            }
        }
        self.ordered.answer_questions(self.machine.mvcc(), &mut self.raft, turn);
        self.ordered.run_reads(&self.machine, &self.raft, turn);
        let body = |(_, parcel)| {
            let Parcel::Reply(reply) = parcel else { panic!("not a reply") };
            let call::Body::Ordered(body) = reply.outcome.expect("no call fails").body else {
                panic!("a native reply")
            };
            *body
        };
        self.out.parcels.drain(..).map(body).collect()
    }

    fn commit(&mut self, command: &Command) {
        propose(command, &mut self.raft).expect("the replica leads");
        self.ordered.proposed(command, &self.raft);
        self.drive();
    }

    fn apply(&mut self, command: &Command) {
        let index = self.machine.applied().next();
        while matches!(self.machine.apply_ordered(index, command, &Pinned::default()), Ok(Progress::Again)) {}
        if let Command::Grant { lease, .. } | Command::Revoke { lease } = command {
            self.ordered.lease_changed(*lease, self.machine.mvcc(), NOW);
        }
    }

    fn caller(&self) -> Caller {
        let id = CallId { node: self.config.node(), incarnation: 1, core: self.config.core(), number: 1 };
        Caller { id, stream: None, may_resend: false, deadline: NOW + Duration::from_secs(5) }
    }

    fn keep_alive(&mut self) -> Vec<Body> {
        let (caller, turn) = (self.caller(), &mut turn(&self.config, &mut self.out));
        self.ordered.ask(caller, Question::KeepAlive(LEASE), &mut self.raft, turn);
        self.drive()
    }

    fn read(&mut self, keys: KeyRange) {
        let query = Query::Range { range: Range { keys, ..Range::default() }, bytes_max: usize::MAX };
        let (caller, turn) = (self.caller(), &mut turn(&self.config, &mut self.out));
        self.ordered.read(caller, query, After::Applied(Index(0)), &self.raft, turn);
    }
}

fn large_put(key: u8) -> Command {
    let (key, value) = (vec![key].into(), Some(vec![0; 1 << 20].into()));
    Command::Put(Put { key, value, lease: Some(LeaseId::NONE), wants_previous: false })
}

#[test]
fn a_keep_alive_does_not_wait_for_unrelated_entries() {
    let mut leader = Leader::with_lease();
    leader.commit(&large_put(1));
    assert_eq!(leader.keep_alive(), [Body::Lease(Some(LeaseTime { granted: 9, remaining: 9 }))]);
}

#[test]
fn a_keep_alive_waits_for_a_revoke_with_limits() {
    let mut leader = Leader::with_lease();
    leader.commit(&Command::Revoke { lease: LEASE }.limited(mvcc::WORK_MAX, None));
    assert!(leader.keep_alive().is_empty());
}

#[test]
fn a_keep_alive_waits_for_a_revoke_even_after_a_repair() {
    let (mut leader, revoke) = (Leader::with_lease(), Command::Revoke { lease: LEASE });
    leader.commit(&revoke);
    leader.ordered.state_replaced();
    leader.drive();
    assert_eq!(leader.ordered.leases.pending_revoke(LEASE), Some(Index(3)));
    assert!(leader.keep_alive().is_empty());
    leader.apply(&revoke);
    assert_eq!(leader.drive(), [Body::Lease(None)]);
}

#[test]
fn long_scans_block_no_short_one_and_end_when_they_are_cancelled() {
    let mut leader = Leader::with_lease();
    for command in (1..=16).map(large_put) {
        leader.commit(&command);
        leader.apply(&command);
    }
    (0..300).for_each(|_| leader.read(KeyRange::all()));
    leader.read(KeyRange { key: vec![250].into(), end: vec![251].into() });
    let counts = (0..310).flat_map(|_| leader.drive()).map(|body| match body {
        Body::Read(Ok(mvcc::Answer::Op(mvcc::OpResult::Range(ranged)))) => ranged.count,
        other => panic!("{other:?}"),
    });
    let (short, long): (Vec<_>, Vec<_>) = counts.partition(|count| *count == 0);
    assert_eq!(short.len(), 1);
    assert!((1..30).contains(&long.len()), "only the oldest scans have ended: {long:?}");
    leader.ordered.cancel_read(leader.caller().id);
    assert!(leader.drive().is_empty() && !leader.ordered.has_work());
}

#[test]
fn a_check_of_a_lease_overtakes_a_full_queue_of_scans() {
    let mut leader = Leader::with_lease();
    for command in [1, 2].map(large_put) {
        leader.commit(&command);
        leader.apply(&command);
    }
    (0..leader.config.limits.reads_pending_max).for_each(|_| leader.read(KeyRange::all()));
    let query = Query::CheckLeases { leases: vec![LEASE], permitted: mvcc::KeySet::default() };
    let (caller, turn) = (leader.caller(), &mut turn(&leader.config, &mut leader.out));
    leader.ordered.read(caller, query, After::Applied(Index(0)), &leader.raft, turn);
    assert_eq!(leader.drive(), [Body::Read(Ok(mvcc::Answer::Done))]);
}

#[test]
fn a_short_read_overtakes_long_ones() {
    let mut leader = Leader::with_lease();
    for command in [1, 2].map(large_put) {
        leader.commit(&command);
        leader.apply(&command);
    }
    (0..300).for_each(|_| leader.read(KeyRange::all()));
    leader.read(KeyRange::single("missing".into()));
    assert_eq!(leader.drive().len(), 1);
    assert_eq!((0..1000).map(|_| leader.drive().len()).sum::<usize>(), 300);
    assert!(!leader.ordered.has_work());
}
