//! Compares a layered state with one that only has a memtable. Freezes, merges, installs and restarts at any
//! time must not change an answer, a total or the digest.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use distribkv_base::ids::{Index, Revision, Sequence, SessionId, ShardId, Term};
use proptest::prelude::*;

use super::*;
use crate::engine::table::{
    Block, BlockHandle, EntryRef, Footer, TableError, TableId, TableIndex, TableMeta, TableWriter,
};
use crate::engine::{BlockSource, Merge, MergeStep, Sums, digest, table};

/// A table file in memory.
#[derive(Clone)]
struct File(Bytes);

impl File {
    fn part(&self, offset: u64, length: u64) -> Bytes {
        self.0.slice(offset as usize..(offset + length) as usize)
    }

    fn index(&self) -> Result<TableIndex, TableError> {
        let length = self.0.len() as u64;
        let footer = Footer::decode(&self.part(Footer::offset(length), 4096), length)?;
        let [index, filter] =
            [footer.index, footer.filter].map(|section| self.part(section.offset, section.padded_length()));
        TableIndex::open(footer, &index, &filter)
    }

    fn block(&self, handle: BlockHandle) -> Block {
        let bytes = self.part(handle.offset, u64::from(handle.length));
        Block::decode(handle, bytes).expect("the table is valid")
    }

    fn state(&self, config: Config) -> Result<KvState, TableError> {
        let index = self.index()?;
        let sessions = index.footer().sessions;
        KvState::from_table(config, index, &self.part(sessions.offset, sessions.padded_length()))
    }
}

/// A cache that only contains the blocks of the last request.
#[derive(Default)]
struct LastAsked(Vec<Block>);

impl BlockSource for LastAsked {
    fn block(&mut self, handle: &BlockHandle) -> Option<Block> {
        self.0.iter().find(|block| block.handle() == *handle).cloned()
    }
}

/// A shard as its driver keeps it, and the same state without layers for comparison.
struct Shard {
    config: Config,
    state: KvState,
    table: Option<File>,
    merge: Option<(Merge, Vec<u8>)>,
    log: Vec<Command>,
    tables: u64,
    loads: usize,
    plain: KvState,
}

impl Shard {
    fn new() -> Self {
        Self::with(Config::new(ShardId(7), Limits::DEFAULT))
    }

    fn with(config: Config) -> Self {
        let plain = KvState::new(Config::new(config.shard, config.limits));
        Self {
            config,
            state: KvState::new(config),
            table: None,
            merge: None,
            log: Vec::new(),
            tables: 0,
            loads: 0,
            plain,
        }
    }

    fn settle(&mut self, mut ask: impl FnMut(&KvState, &mut LastAsked) -> Resolved) -> Base {
        let mut source = LastAsked::default();
        loop {
            match ask(&self.state, &mut source) {
                Resolved::Done(base) => return base,
                Resolved::Missing(handles) => {
                    let file = self.table.as_ref().expect("only a table has blocks");
                    assert!(!handles.is_empty() && handles.is_sorted_by(|one, other| one < other));
                    self.loads += handles.len();
                    source.0 = handles.into_iter().map(|handle| file.block(handle)).collect();
                }
            }
        }
    }

    fn apply_layered(&mut self, command: &Command) -> Result<Applied, Refusal> {
        // Half of the plain Puts use `overwrite`, which must have the same effect as `apply`.
        let index = self.state.applied().next();
        let mut encoded = Vec::new();
        command.encode(&mut encoded);
        if let Some(Peek { key, put: Some(value) }) = Peek::of(&encoded)
            && index.0.is_multiple_of(2)
            && let Some(applied) = self.state.overwrite(index, key, value)
        {
            return Ok(applied);
        }
        let base = self.settle(|state, source| state.resolve(command, source));
        self.state.apply(index, command, &base)
    }

    /// Applies a command to both states. Returns whether the outcomes are equal.
    fn apply(&mut self, command: Command) -> bool {
        let layered = self.apply_layered(&command);
        let plain = self.plain.apply(self.plain.applied().next(), &command, &Base::default());
        self.log.push(command);
        layered == plain
    }

    fn query_layered(&mut self, query: &Query) -> Result<(Revision, QueryAnswer), Refusal> {
        let mut run = ScanRun::default();
        let base = self.settle(|state, source| state.resolve_query(query, &mut run, source));
        self.state.query(query, &base)
    }

