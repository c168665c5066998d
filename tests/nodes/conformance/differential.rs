//! Sends the same random operations to one etcd server and to random nodes of a distribKV cluster, and
//! compares every answer and every watch event.
//!
//! `OPERATIONS` sets their number (5000), `NODES` the size of the cluster (3), and `SEED` repeats a run.
//! Leases do not expire during a run, so no answer depends on time.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use serde_json::{Value, json};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;

use super::call::{Call, ask};
use super::generator::{Generator, Operation};
use super::normalize;
use super::servers::Servers;
use crate::processes::WAIT_MAX;
use crate::processes::wait::{OFTEN, observe};

/// A memtable that fills every few hundred operations, so that reads combine it with tables.
const SMALL_MEMTABLE: &str = "snapshot_bytes_max = 262144\nblock_cache_bytes = 1048576\n";
const WATCHERS_MAX: usize = 12;
/// The least time between two calls to the busy keyspace.
const BUSY_INTERVAL: Duration = Duration::from_millis(1);

/// A watch stream, with the answers that have not been compared yet.
struct WatchStream {
    call: Call,
    answers: BTreeMap<i64, Vec<Value>>,
}

impl WatchStream {
    fn open(channel: &Channel) -> Self {
        Self { call: Call::open(channel, "Watch", MetadataMap::new()), answers: BTreeMap::new() }
    }

    /// The answers with one of these ids, up to the first for which `is_last` holds.
    async fn take_until(&mut self, ids: &[i64], is_last: impl Fn(&Value) -> bool) -> Vec<Value> {
        loop {
            for id in ids {
                let answers = self.answers.entry(*id).or_default();
                if let Some(last) = answers.iter().position(&is_last) {
                    return answers.drain(..=last).collect();
                }
            }
            let Some(answers) = normalize::receive(&mut self.call, WAIT_MAX).await else {
                panic!("watcher {} gets no further answer after {:?}", ids[0], self.answers[&ids[0]].last());
            };
            for answer in answers {
                assert!(answer["code"].is_null(), "the watch stream failed: {answer}");
                self.answers.entry(normalize::watch_id(&answer)).or_default().push(answer);
            }
        }
    }
}

struct Run {
    generator: Generator,
    etcd: Servers,
    distribkv: Servers,
    /// To etcd, and to the last node of distribKV.
    streams: [WatchStream; 2],
    /// The create requests of the open watchers, by id.
    watchers: BTreeMap<i64, Value>,
    operations: u64,
    /// How often each method had each outcome.
    outcomes: BTreeMap<String, usize>,
}

impl Run {
    /// Some hundred operations, then a comparison of the events, and perhaps a compaction.
    async fn round(&mut self) {
        for _ in 0..self.generator.between(20, 400) {
            if self.generator.percent(2) && self.watchers.len() < WATCHERS_MAX {
                self.create_watcher().await;
            } else {
                let operation = self.generator.operation();
                self.execute(operation).await;
            }
        }
        self.execute(Operation::new("Range", json!({"key": "\0", "range_end": "\0"}))).await;
        // A compaction may cancel a watcher that lags, so all of them catch up first.
        self.compare_events().await;
        if self.generator.percent(50) {
            let request = self.generator.compaction();
            if self.execute(Operation::new("Compact", request.clone())).await["code"].is_null() {
                self.generator.compacted = request["revision"].as_i64().expect("a revision");
            }
        }
    }

    /// Sends an operation to both servers and returns their common answer.
    async fn execute(&mut self, operation: Operation) -> Value {
        let Operation { method, request, unstable_sort } = operation;
        let node = self.generator.between(0, self.distribkv.members.len() as i64 - 1) as usize;
        if method.starts_with("Lease") || request.to_string().contains("\"serializable\":true") {
            self.catch_up(node).await;
        }
        let answers = tokio::join!(
            ask(&self.etcd.members[0].channel, method, request.clone()),
            ask_until_admitted(&self.distribkv.members[node].channel, method, &request),
        );
        let mut answers = <[Value; 2]>::from(answers).map(normalize::answer);
        answers.iter_mut().for_each(|answer| normalize::leases_of_keys_only(&request, answer));
        if let Some(field) = unstable_sort {
            answers.iter_mut().for_each(|answer| normalize::ties(answer, field));
        }
        let [expected, received] = answers;
        self.operations += 1;
        self.assert_equal(&format!("{method} {request}"), &expected, &received);
        let outcome = format!("{method}: {}", expected["text"].as_str().unwrap_or("ok"));
        *self.outcomes.entry(outcome).or_default() += 1;
        self.generator.revision = expected["header"]["revision"].as_i64().unwrap_or(self.generator.revision);
        expected
    }

    /// Makes a node apply all changes, before a request that it may answer from its own state.
    async fn catch_up(&self, node: usize) {
        ask(&self.distribkv.members[node].channel, "Range", json!({"key": "none"})).await;
    }

    fn assert_equal(&self, request: &str, expected: &Value, received: &Value) {
        let Generator { revision, compacted, .. } = self.generator;
        assert!(
            expected == received,
            "operation {} at revision {revision}, compacted at {compacted}:\n{request}\n\
             etcd:      {expected}\ndistribKV: {received}",
            self.operations
        );
    }

    async fn create_watcher(&mut self) {
        let id = self.operations as i64 + 1;
        let mut request = self.generator.watch();
        request["watch_id"] = id.into();
        self.watchers.insert(id, request.clone());
        self.send_watch_request(json!({"create_request": request})).await;
        // A refusal has the id -1.
        self.compare_watcher(&[id, -1], |answer| answer["created"] == true).await;
    }

