//! The open files of one group: its runs and its value files.
//!
//! All of them stay open. A reader, a transfer or a backup pins a file by holding it, so the manifest can
//! drop and remove any file at any time.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;
use std::rc::Rc;

use distribkv_base::ids::ShardId;
use distribkv_env::Env;
use distribkv_log::{TableRef, TableSet};
use distribkv_state::engine::Run;
use distribkv_state::engine::table::{Part, TableError, TableErrorKind};
use distribkv_state::engine::values::ValueTable;
use distribkv_state::kv;
use distribkv_state::machine::{GroupState, Kind};

use crate::storage::files::file::{OpenTable, SharedTable, TableFile, TableReadError, open_table};
use crate::storage::files::load::concurrently;

/// An open value file.
#[derive(Clone)]
pub struct ValueFile<E: Env> {
    pub file: Rc<TableFile<E>>,
    pub table: Rc<ValueTable>,
}

impl<E: Env> ValueFile<E> {
    /// Decodes the trailer of a value file.
    pub fn open(table: OpenTable<E>) -> Result<Self, TableReadError> {
        let OpenTable { file, index, sessions } = table;
        let table = ValueTable::open(index, &sessions).map_err(|source| file.damaged(source))?;
        Ok(Self { file: Rc::new(file), table: Rc::new(table) })
    }

    pub(crate) fn shared(&self) -> SharedTable<E> {
        SharedTable { file: Rc::clone(&self.file), index: Rc::clone(self.table.index()) }
    }
}

/// The files of a group. A clone pins them.
#[derive(Clone)]
pub struct GroupFiles<E: Env> {
    /// In no order: the state has the order of its runs.
    runs: Rc<Vec<Rc<TableFile<E>>>>,
    /// In the order of their ids.
    values: Rc<Vec<ValueFile<E>>>,
}

impl<E: Env> Default for GroupFiles<E> {
    fn default() -> Self {
        Self { runs: Rc::default(), values: Rc::default() }
    }
}

impl<E: Env> GroupFiles<E> {
    /// The file of the run with this salt.
    #[must_use]
    pub fn run(&self, salt: u64) -> Option<&Rc<TableFile<E>>> {
        self.runs.iter().find(|file| file.salt() == salt)
    }

    /// The value files, in the order of their ids.
    #[must_use]
    pub fn values(&self) -> &[ValueFile<E>] {
        &self.values
    }

    /// The value file that covers an id. A missing one counts as damage of a run.
    pub(crate) fn value_file(&self, id: u64) -> Result<&ValueFile<E>, TableReadError> {
        let file = self.values.get(self.values.partition_point(|file| file.table.ids().end <= id));
        file.filter(|file| file.table.ids().contains(&id)).ok_or_else(|| {
            let kind = TableErrorKind::Mismatch { what: "the id of a value", wanted: id, found: 0 };
            let run = self.runs.last().expect("only entries of runs refer to values");
            run.damaged(TableError { part: Part::Block, offset: 0, kind })
        })
    }

    /// All files.
    pub fn iter(&self) -> impl Iterator<Item = &Rc<TableFile<E>>> {
        self.runs.iter().chain(self.values.iter().map(|values| &values.file))
    }

    /// Adds the files of a merge, and drops those with the `removed` salts.
    pub fn edit(&mut self, removed: &[u64], run: Option<TableFile<E>>, values: Vec<ValueFile<E>>) {
        let runs = Rc::make_mut(&mut self.runs);
        runs.retain(|file| !removed.contains(&file.salt()));
        runs.extend(run.map(Rc::new));
        let all = Rc::make_mut(&mut self.values);
        all.retain(|values| !removed.contains(&values.file.salt()));
        all.extend(values);
        all.sort_by_key(|values| (values.table.ids().start, values.table.ids().end));
    }
}

/// The files of a snapshot, verified except for their blocks.
pub struct OpenSnapshot<E: Env> {
    /// Newest first.
    pub runs: Vec<OpenTable<E>>,
    /// The runs of a native shard below the newest one, in the same order. Each file has a copy of all stored
    /// answers, so their sessions are verified one by one, and not kept.
    pub older: Vec<(TableFile<E>, Run)>,
    pub values: Vec<ValueFile<E>>,
}

/// The files of a snapshot that are open so far, by generation.
pub(crate) struct Opened<E: Env> {
    tables: BTreeMap<u64, OpenTable<E>>,
    older: BTreeMap<u64, (TableFile<E>, Run)>,
}

impl<E: Env> Default for Opened<E> {
    fn default() -> Self {
        Self { tables: BTreeMap::new(), older: BTreeMap::new() }
    }
}

impl<E: Env> OpenSnapshot<E> {
    pub(crate) fn of_runs(runs: Vec<OpenTable<E>>) -> Self {
        Self { runs, older: Vec::new(), values: Vec::new() }
    }

