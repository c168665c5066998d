//! Random clients against random writes, compactions and lag. Every response is compared with the history.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_base::planted::Planted;
use distribkv_client::wire::mvccpb;
use distribkv_edge::watch::{Body, Create, Response, WatchId, WatchLimits};
use distribkv_env::Env;
use distribkv_env::signal::answer;
use distribkv_state::mvcc::{EventKind, KeyRange};

use super::{Bench, Stream, simulate};

/// A watcher, as its client sees it.
struct Watcher {
    create: Create,
    /// The acknowledged and the compacted revision at the time of the request.
    acknowledged: Revision,
    compacted: Revision,
    next: Revision,
    /// The events since the last complete response.
    received: Vec<mvccpb::Event>,
}

struct Client {
    bench: Bench,
    stream: Stream,
    requested: VecDeque<Watcher>,
    watchers: BTreeMap<WatchId, Watcher>,
    progress_owed: usize,
    events: usize,
}

impl Bench {
    fn below(&self, bound: u64) -> u64 {
        self.env.random() % bound
    }

    fn key(&self) -> Bytes {
        vec![b'a' + self.below(8) as u8].into()
    }

    async fn write_randomly(self) {
        for _ in 0..300 {
            let keys: BTreeSet<_> = (0..=self.below(2) * self.below(8)).map(|_| self.key()).collect();
            let bytes = if self.below(50) == 0 { 9000 } else { 10 * self.below(4) as usize };
            self.replica.write(keys.into_iter().rev(), bytes);
            self.sleep(self.below(20)).await;
            let mut state = self.replica.state.borrow_mut();
            let recent = Revision(state.applied.0.saturating_sub(self.below(20)));
            match self.below(60) {
                0 => state.compacted = state.compacted.max(recent),
                1 => state.term = state.term.next(),
                2..8 => state.is_lagging = !state.is_lagging,
                _ => {}
            }
        }
        self.replica.state.borrow_mut().is_lagging = false;
        // Reaches the start revisions that were in the future.
        (0..5).for_each(|_| _ = self.replica.write([self.key()], 1));
    }
}

impl Watcher {
    /// Checks that the received events are exactly those up to a revision, and returns their number.
    fn complete(&mut self, revision: Revision, bench: &Bench) -> usize {
        assert!(revision.next() >= self.next, "revision {revision} is reported after {}", self.next);
        let (state, create) = (bench.replica.state.borrow(), &self.create);
        let expected = state.events.iter().filter(|event| {
            let is_omitted =
                if event.kind == EventKind::Put { create.omits_puts } else { create.omits_deletes };
            (self.next..=revision).contains(&event.kv.mod_revision)
                && create.keys.contains(&event.kv.key)
                && !is_omitted
        });
        let count = expected.clone().count();
        assert_eq!(self.received.len(), count, "events from {} to {revision} of {create:?}", self.next);
        for (event, expected) in self.received.drain(..).zip(expected) {
            let kv = event.kv.expect("an event has a key");
            assert_eq!((&kv.key, &kv.value), (&expected.kv.key, &expected.kv.value));
            assert_eq!(kv.mod_revision as u64, expected.kv.mod_revision.0);
            assert_eq!(event.r#type == 1, expected.kind == EventKind::Delete);
            let previous = event.prev_kv.map(|kv| kv.value);
            if !create.wants_previous || expected.kv.mod_revision <= self.compacted {
                assert_eq!(previous, None);
            } else if expected.kv.mod_revision > state.compacted {
                assert_eq!(previous, expected.previous.clone().map(|kv| kv.value));
            }
        }
        self.next = revision.next();
        count
    }
}

impl Client {
    fn create(&mut self) {
        let (bench, state) = (&self.bench, self.bench.replica.state.borrow());
        let end = [Bytes::new(), Bytes::from_static(&[0]), bench.key()][bench.below(3) as usize].clone();
        let back = bench.below(5) * bench.below(20);
        let start = Revision((state.acknowledged.0.min(300) + 2).saturating_sub(back).max(1));
        let create = Create {
            start: (bench.below(4) > 0).then_some(start),
            wants_previous: bench.below(5) == 0,
            wants_progress: bench.below(2) == 0,
            allows_fragments: bench.below(2) == 0,
            omits_puts: bench.below(6) == 0,
            omits_deletes: bench.below(6) == 0,
            ..Create::of(KeyRange { key: bench.key(), end })
        };
        self.stream.create(create.clone());
        let (acknowledged, compacted) = (state.acknowledged, state.compacted);
        self.requested.push_back(Watcher { create, acknowledged, compacted, next: start, received: vec![] });
    }

