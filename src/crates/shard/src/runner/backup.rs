//! Creates a backup of every shard from the tables of one node, while the node serves.
//!
//! ```text
//!   for each shard, in order:
//!     a linearizable read ─► the shard's revision
//!       ─► this node's table at that revision or later, written now if it does not exist
//!       ─► its files, part by part, every block verified
//! ```
//!
//! Why no acknowledged change is missing: the read starts after the request for the backup, so its revision
//! covers every change acknowledged before the request. The log is ordered, so a table at that revision
//! contains all of them. Any node can create a backup, since each has a replica of every shard. A node whose
//! replica does not reach the revision reports that, and another node can be asked.
//!
//! The etcd keyspace uses the read index instead, because a new lease takes no revision. While it and the
//! system group are unused, the backup omits them and has format 1, which earlier versions read. Otherwise it
//! has format 2, which they refuse.
//!
//! Once keyspaces are enabled it has format 3, with those of a linearizable read of the catalog. Their tables
//! are all requested before the first is read, so that they share rounds of flushes. A keyspace that is
//! closed before its table is written fails the backup, because the system group may lack its users.
//!
//! A mirror whose table is in the middle of a load gets an [omitted part](BackupPart::omitted).
//!
//! The part of a shard with several files has all of them, then their
//! [listing].
//!
//! Invariants:
//! - Each shard is captured at one revision, that of its table. Different shards are at different revisions.
//! - Bytes of a table are returned only after their checksum is verified.
//! - The files of the shard being read stay open, even if they are removed.
//! - A table that is corrupt, or whose read fails twice, ends the backup and is repaired like any other.
//! - No keyspace is omitted silently.
//!
//! The backup runs on the core whose edge serves it, and reads the files of the other cores' lanes; tables
//! are never modified. It is independent of the consumer of its output.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use distribkv_base::ids::{ClusterId, Index, Revision, ShardId};
use distribkv_base::level::Level;
use distribkv_env::{Env, Instant};
use distribkv_log::TableSet;
use distribkv_state::engine::backup::{BackupHeader, BackupPart, BackupWriter};
use distribkv_state::kv::{self, Query, QueryAnswer, ReadTxn};
use distribkv_state::machine::{GroupState, Kind};
use distribkv_state::mvcc;

use crate::members::{Catalog, Keyspaces};
use crate::route::call::{Answered, Body, Consistency, Failure, Request};
use crate::route::etcd::{self, After, Question};
use crate::route::place::{etcd_group, system_group};
use crate::runner::Runner;
use crate::runner::event::MeshItem;
use crate::storage::files::group_files::Opened;
use crate::storage::files::{OpenSnapshot, TableReadError};
use crate::storage::snapshot_requests::{SnapshotAnswer, TablePlace, Wanted, WriteFault};
use crate::storage::transfer::listing;
use crate::storage::transfer::server::TableServer;

/// Bytes read from a table at a time.
const PIECE_BYTES: usize = 256 << 10;
/// The timeout of the read of a shard's revision.
const READ_WAIT_MAX: Duration = Duration::from_secs(10);
/// The longest wait for a table before an empty keep-alive piece is returned.
const TABLE_WAIT: Duration = Duration::from_secs(2);
/// The most waits in a row after which this node's replica may still be behind the revision. Waiting for a
/// table that is being written has no limit, since a large one takes long.
const BEHIND_MAX: u32 = 5;
/// The pause before a keyspace is asked again. This node may not have started its replica yet.
const KEYSPACE_RETRY_AFTER: Duration = Duration::from_millis(200);
/// The most times in a row that a table may be replaced before it is opened.
const REPLACED_MAX: u32 = 32;
/// The pause between two pieces, in which the core does other work.
const PIECE_REST: Duration = Duration::from_micros(100);

/// The parts of a backup's header that the node does not know.
#[derive(Clone, Copy, Debug)]
pub struct BackupFacts {
    pub cluster: ClusterId,
    /// The wall clock time: milliseconds since 1970.
    pub made_ms: u64,
}

/// Why this node could not provide a table or a backup.
#[derive(Debug)]
pub enum TableFailure {
    /// The read of the shard's revision failed.
    Read {
        shard: ShardId,
        /// The failure of the read.
        failure: Failure,
    },
    /// This node's replica did not catch up with the shard's leader in time.
    Behind { shard: ShardId },
    /// Its table was not written in time.
    Making { shard: ShardId },
    /// Too many requests wait for tables of the shard.
    Busy { shard: ShardId },
    /// The file of its table cannot be written.
    Unwritten {
        shard: ShardId,
        /// The cause.
        fault: WriteFault,
    },
    /// Its table cannot be read.
    Unreadable {
        shard: ShardId,
        /// The cause.
        source: TableReadError,
    },
    /// The keyspace was deleted or replaced.
    Closed,
    /// A failure in the group of a created keyspace.
    InKeyspace { name: String, failure: Box<Self> },
}

