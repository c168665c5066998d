//! The part of a group from the tables of this node. With several files it has all of them, then their
//! [listing].
//!
//! Invariants:
//! - Bytes of a table are returned only after their checksum is verified.
//! - The files stay open until they are read, even if a merge or a move removes them.
//! - A table that is corrupt, or whose read fails twice, ends the part and is repaired like any other.
//!
//! Any core may read the files of any lane, because tables are never modified.

use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::ShardId;
use distribkv_env::Env;
use distribkv_log::TableSet;
use distribkv_state::engine::backup::BackupPart;
use distribkv_state::machine::{GroupState, Kind};
use distribkv_state::{kv, mvcc};

use super::failure::TableFailure;
use crate::runner::Runner;
use crate::runner::event::MeshItem;
use crate::storage::files::group_files::Opened;
use crate::storage::files::{OpenSnapshot, TableReadError};
use crate::storage::snapshot_requests::{SnapshotAnswer, TablePlace, Wanted};
use crate::storage::transfer::listing;
use crate::storage::transfer::server::TableServer;

/// The longest wait for a table before an empty keep-alive piece is returned.
pub(super) const TABLE_WAIT: Duration = Duration::from_secs(2);
/// The most waits in a row after which this node's replica may still be behind the revision. Waiting for a
/// table that is being written has no limit, since a large one takes long.
const BEHIND_MAX: u32 = 5;
/// The pause before a keyspace is asked again. This node may not have started its replica yet.
pub(super) const KEYSPACE_RETRY_AFTER: Duration = Duration::from_millis(200);
/// The most times in a row that a table may be replaced before it is opened.
const REPLACED_MAX: u32 = 32;
/// The pause between two pieces, in which the core does other work.
const PIECE_REST: Duration = Duration::from_micros(100);

/// One replica of this node. A shard that leaves and returns has another.
#[derive(Clone)]
struct Origin<E: Env> {
    runner: Runner<E>,
    shard: ShardId,
    since: Option<u64>,
}

/// The wait for a table.
pub(super) struct TableWait<E: Env> {
    origin: Origin<E>,
    wanted: Wanted,
    behind: u32,
    replaced: u32,
    /// The files that are open while the snapshot changes, by generation.
    opened: Opened<E>,
}

/// The open files of a part.
pub(super) struct LocalPart<E: Env> {
    origin: Origin<E>,
    record: BackupPart,
    /// The remaining files, each with its end in the part.
    files: VecDeque<(u64, TableServer<E>)>,
    listing: Bytes,
}

impl<E: Env> Origin<E> {
    fn of(runner: &Runner<E>, shard: ShardId) -> Self {
        Self { runner: runner.clone(), shard, since: runner.members().held_since(shard, runner.node()) }
    }

    fn exists(&self) -> bool {
        self.since.is_some() && self.since == self.runner.members().held_since(self.shard, self.runner.node())
    }

    /// Reports a damaged table to the replica, which repairs it.
    fn unreadable(&self, source: TableReadError) -> TableFailure {
        let shard = self.shard;
        if self.exists() {
            self.runner.send_to_group(shard, MeshItem::TableDamaged { shard, source: source.clone() });
        }
        TableFailure::Unreadable { shard, source }
    }
}

impl<E: Env> TableWait<E> {
    pub(super) fn new(runner: &Runner<E>, shard: ShardId, wanted: Wanted) -> Self {
        Self { origin: Origin::of(runner, shard), wanted, behind: 0, replaced: 0, opened: Opened::default() }
    }

