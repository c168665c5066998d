//! Random commands and queries against the model. Their steps interleave with each other and with freezes,
//! spills, merges, collections, reopenings and restores. A second replica never merges and holds its whole
//! plans. It must have the same outcomes and digests, also at the limit of work.

use bytes::Bytes;
use distribkv_base::ids::{Index, Revision, Term};
use distribkv_base::planted::Planted;

use super::generate::Generator;
use super::model::Model;
use super::replica::{Loaded, Replica};
use crate::engine::RestoredAt;
use crate::mvcc::*;

const SEEDS: u64 = 60;
const COMMANDS: usize = 300;

struct World {
    random: Generator,
    model: Model,
    replica: Replica,
    unmerged: Replica,
    reads: Vec<Read>,
}

/// A query in progress.
struct Read {
    query: Query,
    run: QueryRun,
    loaded: Loaded,
    /// The revision and the compacted revision at the first step.
    began: (Revision, Option<Revision>),
    /// Whether a revision was partly written at one of its steps.
    met_writes: bool,
    is_slow: bool,
}

impl World {
    fn run(seed: u64, planted: Planted) {
        println!("seed {seed}");
        let (replica, unmerged) = (Replica::new(planted), Replica::new(planted));
        let mut world =
            Self { random: Generator::new(seed), model: Model::new(), replica, unmerged, reads: Vec::new() };
        world.shrink();
        world.replica.files.value_bytes_min = world.random.pick(&[None, Some(9), Some(9), Some(100)]);
        for _ in 0..COMMANDS {
            world.command();
            let is_full = world.random.one_in(4);
            match world.random.below(400) {
                0 => world.restore(),
                1..10 => {
                    world.replica.merge(is_full);
                    world.replica.reopen();
                    world.shrink();
                }
                _ => {}
            }
        }
        world.replica.merge(true);
    }

    fn shrink(&mut self) {
        self.replica
            .state
            .shrink(self.random.pick(&[0, 5000, 1 << 20]), self.random.pick(&[0, 30_000, 1 << 20]));
    }

    fn command(&mut self) {
        let (command, loaded) = (self.random.command(), &mut Loaded::default());
        let has_caller = !self.random.one_in(4);
        self.replica.state.set_has_caller(has_caller);
        let outcome = loop {
            assert_eq!(self.replica.state.digest(), self.unmerged.state.digest());
            self.interleave();
            if let Some(outcome) = self.replica.step(&command, loaded) {
                break outcome;
            }
        };
        let expected = self.unmerged.apply(&command);
        if expected != Err(Refusal::TooMuchWork) {
            assert_eq!(expected, self.model.apply(&command), "{command:?}");
        }
        assert!(
            outcome == expected || (!has_caller && outcome.is_ok() && expected.is_ok()),
            "{command:?}: {outcome:?}, not {expected:?}"
        );
        let state = &self.replica.state;
        assert_eq!((state.revision(), state.keys()), (self.model.revision, self.model.keys().len() as u64));
        assert!(state.leases().eq(self.model.leases.clone()));
        self.random.newest = self.model.revision;
        let hash = Query::Hash(Some(Revision(self.model.revision.0.saturating_sub(self.random.below(20)))));
        assert_eq!(self.replica.query(&hash), self.unmerged.query(&hash));
    }

    fn interleave(&mut self) {
        let runs = self.replica.state.runs().len() as u64;
        match self.random.below(60) {
            2..8 if !self.replica.state.is_applying() => self.replica.freeze_flush(),
            8 => {
                let [one, other] = [(); 2].map(|()| self.random.below(runs + 1) as usize);
                self.replica.merge_runs(one.min(other)..one.max(other));
            }
            0 if !self.replica.state.is_applying() && self.random.one_in(3) => {
                drop(self.replica.freeze(self.random.one_in(3)))
            }
            1 => self.replica.install(),
            10..25 if self.replica.state.is_applying() => self.replica.freeze_spill(),
            9 if self.random.one_in(8) => self.replica.release_views(true),
            _ => {}
        }
        if self.reads.len() < 7 {
            let (query, began) = (self.random.query(), (self.model.revision, self.model.compaction));
            self.reads.push(Read {
                query,
                run: QueryRun::default(),
                loaded: Loaded::default(),
                began,
                met_writes: false,
                is_slow: false,
            });
        }
        for mut read in std::mem::take(&mut self.reads) {
            // Some reads are so slow that compactions and merges overtake them.
            if read.is_slow && !self.random.one_in(100) {
                self.reads.push(read);
                continue;
            }
            read.is_slow = self.reads.len() < 3 && self.random.one_in(4);
            read.met_writes |= self.replica.state.is_applying();
            match self.replica.step_query(&read.query, &mut read.run, &mut read.loaded) {
                Some(outcome) => check(&mut self.model, &read, outcome),
                None => self.reads.push(read),
            }
        }
    }

