//! The start of a replica: combines its recovered log and its table.

use std::fmt;
use std::rc::Rc;

use distribkv_base::ids::ShardId;
use distribkv_env::Env;
use distribkv_log as log;
use distribkv_raft::{self as raft, Raft};
use distribkv_state::engine::table::TableError;
use distribkv_state::kv;
use distribkv_state::machine::{Kind, State};

use crate::runner_config::Config;
use crate::tables::{OpenTable, TableFile, TableReadError};

/// The input for starting a replica.
pub struct ReplicaStart<E: Env> {
    pub shard: ShardId,
    /// The recovered log.
    pub recovered: raft::Recovered,
    pub table: StartTable<E>,
}

/// The table of a starting replica.
pub enum StartTable<E: Env> {
    /// The manifest contains no table.
    None,
    /// An open, verified table.
    Open {
        /// The newest table.
        table: Box<OpenTable<E>>,
        /// The full table below it, if it holds only recent changes.
        base: Option<Box<OpenTable<E>>>,
    },
    /// The table in the manifest cannot be read. The state is fetched from a peer.
    Lost {
        /// The entry of the manifest.
        named: log::TableRef,
        source: TableReadError,
    },
}

/// The log and the table of a shard contradict each other: corruption that no checksum detects.
#[derive(Clone, Copy, Debug)]
pub struct Unreadable {
    pub shard: ShardId,
    /// The contradiction.
    pub source: StartError,
}

/// Why a replica cannot start.
#[derive(Clone, Copy, Debug)]
pub enum StartError {
    /// The log contradicts itself.
    Log(raft::RecoverError),
    /// The table contradicts itself.
    Table(TableError),
}

impl fmt::Display for Unreadable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shard = self.shard;
        match &self.source {
            StartError::Log(source) => write!(f, "the log of shard {shard}: {source}"),
            StartError::Table(source) => write!(f, "the table of shard {shard}: {source}"),
        }
    }
}

/// The recovered parts of a replica.
pub(crate) struct Recovered<E: Env> {
    pub(crate) raft: Raft,
    pub(crate) state: State,
    /// The files of the state's tables, newest first.
    pub(crate) files: Vec<Rc<TableFile<E>>>,
    /// The reason if the table cannot be read.
    pub(crate) lost: Option<TableReadError>,
}

impl<E: Env> ReplicaStart<E> {
    /// Combines the log and the table.
    ///
    /// # Errors
    /// They contradict each other.
    pub(crate) fn recover(
        self,
        config: &Config,
        kind: Kind,
        random: u64,
    ) -> Result<Recovered<E>, Unreadable> {
        let shard = self.shard;
        recover(config, self, kind, random).map_err(|source| Unreadable { shard, source })
    }
}

fn recover<E: Env>(
    config: &Config,
    start: ReplicaStart<E>,
    kind: Kind,
    random: u64,
) -> Result<Recovered<E>, StartError> {
    let ReplicaStart { shard, mut recovered, table } = start;
    let has_peers = config.layout.voters().len() > 1;
    let kv_config = kv_config(config, shard);
    let (at, state, files, lost) = match table {
        StartTable::None => (<_>::default(), State::new(kind, kv_config), Vec::new(), None),
        StartTable::Open { table, base } => {
            let at = (table.index.meta().applied, table.index.meta().applied_term);
            let mut files = Vec::new();
            match open_state(kind, kv_config, *table, base, &mut files) {
                Ok(state) => (at, state, files, None),
                Err(source) if has_peers => {
                    (at, State::missing(kind, kv_config, at.0), Vec::new(), Some(files[0].damaged(source)))
                }
                Err(source) => return Err(StartError::Table(source)),
            }
        }
        StartTable::Lost { named, source } => (
            (named.index, named.term),
            State::missing(kind, kv_config, named.index),
            Vec::new(),
            Some(source),
        ),
    };
    recovered.table = at;
    let mut raft = Raft::new(raft_config(config), recovered, low_word(random)).map_err(StartError::Log)?;
    raft.applied(at.0);
    Ok(Recovered { raft, state, files, lost })
}

/// Opens the state in a table and its base, and collects their files. An error is one of the first file.
fn open_state<E: Env>(
    kind: Kind,
    config: kv::Config,
    table: OpenTable<E>,
    base: Option<Box<OpenTable<E>>>,
    files: &mut Vec<Rc<TableFile<E>>>,
) -> Result<State, TableError> {
    let below = base.map(|base| open_state(kind, config, *base, None, files)).transpose()?;
    let OpenTable { file, index, sessions } = table;
    files.insert(0, Rc::new(file));
    match below {
        Some(State::Mvcc(below)) => Ok(State::Mvcc(Box::new(below.with_recent(index, &sessions)?))),
        Some(State::Kv(_)) | None => State::from_table(kind, config, index, &sessions),
    }
}

pub(crate) fn kv_config(config: &Config, shard: ShardId) -> kv::Config {
    kv::Config { shard, limits: config.kv, planted: config.planted }
}

fn raft_config(config: &Config) -> raft::Config {
    raft::Config {
        id: config.node(),
        voters: config.layout.voters(),
        election_ticks: config.times.election_ticks,
        heartbeat_ticks: config.times.heartbeat_ticks,
        append_bytes_max: config.limits.append_bytes_max,
        window_messages_max: config.limits.window_messages_max,
        window_bytes_max: config.limits.window_bytes_max,
        cache_bytes_max: config.limits.cache_bytes_max,
        uncommitted_bytes_max: config.limits.uncommitted_bytes_max,
        reads_pending_max: config.limits.reads_pending_max,
        read_mode: config.read_mode,
        planted: config.planted,
    }
}

/// Returns the low half of a random number, which Raft uses as jitter.
pub(crate) fn low_word(random: u64) -> u32 {
    u32::try_from(random & u64::from(u32::MAX)).expect("masked to 32 bits")
}
