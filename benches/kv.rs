//! The state machine of a shard: the cost of commands and reads in each of its layers.
//!
//! ```text
//! cargo bench --bench kv
//! cargo bench --bench kv -- apply
//! ```
//!
//! - `apply`: Puts of new keys, and of keys in the memtable, the frozen memtable or a table; with a session;
//!   decoded from the log. Each time is that of 20,000 Puts.
//! - `get`, `scan`: a Get, and a page of 100 keys, from the memtable and from a table.
//! - `table`: an incremental merge of a frozen memtable and the table below it.
//!
//! Keys have 16 bytes, values 256, in random order. The blocks of a table are in memory and verified, as in
//! the block cache of a core: no file is read. Each round starts with a new state, whose creation is not
//! measured.

#[allow(dead_code, reason = "each benchmark uses only a part of the module")]
#[path = "support/inputs.rs"]
mod inputs;

use std::collections::BTreeMap;
use std::hint::black_box;
use std::time::Duration;

use bytes::Bytes;
use criterion::measurement::WallTime;
use criterion::{
    BatchSize, BenchmarkGroup, Criterion, SamplingMode, Throughput, criterion_group, criterion_main,
};
use distribkv_base::ids::{Sequence, SessionId, ShardId, Term};
use distribkv_state::engine::table::{Block, BlockHandle, Footer, PAGE_BYTES, TableIndex};
use distribkv_state::engine::{BlockSource, Merge, MergeStep};
use distribkv_state::kv::{
    Answer, Base, Command, Config, KvState, Limits, Query, QueryAnswer, RequestId, Resolved, ScanKeys,
    ScanRun,
};

use inputs::{Numbers, VALUE_BYTES, keys, put, put_command};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The number of keys in a state.
const KEYS: u64 = 20_000;

/// The number of keys in a page of a scan.
const PAGE_KEYS: u32 = 100;

/// The bytes that one step of a merge processes, after which a core would serve other tasks.
const STEP_BYTES: usize = 64 << 10;

/// The state of a shard, with all blocks of its table in memory.
struct Shard {
    state: KvState,
    blocks: Blocks,
}

/// Blocks by their offset.
#[derive(Clone, Default)]
struct Blocks(BTreeMap<u64, Block>);

impl BlockSource for Blocks {
    fn block(&mut self, handle: &BlockHandle) -> Option<Block> {
        self.0.get(&handle.offset).filter(|block| block.handle() == *handle).cloned()
    }
}

/// The layer that contains the keys of a state.
#[derive(Clone, Copy)]
enum Layer {
    Nowhere,
    Memtable,
    Frozen,
    Table,
}

impl Shard {
    /// Creates a state with these keys in one layer.
    fn with(keys: &[Bytes], layer: Layer) -> Self {
        let state = KvState::new(Config::new(ShardId(0), Limits::DEFAULT));
        let mut shard = Self { state, blocks: Blocks::default() };
        match layer {
            Layer::Nowhere => {}
            Layer::Memtable => shard.put_all(keys),
            Layer::Frozen => {
                shard.put_all(keys);
                shard.freeze();
            }
            Layer::Table => {
                shard.put_all(keys);
                shard.freeze();
                shard.merge(1);
            }
        }
        shard
    }

    fn put_all(&mut self, keys: &[Bytes]) {
        let value = Numbers(2).bytes(VALUE_BYTES);
        keys.iter().for_each(|key| {
            self.apply(&put_command(key, &value));
        });
    }

    /// Applies a command as the next entry, in the same way as a replica.
    fn apply(&mut self, command: &Command) -> Answer {
        let Resolved::Done(base) = self.state.resolve(command, &mut self.blocks) else {
            panic!("all blocks are in memory");
        };
        let applied = self.state.apply(self.state.applied().next(), command, &base);
        applied.expect("a command within the limits").answer
    }

    fn query(&mut self, query: &Query) -> QueryAnswer {
        let base = self.base_of(query);
        self.state.query(query, &base).expect("a query within the limits").1
    }

    fn base_of(&mut self, query: &Query) -> Base {
        match self.state.resolve_query(query, &mut ScanRun::default(), &mut self.blocks) {
            Resolved::Done(base) => base,
            Resolved::Missing(handles) => panic!("all blocks are in memory, but {handles:?} are missing"),
        }
    }

