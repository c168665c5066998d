//! Compares a state on a stack of runs and value files with one that only has a memtable.

use bytes::Bytes;
use distribkv_base::ids::{Index, Revision, Sequence, ShardId, Term};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::layers_tests::{command, key};
use super::*;
use crate::engine::NoBlocks;
use crate::engine::table::BlockHandle;
use crate::engine::test_files::{Loaded, TestFiles, WithHeads};

pub(super) struct Shard {
    config: Config,
    pub(super) state: KvState,
    plain: KvState,
    pub(super) files: TestFiles,
    pub(super) value_loads: usize,
    pub(super) block_loads: usize,
    /// Otherwise each entry has the heads of other runs.
    pub(super) has_all_heads: bool,
    /// The most bytes that an operation has had loaded at once.
    loaded_peak: usize,
}

#[derive(Clone, Debug)]
enum Event {
    Apply(Command),
    Flush,
    /// Merges this number of the newest runs, or all.
    Merge(usize),
    Reopen,
    Get(Bytes),
    Scan(Bytes, u32),
}

impl Shard {
    pub(super) fn new() -> Self {
        Self::with(Limits::DEFAULT)
    }

    fn with(limits: Limits) -> Self {
        let config = Config::new(ShardId(7), limits);
        let mut files = TestFiles::default();
        files.value_bytes_min = Some(20);
        Self {
            config,
            state: KvState::new(config),
            plain: KvState::new(config),
            files,
            value_loads: 0,
            block_loads: 0,
            has_all_heads: false,
            loaded_peak: 0,
        }
    }

    /// Like the driver, it keeps what a point operation still needs, and only the last request of a scan.
    fn resolve(
        &mut self,
        keeps: bool,
        mut ask: impl FnMut(&KvState, &mut Steps, &mut WithHeads) -> Resolved,
    ) -> Base {
        let mut heads = self.files.heads.clone();
        heads.retain(|salt, _| self.has_all_heads || (salt + self.state.applied().0).is_multiple_of(2));
        let (mut source, mut steps) = (WithHeads(Loaded::default(), heads), Steps::default());
        loop {
            let handles = match ask(&self.state, &mut steps, &mut source) {
                Resolved::Done(base) => return base,
                Resolved::Missing(handles) => handles,
            };
            self.value_loads += handles.iter().filter_map(BlockHandle::value_id).count();
            self.block_loads += handles.iter().filter(|handle| handle.value_id().is_none()).count();
            let loaded = &mut source.0;
            let has_stepped = steps.take_stepped();
            loaded.0.retain(|block| keeps && (!has_stepped || Steps::outlasts_step(&block.handle())));
            loaded.0.extend(handles.into_iter().map(|handle| self.files.load(handle)));
            let bytes = loaded.0.iter().map(|block| block.handle().length as usize).sum();
            self.loaded_peak = self.loaded_peak.max(bytes);
        }
    }

    pub(super) fn apply(&mut self, command: &Command) {
        let _ = self.outcome(command);
    }

    pub(super) fn outcome(&mut self, command: &Command) -> Result<Applied, Refusal> {
        let index = self.state.applied().next();
        let base = self.resolve(true, |state, steps, source| {
            state.resolve_in_steps(command, steps, usize::MAX, source).expect("it has no limit")
        });
        let outcome = self.state.apply(index, command, &base);
        assert_eq!(outcome, self.plain.apply(index, command, &Base::default()));
        assert_eq!((self.state.digest(), self.state.bytes()), (self.plain.digest(), self.plain.bytes()));
        outcome
    }

    fn write_all(&mut self, id: Option<RequestId>, writes: &[Write]) -> Vec<Result<Applied, Refusal>> {
        match self.outcome(&Command::Batch { id, writes: writes.iter().cloned().collect() }) {
            Ok(Applied { answer: Answer::Batch(outcomes), .. }) => outcomes.decode().expect("it is intact"),
            other => panic!("{other:?} is no answer to a batch"),
        }
    }

