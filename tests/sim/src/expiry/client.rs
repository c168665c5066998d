//! A client that works in rounds: concurrent calls on some of its own keys, and on the shared counter.
//!
//! Its keys are in one shard, so a round is cheap. They are so many that most rounds write a key that has
//! just expired.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::ShardId;
use distribkv_base::slot;
use distribkv_client::wire::v1;
use distribkv_client::{Error, Writes};
use distribkv_env::metrics::Metric;
use distribkv_shard::route::call::{Body, Consistency, Request};
use distribkv_state::kv::{self, Query, QueryAnswer, ScanKeys};

use super::call::{Answer, Answered, Call};
use super::clock_step;
use super::counter::Counter;
use super::key::Key;
use crate::cluster::Cluster;
use crate::combining_clerk::CombiningClerk;
use crate::executor::{Process, WorldHandle};
use crate::marks::Mark;
use crate::random::Random;

/// With few keys, calls travel alone, and a shard's clock stops and starts.
const KEYS: [usize; 4] = [3, 80, 80, 80];
const PAUSE_US_MAX: u64 = 300_000;
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const SCAN_TIMEOUT: Duration = Duration::from_millis(200);

/// The state that all clients share.
pub(super) struct Shared {
    pub(super) world: WorldHandle,
    pub(super) cluster: Cluster,
    pub(super) counter: RefCell<Counter>,
    pub(super) operations: Cell<usize>,
    pub(super) is_stopped: Cell<bool>,
}

impl Shared {
    /// The keys with a time to live that are not freed yet, summed over all replicas.
    pub(super) fn expiring_keys(&self) -> u64 {
        self.cluster.nodes().into_iter().map(|node| self.cluster.metric(node, Metric::ExpiringKeys)).sum()
    }
}

pub(super) struct Client {
    shared: Rc<Shared>,
    clerk: CombiningClerk,
    process: Process,
    random: Random,
    prefix: String,
    shard: ShardId,
    keys: Vec<Key>,
    /// The positions of the keys that the last round has found expired. The next one uses them again.
    expired: BTreeSet<usize>,
}

impl Client {
    pub(super) fn new(shared: Rc<Shared>, clerk: CombiningClerk, process: Process) -> Self {
        let mut random = shared.world.random(0x6578_7069_0000_0000 | u64::from(process.node.0));
        let prefix = format!("{{{}}}{}/", random.below(10), process.node);
        let shard = slot::shard_of_key(prefix.as_bytes(), shared.cluster.config().shards);
        let count = KEYS[random.index(KEYS.len())];
        let keys = (0..count).map(|at| Key::absent(format!("{prefix}{at}").into())).collect();
        Self { shared, clerk, process, random, prefix, shard, keys, expired: BTreeSet::new() }
    }

    /// Makes calls until it is stopped, and then waits until its keys have expired and are freed.
    pub(super) async fn run(mut self) -> Result<(), String> {
        while !self.shared.is_stopped.get() {
            if self.random.index(3) > 0 {
                let Shared { world, cluster, .. } = &*self.shared;
                let step = clock_step::wait(world, cluster, self.process, self.shard).await;
                cluster.marks().set_if(Mark::CallsFollowClockStep, step.is_some());
            }
            let calls = self.draw_calls();
            let increments = self.random.index(4).saturating_sub(1);
            self.round(calls, increments).await?;
            if self.random.index(8) == 0 {
                self.scan().await?;
            }
            self.pause().await;
        }
        loop {
            self.pause().await;
            // A call would wake a shard that sleeps although it has expiring keys.
            if self.shared.expiring_keys() > 0 {
                continue;
            }
            let reads = (0..self.keys.len()).map(|at| (at, Call::GetTtl)).collect();
            if self.round(reads, 1).await? && !self.keys.iter().any(Key::expires) {
                return Ok(());
            }
        }
    }

    async fn pause(&mut self) {
        self.shared.world.sleep(self.process, Duration::from_micros(self.random.below(PAUSE_US_MAX))).await;
    }