    fn freeze(&mut self) {
        drop(self.state.freeze(Term(1), Bytes::new()));
    }

    /// Merges the frozen memtable and the table below it, and installs the new table.
    fn merge(&mut self, salt: u64) {
        let file = self.merged(salt);
        let index = open(&file);
        let handles = (0..index.blocks()).map(|at| index.handle(at));
        let blocks = handles.map(|handle| {
            let bytes = part(&file, handle.offset, u64::from(handle.length));
            (handle.offset, Block::decode(handle, bytes).expect("a block that was just written"))
        });
        self.blocks = Blocks(blocks.collect());
        let mut retired = self.state.install_table(index);
        while retired.drop_some(1000) {}
    }

    /// Merges the frozen memtable and the table below it, and returns the content of the new table's file.
    fn merged(&mut self, salt: u64) -> Bytes {
        let frozen = self.state.frozen().expect("the state was frozen").clone();
        let mut merge = Merge::new(frozen, self.state.table().cloned(), salt);
        let mut file = Vec::new();
        loop {
            match merge.step(STEP_BYTES).expect("a merge of valid entries") {
                MergeStep::Again => {}
                MergeStep::Block(handle) => {
                    merge.feed(self.blocks.block(&handle).expect("all blocks are in memory"));
                }
                MergeStep::Output => {
                    while let Some(chunk) = merge.take_output() {
                        file.extend_from_slice(chunk.bytes);
                    }
                }
                MergeStep::Done => return file.into(),
            }
        }
    }
}

fn open(file: &Bytes) -> TableIndex {
    let length = file.len() as u64;
    let page = part(file, Footer::offset(length), PAGE_BYTES as u64);
    let footer = Footer::decode(&page, length).expect("a footer that was just written");
    let [index, filter] =
        [footer.index, footer.filter].map(|section| part(file, section.offset, section.padded_length()));
    TableIndex::open(footer, &index, &filter).expect("an index that was just written")
}

fn part(file: &Bytes, offset: u64, length: u64) -> Bytes {
    file.slice(offset as usize..(offset + length) as usize)
}

/// Overwrites every key of a state that has them in this layer.
fn puts(group: &mut BenchmarkGroup<'_, WallTime>, name: &str, layer: Layer, commands: &[Command]) {
    let keys = keys(KEYS, 1);
    group.bench_function(name, |bencher| {
        let apply_all = |mut shard: Shard| {
            for command in commands {
                black_box(shard.apply(command));
            }
            shard
        };
        bencher.iter_batched(|| Shard::with(&keys, layer), apply_all, BatchSize::PerIteration);
    });
}

fn apply(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("apply");
    group.throughput(Throughput::Elements(KEYS)).sampling_mode(SamplingMode::Flat);
    let value = Numbers(3).bytes(VALUE_BYTES);
    let commands: Vec<Command> = keys(KEYS, 1).iter().map(|key| put_command(key, &value)).collect();
    puts(&mut group, "put_new", Layer::Nowhere, &commands);
    puts(&mut group, "put_in_memtable", Layer::Memtable, &commands);
    puts(&mut group, "put_in_frozen", Layer::Frozen, &commands);
    puts(&mut group, "put_in_table", Layer::Table, &commands);
    with_session(&mut group);
    from_log(&mut group, &commands);
    group.finish();
}

/// Puts of one session, each of which acknowledges the previous answer.
fn with_session(group: &mut BenchmarkGroup<'_, WallTime>) {
    let (keys, value) = (keys(KEYS, 1), Numbers(3).bytes(VALUE_BYTES));
    let setup = || {
        let mut shard = Shard::with(&keys, Layer::Memtable);
        let Answer::SessionOpened { session, .. } = shard.apply(&Command::OpenSession { ttl_ms: 0 }) else {
            panic!("OpenSession must open a session");
        };
        let commands: Vec<Command> =
            (1..).zip(&keys).map(|(sequence, key)| identified(session, sequence, key, &value)).collect();
        (shard, commands)
    };
    group.bench_function("put_with_session", |bencher| {
        let apply_all = |(mut shard, commands): (Shard, Vec<Command>)| {
            for command in &commands {
                black_box(shard.apply(command));
            }
            (shard, commands)
        };
        bencher.iter_batched(setup, apply_all, BatchSize::PerIteration);
    });
}

