//! Compares a state on a stack of runs and value files with one that only has a memtable.

use bytes::Bytes;
use distribkv_base::ids::{Revision, ShardId, Term};
use proptest::prelude::*;

use super::layers_tests::{command, key};
use super::*;
use crate::engine::NoBlocks;
use crate::engine::table::BlockHandle;
use crate::engine::test_files::{Loaded, TestFiles};

struct Shard {
    state: KvState,
    plain: KvState,
    files: TestFiles,
    value_loads: usize,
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

fn config() -> Config {
    Config::new(ShardId(7), Limits::DEFAULT)
}

impl Shard {
    fn new() -> Self {
        let mut files = TestFiles::default();
        files.value_bytes_min = Some(20);
        Self { state: KvState::new(config()), plain: KvState::new(config()), files, value_loads: 0 }
    }

    /// Like the driver, it keeps what it loads for a point operation, and only the last request of a scan.
    fn resolve(&mut self, keeps: bool, mut ask: impl FnMut(&KvState, &mut Loaded) -> Resolved) -> Base {
        let mut loaded = Loaded::default();
        loop {
            let handles = match ask(&self.state, &mut loaded) {
                Resolved::Done(base) => return base,
                Resolved::Missing(handles) => handles,
            };
            self.value_loads += handles.iter().filter_map(BlockHandle::value_id).count();
            loaded.0.retain(|_| keeps);
            loaded.0.extend(handles.into_iter().map(|handle| self.files.load(handle)));
        }
    }

    fn apply(&mut self, command: &Command) {
        let (index, base) =
            (self.state.applied().next(), self.resolve(true, |state, source| state.resolve(command, source)));
        assert_eq!(
            self.state.apply(index, command, &base),
            self.plain.apply(index, command, &Base::default())
        );
        assert_eq!((self.state.digest(), self.state.bytes()), (self.plain.digest(), self.plain.bytes()));
    }

    fn query(&mut self, query: &Query) -> QueryAnswer {
        let (run, keeps) = (&mut ScanRun::default(), query.key().is_some());
        let base = self.resolve(keeps, |state, source| state.resolve_query(query, run, source));
        self.state.query(query, &base).expect("it is small").1
    }

    fn scan(&mut self, start: &Bytes, limit: u32) {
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

    fn flush(&mut self) {
        if self.state.table().map(|newest| newest.meta().applied).unwrap_or_default() < self.state.applied() {
            let salt = self.files.write(self.state.freeze_with(0, Term(1), Bytes::new()), None);
            drop(self.state.install_table(self.files.open(salt).0));
        }
    }

    fn merge(&mut self, count: usize) {
        let runs = self.state.runs();
        let Some(newest) = runs.first() else { return };
        let trailer = self.files.open(newest.index().salt()).1;
        let frozen = self.state.freeze_runs(runs, count.min(runs.len()), &trailer).expect("it is intact");
        let salt = self.files.write(frozen.clone(), None);
        self.state.install_merged(&frozen, self.files.open(salt).0);
        self.files.marks.take().into_iter().for_each(|marks| self.files.collect(marks, 2));
    }

    fn reopen(&mut self) {
        self.flush();
        let runs = self.state.runs().iter().rev().map(|run| self.files.open(run.index().salt()));
        let with = |state: KvState, (index, trailer)| state.with_run(index, &trailer).expect("it is intact");
        self.state = runs.fold(KvState::new(config()), with);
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
