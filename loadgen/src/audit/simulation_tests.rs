//! Tests the check with simulated histories: clients with random delays, some without answers, on one
//! in-memory shard that is either correct or has one planted bug.

use std::collections::BTreeMap;

use crate::audit::check::{Violations, check};
use crate::audit::event::{
    Event, FinalRead, History, NEVER_NS, ObservedValue, Outcome, Piece, Position, Request, Tail,
};
use crate::workload::random::Random;

const KEYS: u64 = 3;
const CLIENTS: usize = 4;
const PIECE_BYTES: u32 = 20;
/// Operations per client.
const TURNS: usize = 25;

/// A planted bug, which the store shows once, near a given operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// Acknowledges a write and loses it.
    LosesWrite,
    /// Executes a write twice.
    DuplicatesWrite,
    /// Executes a write and reports it as not executed.
    ExecutesRefused,
    /// Returns a state from before the last write that was acknowledged when the read was sent.
    ReadsStaleValue,
    /// Returns bytes that no client wrote.
    CorruptsRead,
    /// Swaps the revisions of two writes of a key that did not overlap.
    ReordersRevisions,
}

/// A key's state in the store.
#[derive(Clone, Debug, Default)]
struct StoredValue {
    mod_revision: u64,
    create_revision: u64,
    version: u64,
    marks: Vec<u64>,
}

impl StoredValue {
    fn observed(&self) -> ObservedValue {
        let count = self.marks.len() as u32;
        let last = self.marks.last().copied().unwrap_or(0);
        let crc = self.marks.iter().fold(0, |crc: u32, mark| crc.wrapping_mul(31).wrapping_add(*mark as u32));
        let tail = Tail { mark: last, offset: (count - 1) * PIECE_BYTES, crc: last as u32 };
        ObservedValue {
            mod_revision: self.mod_revision,
            create_revision: self.create_revision,
            version: self.version,
            length: count * PIECE_BYTES,
            crc,
            last: Some(tail),
        }
    }
}

/// An operation and the time at which it takes effect, if it does.
struct Planned {
    client: usize,
    key: u64,
    sent_ns: u64,
    ended_ns: u64,
    effect_ns: Option<u64>,
    is_known: bool,
    choice: u64,
}

#[derive(Default)]
struct Store {
    keys: BTreeMap<u64, StoredValue>,
    revision: u64,
    /// Every state of every key, by key and revision.
    states: BTreeMap<(u64, u64), Option<ObservedValue>>,
    /// The revision that each client last read of each key.
    last_read: BTreeMap<(usize, u64), u64>,
}

impl Store {
    fn write(&mut self, key: u64, mark: u64, is_append: bool) -> Outcome {
        self.revision += 1;
        let held = self.keys.entry(key).or_default();
        if held.version == 0 {
            held.create_revision = self.revision;
        }
        (held.mod_revision, held.version) = (self.revision, held.version + 1);
        if !is_append {
            held.marks.clear();
        }
        held.marks.push(mark);
        let observed = held.observed();
        self.states.insert((key, self.revision), Some(observed));
        let length = if is_append { observed.length.into() } else { 0 };
        Outcome::Wrote { at: self.position(), version: observed.version, length }
    }

    fn read(&self, key: u64) -> Outcome {
        Outcome::Observed { at: self.position(), value: self.keys.get(&key).map(StoredValue::observed) }
    }

    fn delete(&mut self, key: u64) -> Outcome {
        if self.keys.remove(&key).is_none() {
            return self.read(key);
        }
        self.revision += 1;
        self.states.insert((key, self.revision), None);
        Outcome::Deleted { at: self.position() }
    }

    fn position(&self) -> Position {
        Position { shard: 0, revision: self.revision }
    }

    fn execute(&mut self, key: u64, request: &Request) -> Outcome {
        match request {
            Request::Get => self.read(key),
            Request::Put(piece) => self.write(key, piece.mark, false),
            Request::Append(piece) => self.write(key, piece.mark, true),
            Request::Delete => self.delete(key),
            Request::Increment => panic!("the store has no counters"),
            Request::Cas(piece, expected) => {
                let there = self.keys.get(&key).map_or(0, |held| held.mod_revision);
                if there == *expected { self.write(key, piece.mark, false) } else { self.read(key) }
            }
        }
    }
}