    async fn send_watch_request(&mut self, request: Value) {
        self.operations += 1;
        self.catch_up(self.distribkv.members.len() - 1).await;
        self.streams.iter_mut().for_each(|stream| stream.call.send(request.clone()));
    }

    /// Puts and deletes a key of every watcher, which marks the end of its events, and compares the events up
    /// to there. Then it cancels some watchers.
    async fn compare_events(&mut self) {
        let watchers = self.watchers.clone();
        let keys: BTreeSet<&str> =
            watchers.values().map(|request| request["key"].as_str().expect("a key").max("\0")).collect();
        for kind in ["request_put", "request_delete_range"] {
            let operations: Vec<Value> = keys.iter().map(|key| json!({kind: {"key": key}})).collect();
            self.execute(Operation::new("Txn", json!({"success": operations}))).await;
        }
        for (id, request) in watchers {
            let last = self.generator.revision - i64::from(request["filters"][0] == "NODELETE");
            self.compare_watcher(&[id], |answer| answer["events"][0]["kv"]["mod_revision"] == last).await;
            if self.watchers.contains_key(&id) && self.generator.percent(50) {
                self.send_watch_request(json!({"cancel_request": {"watch_id": id}})).await;
                self.compare_watcher(&[id], |_| false).await;
            }
        }
    }

    /// Compares the answers for the watcher `ids[0]`, until `is_last` holds or it is cancelled.
    async fn compare_watcher(&mut self, ids: &[i64], is_last: impl Fn(&Value) -> bool) {
        let is_last = |answer: &Value| answer["canceled"] == true || is_last(answer);
        let expected = self.streams[0].take_until(ids, &is_last).await;
        let received = self.streams[1].take_until(ids, &is_last).await;
        let request = format!("Watch {}", self.watchers[&ids[0]]);
        // Only the last answer of each list satisfies `is_last`, so lists of different lengths differ here.
        for (expected, received) in expected.iter().zip(&received) {
            self.assert_equal(&request, expected, received);
            let kinds = ["events", "compact_revision", "cancel_reason", "canceled", "created"];
            let kind = kinds.into_iter().find(|kind| !expected[kind].is_null()).unwrap_or("progress");
            *self.outcomes.entry(format!("Watch: {kind}")).or_default() += 1;
            if expected["canceled"] == true {
                self.watchers.remove(&ids[0]);
            }
        }
    }
}

/// Repeats a request that distribKV refuses without effect, because the merge of the small memtable lags.
async fn ask_until_admitted(channel: &Channel, method: &str, request: &Value) -> Value {
    let is_admitted = |answer: &Value| answer["text"] != "etcdserver: too many requests";
    OFTEN.until(method, async || observe(ask(channel, method, request.clone()).await, is_admitted)).await
}

fn number_from_environment(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|error| panic!("{name}={text}: {error}")))
}

#[tokio::test]
#[ignore = "needs ETCD_BIN"]
async fn random_operations_get_equal_answers() {
    let (seed, operations, distribkv) = prepare().await;
    compare(seed, operations, distribkv).await;
}

#[tokio::test]
#[ignore = "needs ETCD_BIN"]
async fn a_created_keyspace_gets_equal_answers_beside_a_busy_one() {
    let (seed, operations, distribkv) = prepare().await;
    let distribkv = distribkv.in_new_keyspace("busy").await;
    let (busy, mut generator) = (distribkv.members[0].channel.clone(), Generator::new(!seed));
    tokio::select! {
        () = compare(seed, operations, distribkv.in_new_keyspace("tested").await) => {}
        () = keep_busy(&busy, &mut generator) => {}
    }
    println!("the busy keyspace has revision {}", generator.revision);
    assert!(generator.revision > 1, "the neighbour has written nothing");
}

/// Uses the keys and the lease ids of the comparison, and compacts. It never returns.
async fn keep_busy(channel: &Channel, generator: &mut Generator) {
    loop {
        let Operation { method, request, .. } = match generator.percent(1) {
            true => Operation::new("Compact", json!({"revision": generator.revision})),
            false => generator.operation(),
        };
        let (answer, ()) = tokio::join!(ask(channel, method, request), tokio::time::sleep(BUSY_INTERVAL));
        generator.revision = answer["header"]["revision"].as_i64().unwrap_or(0).max(generator.revision);
    }
}

/// The seed, the number of operations, and a cluster of distribKV.
async fn prepare() -> (u64, u64, Servers) {
    let seed = number_from_environment("SEED").unwrap_or_else(|| RandomState::new().hash_one(0));
    let operations = number_from_environment("OPERATIONS").unwrap_or(5000);
    let nodes = number_from_environment("NODES").unwrap_or(3);
    println!("SEED={seed} OPERATIONS={operations} NODES={nodes}");
    (seed, operations, Servers::distribkv(nodes as u32, SMALL_MEMTABLE).await)
}

async fn compare(seed: u64, operations: u64, distribkv: Servers) {
    let etcd = Servers::etcd(1).await;
    let watched = [&etcd.members[0], distribkv.members.last().expect("a member")];
    let mut run = Run {
        generator: Generator::new(seed),
        streams: watched.map(|member| WatchStream::open(&member.channel)),
        etcd,
        distribkv,
        watchers: BTreeMap::new(),
        operations: 0,
        outcomes: BTreeMap::new(),
    };
    while run.operations < operations {
        run.round().await;
    }
    let surplus: Vec<&Value> = run.streams[1].answers.values().flatten().collect();
    assert!(surplus.is_empty(), "watch responses that etcd did not send: {surplus:?}");
    run.outcomes.iter().for_each(|(outcome, count)| println!("{count:8} {outcome}"));
    println!("{} operations without a difference, up to revision {}", run.operations, run.generator.revision);
}