    /// Compares a batch with its single reads. Returns the number that ran.
    pub(super) fn read_all(&mut self, reads: &Reads) -> usize {
        let batch = Query::Batch(reads.clone());
        let answer = self.query(&batch);
        let in_memory = |query| self.plain.query(query, &Base::default()).map(|(_, answer)| answer);
        let QueryAnswer::Batch(encoded) = answer else { panic!("no batch") };
        let mut outcomes = Vec::new();
        if let ReadOutcomes::Encoded(copies) = &encoded {
            assert!(copies.len() <= 1024 * reads.0.len(), "long values are shared");
        }
        encoded.visit(|outcome| outcomes.push(outcome)).expect("they are intact");
        assert_eq!(in_memory(&batch), Ok(QueryAnswer::Batch(ReadOutcomes::Shared(outcomes.clone()))));
        assert_eq!(outcomes, Vec::from_iter(reads.0.iter().take(outcomes.len().max(1)).map(in_memory)));
        outcomes.len()
    }

    pub(super) fn query(&mut self, query: &Query) -> QueryAnswer {
        let (run, keeps) = (&mut ScanRun::default(), !matches!(query, Query::Scan { .. }));
        let base = self
            .resolve(keeps, |state, steps, source| state.resolve_query_in_steps(query, run, steps, source));
        self.state.query(query, &base).expect("it is small").1
    }

    pub(super) fn scan(&mut self, start: &Bytes, limit: u32) {
        let page = |start, limit| Query::Scan {
            start,
            end: Bytes::new(),
            limit,
            bytes_max: u32::MAX,
            keys: ScanKeys::Whole,
        };
        let (mut all, mut next) = (Vec::new(), Some(start.clone()));
        while let Some(start) = next {
            let QueryAnswer::Scan { kvs, more } = self.query(&page(start, limit)) else { panic!("no page") };
            all.extend(kvs);
            next = more;
        }
        let whole = page(start.clone(), 0);
        let Resolved::Done(base) = self.plain.resolve_query(&whole, &mut ScanRun::default(), &mut NoBlocks)
        else {
            panic!("it has no runs")
        };
        assert_eq!(
            self.plain.query(&whole, &base).map(|(_, answer)| answer),
            Ok(QueryAnswer::Scan { kvs: all, more: None })
        );
    }

    pub(super) fn flush(&mut self) {
        if self.state.table().map(|newest| newest.meta().applied).unwrap_or_default() < self.state.applied() {
            let salt = self.files.write(self.state.freeze_with(0, Term(1), Bytes::new()), None);
            drop(self.state.install_table(self.files.open(salt).0));
        }
    }

    pub(super) fn merge(&mut self, count: usize) {
        let runs = self.state.runs();
        let Some(newest) = runs.first() else { return };
        let trailer = self.files.open(newest.index().salt()).1;
        let frozen = self.state.freeze_runs(runs, count.min(runs.len()), &trailer).expect("it is intact");
        let salt = self.files.write(frozen.clone(), None);
        self.state.install_merged(&frozen, self.files.open(salt).0);
        self.files.live_values.take().into_iter().for_each(|live_values| self.files.collect(live_values, 2));
    }

