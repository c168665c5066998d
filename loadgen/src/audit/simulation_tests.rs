//! Tests the checker with seeded runs of loadgen's workloads against the [`Model`]: correct ones, and some
//! with one planted bug. A call takes about 50 ns.

use std::collections::BTreeMap;

use crate::audit::check::Checker;
use crate::audit::event::{Event, Handover, KeyName, NEVER_NS, Outcome, Piece, Request};
use crate::audit::model::Model;
use crate::audit::recorder::request_of;
use crate::audit::rules::{Limits, Rules};
use crate::audit::verdict::Verdict;
use crate::protocol::method::Method;
use crate::protocol::response::Reply;
use crate::testing::settings;
use crate::workload::engine_thread::EngineThread;
use crate::workload::keys::{KEY_BYTES, format_key};
use crate::workload::random::Random;
use crate::workload::{Op, Source};

const THREADS: usize = 2;
/// Limits that a short run reaches.
const TIGHT: Limits = Limits { keys_max: 32, pending_max: 8, unknown_max: 6 };
/// Operations of a long run: several times as many as the checker may keep.
const LONG: u64 = 540_000;

/// A bug that the server shows once, at the first suitable operation from a given one on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// All keys return to their state before the run; the revisions go on.
    LosesAllWrites,
    LosesAllKeys,
    LosesWrite,
    DuplicatesWrite,
    ExecutesRefused,
    /// Answers a get from the state before the run.
    ReadsStaleValue,
    CorruptsRead,
}

#[derive(Clone, Copy, Debug, Default)]
struct Plan<'a> {
    /// Options of loadgen.
    line: &'a str,
    /// If there are any, each operation has a random one of these methods.
    methods: &'a [Method],
    ttl_ns: Option<u64>,
    seed: u64,
    operations: u64,
    /// The share of the calls for each mishap: no answer, a refusal, a slow request, a slow answer.
    mishaps_permille: u64,
    limits: Limits,
    bug: Option<(Bug, u64)>,
}

enum Action {
    Execute(usize),
    /// Executes a request whose client has given up.
    Land(KeyName, Request),
    End(usize, Outcome),
    HandOver(usize),
    EndProbe(Event),
}

struct Run<'a> {
    plan: Plan<'a>,
    random: Random,
    source: Source,
    model: Model,
    initial: Model,
    checker: Checker,
    now_ns: u64,
    /// By time, and in a random order within one nanosecond.
    agenda: BTreeMap<(u64, u64), Action>,
    calls: Vec<Option<(Op, Event)>>,
    started: u64,
    recording: [Handover; THREADS],
    handovers: Vec<Handover>,
}

/// Runs a plan, and asserts after each round that the checker keeps its limits.
fn simulate(plan: Plan<'_>) -> Verdict {
    let settings = settings("localhost:1", plan.line);
    let (is_etcd, has_counters) = (plan.line.contains("etcd"), plan.line.contains("increment"));
    let mut model = Model { is_etcd, has_counters, ttl_ns: plan.ttl_ns, ..Model::default() };
    for key in (0..settings.keys).filter(|_| settings.preload) {
        model.execute(&format_key(key).into(), Request::Put(Piece { size: 5, ..Piece::default() }), 0);
    }
    let rules = Rules { ttl_ns: plan.ttl_ns, limits: plan.limits, ..Rules::of(&settings, false) };
    let mut run = Run {
        plan,
        random: Random::of(plan.seed, 0),
        source: Source::new(&settings, Random::of(plan.seed, 1), EngineThread { number: 0, threads: 1 }),
        initial: model.clone(),
        model,
        checker: Checker::new(rules, plan.seed, u64::MAX),
        now_ns: 0,
        agenda: BTreeMap::new(),
        calls: vec![None; settings.in_flight],
        started: 0,
        recording: Default::default(),
        handovers: Vec::new(),
    };
    for call in 0..settings.in_flight {
        run.send(call, None);
    }
    run.schedule(100, Action::HandOver(0));
    while run.started < plan.operations || run.calls.iter().any(Option::is_some) {
        run.step();
    }
    run.finish()
}

