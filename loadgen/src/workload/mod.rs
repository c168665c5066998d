//! The source of operations: chooses method, key and value of the next call, and learns from its result.
//!
//! [`schedule`] decides when a call starts. [`etcd_activity`] adds watchers and a compaction to the load.

pub mod compaction;
pub mod engine_thread;
pub mod etcd_activity;
pub mod inserted_keys;
pub mod keys;
pub mod random;
pub mod revisions;
pub mod schedule;
pub mod trace;
pub mod values;
pub mod watchers;
pub mod zipfian;

use std::sync::Arc;

use crate::args::{Kind, Mix, Settings, Target, TraceSettings, Workload};
use crate::protocol::method::{Method, Row};
use crate::protocol::response::Reply;
use crate::workload::engine_thread::EngineThread;
use crate::workload::inserted_keys::InsertedKeys;
use crate::workload::keys::{KEY_BYTES, Keys, format_key};
use crate::workload::random::Random;
use crate::workload::revisions::Revisions;
use crate::workload::trace::Trace;
use crate::workload::values::{Sizes, value_offset};

/// One operation, or one call of an operation with two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Op {
    /// The method to call.
    pub method: Method,
    /// Its role in the workload.
    pub role: Role,
    /// Size of the written value.
    pub size: u32,
    /// Number of the key, or index in the trace.
    pub key: u64,
    /// For a compare-and-swap the expected revision, for a scan the maximum number of keys.
    pub number: u64,
    /// Time of the first attempt, in nanoseconds of the run. Only a load has further attempts.
    pub first_ns: u64,
}

/// The role of a call in its workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A complete operation.
    Single,
    /// The read of a read-modify-write; the write follows.
    RmwRead,
    /// The write of a read-modify-write.
    RmwWrite,
    /// The write of a new key.
    Insert,
}

impl Op {
    /// A complete operation on a key.
    pub fn of(method: Method, key: u64, now_ns: u64) -> Self {
        Self { method, role: Role::Single, size: 0, key, number: 0, first_ns: now_ns }
    }

    /// The row of the report that counts the operation.
    pub fn row(&self) -> Row {
        match self.role {
            Role::RmwWrite => Method::READ_MODIFY_WRITE,
            Role::Single | Role::RmwRead | Role::Insert => self.method.row(),
        }
    }
}

/// The operations of one thread.
#[derive(Debug)]
pub struct Source {
    feed: Feed,
    target: Target,
    random: Random,
    keys: Keys,
    sizes: Sizes,
    scan_length: u32,
    inserts: InsertedKeys,
    revisions: Revisions,
}

#[derive(Debug)]
enum Feed {
    Mix(Mix),
    Check,
    Load(Load),
    Trace(Replay),
}

/// The keys that this thread still has to write in a load.
#[derive(Debug)]
struct Load {
    next: u64,
    step: u64,
    count: u64,
    retry: Vec<Op>,
}

/// This thread's part of a trace.
#[derive(Debug)]
struct Replay {
    trace: Arc<Trace>,
    first: usize,
    next: usize,
    step: usize,
    once: bool,
}

impl Source {
    /// The source for thread `(number, threads)`.
    pub fn new(settings: &Settings, random: Random, thread: EngineThread) -> Self {
        let EngineThread { number, threads } = thread;
        assert!(number < threads, "thread {number} of {threads}");
        let feed = match (settings.workload.mix(), &settings.trace) {
            (Some(mix), _) => Feed::Mix(mix),
            (None, Some(replayed)) => Feed::Trace(Replay::of(replayed, thread)),
            (None, None) if settings.workload == Workload::Check => Feed::Check,
            (None, None) => Feed::Load(Load {
                next: number as u64,
                step: threads as u64,
                count: settings.keys,
                retry: Vec::new(),
            }),
        };
        let compares = settings.workload.has(Kind::Cas);
        let mut keys = Keys::new(settings.key_distribution, settings.keys, thread);
        if settings.run_index > 0 {
            keys.skip(random::mix(settings.seed) % settings.keys);
        }
        Self {
            feed,
            target: settings.target,
            random,
            keys,
            sizes: Sizes::new(&settings.value_sizes),
            scan_length: settings.scan_length,
            inserts: InsertedKeys::new(settings.keys, thread),
            revisions: Revisions::of(if compares { settings.keys } else { 0 }),
        }
    }