    pub(super) fn reopen(&mut self) {
        self.flush();
        let runs = self.state.runs().iter().rev().map(|run| self.files.open(run.index().salt()));
        let with = |state: KvState, (index, trailer)| state.with_run(index, &trailer).expect("it is intact");
        self.state = runs.fold(KvState::new(self.config), with);
    }
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        16 => command().prop_map(Event::Apply),
        5 => Just(Event::Flush),
        2 => (1..8_usize).prop_map(Event::Merge),
        1 => Just(Event::Reopen),
        2 => key().prop_map(Event::Get),
        2 => (key(), 0..6_u32).prop_map(|(start, limit)| Event::Scan(start, limit)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn runs_and_value_files_change_no_answer(events in prop::collection::vec(event(), 0..150)) {
        let mut shard = Shard::new();
        for event in events {
            match event {
                Event::Apply(command) => shard.apply(&command),
                Event::Flush => shard.flush(),
                Event::Merge(count) => shard.merge(count),
                Event::Reopen => shard.reopen(),
                Event::Get(key) => {
                    let get = Query::Get { key };
                    let expected = shard.plain.query(&get, &Base::default()).map(|(_, answer)| answer);
                    assert_eq!(Ok(shard.query(&get)), expected);
                }
                Event::Scan(start, limit) => shard.scan(&start, limit),
            }
        }
        shard.flush();
        shard.merge(usize::MAX);
        shard.scan(&Bytes::new(), 0);
    }
}

#[test]
fn an_overwrite_a_delete_and_the_branch_that_does_not_run_load_no_value() {
    let write = |write| Command::Write { id: None, write };
    let put = |key: &'static str, if_mod_revision| {
        write(Write::Put {
            key: key.into(),
            value: vec![7; 600].into(),
            if_mod_revision,
            return_previous: Previous::Omit,
        })
    };
    let mut shard = Shard::new();
    ["a", "b", "c", "d"].into_iter().for_each(|key| shard.apply(&put(key, None)));
    shard.flush();
    shard.apply(&put("a", Some(Revision(2))));
    shard.apply(&write(Write::Delete {
        key: "b".into(),
        if_mod_revision: None,
        return_previous: Previous::Omit,
    }));
    let otherwise = vec![Operation::Get { key: "c".into() }];
    shard.apply(&write(Write::Txn(Txn { conditions: Vec::new(), then: Vec::new(), otherwise })));
    assert_eq!((shard.value_loads, shard.state.take_released().count()), (0, 2));
    shard.apply(&put("d", Some(Revision(1))));
    assert_eq!(shard.value_loads, 1, "a failed condition returns the value");
}

#[test]
fn a_transaction_reads_a_new_key_after_deleting_it() {
    let write = |write| Command::Write { id: None, write };
    let append = |key: &'static str| {
        write(Write::Append { key: key.into(), value: "v".into(), if_mod_revision: None })
    };
    let mut shard = Shard::new();
    shard.apply(&append("old"));
    shard.flush();
    shard.apply(&append("new"));
    let then = vec![
        Operation::Delete { key: "new".into(), return_previous: Previous::Omit },
        Operation::Get { key: "new".into() },
    ];
    shard.apply(&write(Write::Txn(Txn { conditions: Vec::new(), then, otherwise: Vec::new() })));
    assert_eq!(shard.state.keys(), 1);
}

pub(super) fn plain_put(key: Bytes, value: Bytes) -> Write {
    Write::Put { key, value, if_mod_revision: None, return_previous: Previous::Omit }
}

fn writes() -> impl Strategy<Value = Vec<Write>> {
    let put = (strategies::key(), strategies::value()).prop_map(|(key, value)| plain_put(key, value));
    prop::collection::vec(prop_oneof![1 => put, 3 => strategies::write()], 1..10)
}

fn small_limits(answer_bytes_max: usize) -> Limits {
    Limits { key_bytes_max: 10, value_bytes_max: 60, answer_bytes_max, ..Limits::DEFAULT }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(96) })]

    #[test]
    fn a_batch_equals_its_single_operations_on_any_replica(
        answer_bytes_max in prop_oneof![134..300_usize, 300..4000_usize, Just(1 << 20)],
        steps in prop::collection::vec((writes(), strategies::reads(), 0..6), 1..16),
    ) {
        let mut shard = Shard::with(small_limits(answer_bytes_max));
        let mut single = Shard::with(small_limits(answer_bytes_max));
        for (writes, reads, event) in steps {
            let outcomes = shard.write_all(None, &writes);
            let least = if answer_bytes_max < 1 << 20 { 1 } else { writes.len() };
            prop_assert!(outcomes.len() >= least);
            for (write, outcome) in writes.into_iter().zip(outcomes) {
                prop_assert_eq!(single.outcome(&Command::Write { id: None, write }), outcome);
            }
            prop_assert_eq!(shard.state.digest(), single.state.digest());
            match event {
                0..3 => shard.flush(),
                3 => shard.merge(2),
                4 => shard.reopen(),
                _ => {}
            }
            shard.read_all(&reads);
        }
    }
}