impl Run<'_> {
    fn schedule(&mut self, delay_ns_max: u64, action: Action) {
        self.agenda.insert((self.now_ns + 1 + self.random.below(delay_ns_max), self.random.next()), action);
    }

    fn has_mishap(&mut self) -> bool {
        self.random.below(1000) < self.plan.mishaps_permille
    }

    fn transmit(&mut self, action: Action) {
        let delay_ns_max = if self.has_mishap() { 2000 } else { 50 };
        self.schedule(delay_ns_max, action);
    }

    fn step(&mut self) {
        let ((now_ns, _), action) = self.agenda.pop_first().expect("a handover is always scheduled");
        self.now_ns = now_ns;
        match action {
            Action::Execute(call) => {
                let Event { key, request, .. } = self.calls[call].clone().expect("it is in flight").1;
                let outcome = self.execute(&key, request);
                self.transmit(Action::End(call, outcome));
            }
            Action::Land(key, request) => {
                self.model.execute(&key, request, now_ns);
            }
            Action::End(call, outcome) => self.end(call, outcome),
            Action::HandOver(thread) => self.hand_over(thread),
            Action::EndProbe(read) => self.checker.add_probe(Event { ended_ns: now_ns, ..read }),
        }
    }

    fn send(&mut self, call: usize, next: Option<Op>) {
        if self.started == self.plan.operations {
            return;
        }
        self.started += 1;
        self.recording[call % THREADS].started += 1;
        let mut op = next.or_else(|| self.source.next(self.now_ns)).expect("the workload has more");
        if !self.plan.methods.is_empty() {
            op.method = self.plan.methods[self.random.below(self.plan.methods.len() as u64) as usize];
        }
        let key: KeyName = self.source.key(&op, &mut [0; KEY_BYTES]).into();
        let request = request_of(&op, self.started).expect("it is no scan");
        if self.has_mishap() {
            // It lands soon, at any time of the run, or after it.
            let run_ns = 1 + 200 * self.plan.operations / self.calls.len() as u64;
            let delay_ns_max = [50, run_ns][self.random.below(2) as usize];
            self.schedule(delay_ns_max, Action::Land(key.clone(), request));
            self.transmit(Action::End(call, Outcome::Unknown));
        } else if self.has_mishap() {
            self.transmit(Action::End(call, Outcome::NotExecuted));
        } else {
            self.transmit(Action::Execute(call));
        }
        let event =
            Event { key, request, sent_ns: self.now_ns, ended_ns: NEVER_NS, outcome: Outcome::Unknown };
        self.calls[call] = Some((op, event));
    }

    fn execute(&mut self, key: &KeyName, request: Request) -> Outcome {
        let Some((bug, _)) = self.plan.bug.filter(|(_, from)| self.started >= *from) else {
            return self.model.execute(key, request, self.now_ns);
        };
        let before = self.model.keys.get(key).cloned();
        let mut outcome = self.model.execute(key, request, self.now_ns);
        let is_write = matches!(request, Request::Put(_) | Request::Append(_) | Request::Increment);
        match (bug, &mut outcome) {
            (Bug::LosesAllWrites, _) => self.model.keys.clone_from(&self.initial.keys),
            (Bug::LosesAllKeys, _) => self.model.keys.clear(),
            (Bug::LosesWrite, _) if is_write => {
                self.model.keys.remove(key);
                self.model.keys.extend(before.map(|stored| (key.clone(), stored)));
            }
            (Bug::DuplicatesWrite, _) if is_write => outcome = self.model.execute(key, request, self.now_ns),
            (Bug::ExecutesRefused, _) if is_write => outcome = Outcome::NotExecuted,
            (Bug::ReadsStaleValue, _) if request == Request::Get => {
                outcome = self.initial.execute(key, request, self.now_ns);
            }
            (Bug::CorruptsRead, Outcome::Observed { value: Some(value), .. }) => value.length += 1,
            _ => return outcome,
        }
        self.plan.bug = None;
        outcome
    }

    fn end(&mut self, call: usize, outcome: Outcome) {
        let (op, event) = self.calls[call].take().expect("it is in flight");
        let reply = match (event.request, &outcome) {
            (_, Outcome::Unknown | Outcome::NotExecuted) => Err(()),
            (Request::Cas(..), Outcome::Wrote { at, .. }) => Ok(Reply::Swapped(at.revision)),
            (Request::Cas(..), Outcome::Observed { value, .. }) => {
                Ok(Reply::Conflict(value.map_or(0, |it| it.mod_revision)))
            }
            _ => Ok(Reply::Done),
        };
        let ended_ns = if outcome == Outcome::Unknown { NEVER_NS } else { self.now_ns };
        self.recording[call % THREADS].ended.push(Event { ended_ns, outcome, ..event });
        let next = self.source.ended(&op, &reply);
        self.send(call, next);
    }

    fn hand_over(&mut self, thread: usize) {
        let calls = self.calls.iter().skip(thread).step_by(THREADS).flatten();
        let in_flight = calls.map(|(_, event)| event.clone()).collect();
        let recorded = std::mem::take(&mut self.recording[thread]);
        self.handovers.push(Handover { at_ns: self.now_ns, in_flight, ..recorded });
        self.schedule(100, Action::HandOver((thread + 1) % THREADS));
        if self.handovers.len() < THREADS {
            return;
        }
        self.checker.round(std::mem::take(&mut self.handovers));
        let Limits { keys_max, pending_max, unknown_max } = self.plan.limits;
        // Each waiting operation may be a step of a frontier. Those of the last round may wait in any case.
        let kept_max = 2 * pending_max + unknown_max + 10 * self.calls.len() + 40;
        let kept = self.checker.kept_events();
        assert!(kept <= kept_max && self.checker.sample().key_count() <= keys_max, "{kept}: {:?}", self.plan);
        for key in self.checker.next_probes(self.now_ns) {
            let read = self.read(key);
            self.transmit(Action::EndProbe(read));
        }
    }

    fn read(&mut self, key: KeyName) -> Event {
        let outcome = self.model.execute(&key, Request::Get, self.now_ns);
        Event { key, request: Request::Get, sent_ns: self.now_ns, ended_ns: self.now_ns, outcome }
    }

    fn finish(mut self) -> Verdict {
        assert!(self.plan.bug.is_none(), "no operation was suitable: {:?}", self.plan);
        for thread in self.handovers.len()..2 * THREADS {
            self.hand_over(thread % THREADS);
        }
        self.checker.round(Vec::new());
        for key in self.checker.sample().newest_first() {
            self.now_ns += 1;
            let read = self.read(key);
            self.checker.check_final(&read, self.model.keys.get(&read.key).map_or(&[], |it| &it.marks));
        }
        Verdict::of(&self.checker, 0)
    }
}

