//! The Clerk's policy against a small model of a cluster, over a network that loses, duplicates and delays
//! requests.
//!
//! A seed determines the whole run: three nodes, two shards whose leaders move, sessions that expire at any
//! moment, and attempts that are answered, refused, never delivered, delivered without a response, delivered
//! twice, or delivered long after the client gave up. Time is simulated.
//!
//! Checks of every run:
//! - Every change is applied at most once. A successful change was applied, and its response is its own.
//! - A change that failed with an error that means "not executed" was not applied, not even by a late
//!   attempt.
//! - No call outlives its deadline, and no live call gets the error that its answer is forgotten.
//! - `acknowledged` never passes a sequence whose caller still waits, and no session exceeds its window.
//!
//! These checks must detect each deliberate fault of the policy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use distribkv_base::ids::{NodeId, SessionId, ShardId};
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_client::{
    Action, Answer, AttemptId, CallId, Config, Error, Event, Kind, Policy, Reason, Refusal, Request, Route,
    ShardPlace, Spec, Stamp, Table, Target, slot_of,
};

const NODES: u32 = 3;
const SHARDS: u64 = 2;
const WINDOW_MAX: u64 = 8;
/// The number of answers that a session keeps. It is below the window size, as it is in practice if answers
/// are large.
const ANSWERS_MAX: usize = 5;
const CALLS: u64 = 150;
const SEEDS: u64 = 3000;

type Check = Result<(), String>;

/// A seeded random number generator (splitmix64).
struct Dice(u64);

impl Dice {
    fn roll(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, n: u64) -> u64 {
        self.roll() % n
    }

    fn percent(&mut self, chance: u64) -> bool {
        self.below(100) < chance
    }

    fn node(&mut self) -> NodeId {
        NodeId(1 + u32::try_from(self.below(u64::from(NODES))).expect("below NODES"))
    }

    fn millis(&mut self, most: u64) -> Duration {
        Duration::from_millis(self.below(most + 1))
    }
}

/// A session of the modelled cluster.
#[derive(Default)]
struct Session {
    acknowledged: u64,
    answers: BTreeMap<u64, (u64, u64)>,
}

/// A shard of the modelled cluster: the applied changes in order, and its sessions.
struct Shard {
    leader: NodeId,
    applied: Vec<u64>,
    sessions: BTreeMap<u64, Session>,
    opened: u64,
}

impl Shard {
    fn apply(&mut self, change: u64) -> u64 {
        self.applied.push(change);
        u64::try_from(self.applied.len()).expect("runs are short")
    }

    /// Applies a change with a session, by the rules of the API.
    fn change(&mut self, change: u64, stamp: Stamp) -> Result<u64, Reason> {
        let (sequence, acknowledged) = (stamp.sequence.0, stamp.acknowledged.0);
        let Some(session) = self.sessions.get_mut(&stamp.session.0) else {
            return Err(Reason::SessionExpired);
        };
        session.acknowledged = session.acknowledged.max(acknowledged);
        session.answers = session.answers.split_off(&(session.acknowledged + 1));
        match session.answers.get(&sequence) {
            Some((of, answer)) if *of == change => return Ok(*answer),
            Some(_) => return Err(Reason::SequenceReused),
            None if sequence <= session.acknowledged => return Err(Reason::SequenceForgotten),
            None if sequence > session.acknowledged + WINDOW_MAX => return Err(Reason::Overloaded),
            None if session.answers.len() >= ANSWERS_MAX => return Err(Reason::Overloaded),
            None => {}
        }
        self.applied.push(change);
        let answer = u64::try_from(self.applied.len()).expect("runs are short");
        session.answers.insert(sequence, (change, answer));
        Ok(answer)
    }
}

/// A future event.
enum Pending {
    Deliver { attempt: Option<AttemptId>, target: Target, request: Request<u64>, is_repeated: bool },
    Report(Event<u64>),
    Start(u64),
}

/// The test's own record of a call.
struct Call {
    change: u64,
    kind: Kind,
    shard: ShardId,
    deadline: Duration,
    /// The session and sequence of attempts that may have been executed.
    stamp: Option<Stamp>,
    /// The number of attempts that were not refused.
    open: usize,
    result: Option<Result<u64, Error>>,
}