#[test]
fn a_batch_loads_no_value_after_its_stop_and_a_resend_stops_there_too() {
    // A quarter of the limit holds two entries of 115 bytes.
    let mut shard = Shard::with(small_limits(1000));
    shard.apply(&Command::OpenSession { ttl_ms: 0 });
    let keys = ["a", "b", "c", "d"].map(Bytes::from);
    assert_eq!(shard.write_all(None, &keys.clone().map(|key| plain_put(key, vec![7; 50].into()))).len(), 4);
    shard.flush();
    let reads = Reads(keys.clone().map(|key| Query::Get { key }).into());
    assert_eq!((shard.read_all(&reads), shard.value_loads), (2, 2));

    let session = session_id(ShardId(7), Index(1));
    let id = Some(RequestId { session, sequence: Sequence(1), acknowledged: Sequence(0) });
    let deletes =
        keys.map(|key| Write::Delete { key, if_mod_revision: None, return_previous: Previous::Return });
    let first = shard.write_all(id, &deletes);
    assert_eq!((first.len(), shard.value_loads), (2, 4));
    shard.reopen();
    assert_eq!(shard.write_all(id, &deletes), first);
    let rest = Command::Batch { id, writes: deletes[2..].iter().cloned().collect() };
    assert_eq!((shard.outcome(&rest), shard.state.keys()), (Err(Refusal::SequenceReused), 2));
}

#[test]
fn a_batch_shares_long_values_and_keeps_the_encoding_and_digest_of_a_copy() {
    let mut shard = Shard::with(Limits::DEFAULT);
    shard.apply(&Command::OpenSession { ttl_ms: 0 });
    let (long, short) = (plain_put("long".into(), vec![7; 5000].into()), plain_put("k".into(), "v".into()));
    let failing = Write::Delete {
        key: "long".into(),
        if_mod_revision: Some(Revision(0)),
        return_previous: Previous::Omit,
    };
    let writes = [long, failing.clone(), failing.clone(), short, failing];
    let session = session_id(ShardId(7), Index(1));
    let id = Some(RequestId { session, sequence: Sequence(1), acknowledged: Sequence(0) });
    let first = shard.write_all(id, &writes);
    let addresses = first.iter().map(|outcome| match outcome {
        Ok(Applied { answer: Answer::Delete { previous: Some(kv), .. }, .. }) => Some(kv.value.as_ptr()),
        _ => None,
    });
    let addresses = Vec::from_iter(addresses);
    let value = Some(addresses[1].expect("the condition fails"));
    assert_eq!(addresses, [None, value, value, None, value]);
    // A table has the encoded form, and opening it checks the digest.
    shard.reopen();
    assert_eq!(shard.write_all(id, &writes), first);
}

const LARGE_BYTES: usize = 40_000;

/// A shard whose run has large values, and their keys. An answer holds four of them.
fn with_large_values(are_inline: bool) -> (Shard, Vec<Bytes>) {
    let limits = Limits { value_bytes_max: LARGE_BYTES + 9, answer_bytes_max: 170_000, ..Limits::DEFAULT };
    let (mut shard, keys) = (Shard::with(limits), Vec::from_iter((0..24).map(|at| Bytes::from(vec![at]))));
    shard.files.value_bytes_min = (!are_inline).then_some(20);
    for key in &keys {
        shard.write_all(None, &[plain_put(key.clone(), key.repeat(LARGE_BYTES).into())]);
    }
    shard.flush();
    (shard, keys)
}

fn is_greater(key: &Bytes) -> Condition {
    Condition { key: key.clone(), comparison: Comparison::Greater, target: Target::Value(key.clone()) }
}

fn append_to(key: &Bytes, piece: &'static str) -> Operation {
    Operation::Append { key: key.clone(), value: piece.into() }
}