impl TableFailure {
    /// The shard that its message names.
    #[doc(hidden)]
    #[must_use]
    pub fn shard(&self) -> Option<ShardId> {
        match self {
            Self::Read { shard, .. }
            | Self::Behind { shard }
            | Self::Making { shard }
            | Self::Busy { shard }
            | Self::Unwritten { shard, .. }
            | Self::Unreadable { shard, .. } => Some(*shard),
            Self::Closed | Self::InKeyspace { .. } => None,
        }
    }
}

impl fmt::Display for TableFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read { shard, failure } => write!(f, "shard {shard} could not be read: {:?}", failure.kind),
            Self::Behind { shard } => {
                write!(f, "this node's replica of shard {shard} is behind the others: ask another node")
            }
            Self::Making { shard } => write!(f, "the table of shard {shard} was not written in time"),
            Self::Busy { shard } => write!(f, "too many requests wait for tables of shard {shard}"),
            Self::Unwritten { shard, fault: WriteFault { is_disk_full, reason } } => {
                write!(f, "the table of shard {shard} cannot be written: {reason}")?;
                let advice = "; free space on the disk of this node or delete keys, then retry";
                f.write_str(if *is_disk_full { advice } else { "" })
            }
            Self::Unreadable { shard, source } => write!(f, "the table of shard {shard}: {source}"),
            Self::Closed => f.write_str("it was deleted or replaced during the backup; try again"),
            Self::InKeyspace { name, failure } => write!(f, "keyspace {name}: {failure}"),
        }
    }
}

impl std::error::Error for TableFailure {}

/// A backup in progress.
pub struct Backup<E: Env> {
    env: E,
    runner: Runner<E>,
    header: BackupHeader,
    /// Whether the node was finalized when the header was written.
    is_finalized: bool,
    stage: Stage<E>,
    /// The names of the created keyspaces, by group.
    names: BTreeMap<ShardId, String>,
    /// The read indexes of the groups among them whose tables are requested.
    requested: BTreeMap<ShardId, Index>,
    /// The files of the next shard that are open while its snapshot changes, by generation.
    opened: Opened<E>,
}

/// The next step of a backup.
enum Stage<E: Env> {
    Begin,
    BeginShards,
    /// The first part from this id on.
    Shard(Box<BackupWriter>, ShardId),
    /// The tables of the created keyspaces are requested. It has the time of the last progress.
    Requesting(Box<BackupWriter>, Instant),
    Waiting(Box<BackupWriter>, Wait),
    Table(Box<BackupWriter>, Box<Reading<E>>),
    End,
}

/// The wait for a table.
#[derive(Clone, Copy)]
struct Wait {
    shard: ShardId,
    kind: Kind,
    wanted: Wanted,
    behind: u32,
    replaced: u32,
}

/// The files of a shard that are being read.
struct Reading<E: Env> {
    shard: ShardId,
    /// The remaining files.
    servers: VecDeque<TableServer<E>>,
    /// The bytes of the first of them that were returned so far.
    offset: u64,
    /// The rest of the listing, which follows the files.
    listing: Bytes,
}

impl<E: Env> Backup<E> {
    pub(super) fn new(runner: Runner<E>, facts: BackupFacts) -> Self {
        let (node, layout) = (runner.node(), runner.config().layout);
        let header = BackupHeader {
            cluster: facts.cluster,
            shards: layout.shards,
            has_groups: false,
            nodes: layout.nodes,
            node,
            made_ms: facts.made_ms,
        };
        let (names, requested, opened) = Default::default();
        Self {
            env: runner.env.clone(),
            runner,
            header,
            is_finalized: false,
            stage: Stage::Begin,
            names,
            requested,
            opened,
        }
    }

    /// Limits the backup to the hashed shards, before its first piece.
    #[doc(hidden)]
    pub fn omit_groups(&mut self) {
        self.stage = Stage::BeginShards;
    }

    /// The next bytes of the file, `None` after the last. An empty piece only keeps the connection alive
    /// while a table is written.
    ///
    /// # Errors
    /// This node cannot provide the backup at the moment. There are no further pieces.
    pub async fn next(&mut self) -> Result<Option<Bytes>, TableFailure> {
        self.step().await.map_err(|failure| match failure.shard() {
            Some(shard) => self.named(shard, failure),
            None => failure,
        })
    }

