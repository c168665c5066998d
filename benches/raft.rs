//! Consensus in one Raft group: three replicas in memory, without delays of network and disk.
//!
//! ```text
//! cargo bench --bench raft
//! ```
//!
//! - `propose`: from the proposal of entries until the leader has committed them and all three replicas store
//!   them. This includes appends, completed writes and acknowledgements. The followers apply the entries of
//!   the previous round.
//! - `read`: ReadIndex rounds, from the request until the read may be answered.
//! - `idle`: one heartbeat interval of 64 idle groups, with all its ticks.
//!
//! Each time is the total of all three replicas. A node has about a third of this cost, and the leader more.

#[allow(dead_code, reason = "each benchmark uses only a part of the module")]
#[path = "support/inputs.rs"]
mod inputs;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use distribkv_base::ids::{Index, NodeId};
use distribkv_raft::{Config, Message, Raft, Recovered, Role};

use inputs::{KEY_BYTES, Numbers, VALUE_BYTES};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The number of idle groups.
const GROUPS: usize = 64;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// A group whose first replica is the leader.
struct Group {
    replicas: [Raft; 3],
    /// Messages in flight.
    messages: VecDeque<Message>,
    /// The number of reads that may be answered.
    reads: usize,
}

impl Group {
    fn new() -> Self {
        let replicas = NODES.map(|node| {
            let config = Config::new(node, NODES.to_vec());
            Raft::new(config, Recovered::default(), node.0).expect("an empty log is valid")
        });
        let mut group = Self { replicas, messages: VecDeque::new(), reads: 0 };
        group.replicas[0].campaign();
        group.settle();
        assert_eq!(group.replicas[0].role(), Role::Leader, "the other replicas vote for it");
        group
    }

    /// Delivers messages and completes writes until all replicas are idle.
    fn settle(&mut self) {
        loop {
            for replica in &mut self.replicas {
                while replica.has_ready() {
                    let ready = replica.ready();
                    self.messages.extend(ready.messages);
                    self.reads += ready.reads.len();
                    replica.applied(ready.commit);
                    if let Some(persist) = ready.persist {
                        replica.persisted(persist.completion());
                        self.messages.extend(persist.then_send);
                    }
                }
            }
            if self.messages.is_empty() {
                return;
            }
            for message in self.messages.drain(..) {
                self.replicas[message.to.0 as usize - 1].step(message);
            }
        }
    }

    /// Proposes entries and commits them. The followers learn the new commit index with the next message.
    fn propose(&mut self, entries: u64, data: &Bytes) {
        let mut last = Index(0);
        for _ in 0..entries {
            last = self.replicas[0].propose(data.clone()).expect("a leader accepts proposals").0;
        }
        self.settle();
        assert_eq!(self.replicas[0].commit(), last, "all proposed entries are committed");
    }

    /// Requests reads and completes them.
    fn read(&mut self, reads: u64) {
        self.reads = 0;
        for token in 0..reads {
            self.replicas[0].read(token).expect("a leader accepts reads");
        }
        self.settle();
        assert_eq!(self.reads as u64, reads, "every read may be answered");
    }

    /// Advances the time by a number of ticks.
    fn idle(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.replicas.iter_mut().for_each(|replica| replica.tick(7));
            self.settle();
        }
        assert_eq!(self.replicas[0].role(), Role::Leader, "no other replica campaigns");
    }
}

fn propose(criterion: &mut Criterion) {
    let mut bench = criterion.benchmark_group("propose");
    let data = Numbers(1).bytes(KEY_BYTES + VALUE_BYTES);
    for entries in [1, 64] {
        let mut group = Group::new();
        bench.throughput(Throughput::Elements(entries));
        bench.bench_function(BenchmarkId::from_parameter(entries), |bencher| {
            bencher.iter(|| group.propose(entries, &data));
        });
    }
    bench.finish();
}

fn read(criterion: &mut Criterion) {
    let mut bench = criterion.benchmark_group("read");
    for reads in [1, 64] {
        let mut group = Group::new();
        bench.throughput(Throughput::Elements(reads));
        bench.bench_function(BenchmarkId::from_parameter(reads), |bencher| {
            bencher.iter(|| group.read(reads));
        });
    }
    bench.finish();
}

fn idle(criterion: &mut Criterion) {
    let mut bench = criterion.benchmark_group("idle");
    let ticks = Config::new(NODES[0], NODES.to_vec()).heartbeat_ticks;
    let mut groups: Vec<Group> = (0..GROUPS).map(|_| Group::new()).collect();
    bench.throughput(Throughput::Elements(GROUPS as u64));
    bench.bench_function("heartbeat_of_64", |bencher| {
        bencher.iter(|| groups.iter_mut().for_each(|group| group.idle(ticks)));
    });
    bench.finish();
}

fn config() -> Criterion {
    let times = (Duration::from_secs(1), Duration::from_secs(4));
    Criterion::default().sample_size(50).warm_up_time(times.0).measurement_time(times.1)
}

criterion_group! { name = benches; config = config(); targets = propose, read, idle }
criterion_main!(benches);