#[test]
fn operations_on_many_large_values_hold_few_at_a_time() {
    for are_inline in [false, true] {
        let (mut shard, keys) = with_large_values(are_inline);
        let conditions: Vec<_> = keys.iter().map(is_greater).collect();
        let read = ReadTxn { conditions: conditions.clone(), then: keys[..2].into(), otherwise: Vec::new() };
        shard.read_all(&Reads([Query::Txn(read)].into()));
        shard.read_all(&Reads(keys.iter().map(|key| Query::Get { key: key.clone() }).collect()));

        let get = |key: &Bytes| Operation::Get { key: key.clone() };
        let delete = |key: &Bytes| Operation::Delete { key: key.clone(), return_previous: Previous::Omit };
        let mut appends = vec![get(&keys[0]), get(&keys[1]), delete(&keys[2])];
        appends.extend(keys[1..].iter().flat_map(|key| [append_to(key, "a"), append_to(key, "b")]));
        let hidden_gets = keys.iter().flat_map(|key| [delete(key), get(key)]).collect();
        for then in [appends, hidden_gets] {
            let txn = Write::Txn(Txn { conditions: conditions.clone(), then, otherwise: Vec::new() });
            let outcomes = shard.write_all(None, &[txn, plain_put("next".into(), Bytes::new())]);
            assert!(matches!(
                outcomes[..],
                [Ok(Applied { answer: Answer::Txn { succeeded: true, .. }, .. })]
            ));
            shard.flush();
        }
        assert!(shard.loaded_peak < 6 * LARGE_BYTES, "{} bytes, inline: {are_inline}", shard.loaded_peak);
    }
}

#[test]
fn a_read_compares_a_value_again_that_changes_between_its_steps() {
    let (mut shard, keys) = with_large_values(false);
    let conditions = keys.iter().map(is_greater).collect();
    let query = Query::Txn(ReadTxn { conditions, then: Vec::new(), otherwise: Vec::new() });
    let (run, steps) = (&mut ScanRun::default(), &mut Steps::default());
    for succeeded in [true, false] {
        let base =
            shard.resolve(true, |state, _, source| state.resolve_query_in_steps(&query, run, steps, source));
        let answer = shard.state.query(&query, &base).map(|(_, answer)| answer);
        assert_eq!(answer, Ok(QueryAnswer::Txn { succeeded, results: Vec::new() }));
        shard.write_all(None, &[plain_put(keys[1].clone(), vec![0; LARGE_BYTES].into())]);
        shard.flush();
    }
}

#[test]
fn copies_from_a_frozen_memtable_need_memory_and_changes_in_place_do_not() {
    let (mut shard, keys) = with_large_values(false);
    let then = keys.iter().map(|key| append_to(key, "")).collect();
    let txn = Write::Txn(Txn { conditions: Vec::new(), then, otherwise: Vec::new() });
    let renewal = Change::SetTtl { key: keys[0].clone(), ttl_ms: 1000, if_mod_revision: None };
    let commands =
        [Change::Write(txn), renewal].map(|it| Command::Batch { id: None, writes: Writes([it].into()) });
    let needs = |state: &KvState| {
        commands
            .each_ref()
            .map(|it| state.resolve_in_steps(it, &mut Steps::default(), 0, &mut NoBlocks).err())
    };
    shard.apply(&commands[0]);
    assert_eq!(needs(&shard.state), [None, None]);
    drop(shard.state.freeze_with(0, Term(1), Bytes::new()));
    assert_eq!(needs(&shard.state), [keys.len(), 1].map(|count| Some(NeedsMemory(count * LARGE_BYTES))));
}

#[test]
fn a_resend_loads_no_value() {
    let (mut shard, keys) = with_large_values(false);
    shard.apply(&Command::OpenSession { ttl_ms: 0 });
    let session = session_id(ShardId(7), shard.state.applied());
    let id = Some(RequestId { session, sequence: Sequence(1), acknowledged: Sequence(0) });
    let then = keys.iter().map(|key| append_to(key, "a")).collect();
    let txn = [Write::Txn(Txn { conditions: Vec::new(), then, otherwise: Vec::new() })];
    let first = shard.write_all(id, &txn);
    shard.flush();
    assert_eq!((shard.write_all(id, &txn), shard.value_loads), (first, keys.len()));
}