    async fn step(&mut self) -> Result<Option<Bytes>, TableFailure> {
        match std::mem::replace(&mut self.stage, Stage::End) {
            Stage::Begin => self.begin().await.map(Some),
            Stage::BeginShards => Ok(Some(self.write_header(&Keyspaces::default()).await)),
            Stage::Requesting(writer, progress_at) => {
                self.request_tables(writer, progress_at).await.map(Some)
            }
            Stage::Shard(writer, first) if first.0 >= self.header.parts() => {
                if self.requested.len() < self.names.len() {
                    return self.request_tables(writer, self.env.now()).await.map(Some);
                }
                let Some((&shard, &index)) = self.requested.range(first..).next() else {
                    return Ok(Some(writer.finish().into()));
                };
                let wait =
                    Wait { shard, kind: Kind::Mvcc, wanted: Wanted::Index(index), behind: 0, replaced: 0 };
                self.wait(writer, wait).await.map(Some)
            }
            Stage::Shard(writer, shard) => {
                let kind = Kind::of(shard, self.header.shards);
                let wanted = match kind {
                    Kind::Kv => Wanted::Revision(self.revision_of(shard).await?),
                    Kind::Mvcc => Wanted::Index(self.read_index(shard, self.read_deadline()).await?),
                };
                self.wait(writer, Wait { shard, kind, wanted, behind: 0, replaced: 0 }).await.map(Some)
            }
            Stage::Waiting(writer, wait) => self.wait(writer, wait).await.map(Some),
            Stage::Table(mut writer, mut reading) => {
                let shard = reading.shard;
                // The table may have batches, which the header denies.
                if !self.is_finalized && self.runner.is_finalized() {
                    let reason = "the cluster was finalized during the backup; try again".into();
                    return Err(TableFailure::Unwritten {
                        shard,
                        fault: WriteFault { is_disk_full: false, reason },
                    });
                }
                self.env.sleep(PIECE_REST).await;
                let piece = match reading.piece(&self.env).await {
                    Ok(piece) => piece,
                    Err(source) => return Err(self.unreadable(shard, source)),
                };
                let Some(checksum) = writer.pass_table(&piece) else {
                    self.stage = Stage::Table(writer, reading);
                    return Ok(Some(piece));
                };
                self.stage = Stage::Shard(writer, shard.next());
                Ok(Some([&piece[..], &checksum].concat().into()))
            }
            Stage::End => Ok(None),
        }
    }

    /// Decides on the format and the keyspaces, and returns the header.
    async fn begin(&mut self) -> Result<Bytes, TableFailure> {
        let (is_system_group_used, keyspaces) = self.read_system_group().await?;
        // The header has no field for a higher level, so a restored cluster needs the record of it.
        let needs_record = self.runner.level() > Level::SHARD_BATCHES;
        self.header.has_groups = needs_record
            || is_system_group_used
            || keyspaces.are_enabled()
            || self.is_keyspace_used().await?;
        Ok(self.write_header(&keyspaces).await)
    }

    async fn write_header(&mut self, keyspaces: &Keyspaces) -> Bytes {
        self.names = keyspaces.restored_groups().into_iter().map(|(id, it)| (id, it.name.clone())).collect();
        let until = self.env.now() + TABLE_WAIT;
        self.is_finalized = self.runner.finalization().reaches(Level::SHARD_BATCHES, &self.env, until).await;
        let (writer, bytes) = BackupWriter::with_features(
            &self.header,
            self.names.len() as u32,
            keyspaces.encode(),
            self.is_finalized,
        );
        self.stage = Stage::Shard(Box::new(writer), ShardId(0));
        bytes.into()
    }

    /// Requests tables of created keyspaces until a keep-alive piece is due.
    async fn request_tables(
        &mut self,
        writer: Box<BackupWriter>,
        mut progress_at: Instant,
    ) -> Result<Bytes, TableFailure> {
        let until = self.env.now() + TABLE_WAIT;
        for &shard in self.names.keys().skip(self.requested.len()) {
            match self.read_index(shard, until).await {
                Ok(index) => {
                    drop(self.runner.ask_snapshot(shard, Wanted::Index(index), TABLE_WAIT));
                    self.requested.insert(shard, index);
                    progress_at = self.env.now();
                }
                Err(failure) if self.is_deleted(shard) || self.env.now() >= progress_at + READ_WAIT_MAX => {
                    return Err(failure);
                }
                Err(_) => {
                    self.env.sleep(KEYSPACE_RETRY_AFTER).await;
                    self.stage = Stage::Requesting(writer, progress_at);
                    return Ok(Bytes::new());
                }
            }
        }
        self.stage = Stage::Shard(writer, ShardId(self.header.parts()));
        Ok(Bytes::new())
    }