    fn restore(&mut self) {
        let revision = Revision(self.model.revision.0 + 1000);
        let applied = Index(self.replica.state.applied().0 + 1000);
        for replica in [&mut self.replica, &mut self.unmerged] {
            let at = RestoredAt { applied, term: Term(2), revision, membership: Bytes::new() };
            let frozen = replica.freeze(self.random.one_in(2)).restored_at(at);
            let salt = replica.write(frozen, None);
            replica.load(salt);
        }
        self.model.restore(revision);
        self.reads.clear();
    }
}

fn check(model: &mut Model, read: &Read, outcome: Result<(Revision, Answer), Refusal>) {
    let revisions = match &outcome {
        Ok((revision, _)) => revision.0..=revision.0,
        Err(_) => read.began.0.0..=model.revision.0,
    };
    assert!(read.began.0.0 <= *revisions.start());
    let outcome = outcome.map(|(_, answer)| answer);
    let op = match &read.query {
        Query::Range { range, .. } => Op::Range(range.clone()),
        Query::Txn { txn, .. } => Op::Txn(txn.clone()),
        Query::Events(query) => return check_events(model, read, query, outcome),
        Query::Grants => {
            return assert_eq!(outcome, Ok(Answer::Grants(model.leases.clone().into_iter().collect())));
        }
        Query::Leases => {
            return assert_eq!(outcome, Ok(Answer::Leases(model.leases.keys().copied().collect())));
        }
        Query::LeaseKeys(lease) if read.began.0 == model.revision => {
            let keys = model.keys().values().filter(|kv| kv.lease == *lease).map(|kv| kv.key.clone());
            return assert_eq!(
                outcome,
                model.has_lease(Some(*lease)).map(|()| Answer::LeaseKeys(keys.collect()))
            );
        }
        Query::CheckLeases { leases, permitted } if read.began.0 == model.revision && !read.met_writes => {
            return assert_eq!(outcome, model.check_leases(leases, permitted).map(|()| Answer::Done));
        }
        // A lease that is granted or revoked meanwhile has no keys, or the revision would differ.
        Query::LeasesWithin(permitted) if read.began.0 == model.revision && !read.met_writes => {
            let leases: Vec<_> = model.leases.keys().copied().collect();
            return assert_eq!(outcome.map(drop), model.check_leases(&leases, permitted));
        }
        Query::LeaseKeys(_) | Query::LimitedLeaseKeys { .. } => return,
        Query::Hash(_) | Query::Summary | Query::Pinned(..) => return,
        Query::CheckLeases { .. } | Query::LeasesWithin(_) | Query::Mirror(_) => return,
    };
    // A Txn may have read an old revision before a compaction.
    let now = model.compaction;
    let mut allowed = Vec::new();
    for compacted in read.began.1.unwrap_or_default().0..=now.unwrap_or_default().0 {
        if allowed.contains(&outcome) {
            break;
        }
        allowed.clear();
        model.compaction = Some(Revision(compacted));
        allowed.extend(revisions.clone().map(|revision| model.draft(Revision(revision)).run(&op)));
    }
    model.compaction = now;
    assert!(allowed.contains(&outcome), "wrong read: {op:?}: {outcome:?}, not {:?}", allowed.last());
}

fn check_events(model: &Model, read: &Read, query: &EventsQuery, outcome: Result<Answer, Refusal>) {
    let compacted = model.compaction.unwrap_or_default();
    if query.from.revision < compacted {
        return assert_eq!(outcome, Err(Refusal::Compacted { compacted }), "wrong read");
    }
    let Ok(Answer::Events(mut page)) = outcome else { panic!("{query:?}: {outcome:?}") };
    let position = |event: &Event| Position { revision: event.kv.mod_revision, sub: event.sub };
    let within = model.events.iter().filter(|event| (query.from..page.next).contains(&position(event)));
    let mut expected: Vec<_> = within.filter(|event| query.keys.contains(&event.kv.key)).cloned().collect();
    let weight: usize = page.events.iter().map(Event::weight).sum();
    let overtaken = page.events.iter_mut().filter(|_| read.began.1 != model.compaction);
    for event in expected.iter_mut().chain(overtaken) {
        event.previous.take_if(|_| !query.wants_previous || event.kv.mod_revision <= compacted);
    }
    assert_eq!(page.events, expected, "{query:?}");
    if page.next != query.from.max(Position { revision: model.revision.next(), sub: 0 }) {
        assert!(weight >= query.bytes_max.max(1), "{query:?} ends early at {:?}", page.next);
        assert!(model.events.iter().any(|event| position(event) == page.next), "{:?}", page.next);
    }
}

#[test]
fn the_state_matches_the_model() {
    (0..SEEDS).for_each(|seed| World::run(seed, Planted::NONE));
}

#[test]
#[cfg(debug_assertions)]
#[should_panic(expected = "wrong read")]
fn serving_compacted_history_is_found() {
    World::run(0, Planted::bug(distribkv_base::planted::PlantedBug::CompactedHistoryServed));
}