    /// The next operation. Returns `None` if a load, or a trace that is replayed once, has no operation to
    /// start now.
    pub fn next(&mut self, now_ns: u64) -> Option<Op> {
        let mut op = match &mut self.feed {
            Feed::Mix(mix) => {
                let mix = *mix;
                self.choose(mix, now_ns)
            }
            Feed::Check => Op::of(Method::Check, 0, now_ns),
            Feed::Load(load) => match load.retry.pop() {
                Some(op) => return Some(op),
                None => Op { size: self.sizes.draw(&mut self.random), ..load.next(now_ns)? },
            },
            Feed::Trace(replay) => replay.next(now_ns)?,
        };
        op.method = self.target.method(op.method);
        Some(op)
    }

    fn choose(&mut self, mix: Mix, now_ns: u64) -> Op {
        let is_first = mix.first_percent == 100 || self.random.below(100) < u64::from(mix.first_percent);
        let kind = if is_first { mix.first } else { mix.rest };
        if kind == Kind::Insert {
            let (key, size) = (self.inserts.start(), self.sizes.draw(&mut self.random));
            return Op { role: Role::Insert, size, ..Op::of(Method::Put, key, now_ns) };
        }
        let key = self.keys.choose(&mut self.random, &self.inserts);
        let of = |method| Op::of(method, key, now_ns);
        match kind {
            Kind::Get => of(Method::Get),
            Kind::Delete => of(Method::Delete),
            Kind::Increment => of(Method::Increment),
            Kind::Scan => {
                Op { number: 1 + self.random.below(u64::from(self.scan_length)), ..of(Method::Scan) }
            }
            Kind::Put | Kind::Insert => Op { size: self.sizes.draw(&mut self.random), ..of(Method::Put) },
            Kind::Append => Op { size: self.sizes.draw(&mut self.random), ..of(Method::Append) },
            Kind::Cas => {
                let (number, size) = (self.revisions.expected(key), self.sizes.draw(&mut self.random));
                Op { number, size, ..of(Method::Cas) }
            }
            Kind::ReadModifyWrite => {
                let size = self.sizes.draw(&mut self.random);
                Op { role: Role::RmwRead, size, ..of(Method::Get) }
            }
        }
    }

    /// Handles the result of a call. Returns the next call of the same operation, if it has one.
    pub fn ended<E>(&mut self, op: &Op, outcome: &Result<Reply, E>) -> Option<Op> {
        match (outcome, op.role) {
            (Ok(Reply::Swapped(revision) | Reply::Conflict(revision)), _) => {
                self.revisions.update(op.key, *revision);
            }
            (Ok(_), Role::RmwRead) => {
                let method = self.target.method(Method::Put);
                return Some(Op { method, role: Role::RmwWrite, ..*op });
            }
            (_, Role::Insert) => self.inserts.finish(op.key),
            (_, Role::Single | Role::RmwRead | Role::RmwWrite) => {}
        }
        None
    }

    /// Whether failed operations are retried.
    pub fn is_load(&self) -> bool {
        matches!(self.feed, Feed::Load(_))
    }

    /// Discards the next operation, because its scheduled time has passed. Returns false if there is none
    /// left, as after the end of a trace.
    pub fn skip(&mut self) -> bool {
        match &mut self.feed {
            Feed::Mix(_) | Feed::Check | Feed::Load(_) => true,
            Feed::Trace(replay) => replay.next(0).is_some(),
        }
    }

    /// Whether there are no more operations to start. Most workloads are endless.
    pub fn is_exhausted(&self) -> bool {
        match &self.feed {
            Feed::Mix(_) | Feed::Check => false,
            Feed::Load(load) => load.retry.is_empty() && load.next >= load.count,
            Feed::Trace(replay) => replay.once && replay.next >= replay.trace.len(),
        }
    }

    /// Schedules a failed operation of a load for another attempt.
    pub fn retry(&mut self, op: Op) {
        match &mut self.feed {
            Feed::Load(load) => load.retry.push(op),
            Feed::Mix(_) | Feed::Check | Feed::Trace(_) => panic!("only a load retries, not {op:?}"),
        }
    }