    fn freeze(&mut self) {
        if self.state.frozen().is_none() {
            let frozen = self.state.freeze(Term(3), Bytes::from_static(b"members"));
            assert_eq!(self.state.memtable_bytes(), 0);
            assert_eq!(self.state.frozen_bytes(), frozen.memory_bytes());
        }
    }

    /// Runs some steps of a merge, after starting one if there is none.
    fn merge(&mut self, steps: usize) {
        let Some(frozen) = self.state.frozen().cloned() else { return };
        let table = self.state.table().cloned();
        let (mut merge, mut file) = self.merge.take().unwrap_or_else(|| {
            self.tables += 1;
            (Merge::new(frozen, table, self.tables), Vec::new())
        });
        for _ in 0..steps {
            match merge.step(500).expect("the merge keeps all entries") {
                MergeStep::Again => {}
                MergeStep::Block(handle) => {
                    let from = self.table.as_ref().expect("only a table has blocks");
                    merge.feed(from.block(handle));
                }
                MergeStep::Output => {
                    while let Some(chunk) = merge.take_output() {
                        assert_eq!(chunk.offset, file.len() as u64);
                        file.extend_from_slice(chunk.bytes);
                    }
                }
                MergeStep::Done => {
                    assert_eq!(merge.footer().map(|footer| footer.file_length), Some(file.len() as u64));
                    return self.install(merge, file);
                }
            }
        }
        self.merge = Some((merge, file));
    }

    fn install(&mut self, merge: Merge, file: Vec<u8>) {
        drop(merge);
        let file = File(file.into());
        let retired = self.state.install_table(file.index().expect("the table is valid"));
        assert_eq!(self.state.frozen_bytes(), 0);
        let mut retired = retired;
        while retired.drop_some(3) {}
        self.table = Some(file);
    }

    /// Restarts from the last table and replays the log after it.
    fn restart(&mut self) -> Result<(), TableError> {
        let restarted = match &self.table {
            Some(file) => file.state(self.config)?,
            None => KvState::new(self.config),
        };
        let mut retired = std::mem::replace(&mut self.state, restarted).retire();
        self.merge = None;
        while retired.drop_some(7) {}
        let log = std::mem::take(&mut self.log);
        for command in log.iter().skip(self.state.applied().0 as usize) {
            let _ = self.apply_layered(command);
        }
        self.log = log;
        Ok(())
    }

    fn disagreement(&self) -> Option<String> {
        let of = |state: &KvState| {
            let sessions: Vec<_> = state.sessions().collect();
            (state.applied(), state.revision(), state.keys(), state.bytes(), state.digest(), sessions)
        };
        let (layered, plain) = (of(&self.state), of(&self.plain));
        (layered != plain).then(|| format!("{layered:?} is not {plain:?}"))
    }

    /// Reads all pages of a scan and checks that each makes progress.
    fn pages(
        &mut self,
        start: &Bytes,
        end: &Bytes,
        limit: u32,
        bytes_max: u32,
        keys: ScanKeys,
    ) -> Vec<KeyValue> {
        let mut all = Vec::new();
        let mut from = start.clone();
        loop {
            let (start, end) = (from.clone(), end.clone());
            let query = Query::Scan { start, end, limit, bytes_max, keys };
            let Ok((_, QueryAnswer::Scan { kvs, more })) = self.query_layered(&query) else {
                panic!("unexpected answer to a Scan");
            };
            assert!(limit == 0 || kvs.len() <= limit as usize);
            all.extend(kvs);
            let Some(next) = more else { return all };
            assert!(next > from, "{next:?} is not above {from:?}");
            from = next;
        }
    }

    /// All keys with their versions in descending order.
    fn backward(&mut self) -> Vec<(Vec<u8>, u64)> {
        let query = whole_scan();
        let mut run = ScanRun::default();
        let base = self.settle(|state, source| state.resolve_query(&query, &mut run, source));
        let walk = self.state.reading(&base).walk(Bound::Unbounded, Bound::Unbounded).rev();
        walk.filter_map(|(key, view)| view.map(|view| (key.to_vec(), view.version))).collect()
    }
}

fn whole_scan() -> Query {
    let (limit, bytes_max, keys) = (0, u32::MAX, ScanKeys::Whole);
    Query::Scan { start: Bytes::new(), end: Bytes::new(), limit, bytes_max, keys }
}

/// An event in the life of a shard.
#[derive(Clone, Debug)]
enum Event {
    Apply(Command),
    Freeze,
    Merge(usize),
    Abandon,
    Restart,
    Query(Query),
    Scan(Bytes, Bytes, u32, u32, ScanKeys),
}