    fn draw_calls(&mut self) -> BTreeMap<usize, Call> {
        let mut calls = BTreeMap::new();
        for (at, key) in self.keys.iter().enumerate() {
            if self.expired.remove(&at) || self.random.index(6) == 0 {
                calls.insert(at, Call::draw(&mut self.random, key.mod_revision()));
            }
        }
        calls
    }

    /// Makes calls on the keys at these positions. Returns whether all of them were answered.
    async fn round(&mut self, calls: BTreeMap<usize, Call>, increments: usize) -> Result<bool, String> {
        let Shared { world, cluster, counter, operations, .. } = &*self.shared;
        let (sent_at, version_min) = (world.time(), counter.borrow().next_version());
        let writes = if self.random.index(5) == 0 { Writes::Unstamped } else { Writes::ExactlyOnce };
        for (at, call) in &calls {
            self.clerk.start(*at as u64, call.clone().operation(self.keys[*at].name()), writes, CALL_TIMEOUT);
        }
        for number in (self.keys.len() as u64..).take(increments) {
            self.clerk.start(number, counter.borrow_mut().start(), Writes::ExactlyOnce, CALL_TIMEOUT);
        }
        let mut is_complete = true;
        for _ in 0..calls.len() + increments {
            let (number, result) = self.clerk.next_finished().await;
            let at = number as usize;
            operations.set(operations.get() + 1);
            is_complete &= result.is_ok();
            let Some(key) = self.keys.get_mut(at) else {
                cluster.marks().set_if(Mark::CounterIncremented, result.is_ok());
                counter.borrow_mut().check(version_min, result)?;
                continue;
            };
            match Answered::of(result) {
                Ok(answered) => {
                    if key.check(&calls[&at], &answered, sent_at..world.time(), cluster.marks())? {
                        self.expired.insert(at);
                    }
                }
                // The write may be executed at any later time, so a new key replaces this one.
                Err(Error::CheckOutcome { .. }) => {
                    *key = Key::absent([&key.name()[..], b"+"].concat().into())
                }
                Err(_) => {}
            }
        }
        Ok(is_complete)
    }

    /// Reads one page through any node, and checks it like a Get of each key that it covers.
    async fn scan(&mut self) -> Result<(), String> {
        let Shared { world, cluster, .. } = &*self.shared;
        let query = Query::Scan {
            start: self.prefix.clone().into(),
            end: format!("{}~", self.prefix).into(),
            limit: [0, 5][self.random.index(2)],
            bytes_max: 1 << 20,
            keys: ScanKeys::Whole,
        };
        let request = Request::Query { query, consistency: Consistency::Linearizable };
        let node = *self.random.pick(&cluster.nodes()).expect("a cluster has a node");
        let sent_at = world.time();
        let Some(Ok(page)) = cluster.call(node.into(), self.shard, request, SCAN_TIMEOUT).await else {
            return Ok(());
        };
        let Body::Query(QueryAnswer::Scan { kvs, more }) = &page.body else {
            return Err(format!("a scan has the answer {page:?}"));
        };
        for key in self.keys.iter_mut().filter(|key| more.as_ref().is_none_or(|next| key.name() < *next)) {
            let name = key.name();
            let answer = Answer::Get(kvs.iter().find(|found| found.key == name).map(to_message));
            let answered = Answered { answer, revision: page.revision.0, remaining_ms: None };
            let has_expired = key.check(&Call::Get, &answered, sent_at..world.time(), cluster.marks())?;
            cluster.marks().set_if(Mark::ScanOmitsExpiredKey, has_expired);
        }
        Ok(())
    }
}

fn to_message(found: &kv::KeyValue) -> v1::KeyValue {
    v1::KeyValue {
        key: found.key.clone(),
        value: found.value.clone(),
        create_revision: found.create_revision.0,
        mod_revision: found.mod_revision.0,
        version: found.version,
    }
}