    /// The key of an operation. Generated keys are written into `key_buffer`.
    pub fn key<'a>(&'a self, op: &Op, key_buffer: &'a mut [u8; KEY_BYTES]) -> &'a [u8] {
        match &self.feed {
            Feed::Trace(replay) => replay.trace.key(op.key as usize),
            Feed::Mix(_) | Feed::Check | Feed::Load(_) => {
                *key_buffer = format_key(op.key);
                // The values that other workloads leave are not integers.
                if op.method == Method::Increment {
                    key_buffer[..3].copy_from_slice(b"sum");
                }
                key_buffer
            }
        }
    }

    /// The offset of the next value in the pool.
    pub fn value_offset(&mut self) -> usize {
        value_offset(&mut self.random)
    }
}

impl Load {
    fn next(&mut self, now_ns: u64) -> Option<Op> {
        let key = self.next;
        if key >= self.count {
            return None;
        }
        self.next += self.step;
        Some(Op::of(Method::Put, key, now_ns))
    }
}

impl Replay {
    fn of(replayed: &TraceSettings, EngineThread { number, threads }: EngineThread) -> Self {
        let TraceSettings { trace, once, .. } = replayed;
        Self { trace: Arc::clone(trace), first: number, next: number, step: threads, once: *once }
    }

    fn next(&mut self, now_ns: u64) -> Option<Op> {
        if self.next >= self.trace.len() {
            if self.once {
                return None;
            }
            self.next = self.first;
        }
        let index = self.next;
        self.next += self.step;
        let (method, size) = self.trace.operation(index);
        Some(Op { size, ..Op::of(method, index as u64, now_ns) })
    }
}