    fn is_deleted(&self, shard: ShardId) -> bool {
        self.runner.members().deleted_groups()(shard)
    }

    /// Adds the name of a created keyspace to the failure of its group.
    fn named(&self, shard: ShardId, failure: TableFailure) -> TableFailure {
        let Some(name) = self.names.get(&shard).cloned() else { return failure };
        let failure = if self.is_deleted(shard) { TableFailure::Closed } else { failure };
        TableFailure::InKeyspace { name, failure: Box::new(failure) }
    }

    /// Waits for this node's table of a shard, and starts its part of the backup if the table is available.
    async fn wait(&mut self, mut writer: Box<BackupWriter>, mut wait: Wait) -> Result<Bytes, TableFailure> {
        let Wait { shard, kind, wanted, .. } = wait;
        match self.runner.ask_snapshot(shard, wanted, TABLE_WAIT).await {
            Some(SnapshotAnswer::Durable(Some(TablePlace { path, files, .. }))) => {
                let dir = path.parent().expect("a table is in the directory of its lane");
                match OpenSnapshot::open_rest(kind, &self.env, dir, shard, &files, &mut self.opened).await {
                    Ok(snapshot) => {
                        self.opened = Opened::default();
                        let (part, reading) =
                            open_part(kind, shard, snapshot).map_err(|failure| self.named(shard, failure))?;
                        let bytes = writer.begin_part(&part);
                        self.stage = Stage::Table(writer, Box::new(reading));
                        return Ok(bytes.into());
                    }
                    // A newer table replaced it before it was opened.
                    Err(source) if is_missing(&source) && wait.replaced < REPLACED_MAX => wait.replaced += 1,
                    // The table need not be damaged: the process may have run out of file descriptors.
                    Err(source @ TableReadError::Io { .. }) if !is_missing(&source) => {
                        return Err(TableFailure::Unreadable { shard, source });
                    }
                    Err(source) => return Err(self.unreadable(shard, source)),
                }
            }
            Some(SnapshotAnswer::Making) => wait.behind = 0,
            Some(SnapshotAnswer::Durable(None) | SnapshotAnswer::Behind) => wait.behind += 1,
            Some(SnapshotAnswer::Unwritten(fault)) => return Err(TableFailure::Unwritten { shard, fault }),
            Some(SnapshotAnswer::Busy) | None => return Err(TableFailure::Busy { shard }),
        }
        if wait.behind >= BEHIND_MAX {
            return Err(TableFailure::Behind { shard });
        }
        if wait.behind > 0 && self.names.contains_key(&shard) {
            self.env.sleep(KEYSPACE_RETRY_AFTER).await;
        }
        self.stage = Stage::Waiting(writer, wait);
        Ok(Bytes::new())
    }

    /// Reports a damaged table to its replica, which repairs it. The backup ends.
    fn unreadable(&self, shard: ShardId, source: TableReadError) -> TableFailure {
        self.runner.send_to_group(shard, MeshItem::TableDamaged { shard, source: source.clone() });
        TableFailure::Unreadable { shard, source }
    }

    /// The current revision of a shard, read from its leader.
    async fn revision_of(&self, shard: ShardId) -> Result<Revision, TableFailure> {
        let query = Query::Txn(ReadTxn::default());
        let request = Request::Query { query, consistency: Consistency::Linearizable };
        Ok(self.call(shard, request, self.read_deadline()).await?.revision)
    }

    /// An index of a keyspace's group that covers every acknowledged change.
    async fn read_index(&self, shard: ShardId, deadline: Instant) -> Result<Index, TableFailure> {
        let request = Request::Ordered(Box::new(etcd::Request::Leader(Question::ReadIndex)));
        if let Body::Ordered(body) = self.call(shard, request, deadline).await?.body
            && let etcd::Body::ReadIndex(index) = *body
        {
            return Ok(index);
        }
        Err(TableFailure::Behind { shard })
    }