#[track_caller]
fn assert_passes(plan: Plan<'_>) -> serde_json::Value {
    let verdict = simulate(plan);
    assert!(verdict.verdict().is_ok(), "{plan:?}\n{}", verdict.text());
    verdict.json()
}

fn is_found(plan: Plan<'_>) -> bool {
    simulate(plan).json()["violations_total"] != 0
}

/// Set `SEEDS` for a longer search.
#[test]
fn a_correct_server_passes() {
    use Method::{Append, Cas, Delete, Get, Put};
    let workloads: [(&str, &[Method], Option<u64>); 11] = [
        ("cas", &[Get, Put, Append, Delete, Cas], None),
        ("cas --preload", &[Get, Append, Append, Append, Delete], None),
        ("cas --target etcd --preload", &[Get, Put, Put, Delete, Cas], None),
        ("cas", &[], None),
        ("append --preload", &[], None),
        ("increment", &[], None),
        ("ycsb-d", &[], None),
        ("ycsb-d", &[], Some(300)),
        ("mixed:80 --preload", &[], Some(40)),
        ("put", &[], Some(200)),
        ("insert", &[], Some(300)),
    ];
    for seed in 0..std::env::var("SEEDS").map_or(60, |seeds| seeds.parse().expect("a number")) {
        for (number, (workload, methods, ttl_ns)) in workloads.into_iter().enumerate() {
            let mut random = Random::of(seed, 2 + number);
            let mut one_of = |choices: [u64; 4]| choices[random.below(4) as usize];
            let (keys, in_flight) = (one_of([1, 2, 5, 60]), one_of([2, 4, 16, 64]));
            let line = &format!("--workload {workload} --keys {keys} --in-flight {in_flight}");
            let mishaps_permille = one_of([2, 10, 50, 300]);
            let limits = if seed % 3 == 0 { Limits::default() } else { TIGHT };
            assert_passes(Plan {
                line,
                methods,
                ttl_ns,
                seed,
                operations: 600,
                mishaps_permille,
                limits,
                bug: None,
            });
        }
    }
}