struct World {
    dice: Dice,
    now: Duration,
    policy: Policy<u64, u64>,
    shards: BTreeMap<ShardId, Shard>,
    pending: BTreeMap<(Duration, u64), Pending>,
    queued: u64,
    calls: BTreeMap<CallId, Call>,
    attempts: BTreeMap<AttemptId, CallId>,
}

/// The shard of a key: each shard has half of the slots.
fn shard_of(key: &[u8]) -> ShardId {
    ShardId(u32::from(slot_of(key).0) / 8192)
}

fn key_of(change: u64) -> Vec<u8> {
    format!("key{}", change % 7).into_bytes()
}

impl World {
    fn new(seed: u64, planted: Planted) -> Self {
        let config = Config {
            window_max: WINDOW_MAX,
            session_ttl: Duration::from_secs(5),
            attempt_timeout: Duration::from_millis(200),
            ..Config::with_planted(planted)
        };
        let mut dice = Dice(seed);
        let shards = (0..2).map(|shard| {
            let leader = dice.node();
            (ShardId(shard), Shard { leader, applied: Vec::new(), sessions: BTreeMap::new(), opened: 0 })
        });
        let shards = shards.collect();
        let policy = Policy::new(config, &["n1:1".to_owned(), "n2:1".to_owned()]);
        let (pending, calls, attempts) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        Self { dice, now: Duration::ZERO, policy, shards, pending, queued: 0, calls, attempts }
    }

    fn run(&mut self) -> Check {
        for change in 0..CALLS {
            let at = self.dice.millis(3000);
            self.later(at, Pending::Start(change));
        }
        while self.step()? {
            self.disturb();
            self.act()?;
        }
        self.check_end()
    }

    /// Advances the time to the next event. Returns false if there is none.
    fn step(&mut self) -> Result<bool, String> {
        let done =
            self.calls.len() == usize::try_from(CALLS).expect("small") && self.policy.calls_under_way() == 0;
        // An idle policy keeps its sessions alive forever.
        let wake_at = self.policy.wake_at().filter(|_| !done);
        let network_at = self.pending.first_key_value().map(|((at, _), _)| *at);
        let Some(next) = wake_at.into_iter().chain(network_at).min() else { return Ok(false) };
        self.now = self.now.max(next);
        let random = self.dice.roll();
        if wake_at.is_some_and(|at| at <= self.now) {
            self.policy.tick(self.now, random);
            return Ok(true);
        }
        let Some((_, pending)) = self.pending.pop_first() else { return Ok(false) };
        match pending {
            Pending::Start(change) => self.start(change),
            Pending::Report(event) => {
                self.record_refusal(&event);
                self.policy.event(self.now, random, event);
            }
            Pending::Deliver { attempt, target, request, is_repeated } => {
                self.deliver(attempt, target, request, is_repeated)?;
            }
        }
        Ok(true)
    }

    fn start(&mut self, change: u64) {
        let kind =
            [Kind::Write, Kind::Write, Kind::Write, Kind::WriteOnce, Kind::Read][(change % 5) as usize];
        let timeout = Duration::from_millis(300) + self.dice.millis(4000);
        let key = key_of(change);
        let shard = shard_of(&key);
        let spec = Spec { kind, route: Route::Key(key.into()), payload: change, timeout };
        let random = self.dice.roll();
        let id = self.policy.start(self.now, random, spec);
        let deadline = self.now + timeout;
        self.calls.insert(id, Call { change, kind, shard, deadline, stamp: None, open: 0, result: None });
    }

    /// Randomly moves leaders and ends sessions.
    fn disturb(&mut self) {
        for shard in self.shards.values_mut() {
            if self.dice.percent(2) {
                shard.leader = self.dice.node();
            }
            if self.dice.percent(1) {
                shard.sessions.pop_first();
            }
        }
    }