    /// Whether the etcd keyspace has ever had a key, or has a lease.
    async fn is_keyspace_used(&self) -> Result<bool, TableFailure> {
        let shard = etcd_group(self.header.shards);
        let after = After::Applied(self.read_index(shard, self.read_deadline()).await?);
        let read = etcd::Request::Read { query: mvcc::Query::Summary, after };
        let Answered { revision, body, .. } =
            self.call(shard, Request::Ordered(Box::new(read)), self.read_deadline()).await?;
        let Body::Ordered(body) = body else { return Ok(true) };
        let has_no_leases = matches!(*body, etcd::Body::Read(Ok(mvcc::Answer::Summary { leases: 0, .. })));
        Ok(revision != Revision(1) || !has_no_leases)
    }

    /// Returns whether the system group has ever had another key than the instance, which no restore
    /// keeps, and the keyspaces of the newest catalog.
    async fn read_system_group(&self) -> Result<(bool, Keyspaces), TableFailure> {
        let (shard, adopted) = (system_group(self.header.shards), self.runner.members());
        let then = [Catalog::key, Catalog::instance_key].map(|key| key(adopted.cluster()).into()).into();
        let query = Query::Txn(ReadTxn { then, ..ReadTxn::default() });
        let request = Request::Query { query, consistency: Consistency::Linearizable };
        let Answered { revision, body, .. } = self.call(shard, request, self.read_deadline()).await?;
        let Body::Query(QueryAnswer::Txn { mut results, .. }) = body else {
            return Err(TableFailure::Behind { shard });
        };
        let has_instance = results.pop().flatten().is_some();
        let catalog = match results.pop().flatten() {
            Some(found) => Catalog::decode(&found.value).map(Arc::new),
            // The catalog has not changed since the cluster was founded or restored.
            None => Some(adopted),
        };
        let catalog = catalog.ok_or(TableFailure::Behind { shard })?;
        Ok((revision > Revision(1 + u64::from(has_instance)), catalog.keyspaces().clone()))
    }

    fn read_deadline(&self) -> Instant {
        self.env.now() + READ_WAIT_MAX
    }

    async fn call(
        &self,
        shard: ShardId,
        request: Request,
        deadline: Instant,
    ) -> Result<Answered, TableFailure> {
        let answered = self.runner.call(shard, request, deadline).await;
        answered.map_err(|failure| TableFailure::Read { shard, failure })
    }
}

fn is_missing(error: &TableReadError) -> bool {
    matches!(error, TableReadError::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
}

/// The record of a snapshot in the backup, and the source of its bytes.
fn open_part<E: Env>(
    kind: Kind,
    shard: ShardId,
    snapshot: OpenSnapshot<E>,
) -> Result<(BackupPart, Reading<E>), TableFailure> {
    let opened = snapshot.into_state(kind, kv::Config::new(shard, kv::Limits::DEFAULT));
    let (state, files) = opened.map_err(|source| TableFailure::Unreadable { shard, source })?;
    if matches!(&state, GroupState::Mvcc(keyspace) if keyspace.is_closed()) {
        return Err(TableFailure::Closed);
    }
    if state.mirror_stage() == mvcc::Stage::Loading {
        let listing = Bytes::from_static(&[0]);
        return Ok((
            BackupPart::omitted(shard),
            Reading { shard, servers: VecDeque::new(), offset: 0, listing },
        ));
    }
    let runs = state.tables().map(|index| (files.run(index.salt()).expect("each run has its file"), index));
    let values = files.values().iter().map(|values| (&values.file, values.table.index()));
    let server = |(file, index)| TableServer::new(Rc::clone(file), Rc::clone(index));
    let servers: VecDeque<_> = runs.chain(values).map(server).collect();
    let mut runs: Vec<_> = servers.iter().map(|server| server.file().named_by_salt()).collect();
    let named = TableSet { values: runs.split_off(state.runs().len()), runs };
    let listing = if servers.len() > 1 { listing::encode(&named) } else { Bytes::new() };
    let part = BackupPart {
        shard,
        revision: state.revision(),
        index: named.runs[0].index,
        term: named.runs[0].term,
        length: named.bytes() + listing.len() as u64,
        keys: state.keys(),
        bytes: state.bytes(),
    };
    Ok((part, Reading { shard, servers, offset: 0, listing }))
}

impl<E: Env> Reading<E> {
    /// The next bytes of the part.
    async fn piece(&mut self, env: &E) -> Result<Bytes, TableReadError> {
        let Some(server) = self.servers.front() else {
            return Ok(self.listing.split_to(PIECE_BYTES.min(self.listing.len())));
        };
        let piece = server.part(env, self.offset, PIECE_BYTES).await?;
        self.offset += piece.len() as u64;
        if self.offset == server.file().named().bytes {
            self.servers.pop_front();
            self.offset = 0;
        }
        Ok(piece)
    }
}