#[test]
fn a_key_that_is_never_idle_is_checked_within_the_limits() {
    for workload in ["increment", "append", "mixed:50"] {
        let line = &format!("--workload {workload} --keys 1 --in-flight 1024");
        let plan = Plan { line, operations: 60_000, mishaps_permille: 5, limits: TIGHT, ..Plan::default() };
        assert!(assert_passes(plan)["sampled_percent"].as_f64() > Some(99.0), "{line}");
        assert!(is_found(Plan { bug: Some((Bug::LosesAllKeys, plan.operations)), ..plan }), "{line}");
    }
}

#[test]
fn a_loss_near_the_end_of_a_long_run_is_found() {
    for (line, ttl_ns, bug) in [
        ("--keys 8 --workload increment", None, Bug::LosesWrite),
        ("--keys 8 --workload put", None, Bug::LosesWrite),
        ("--keys 8 --workload put --target etcd", None, Bug::LosesAllKeys),
        ("--keys 8 --workload append", None, Bug::LosesWrite),
        ("--keys 8 --workload cas", None, Bug::LosesAllKeys),
        ("--keys 8 --workload get --preload", None, Bug::LosesAllKeys),
        ("--keys 8 --workload delete --preload", None, Bug::LosesAllWrites),
        ("--keys 8 --workload mixed:50", Some(1000), Bug::LosesAllKeys),
        ("--keys 8 --workload ycsb-f", None, Bug::LosesWrite),
        ("--keys 1 --workload insert", None, Bug::LosesAllKeys),
        ("--keys 1 --workload insert", Some(1000), Bug::LosesAllKeys),
    ] {
        let line = &format!("{line} --in-flight 1024");
        let bug = Some((bug, LONG - 100));
        assert!(is_found(Plan { line, ttl_ns, operations: LONG, bug, ..Plan::default() }), "{line}");
    }
}

#[test]
fn a_loss_of_keys_that_would_have_expired_by_the_end_is_found() {
    let (line, limits) = ("--workload insert --keys 1", Limits { keys_max: 64, ..Limits::default() });
    let plan = Plan { line, ttl_ns: Some(1000), operations: 20_000, limits, ..Plan::default() };
    assert!(assert_passes(plan)["expired_reads"].as_u64() > Some(0));
    for seed in 1..10 {
        assert!(is_found(Plan { seed, bug: Some((Bug::LosesAllKeys, 2000 * seed)), ..plan }), "seed {seed}");
    }
}

#[test]
fn a_single_wrong_answer_is_found() {
    let of_writes = [Bug::LosesWrite, Bug::DuplicatesWrite, Bug::ExecutesRefused];
    let of_reads = [Bug::ReadsStaleValue, Bug::CorruptsRead];
    // A write with an unknown outcome can explain an additional one, so those runs have no mishaps.
    let cases: [(&str, &[Bug], u64); 6] = [
        ("mixed:50", &of_writes, 0),
        ("mixed:50 --target etcd", &of_writes, 0),
        ("append", &of_writes, 0),
        ("increment", &of_writes, 0),
        ("append", &[Bug::LosesAllKeys], 50),
        ("mixed:50", &of_reads, 50),
    ];
    for (workload, bugs, mishaps_permille) in cases {
        let line = &format!("--workload {workload} --keys 3 --in-flight 8");
        for (bug, seed) in bugs.iter().flat_map(|bug| (0..30).map(|seed| (*bug, seed))) {
            let bug = Some((bug, 150 + 4 * seed));
            let plan = Plan { line, seed, operations: 300, mishaps_permille, bug, ..Plan::default() };
            assert!(is_found(plan), "{plan:?}");
        }
    }
}