    fn act(&mut self) -> Check {
        while let Some(action) = self.policy.next_action() {
            match action {
                Action::Send { attempt, target, request, timeout } => {
                    if timeout.is_zero() {
                        return Err(format!("{attempt:?} is sent with a timeout of zero"));
                    }
                    self.check_stamp(attempt, &request)?;
                    self.send(attempt, target, request);
                }
                Action::Finish { call, result } => self.finish(call, result)?,
            }
        }
        Ok(())
    }

    fn finish(&mut self, id: CallId, result: Result<u64, Error>) -> Check {
        let Some(call) = self.calls.get_mut(&id) else {
            return Err(format!("{id:?} finishes, but was never started"));
        };
        if self.now > call.deadline {
            return Err(format!("{id:?} finishes after its deadline {:?}: {:?}", call.deadline, self.now));
        }
        match call.result.replace(result) {
            None => Ok(()),
            Some(first) => Err(format!("{id:?} finishes twice, first with {first:?}")),
        }
    }

    /// Checks the session, sequence and acknowledgement of an attempt against the results that callers have
    /// seen.
    fn check_stamp(&mut self, attempt: AttemptId, request: &Request<u64>) -> Check {
        let Request::Call { payload, stamp } = request else { return Ok(()) };
        let found = self.calls.iter_mut().find(|(_, call)| call.change == *payload);
        let Some((id, call)) = found else { return Err(format!("change {payload} was never requested")) };
        self.attempts.insert(attempt, *id);
        if call.result.is_some() {
            return Err(format!("{id:?} is sent after it has finished"));
        }
        if (call.kind == Kind::Write) != stamp.is_some() {
            return Err(format!("{id:?}, a {:?}, is sent with {stamp:?}", call.kind));
        }
        call.open += 1;
        let Some(stamp) = *stamp else { return Ok(()) };
        call.stamp = Some(stamp);
        if stamp.sequence.0 <= stamp.acknowledged.0 || stamp.sequence.0 - stamp.acknowledged.0 > WINDOW_MAX {
            return Err(format!("{stamp:?} is outside its window of {WINDOW_MAX}"));
        }
        let live = self.calls.values().filter(|call| call.result.is_none()).filter_map(|call| call.stamp);
        let passed = live
            .into_iter()
            .find(|other| other.session == stamp.session && other.sequence.0 <= stamp.acknowledged.0);
        passed.map_or(Ok(()), |passed| {
            Err(format!("{stamp:?} acknowledges {passed:?}, whose caller still waits"))
        })
    }

    /// Counts refused attempts. If all attempts of a call were refused, its sequence is no longer in use.
    fn record_refusal(&mut self, event: &Event<u64>) {
        let (Event::Refused { attempt, .. } | Event::Unreached { attempt, .. }) = event else { return };
        if let Some(call) = self.attempts.get(attempt).and_then(|id| self.calls.get_mut(id)) {
            call.open -= 1;
            call.stamp = call.stamp.filter(|_| call.open > 0);
        }
    }

    /// Randomly selects the fate of an attempt.
    fn send(&mut self, attempt: AttemptId, target: Target, request: Request<u64>) {
        let stamped = !matches!(request, Request::Call { stamp: None, .. });
        let there = self.dice.millis(5);
        let deliver =
            |attempt| Pending::Deliver { attempt, target, request: request.clone(), is_repeated: false };
        let lost = || Pending::Report(Event::Lost { attempt, detail: String::new() });
        let unreached = || Pending::Report(Event::Unreached { attempt, detail: String::new() });
        match self.dice.below(100) {
            0..70 => self.later(there, deliver(Some(attempt))),
            70..75 => self.later(there, deliver(None)),
            75..80 => {
                self.later(there, deliver(None));
                self.later(there * 2, lost());
            }
            80..85 => self.later(there, lost()),
            85..90 => self.later(there, unreached()),
            90..95 => {
                let late = self.dice.millis(5000);
                self.later(late, deliver(None));
                self.later(there, lost());
            }
            // The transport never duplicates a request, but a node that forwards it may, if it has a
            // sequence.
            _ if stamped => {
                let request = request.clone();
                let sent = Pending::Deliver { attempt: Some(attempt), target, request, is_repeated: true };
                self.later(there, sent);
            }
            _ => {}
        }
    }