    /// Requests the table, and opens it if it is available within [`TABLE_WAIT`].
    pub(super) async fn poll(&mut self) -> Result<Option<LocalPart<E>>, TableFailure> {
        let (runner, shard) = (&self.origin.runner, self.origin.shard);
        let layout = runner.config().layout;
        let kind = Kind::of(shard, layout.shards);
        match runner.ask_snapshot(shard, self.wanted, TABLE_WAIT).await {
            _ if !self.origin.exists() => return Err(TableFailure::Behind { shard }),
            Some(SnapshotAnswer::Durable(Some(TablePlace { path, files, .. }))) => {
                let dir = path.parent().expect("a table is in the directory of its lane");
                match OpenSnapshot::open_rest(kind, &runner.env, dir, shard, &files, &mut self.opened).await {
                    Ok(snapshot) => return LocalPart::open(self.origin.clone(), kind, snapshot).map(Some),
                    // A newer table replaced it before it was opened.
                    Err(source) if is_missing(&source) && self.replaced < REPLACED_MAX => self.replaced += 1,
                    // The table need not be damaged: the process may have run out of file descriptors.
                    Err(source @ TableReadError::Io { .. }) if !is_missing(&source) => {
                        return Err(TableFailure::Unreadable { shard, source });
                    }
                    Err(source) => return Err(self.origin.unreadable(source)),
                }
            }
            Some(SnapshotAnswer::Making) => self.behind = 0,
            Some(SnapshotAnswer::Durable(None) | SnapshotAnswer::Behind) => self.behind += 1,
            Some(SnapshotAnswer::Unwritten(fault)) => return Err(TableFailure::Unwritten { shard, fault }),
            Some(SnapshotAnswer::Busy) | None => return Err(TableFailure::Busy { shard }),
        }
        if self.behind >= BEHIND_MAX {
            return Err(TableFailure::Behind { shard });
        }
        if self.behind > 0 && shard.0 >= layout.groups() {
            runner.env.sleep(KEYSPACE_RETRY_AFTER).await;
        }
        Ok(None)
    }
}

fn is_missing(error: &TableReadError) -> bool {
    matches!(error, TableReadError::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
}

impl<E: Env> LocalPart<E> {
    pub(super) fn omitted(runner: &Runner<E>, shard: ShardId) -> Self {
        let (origin, record) = (Origin::of(runner, shard), BackupPart::omitted(shard));
        Self { origin, record, files: VecDeque::new(), listing: Bytes::from_static(&[0]) }
    }

    fn open(origin: Origin<E>, kind: Kind, snapshot: OpenSnapshot<E>) -> Result<Self, TableFailure> {
        let shard = origin.shard;
        let opened = snapshot.into_state(kind, kv::Config::new(shard, kv::Limits::DEFAULT));
        let (state, files) = opened.map_err(|source| TableFailure::Unreadable { shard, source })?;
        if matches!(&state, GroupState::Mvcc(keyspace) if keyspace.is_closed()) {
            return Err(TableFailure::Closed);
        }
        if state.mirror_stage() == mvcc::Stage::Loading {
            return Ok(Self::omitted(&origin.runner, shard));
        }
        let runs =
            state.tables().map(|index| (files.run(index.salt()).expect("each run has its file"), index));
        let values = files.values().iter().map(|values| (&values.file, values.table.index()));
        let server = |(file, index)| TableServer::new(Rc::clone(file), Rc::clone(index));
        let servers: Vec<_> = runs.chain(values).map(server).collect();
        let mut runs: Vec<_> = servers.iter().map(|server| server.file().named_by_salt()).collect();
        let named = TableSet { values: runs.split_off(state.runs().len()), runs };
        let listing = if servers.len() > 1 { listing::encode(&named) } else { Bytes::new() };
        let record = BackupPart {
            shard,
            revision: state.revision(),
            index: named.runs[0].index,
            term: named.runs[0].term,
            length: named.bytes() + listing.len() as u64,
            keys: state.keys(),
            bytes: state.bytes(),
        };
        let (mut files, mut end) = (VecDeque::new(), 0);
        for server in servers {
            end += server.file().named().bytes;
            files.push_back((end, server));
        }
        Ok(Self { origin, record, files, listing })
    }

    pub(super) fn record(&self) -> BackupPart {
        self.record
    }

    /// Reads at least one byte, of one file or of the listing. `offset` is in the part, and not released.
    pub(super) async fn read(&self, offset: u64, bytes_max: usize) -> Result<Bytes, TableFailure> {
        let env = &self.origin.runner.env;
        env.sleep(PIECE_REST).await;
        let Some((end, server)) = self.files.get(self.files.partition_point(|(end, _)| *end <= offset))
        else {
            let start = self.listing.len() - (self.record.length - offset) as usize;
            return Ok(self.listing.slice(start..self.listing.len().min(start + bytes_max)));
        };
        let start = end - server.file().named().bytes;
        server.part(env, offset - start, bytes_max).await.map_err(|source| self.origin.unreadable(source))
    }

    /// Closes the files before an offset, so that the disk can free those that were removed.
    pub(super) fn release(&mut self, offset: u64) {
        while self.files.front().is_some_and(|(end, _)| *end <= offset) {
            self.files.pop_front();
        }
    }
}