/// Simulates a history. `unknown_percent` of the operations get no answer. Returns `None` if no operation was
/// suitable for the bug.
pub fn simulate(seed: u64, unknown_percent: u64, bug: Option<Bug>) -> Option<History> {
    let mut random = Random::of(seed, 0);
    let planned = plan(&mut random, unknown_percent);
    let end_ns = planned.iter().map(|planned| planned.sent_ns).max().unwrap_or(0) + 100_000;
    let bug_after = planned.len() / 4 + random.below(planned.len() as u64 / 2) as usize;
    let mut store = Store { revision: 10, ..Store::default() };
    let mut history =
        History { keys: (0..KEYS).map(|key| key.to_be_bytes().into()).collect(), ..History::default() };
    let mut has_bug = false;
    for (number, planned) in planned.iter().enumerate() {
        let is_now = bug.filter(|_| !has_bug && number >= bug_after);
        let request = request_of(planned, number, &store);
        let is_in_time = planned.effect_ns.is_some_and(|at| at < end_ns);
        let outcome = match is_now {
            Some(bug) if planned.is_known && is_in_time => {
                let (outcome, showed_bug) = execute_with_bug(&mut store, bug, planned.key, &request);
                has_bug |= showed_bug;
                outcome
            }
            Some(_) | None if is_in_time => store.execute(planned.key, &request),
            Some(_) | None => Outcome::Unknown,
        };
        record(&mut history, &mut store, planned, request, outcome);
    }
    add_finals(&mut history, &store, end_ns);
    match bug {
        Some(Bug::ReadsStaleValue | Bug::CorruptsRead | Bug::ReordersRevisions) => {
            has_bug = falsify(&mut history, &store, bug?, &mut random);
        }
        Some(Bug::LosesWrite | Bug::DuplicatesWrite | Bug::ExecutesRefused) | None => {}
    }
    (has_bug || bug.is_none()).then_some(history)
}

/// The operations of all clients, in the order in which they take effect.
fn plan(random: &mut Random, unknown_percent: u64) -> Vec<Planned> {
    let mut all = Vec::new();
    for client in 0..CLIENTS {
        let mut now_ns = random.below(100);
        for _ in 0..TURNS {
            let sent_ns = now_ns;
            let effect = sent_ns + 1 + random.below(50);
            let is_known = random.below(100) >= unknown_percent;
            let ended_ns = effect + 1 + random.below(50);
            // An operation without an answer may take effect much later, or never.
            let late = effect + random.below(400);
            let effect_ns = match (is_known, random.below(2)) {
                (true, _) => Some(effect),
                (false, 0) => Some(late),
                (false, _) => None,
            };
            let (key, choice) = (random.below(KEYS), random.below(100));
            all.push(Planned { client, key, sent_ns, ended_ns, effect_ns, is_known, choice });
            now_ns = ended_ns + 1 + random.below(20);
        }
    }
    all.sort_by_key(|planned| planned.effect_ns.unwrap_or(NEVER_NS));
    all
}

fn request_of(planned: &Planned, number: usize, store: &Store) -> Request {
    let mark = number as u64 + 1;
    let piece = Piece { mark, size: PIECE_BYTES, crc: mark as u32 };
    match planned.choice {
        0..40 => Request::Get,
        40..60 => Request::Put(piece),
        60..80 => Request::Append(piece),
        80..88 => Request::Delete,
        _ => Request::Cas(piece, store.last_read.get(&(planned.client, planned.key)).copied().unwrap_or(0)),
    }
}

/// Executes an operation with the bug, if the operation is suitable. Returns whether it was.
fn execute_with_bug(store: &mut Store, bug: Bug, key: u64, request: &Request) -> (Outcome, bool) {
    let is_write = matches!(request, Request::Put(_) | Request::Append(_));
    match bug {
        Bug::LosesWrite if is_write => {
            let (keys, revision, states) = (store.keys.clone(), store.revision, store.states.clone());
            let outcome = store.execute(key, request);
            (store.keys, store.revision, store.states) = (keys, revision, states);
            (outcome, true)
        }
        Bug::DuplicatesWrite if is_write => {
            store.execute(key, request);
            (store.execute(key, request), true)
        }
        Bug::ExecutesRefused if is_write => {
            store.execute(key, request);
            (Outcome::NotExecuted, true)
        }
        _ => (store.execute(key, request), false),
    }
}

fn record(history: &mut History, store: &mut Store, planned: &Planned, request: Request, outcome: Outcome) {
    let outcome = if planned.is_known { outcome } else { Outcome::Unknown };
    match &outcome {
        Outcome::Wrote { at, .. } => {
            store.last_read.insert((planned.client, planned.key), at.revision);
        }
        Outcome::Observed { value, .. } => {
            let mod_revision = value.map_or(0, |observed| observed.mod_revision);
            store.last_read.insert((planned.client, planned.key), mod_revision);
        }
        Outcome::Unknown | Outcome::NotExecuted | Outcome::Deleted { .. } | Outcome::Counted { .. } => {}
    }
    if request == Request::Get && outcome == Outcome::Unknown {
        return;
    }
    let ended_ns = if outcome == Outcome::Unknown { NEVER_NS } else { planned.ended_ns };
    let (key, sent_ns) = (planned.key as u32, planned.sent_ns);
    history.events.push(Event { key, request, sent_ns, ended_ns, outcome });
}

fn add_finals(history: &mut History, store: &Store, end_ns: u64) {
    for key in 0..KEYS {
        let marks = store.keys.get(&key).map(|held| held.marks.clone()).unwrap_or_default();
        history.final_reads.push(FinalRead { key: key as u32, event: history.events.len(), marks });
        let (outcome, request) = (store.read(key), Request::Get);
        let (sent_ns, ended_ns) = (end_ns + 1, end_ns + 2);
        history.events.push(Event { key: key as u32, request, sent_ns, ended_ns, outcome });
    }
}