pub(super) fn key() -> impl Strategy<Value = Bytes> {
    let short = (0..30_u32).prop_map(|number| Bytes::from(format!("k{number:02}")));
    let long = (0..6_u32).prop_map(|number| Bytes::from(format!("k{number}{}", "-".repeat(100))));
    prop_oneof![4 => short, 1 => long, 1 => strategies::key()]
}

fn value() -> impl Strategy<Value = Bytes> {
    let length = prop_oneof![6 => 0..40_usize, 3 => Just(5000), 1 => Just(20_000)];
    (any::<u8>(), length).prop_map(|(byte, length)| Bytes::from(vec![byte; length]))
}

fn write() -> impl Strategy<Value = Write> {
    let previous = || prop_oneof![Just(Previous::Omit), Just(Previous::Return)];
    prop_oneof![
        4 => (key(), value(), previous()).prop_map(|(key, value, return_previous)| Write::Put {
            key, value, if_mod_revision: None, return_previous
        }),
        2 => (key(), value()).prop_map(|(key, value)| Write::Append { key, value, if_mod_revision: None }),
        4 => (key(), previous()).prop_map(|(key, return_previous)| Write::Delete {
            key, if_mod_revision: None, return_previous
        }),
        2 => strategies::write(),
    ]
}

pub(super) fn command() -> impl Strategy<Value = Command> {
    let id = (1..6_u64, 1..6_u64, 0..4_u64).prop_map(|(session, sequence, acknowledged)| RequestId {
        session: SessionId(7 << 48 | session),
        sequence: Sequence(sequence),
        acknowledged: Sequence(acknowledged.min(sequence - 1)),
    });
    prop_oneof![
        6 => write().prop_map(|write| Command::Write { id: None, write }),
        2 => (id, write()).prop_map(|(id, write)| Command::Write { id: Some(id), write }),
        1 => Just(Command::OpenSession { ttl_ms: 0 }),
        1 => strategies::command(),
    ]
}

fn event() -> impl Strategy<Value = Event> {
    let bound = || prop_oneof![1 => Just(Bytes::new()), 2 => key()];
    let parts = prop_oneof![Just(ScanKeys::KeysOnly), Just(ScanKeys::Whole)];
    prop_oneof![
        12 => command().prop_map(Event::Apply),
        2 => Just(Event::Freeze),
        3 => (1..40_usize).prop_map(Event::Merge),
        1 => Just(Event::Abandon),
        1 => Just(Event::Restart),
        2 => key().prop_map(|key| Event::Query(Query::Get { key })),
        1 => strategies::query().prop_map(Event::Query),
        2 => (bound(), bound(), 0..5_u32, prop_oneof![Just(u32::MAX), 0..9000_u32], parts)
            .prop_map(|(start, end, limit, bytes, keys)| Event::Scan(start, end, limit, bytes, keys)),
    ]
}

fn run(shard: &mut Shard, event: Event) -> Result<(), TestCaseError> {
    match event {
        Event::Apply(command) => prop_assert!(shard.apply(command), "the outcomes differ"),
        Event::Freeze => shard.freeze(),
        Event::Merge(steps) => shard.merge(steps),
        Event::Abandon => shard.merge = None,
        Event::Restart => shard.restart().expect("the table is valid"),
        Event::Query(Query::Scan { start, end, limit, bytes_max, keys }) => {
            let pages = shard.pages(&start, &end, limit, bytes_max, keys);
            prop_assert_eq!(pages, plain_scan(shard, start, end, keys));
        }
        Event::Query(query) => {
            let layered = shard.query_layered(&query);
            prop_assert_eq!(layered, shard.plain.query(&query, &Base::default()));
        }
        Event::Scan(start, end, limit, bytes_max, keys) => {
            let pages = shard.pages(&start, &end, limit, bytes_max, keys);
            prop_assert_eq!(pages, plain_scan(shard, start, end, keys));
        }
    }
    Ok(())
}