    fn later(&mut self, delay: Duration, pending: Pending) {
        self.queued += 1;
        self.pending.insert((self.now + delay, self.queued), pending);
    }

    /// Delivers an attempt to a node, and reports its outcome if `attempt` is known. A node that forwards a
    /// request duplicates it only if it was not refused.
    fn deliver(
        &mut self,
        attempt: Option<AttemptId>,
        target: Target,
        request: Request<u64>,
        is_repeated: bool,
    ) -> Check {
        let address = self.policy.address(target);
        let node = NodeId(u32::from(address.as_bytes()[1] - b'0'));
        let outcome = self.serve(node, request.clone());
        if is_repeated && outcome.is_ok() {
            let late = self.dice.millis(5000);
            self.later(late, Pending::Deliver { attempt: None, target, request, is_repeated: false });
        }
        let Some(attempt) = attempt else { return Ok(()) };
        if let Err(refusal) = &outcome
            && refusal.reason == Reason::SequenceForgotten
            && self.attempts.get(&attempt).is_some_and(|id| self.calls[id].result.is_none())
        {
            return Err(format!("{attempt:?} of a live call gets the error that its answer is forgotten"));
        }
        let back = self.dice.millis(5);
        let report = match outcome {
            Ok(answer) => Event::Answered { attempt, answer },
            Err(refusal) => Event::Refused { attempt, refusal },
        };
        self.later(back, Pending::Report(report));
        Ok(())
    }

    fn serve(&mut self, node: NodeId, request: Request<u64>) -> Result<Answer<u64>, Refusal> {
        if self.dice.percent(6) {
            let reasons = [Reason::NoLeader, Reason::Overloaded, Reason::ShuttingDown, Reason::Limit];
            let retry_after = self.dice.percent(30).then_some(Duration::from_secs(5));
            return Err(Refusal { retry_after, ..Refusal::of(reasons[self.dice.below(4) as usize]) });
        }
        let shard = match &request {
            Request::Shards => return Ok(Answer::Table(self.table())),
            Request::Call { payload, .. } => shard_of(&key_of(*payload)),
            Request::Open { key, .. } => shard_of(key),
            Request::KeepAlive { session, .. } | Request::Close { session } => {
                ShardId(u32::try_from(session.0 % SHARDS).expect("small"))
            }
        };
        let (refuses, hints, stale) = (self.dice.percent(50), self.dice.percent(70), self.dice.node());
        let shard_state = self.shards.get_mut(&shard).expect("one of two shards");
        if shard_state.leader != node && refuses {
            let leader = if hints { shard_state.leader } else { stale };
            return Err(Refusal { leader: Some(leader), ..Refusal::of(Reason::NotLeader) });
        }
        lead(shard, shard_state, request)
    }

    fn table(&mut self) -> Table {
        let leader = |shard: u32| self.shards.get(&ShardId(shard)).map(|shard| shard.leader);
        let shards = vec![
            ShardPlace { shard: ShardId(0), first_slot: 0, last_slot: 8191, leader: leader(0) },
            ShardPlace { shard: ShardId(1), first_slot: 8192, last_slot: 16383, leader: leader(1) },
        ];
        let nodes = (1..=NODES).map(|node| (NodeId(node), format!("n{node}:1")));
        Table::new(shards, nodes.collect()).expect("two halves")
    }

    fn check_end(&self) -> Check {
        for (id, call) in &self.calls {
            let Some(result) = &call.result else { return Err(format!("{id:?} has not finished")) };
            let applied = &self.shards[&call.shard].applied;
            let times = applied.iter().filter(|change| **change == call.change).count();
            let changes = call.kind != Kind::Read;
            match result {
                Ok(_) | Err(_) if times > 1 => return Err(format!("{id:?} was applied {times} times")),
                Ok(answer) if changes && applied.get(*answer as usize - 1) != Some(&call.change) => {
                    return Err(format!("{id:?} got answer {answer}, which belongs to another call"));
                }
                Err(error) if !changes && !error.is_not_executed() => {
                    return Err(format!("{id:?}, a read, fails with {error:?}"));
                }
                Err(error) if error.is_not_executed() && times > 0 => {
                    return Err(format!("{id:?} was applied, but fails with {error:?}"));
                }
                Ok(_) | Err(_) => {}
            }
        }
        Ok(())
    }
}