fn identified(session: SessionId, sequence: u64, key: &Bytes, value: &Bytes) -> Command {
    let (sequence, acknowledged) = (Sequence(sequence), Sequence(sequence - 1));
    Command::Write { id: Some(RequestId { session, sequence, acknowledged }), write: put(key, value) }
}

/// Puts of keys in the memtable, each decoded from its log entry.
fn from_log(group: &mut BenchmarkGroup<'_, WallTime>, commands: &[Command]) {
    let keys = keys(KEYS, 1);
    let entries = commands.iter().map(|command| {
        let mut entry = Vec::new();
        command.encode(&mut entry);
        Bytes::from(entry)
    });
    let entries: Vec<Bytes> = entries.collect();
    group.bench_function("decode_and_put", |bencher| {
        let apply_all = |mut shard: Shard| {
            for entry in &entries {
                let command = Command::decode(entry.clone()).expect("a command that was just encoded");
                black_box(shard.apply(&command));
            }
            shard
        };
        bencher.iter_batched(|| Shard::with(&keys, Layer::Memtable), apply_all, BatchSize::PerIteration);
    });
}

fn get(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("get");
    group.throughput(Throughput::Elements(1));
    let keys = keys(KEYS, 1);
    for (name, layer) in [("memtable", Layer::Memtable), ("table", Layer::Table)] {
        let mut shard = Shard::with(&keys, layer);
        let mut queries = keys.iter().map(|key| Query::Get { key: key.clone() }).cycle();
        group.bench_function(name, |bencher| {
            bencher.iter(|| {
                let answer = queries.next().map(|query| shard.query(&query));
                assert!(matches!(answer, Some(QueryAnswer::Get(Some(_)))), "{answer:?}");
            });
        });
    }
    group.finish();
}

fn scan(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("scan");
    group.throughput(Throughput::Elements(u64::from(PAGE_KEYS)));
    let mut keys = keys(KEYS, 1);
    for (name, layer) in [("memtable_100", Layer::Memtable), ("table_100", Layer::Table)] {
        let mut shard = Shard::with(&keys, layer);
        keys.sort_unstable();
        // The start keys are spread over the key range, but early enough that every page is full.
        let starts = keys[..keys.len() - PAGE_KEYS as usize].iter().step_by(37).cycle();
        let mut queries = starts.map(|start| page(start.clone()));
        group.bench_function(name, |bencher| {
            bencher.iter(|| {
                let answer = queries.next().map(|query| shard.query(&query));
                let Some(QueryAnswer::Scan { kvs, .. }) = answer else { panic!("{answer:?}") };
                assert_eq!(kvs.len(), PAGE_KEYS as usize, "a page that is not full");
                kvs
            });
        });
    }
    group.finish();
}

fn page(start: Bytes) -> Query {
    let (end, limit, bytes_max) = (Bytes::new(), PAGE_KEYS, 1 << 20);
    Query::Scan { start, end, limit, bytes_max, keys: ScanKeys::Whole }
}

/// Overwrites half of the table's keys, adds the same number of new ones, and merges them into the next
/// table.
fn table(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("table");
    group.throughput(Throughput::Elements(KEYS + KEYS / 2)).sampling_mode(SamplingMode::Flat);
    let all = keys(KEYS + KEYS / 2, 1);
    let (older, changed) = (&all[..KEYS as usize], &all[(KEYS / 2) as usize..]);
    let setup = || {
        let mut shard = Shard::with(older, Layer::Table);
        shard.put_all(changed);
        shard
    };
    group.bench_function("freeze_and_merge", |bencher| {
        let merge = |mut shard: Shard| {
            shard.freeze();
            let file = shard.merged(2);
            (shard, file)
        };
        bencher.iter_batched(setup, merge, BatchSize::PerIteration);
    });
    group.finish();
}

fn config() -> Criterion {
    // A round of the larger benchmarks takes tens of milliseconds, and its preparation the same time.
    let times = (Duration::from_millis(500), Duration::from_secs(3));
    Criterion::default().sample_size(20).warm_up_time(times.0).measurement_time(times.1)
}

criterion_group! { name = benches; config = config(); targets = apply, get, scan, table }
criterion_main!(benches);