fn plain_scan(shard: &Shard, start: Bytes, end: Bytes, keys: ScanKeys) -> Vec<KeyValue> {
    let query = Query::Scan { start, end, limit: 0, bytes_max: u32::MAX, keys };
    match shard.plain.query(&query, &Base::default()) {
        Ok((_, QueryAnswer::Scan { kvs, more: None })) => kvs,
        other => panic!("unexpected answer to a Scan: {other:?}"),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn layers_do_not_change_results(events in prop::collection::vec(event(), 0..150)) {
        let mut shard = Shard::new();
        for event in events {
            run(&mut shard, event)?;
            prop_assert_eq!(shard.disagreement(), None);
        }
        let all = plain_scan(&shard, Bytes::new(), Bytes::new(), ScanKeys::Whole);
        let bytes: usize = all.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
        prop_assert_eq!((shard.state.keys(), shard.state.bytes()), (all.len() as u64, bytes as u64));
        let backward: Vec<_> = all.iter().rev().map(|kv| (kv.key.to_vec(), kv.version)).collect();
        prop_assert_eq!(shard.backward(), backward);
        shard.restart().expect("the table is valid");
        prop_assert_eq!(shard.disagreement(), None);
    }

    /// Random bytes as the sessions section.
    #[test]
    fn random_sessions_never_panic_the_decoder(
        bytes in prop::collection::vec(prop_oneof![0..4_u8, any::<u8>()], 0..200),
    ) {
        let config = Config::new(ShardId(7), Limits::DEFAULT);
        let _ = sessions::Sessions::decode(config, &bytes.into());
    }
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Command {
    let (key, value) = (key.into(), value.into());
    let write = Write::Put { key, value, if_mod_revision: None, return_previous: Previous::Omit };
    Command::Write { id: None, write }
}

fn delete(key: impl Into<Bytes>) -> Command {
    let write = Write::Delete { key: key.into(), if_mod_revision: None, return_previous: Previous::Omit };
    Command::Write { id: None, write }
}

fn numbered(number: u32) -> String {
    format!("key {number:06}")
}

/// A shard whose keys are all in a table.
fn shard_of(keys: u32) -> Shard {
    let mut shard = Shard::new();
    (0..keys).for_each(|number| assert!(shard.apply(put(numbered(number), vec![0; 100]))));
    shard.freeze();
    while shard.table.is_none() {
        shard.merge(100);
    }
    shard
}

#[test]
fn a_scan_makes_progress_over_deleted_keys() {
    let keys = 30_000;
    let mut shard = shard_of(keys);
    (1..keys).for_each(|number| assert!(shard.apply(delete(numbered(number)))));
    assert!(shard.apply(put("zz", "last")));
    let (mut pages, mut from, mut found) = (0, Bytes::new(), Vec::new());
    loop {
        let query = Query::Scan {
            start: from,
            end: Bytes::new(),
            limit: 0,
            bytes_max: u32::MAX,
            keys: ScanKeys::Whole,
        };
        let Ok((_, QueryAnswer::Scan { kvs, more })) = shard.query_layered(&query) else {
            panic!("unexpected answer to a Scan");
        };
        pages += 1;
        found.extend(kvs.into_iter().map(|kv| kv.key));
        let Some(more) = more else { break };
        from = more;
    }
    assert_eq!(found, [Bytes::from(numbered(0)), Bytes::from_static(b"zz")]);
    let expected = keys as usize / RUN_VISITED_MAX + 1;
    assert_eq!(pages, expected, "each page visits a limited number of keys");
}

#[test]
fn memtables_and_the_filter_avoid_block_reads() {
    let mut shard = shard_of(5000);
    assert!(shard.apply(put(numbered(17), "new")));
    shard.freeze();
    shard.loads = 0;
    assert!(shard.apply(put(numbered(17), "newer")));
    let query = Query::Get { key: Bytes::from(numbered(17)) };
    assert!(shard.query_layered(&query).is_ok());
    assert_eq!(shard.loads, 0, "a memtable has the key");
    assert!((10_000..11_000).all(|number| shard.apply(put(numbered(number), "fresh"))));
    assert!(shard.loads < 40, "{} blocks were loaded for 1000 keys that are not in the table", shard.loads);
    shard.loads = 0;
    let query = Query::Get { key: Bytes::from(numbered(18)) };
    assert!(shard.query_layered(&query).is_ok());
    assert_eq!(shard.loads, 1, "one block has the key");
}

/// While a scan loads blocks, entries are applied, the state is frozen and a new table is installed. The page
/// must reflect the state at its end.
#[test]
fn a_scan_sees_changes_made_while_it_loads_blocks() {
    let mut shard = shard_of(3000);
    let query = whole_scan();
    let mut run = ScanRun::default();
    let mut source = LastAsked::default();
    let mut asked = 0;
    let base = loop {
        match shard.state.resolve_query(&query, &mut run, &mut source) {
            Resolved::Done(base) => break base,
            Resolved::Missing(handles) => {
                let file = shard.table.clone().expect("the shard has a table");
                source.0 = handles.into_iter().map(|handle| file.block(handle)).collect();
            }
        }
        assert!(shard.apply(delete(numbered(asked))));
        assert!(shard.apply(put(numbered(asked + 1), "changed")));
        assert!(shard.apply(delete(numbered(2999 - asked))));
        asked += 2;
        match asked {
            2 => shard.freeze(),
            6 => shard.merge(10_000),
            _ => {}
        }
    };
    assert!(asked > 10, "the new table restarts the run, but it made only {asked} requests");
    assert_eq!(shard.tables, 2);
    assert!(shard.state.frozen().is_none(), "the new table is installed");
    let Ok((_, QueryAnswer::Scan { kvs, more: None })) = shard.state.query(&query, &base) else {
        panic!("all keys fit into one page");
    };
    assert_eq!(kvs, plain_scan(&shard, Bytes::new(), Bytes::new(), ScanKeys::Whole));
}

#[test]
#[should_panic(expected = "is used at")]
fn a_stale_base_panics() {
    let mut shard = shard_of(10);
    let command = put(numbered(1), "x");
    let base = shard.settle(|state, source| state.resolve(&command, source));
    assert!(shard.apply(put(numbered(2), "y")));
    let _ = shard.state.apply(shard.state.applied().next(), &command, &base);
}

#[test]
fn a_session_used_after_a_freeze_is_frozen_unchanged() {
    let mut shard = Shard::new();
    assert!(shard.apply(Command::OpenSession { ttl_ms: 0 }));
    let session = SessionId(7 << 48 | 1);
    let request = |sequence| {
        let id = RequestId { session, sequence: Sequence(sequence), acknowledged: Sequence(0) };
        let write = Write::Append { key: "k".into(), value: "v".into(), if_mod_revision: None };
        Command::Write { id: Some(id), write }
    };
    assert!(shard.apply(request(1)));
    shard.freeze();
    let digest = shard.state.digest();
    assert!(shard.apply(request(2)));
    shard.merge(1000);
    let file = shard.table.as_ref().expect("the merge is complete");
    let state = file.state(shard.config).expect("the table is valid");
    assert_eq!((state.digest(), state.applied()), (digest, Index(2)));
    assert_eq!(state.sessions().collect::<Vec<_>>(), [(session, 60_000, Index(2))]);
}

/// A table is refused if its footer contradicts the digest of its content or names another shard.
#[test]
fn a_table_with_a_wrong_footer_is_refused() {
    let meta = |digest, sums| TableMeta {
        applied: Index(1),
        applied_term: Term(1),
        revision: Revision(1),
        sums,
        digest,
        membership: Bytes::new(),
    };
    let written = |shard, digest| {
        let mut writer = TableWriter::new(TableId { shard, salt: 5 }, 0);
        let mut sessions = Vec::new();
        codec::put_sessions_header(0, &mut sessions);
        writer.push_session(&sessions);
        writer.finish(meta(digest, Sums::default()));
        let mut file = Vec::new();
        while let Some(chunk) = writer.take_output() {
            file.extend_from_slice(chunk.bytes);
        }
        File(file.into())
    };
    let config = Config::new(ShardId(7), Limits::DEFAULT);
    let right = digest::of_revision(Revision(1));
    assert!(written(ShardId(7), right).state(config).is_ok());
    for file in [written(ShardId(7), right ^ 1), written(ShardId(8), right)] {
        let error = file.state(config).map(|_| ()).expect_err("the footer is wrong");
        assert_eq!(error.part, table::Part::Footer, "{error}");
    }
}

#[cfg(debug_assertions)]
#[test]
fn a_merge_detects_a_value_corrupted_in_memory() {
    let mut shard = Shard::new();
    assert!(shard.apply(put("more", "x")));
    shard.state.corrupt_value(b"more");
    assert_eq!(shard.state.digest(), shard.plain.digest(), "the incremental digest does not detect it");
    shard.freeze();
    let mut merge = Merge::new(shard.state.frozen().expect("the state is frozen").clone(), None, 99);
    let error = (0..10).find_map(|_| merge.step(1 << 20).err()).expect("the value was corrupted");
    assert!(error.wanted.digest != error.found.digest, "{error}");
}

#[test]
fn memory_use_is_accounted() {
    let mut shard = Shard::new();
    for round in 0..3 {
        for number in 0..1000 {
            assert!(shard.apply(put(numbered(number), vec![round; 256])));
        }
        let bytes = shard.state.memtable_bytes();
        assert!((300_000..500_000).contains(&bytes), "{bytes} bytes for 1000 keys with values of 256 bytes");
    }
    assert!((0..1000).all(|number| shard.apply(delete(numbered(number)))));
    assert_eq!(shard.state.memtable_bytes(), 0, "without a lower layer, deletes leave no tombstones");
}

#[cfg(debug_assertions)]
mod planted {
    use distribkv_base::planted::{Planted, PlantedBug};

    use super::*;

    fn with(bug: PlantedBug) -> Shard {
        Shard::with(Config { planted: Planted::bug(bug), ..Config::new(ShardId(7), Limits::DEFAULT) })
    }

    /// Runs a put, a session, a delete of a key in a table, and a restart. Returns the first difference.
    fn first_difference(bug: PlantedBug) -> Option<String> {
        let mut shard = with(bug);
        assert!(shard.apply(put("a", "1")) && shard.apply(Command::OpenSession { ttl_ms: 0 }));
        shard.freeze();
        assert!(shard.apply(put("b", "2")));
        shard.merge(1000);
        assert!(shard.table.is_some(), "the merge is complete");
        shard.apply(delete("a"));
        let query = Query::Get { key: "a".into() };
        let found = shard.query_layered(&query);
        if found != shard.plain.query(&query, &Base::default()) {
            return Some(format!("the Get returns {found:?}"));
        }
        shard.restart().expect("the table is valid");
        shard.disagreement()
    }

    #[test]
    fn every_planted_table_bug_is_detected() {
        let bugs = [
            PlantedBug::SessionsMissingFromTable,
            PlantedBug::AppliedIndexApartFromState,
            PlantedBug::TombstoneDroppedEarly,
        ];
        for bug in bugs {
            assert!(first_difference(bug).is_some(), "{bug:?} is not detected");
        }
        assert_eq!(first_difference(PlantedBug::HashIgnored), None, "an unrelated bug makes no difference");
    }
}

/// The entries of all blocks in order.
fn entries(file: &File) -> BTreeMap<Vec<u8>, (Vec<u8>, u64)> {
    let index = file.index().expect("the table is valid");
    let blocks: Vec<Block> = (0..index.blocks()).map(|at| file.block(index.handle(at))).collect();
    let of = |entry: EntryRef<'_>| (entry.key.to_vec(), (entry.value.to_vec(), entry.version));
    blocks.iter().flat_map(|block| block.iter().map(of)).collect()
}

/// The format is stable: a table of an earlier build can be read, and the same state produces the same bytes.
/// After a deliberate change of the format, `UPDATE_FIXTURES=1` rewrites the file.
#[test]
fn the_fixture_is_read_and_reproduced() {
    let mut shard = Shard::new();
    assert!(shard.apply(Command::OpenSession { ttl_ms: 5000 }));
    let id = RequestId { session: SessionId(7 << 48 | 1), sequence: Sequence(1), acknowledged: Sequence(0) };
    let write = Write::Append { key: "log".into(), value: "appended".into(), if_mod_revision: None };
    assert!(shard.apply(Command::Write { id: Some(id), write }));
    assert!(shard.apply(put("a", "1")) && shard.apply(put("a", "2")) && shard.apply(put("b", "")));
    assert!(shard.apply(put("gone", "x")) && shard.apply(delete("gone")));
    shard.freeze();
    shard.merge(1000);
    let written = shard.table.clone().expect("the merge is complete");
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/fixtures/table-1");
    if std::env::var_os("UPDATE_FIXTURES").is_some() {
        std::fs::write(&path, &written.0).expect("the fixture is writable");
    }
    let fixture = File(std::fs::read(&path).expect("the fixture exists").into());
    let kept = |value: &str, version| (value.as_bytes().to_vec(), version);
    let expected = [("a", kept("2", 2)), ("b", kept("", 1)), ("log", kept("appended", 1))];
    assert_eq!(entries(&fixture), expected.map(|(key, kept)| (key.as_bytes().to_vec(), kept)).into());
    let state = fixture.state(shard.config).expect("the table is valid");
    assert_eq!((state.applied(), state.revision()), (Index(7), Revision(7)));
    assert_eq!(state.digest(), shard.plain.digest());
    let meta = fixture.index().expect("the table is valid").meta().clone();
    assert_eq!((meta.applied_term, &meta.membership[..]), (Term(3), &b"members"[..]));
    assert_eq!(written.0, fixture.0, "the same state produces the same bytes");
}