/// Handles a request as the leader of its shard.
fn lead(id: ShardId, shard: &mut Shard, request: Request<u64>) -> Result<Answer<u64>, Refusal> {
    let call = |answer, leader| Answer::Call { answer, served_by: Some(leader) };
    let ttl = Duration::from_secs(5);
    match request {
        Request::Call { payload, stamp: Some(stamp) } => {
            let answer = shard.change(payload, stamp).map_err(Refusal::of)?;
            Ok(call(answer, shard.leader))
        }
        Request::Call { payload, stamp: None } if payload % 5 == 3 => {
            let answer = shard.apply(payload);
            Ok(call(answer, shard.leader))
        }
        Request::Call { stamp: None, .. } => Ok(call(0, shard.leader)),
        Request::Open { .. } => {
            shard.opened += 1;
            let session = shard.opened * SHARDS + u64::from(id.0);
            shard.sessions.insert(session, Session::default());
            Ok(Answer::Opened { session: SessionId(session), ttl, shard: id })
        }
        Request::KeepAlive { session, acknowledged } => match shard.sessions.get_mut(&session.0) {
            Some(session) => {
                session.acknowledged = session.acknowledged.max(acknowledged.0);
                Ok(Answer::KeptAlive { ttl })
            }
            None => Err(Refusal::of(Reason::SessionExpired)),
        },
        Request::Close { session } => {
            shard.sessions.remove(&session.0);
            Ok(Answer::Closed)
        }
        Request::Shards => unreachable!("every node answers this without a leader"),
    }
}

fn run(seed: u64, planted: Planted) -> (World, Check) {
    let mut world = World::new(seed, planted);
    let check = world.run();
    (world, check)
}

#[test]
fn every_change_is_applied_at_most_once_and_errors_are_correct() {
    let mut seen = BTreeSet::new();
    let mut finished = 0;
    for seed in 0..SEEDS {
        let (world, check) = run(seed, Planted::NONE);
        if let Err(fault) = check {
            panic!("seed {seed}: {fault}");
        }
        for call in world.calls.values() {
            finished += 1;
            seen.insert(match call.result.as_ref().expect("every call has finished") {
                Ok(_) => "answered",
                Err(Error::TryAgain { .. }) => "try again",
                Err(Error::SlowDown { .. }) => "slow down",
                Err(Error::ChangeRequest { .. }) => "change request",
                Err(Error::CheckOutcome { .. }) => "check outcome",
                Err(Error::FreeSpace { .. } | Error::Reconnect) => "impossible in this model",
            });
        }
    }
    let all = ["answered", "change request", "check outcome", "slow down", "try again"];
    assert_eq!(seen, BTreeSet::from(all), "the runs must reach every kind of result");
    assert_eq!(finished, SEEDS * CALLS);
}

#[test]
fn a_seed_determines_the_run() {
    let ends = |seed| {
        run(seed, Planted::NONE).0.calls.into_iter().map(|(id, call)| (id, call.result)).collect::<Vec<_>>()
    };
    assert_eq!(ends(7), ends(7));
    assert_ne!(ends(7), ends(8));
}

#[test]
fn deliberate_faults_are_detected() {
    // The policy has no connections or streams, and splits no batch. The simulator detects those bugs.
    let others = [
        PlantedBug::ClerkChecksAfterSending,
        PlantedBug::ClerkSplitsLostBatch,
        PlantedBug::ClerkDeniesUnansweredItem,
    ];
    for bug in PlantedBug::CLIENT.iter().copied().filter(|bug| !others.contains(bug)) {
        let found = (0..SEEDS).find_map(|seed| run(seed, Planted::bug(bug)).1.err());
        assert!(found.is_some(), "{bug:?} is not detected in {SEEDS} runs");
    }
}