    /// Opens the snapshot that a manifest names, for [`Self::into_state`].
    pub async fn open_as(
        kind: Kind,
        env: &E,
        dir: &Path,
        shard: ShardId,
        files: &TableSet,
    ) -> Result<Self, TableReadError> {
        Self::open_rest(kind, env, dir, shard, files, &mut Opened::default()).await
    }

    /// The same for a snapshot that changes meanwhile. After a failure, `opened` has the files that could be
    /// opened, for an attempt with the next snapshot.
    pub(crate) async fn open_rest(
        kind: Kind,
        env: &E,
        dir: &Path,
        shard: ShardId,
        files: &TableSet,
        opened: &mut Opened<E>,
    ) -> Result<Self, TableReadError> {
        let mut whole = files.clone();
        let older =
            if kind == Kind::Kv && whole.runs.len() > 1 { whole.runs.split_off(1) } else { Vec::new() };
        // The newest run is replaced most often, so it is opened first.
        Self::open_tables(env, dir, shard, &whole, &mut opened.tables).await?;
        for named in &older {
            if let Entry::Vacant(place) = opened.older.entry(named.generation) {
                let OpenTable { file, index, sessions } = open_table(env, dir, shard, named).await?;
                let (run, _) = Run::open(shard, index, &sessions).map_err(|source| file.damaged(source))?;
                place.insert((file, run));
            }
        }
        let older = older.iter().filter_map(|named| opened.older.remove(&named.generation)).collect();
        Ok(Self { older, ..Self::of_tables(dir, shard, &whole, &mut opened.tables)? })
    }

    /// Opens files with all their trailers.
    pub async fn open(env: &E, dir: &Path, shard: ShardId, files: &TableSet) -> Result<Self, TableReadError> {
        let opened = &mut BTreeMap::new();
        Self::open_tables(env, dir, shard, files, opened).await?;
        Self::of_tables(dir, shard, files, opened)
    }

    async fn open_tables(
        env: &E,
        dir: &Path,
        shard: ShardId,
        files: &TableSet,
        opened: &mut BTreeMap<u64, OpenTable<E>>,
    ) -> Result<(), TableReadError> {
        let open = |named: &TableRef| {
            let (env, dir, named) = (env.clone(), dir.to_path_buf(), *named);
            async move { open_table(&env, &dir, shard, &named).await }
        };
        let rest: Vec<_> =
            files.iter().filter(|named| !opened.contains_key(&named.generation)).map(open).collect();
        let mut failure = None;
        for result in concurrently(env, rest).await {
            match result {
                Ok(table) => drop(opened.insert(table.file.named().generation, table)),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        failure.map_or(Ok(()), Err)
    }

    fn of_tables(
        dir: &Path,
        shard: ShardId,
        files: &TableSet,
        opened: &mut BTreeMap<u64, OpenTable<E>>,
    ) -> Result<Self, TableReadError> {
        let mut take = |named: &TableRef| {
            let path = || dir.join(distribkv_log::table_name(shard, named.generation));
            opened
                .remove(&named.generation)
                .ok_or_else(|| TableReadError::Another { path: path(), named: *named })
        };
        let runs = files.runs.iter().map(&mut take).collect::<Result<_, _>>()?;
        let values =
            files.values.iter().map(|named| ValueFile::open(take(named)?)).collect::<Result<_, _>>()?;
        Ok(Self { values, ..Self::of_runs(runs) })
    }

    /// Returns the state that the files contain.
    pub fn into_state(
        self,
        kind: Kind,
        config: kv::Config,
    ) -> Result<(GroupState, GroupFiles<E>), TableReadError> {
        let (mut state, mut files) = (GroupState::new(kind, config), GroupFiles::default());
        for (file, run) in self.older.into_iter().rev() {
            let GroupState::Kv(below) = state else { panic!("the snapshot was opened as another kind") };
            state = GroupState::Kv(below.with_older_run(run).map_err(|source| file.damaged(source))?);
            files.edit(&[], Some(file), Vec::new());
        }
        for OpenTable { file, index, sessions } in self.runs.into_iter().rev() {
            state = state.with_run(index, &sessions).map_err(|source| file.damaged(source))?;
            files.edit(&[], Some(file), Vec::new());
        }
        files.edit(&[], None, self.values);
        let overlap =
            files.values.windows(2).find(|pair| pair[0].table.ids().end > pair[1].table.ids().start);
        overlap.map_or(Ok(()), |pair| {
            Err(pair[1].file.damaged(TableError {
                part: Part::Sessions,
                offset: 0,
                kind: TableErrorKind::Order { at: pair[1].table.ids().start },
            }))
        })?;
        Ok((state, files))
    }
}