/// The size of the largest written value.
pub fn size_max(settings: &Settings) -> u32 {
    match &settings.trace {
        Some(replayed) => replayed.trace.size_max(),
        None => settings.value_sizes.max(),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::Args;

    fn settings(line: &str) -> Settings {
        let words = ["loadgen", "--endpoints", "a:1"].into_iter().chain(line.split_whitespace());
        Settings::check(Args::parse_from(words)).expect("good settings")
    }

    fn source(line: &str, thread: EngineThread) -> Source {
        Source::new(&settings(line), Random::of(1, thread.number), thread)
    }

    fn draw(source: &mut Source, draws: usize) -> Vec<Op> {
        (0..draws).map(|_| source.next(0).expect("it never ends")).collect()
    }

    const DONE: Result<Reply, ()> = Ok(Reply::Done);

    #[test]
    fn operations_have_the_specified_shares() {
        let cases = [
            ("mixed:90", Method::Get, Role::Single, 90),
            ("insert", Method::Put, Role::Insert, 100),
            ("increment", Method::Increment, Role::Single, 100),
            ("ycsb-a", Method::Get, Role::Single, 50),
            ("ycsb-a", Method::Put, Role::Single, 50),
            ("ycsb-b", Method::Put, Role::Single, 5),
            ("ycsb-c", Method::Get, Role::Single, 100),
            ("ycsb-d", Method::Get, Role::Single, 95),
            ("ycsb-d", Method::Put, Role::Insert, 5),
            ("ycsb-e", Method::Scan, Role::Single, 95),
            ("ycsb-e", Method::Put, Role::Insert, 5),
            ("ycsb-f", Method::Get, Role::Single, 50),
            ("ycsb-f", Method::Get, Role::RmwRead, 50),
        ];
        for (workload, method, role, percent) in cases {
            let drawn =
                draw(&mut source(&format!("--workload {workload} --keys 10"), EngineThread::ONLY), 10_000);
            let count = drawn.iter().filter(|op| op.method == method && op.role == role).count();
            let want: usize = percent * 100;
            assert!(want.abs_diff(count) < 200, "{workload}: {count} of {method:?} {role:?}");
        }
    }

    #[test]
    fn scan_lengths_are_uniform() {
        let drawn = draw(&mut source("--workload scan --scan-length 3", EngineThread::ONLY), 3_000);
        for number in 1..=3 {
            let count = drawn.iter().filter(|op| op.number == number).count();
            assert!((900..1100).contains(&count), "{count} scans of {number}");
        }
    }

    #[test]
    fn a_read_modify_write_is_a_get_and_a_put_of_the_same_key() {
        let mut source = source("--workload ycsb-f --value-size 9..99", EngineThread::ONLY);
        let drawn = draw(&mut source, 100);
        let read = *drawn.iter().find(|op| op.role == Role::RmwRead).expect("half are");
        let written = source.ended(&read, &DONE).expect("the write follows");
        assert_eq!((written.method, written.role, written.key), (Method::Put, Role::RmwWrite, read.key));
        assert!((9..=99).contains(&written.size));
        assert_eq!(source.ended(&written, &DONE), None);
        // Without a successful read there is no write.
        assert_eq!(source.ended(&read, &Err(())), None);
        let missing: Result<Reply, ()> = Ok(Reply::Absent);
        assert!(source.ended(&read, &missing).is_some());
    }

    #[test]
    fn inserted_keys_are_read_after_their_insert() {
        let mut source = source("--workload ycsb-d --keys 5", EngineThread::ONLY);
        let insert = loop {
            let op = source.next(0).expect("it never ends");
            assert!(op.key < 5 || op.role == Role::Insert, "{op:?} before it is there");
            if op.role == Role::Insert {
                break op;
            }
        };
        assert_eq!((insert.key, insert.size), (5, 256));
        assert_eq!(source.ended(&insert, &DONE), None);
        let drawn = draw(&mut source, 100);
        assert!(drawn.iter().any(|op| op.method == Method::Get && op.key == 5));
    }

    #[test]
    fn a_compare_and_swap_expects_the_last_revision() {
        let mut source = source("--workload cas --keys 1", EngineThread::ONLY);
        let mut expected = Vec::new();
        let outcomes = [Ok(Reply::Conflict(7)), Ok(Reply::Swapped(8)), Err(()), Ok(Reply::Conflict(0))];
        for outcome in outcomes {
            let op = source.next(0).expect("it never ends");
            expected.push(op.number);
            assert_eq!(source.ended(&op, &outcome), None);
        }
        expected.push(source.next(0).expect("it never ends").number);
        assert_eq!(expected, [0, 7, 8, 8, 0]);
    }

    #[test]
    fn a_load_writes_every_key_once_and_retries_failures() {
        let mut keys: Vec<u64> = Vec::new();
        for thread in 0..3 {
            let mut source = source("--load --keys 10", EngineThread { number: thread, threads: 3 });
            while let Some(op) = source.next(0) {
                keys.push(op.key);
            }
            assert!(source.is_exhausted());
        }
        keys.sort_unstable();
        assert_eq!(keys, (0..10).collect::<Vec<_>>());

        let mut source = source("--load --keys 1 --target etcd", EngineThread::ONLY);
        let op = source.next(5).expect("one key");
        assert_eq!((op.method, op.first_ns), (Method::EtcdPut, 5));
        assert_eq!(source.next(6), None);
        source.retry(op);
        assert_eq!(source.next(7), Some(op));
    }

    #[test]
    fn threads_share_a_trace() {
        let lines = b"put a 1\nget b\ndelete c\nput d 4\nget e\n";
        let replay = |thread, once| {
            let trace = Arc::new(Trace::read(&lines[..]).expect("a good trace"));
            let mut settings = settings("");
            settings.workload = Workload::Trace;
            settings.trace = Some(TraceSettings { path: "t".into(), trace, once });
            assert_eq!(size_max(&settings), 4);
            Source::new(&settings, Random::of(1, 0), thread)
        };
        let keys = |source: &mut Source, count| -> String {
            let ops: Vec<Op> = (0..count).map_while(|_| source.next(0)).collect();
            let mut key_buffer = [0; KEY_BYTES];
            ops.iter()
                .map(|op| String::from_utf8_lossy(source.key(op, &mut key_buffer)).into_owned())
                .collect()
        };
        assert_eq!(keys(&mut replay(EngineThread { number: 0, threads: 2 }, false), 7), "aceacea");
        assert_eq!(keys(&mut replay(EngineThread { number: 1, threads: 2 }, false), 5), "bdbdb");
        let mut once = replay(EngineThread { number: 0, threads: 2 }, true);
        assert!(!once.is_exhausted());
        assert_eq!(keys(&mut once, 7), "ace");
        assert!(once.is_exhausted());
        let put = replay(EngineThread { number: 0, threads: 1 }, false).next(0).expect("the first");
        assert_eq!((put.method, put.size), (Method::Put, 1));
    }
}