    fn request_progress(&mut self) {
        self.stream.request_progress();
        self.progress_owed += 1;
    }

    fn check(&mut self, Response { watch, revision, body, .. }: Response) {
        match (body, self.watchers.get_mut(&watch)) {
            (Body::Created, None) => {
                let mut watcher = self.requested.pop_front().expect("a watcher was requested");
                assert!(watcher.create.start.is_some() || revision >= watcher.acknowledged);
                watcher.next = watcher.create.start.unwrap_or(revision.next());
                self.watchers.insert(watch, watcher);
            }
            (Body::Rejected(reason), None) => {
                let keys = self.requested.pop_front().expect("a watcher was requested").create.keys;
                assert!(!keys.contains(&keys.key), "{keys:?}: {reason}");
            }
            (Body::Canceled, Some(_)) => _ = self.watchers.remove(&watch),
            (Body::Compacted(compacted), Some(watcher)) => {
                assert!(watcher.next < compacted && compacted <= self.bench.replica.state.borrow().compacted);
                self.watchers.remove(&watch);
            }
            (Body::Progress, None) if watch == WatchId::NONE => {
                self.progress_owed -= 1;
                self.watchers.values_mut().for_each(|watcher| _ = watcher.complete(revision, &self.bench));
            }
            (Body::Progress, Some(watcher)) if watcher.create.wants_progress => {
                watcher.complete(revision, &self.bench);
            }
            (Body::Fragment(events), Some(watcher)) if watcher.create.allows_fragments => {
                watcher.received.extend(events.decode());
            }
            (Body::Events(events), Some(watcher)) if watcher.next >= watcher.compacted => {
                watcher.received.extend(events.decode());
                self.events += watcher.complete(revision, &self.bench);
            }
            (body, _) => panic!("unexpected response for {watch:?}: {body:?}"),
        }
    }

    /// Returns the number of checked events.
    async fn run(bench: Bench) -> usize {
        let (requested, watchers, progress_owed, events) = Default::default();
        let stream = bench.hub.open();
        let mut client = Self { bench: bench.clone(), stream, requested, watchers, progress_owed, events };
        while bench.replica.state.borrow().acknowledged < Revision(306) {
            match bench.below(100) {
                0..4 => client.create(),
                4..8 => client.stream.cancel(WatchId(bench.below(12) as i64)),
                8..12 => client.request_progress(),
                12 => bench.sleep(bench.below(400)).await,
                _ => {
                    let response = bench.next_within(&mut client.stream, bench.below(20)).await;
                    response.into_iter().for_each(|response| client.check(response));
                }
            }
        }
        client.request_progress();
        while client.progress_owed > 0 {
            let response = client.stream.next().await.expect("the replica is intact");
            client.check(response);
        }
        assert!(client.watchers.values().all(|watcher| watcher.next == Revision(307)), "a watcher lags");
        client.events
    }
}

fn run(seed: u64, planted: Planted) -> usize {
    println!("seed {seed}");
    let limits = if seed.is_multiple_of(4) { WatchLimits::DEFAULT } else { WatchLimits::TINY };
    simulate(seed, limits, planted, async move |bench| {
        bench.replica.state.borrow_mut().is_erratic = true;
        let mut results = Vec::new();
        for _ in 0..=seed % 3 {
            let ((sender, result), client) = (answer(), Client::run(bench.clone()));
            bench.env.spawn(async move { sender.send(client.await) });
            results.push(result);
        }
        bench.write_randomly().await;
        let mut events = 0;
        for result in results {
            events += result.await.expect("the client finishes");
        }
        events
    })
}

#[test]
fn watchers_get_exactly_their_events() {
    let events: usize = (0..150).map(|seed| run(seed, Planted::NONE)).sum();
    assert!(events > 50_000, "only {events} events were checked");
}

#[cfg(debug_assertions)]
#[test]
fn planted_bugs_are_found() {
    for bug in distribkv_base::planted::PlantedBug::WATCH {
        let is_found =
            (0..20).any(|seed| std::panic::catch_unwind(|| run(seed, Planted::bug(*bug))).is_err());
        assert!(is_found, "{bug:?} is not found");
    }
}