/// Falsifies the answer of the first suitable operation from a random one on. Returns whether there was one.
fn falsify(history: &mut History, store: &Store, bug: Bug, random: &mut Random) -> bool {
    let count = history.events.len() - KEYS as usize;
    let from = random.below(count as u64) as usize;
    (0..count).any(|step| {
        let at = (from + step) % count;
        match bug {
            Bug::ReadsStaleValue => make_stale(history, store, at),
            Bug::CorruptsRead => corrupt(history, at),
            Bug::ReordersRevisions => reorder(history, at),
            Bug::LosesWrite | Bug::DuplicatesWrite | Bug::ExecutesRefused => false,
        }
    })
}

fn wrote_at(event: &Event) -> Option<u64> {
    match event.outcome {
        Outcome::Wrote { at, .. } => Some(at.revision),
        Outcome::Observed { .. }
        | Outcome::Unknown
        | Outcome::NotExecuted
        | Outcome::Deleted { .. }
        | Outcome::Counted { .. } => None,
    }
}

fn make_stale(history: &mut History, store: &Store, at: usize) -> bool {
    let (key, sent_ns) = (history.events[at].key, history.events[at].sent_ns);
    if history.events[at].request != Request::Get {
        return false;
    }
    let answered = history.events.iter().filter(|event| event.key == key && event.ended_ns < sent_ns);
    let Some(newest) = answered.filter_map(wrote_at).max() else { return false };
    let key = u64::from(key);
    let before = store.states.range((key, 0)..(key, newest)).next_back();
    let value = before.and_then(|(_, value)| *value);
    history.events[at].outcome = Outcome::Observed { at: Position { shard: 0, revision: newest - 1 }, value };
    true
}

fn corrupt(history: &mut History, at: usize) -> bool {
    let Outcome::Observed { value: Some(ObservedValue { last: Some(tail), .. }), .. } =
        &mut history.events[at].outcome
    else {
        return false;
    };
    tail.crc ^= 1;
    true
}

fn reorder(history: &mut History, at: usize) -> bool {
    let Some(mine) = wrote_at(&history.events[at]) else { return false };
    let (key, ended_ns) = (history.events[at].key, history.events[at].ended_ns);
    let is_later = |event: &Event| event.key == key && event.sent_ns > ended_ns && wrote_at(event).is_some();
    let Some(other) = history.events.iter().position(is_later) else { return false };
    let Some(theirs) = wrote_at(&history.events[other]) else { return false };
    for (event, revision) in [(at, theirs), (other, mine)] {
        if let Outcome::Wrote { at, .. } = &mut history.events[event].outcome {
            at.revision = revision;
        }
    }
    true
}

#[test]
fn a_correct_store_passes() {
    for seed in 0..500 {
        let history = simulate(seed, seed % 30, None).expect("a history without a bug");
        let violations = check(&history);
        assert_eq!(violations.kept, [], "seed {seed}");
    }
}

#[test]
fn a_correct_store_passes_if_recording_stops_early() {
    for seed in 0..300 {
        let mut history = simulate(seed, 8, None).expect("a history without a bug");
        history.recorded_until_ns = Some(200 + 10 * seed);
        crate::audit::check::truncate(&mut history);
        assert_eq!(check(&history).kept, [], "seed {seed}");
    }
}

/// The percentage of histories with this bug in which the check finds a violation.
fn found_percent(bug: Bug, unknown_percent: u64) -> usize {
    let of = |seed| simulate(seed, unknown_percent, Some(bug)).map(|history| check(&history));
    let checked: Vec<Violations> = (0..400).filter_map(of).collect();
    assert!(checked.len() > 200, "{bug:?} showed in only {} histories", checked.len());
    100 * checked.iter().filter(|violations| violations.count > 0).count() / checked.len()
}

#[test]
fn bugs_are_found() {
    // These bugs falsify an answer, so every history shows them.
    for bug in [Bug::ReadsStaleValue, Bug::CorruptsRead, Bug::ReordersRevisions] {
        assert_eq!(found_percent(bug, 8), 100, "{bug:?}");
    }
    // The revision of a lost write is used again by a later write, or the final read misses the write. This
    // cannot be seen if that later write has an unknown outcome.
    assert!(found_percent(Bug::LosesWrite, 8) >= 95);
    assert_eq!(found_percent(Bug::LosesWrite, 0), 100);
    // These bugs show in a read, in the next version or in the final value, unless a delete comes first or
    // the key's previous state is unknown. A write with an unknown outcome can also explain them.
    for (bug, least, least_unknown) in [(Bug::DuplicatesWrite, 85, 50), (Bug::ExecutesRefused, 85, 50)] {
        let (percent, unknown_percent) = (found_percent(bug, 0), found_percent(bug, 8));
        assert!(
            percent >= least && unknown_percent >= least_unknown,
            "{bug:?}: {percent} %, {unknown_percent} %"
        );
    }
}
