//! Creates a backup of every shard on one node, while the cluster serves.
//!
//! ```text
//!   for each shard, in order:
//!     a linearizable read ─► the shard's revision
//!       ─► a holder's table at that revision or later, written now if it does not exist
//!       ─► its files, part by part, every block verified
//! ```
//!
//! Why no acknowledged change is missing: the read starts after the request for the backup, so its revision
//! covers every change acknowledged before the request. The log is ordered, so a table at that revision
//! contains all of them. Any node can create a backup: [`source`] chooses between its [`local`] tables and
//! the [`remote`] ones that the [`exporter`] of a holder sends.
//!
//! The etcd keyspace uses the read index instead, because a new lease takes no revision. While it and the
//! system group are unused, the backup omits them and has format 1, which earlier versions read. Otherwise it
//! has format 2, which they refuse.
//!
//! A backup of only the shards is the base of an archive. From level 3 on it wants an index too, because
//! commands of sessions and of the clock take no revision, and the archive may lack their entries.
//!
//! Once keyspaces are enabled it has format 3, with those of a linearizable read of the catalog. Their tables
//! are all requested before the first is read, so that they share rounds of flushes. A keyspace that is
//! closed before its table is written fails the backup, because the system group may lack its users.
//!
//! A mirror whose table is in the middle of a load gets an
//! [omitted part](distribkv_state::engine::backup::BackupPart::omitted).
//!
//! Invariants:
//! - Each shard is captured at one revision, that of its table. Different shards are at different revisions.
//! - No shard or keyspace is omitted silently.
//!
//! The backup runs on the core whose edge serves it. It is independent of the consumer of its output.

pub(super) mod exporter;
mod failure;
mod local;
pub(super) mod remote;
mod source;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{ClusterId, Index, NodeId, Revision, ShardId};
use distribkv_base::level::Level;
use distribkv_base::planted::PlantedBug;
use distribkv_cluster::members::{Catalog, Keyspaces};
use distribkv_cluster::place::{etcd_group, system_group};
use distribkv_env::{Env, Instant};
use distribkv_state::engine::backup::{BackupHeader, BackupWriter};
use distribkv_state::kv::{Query, QueryAnswer, ReadTxn};
use distribkv_state::machine::Kind;
use distribkv_state::mvcc;

use crate::route::call::{Answered, Body, Consistency, Request};
use crate::route::etcd::{self, After, Question};
use crate::route::export::{Export, ExportId, ExportKind};
use crate::route::log::{LogAnswer, LogRequest};
use crate::route::parcel::Parcel;
use crate::runner::Runner;
use crate::storage::snapshot_requests::{Wanted, WriteFault};
pub use failure::TableFailure;
use local::{KEYSPACE_RETRY_AFTER, TABLE_WAIT};
use source::{Reading, Search};

const LOG_TARGET: &str = "distribkv::shard::runner";

/// The timeout of the read of a shard's revision.
const READ_WAIT_MAX: Duration = Duration::from_secs(10);

/// The parts of a backup's header that the node does not know.
#[derive(Clone, Copy, Debug)]
pub struct BackupFacts {
    pub cluster: ClusterId,
    /// The wall clock time: milliseconds since 1970.
    pub made_ms: u64,
}

/// A backup in progress.
pub struct Backup<E: Env> {
    env: E,
    runner: Runner<E>,
    header: BackupHeader,
    /// Whether the node was finalized when the header was written.
    is_finalized: bool,
    is_base: bool,
    stage: Stage<E>,
    /// The names of the created keyspaces, by group.
    names: BTreeMap<ShardId, String>,
    /// The read indexes of the groups among them whose tables are requested.
    requested: BTreeMap<ShardId, Index>,
}

/// The next step of a backup.
enum Stage<E: Env> {
    Begin,
    BeginShards,
    /// The first part from this id on.
    Shard(Box<BackupWriter>, ShardId),
    /// The tables of the created keyspaces are requested. It has the time of the last progress.
    Requesting(Box<BackupWriter>, Instant),
    Waiting(Box<BackupWriter>, Box<Search<E>>),
    Table(Box<BackupWriter>, Box<Reading<E>>),
    End,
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
        let (names, requested) = Default::default();
        Self {
            env: runner.env.clone(),
            runner,
            header,
            is_finalized: false,
            is_base: false,
            stage: Stage::Begin,
            names,
            requested,
        }
    }

    /// Limits the backup to the hashed shards, before its first piece.
    #[doc(hidden)]
    pub fn omit_groups(&mut self) {
        (self.stage, self.is_base) = (Stage::BeginShards, true);
    }

    /// The next bytes of the file, `None` after the last. An empty piece only keeps the connection alive
    /// while a table is written, or a holder is slow.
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
                let search = Search::new(&self.runner, shard, Wanted::Index(index), None);
                self.wait(writer, Box::new(search)).await.map(Some)
            }
            Stage::Shard(writer, shard) => {
                let search = self.search(shard).await?;
                self.wait(writer, Box::new(search)).await.map(Some)
            }
            Stage::Waiting(writer, search) => self.wait(writer, search).await.map(Some),
            Stage::Table(mut writer, mut reading) => {
                let shard = reading.record().shard;
                // The table may have batches, which the header denies.
                if !self.is_finalized && self.runner.is_finalized() {
                    let reason = "the cluster was finalized during the backup; try again".into();
                    return Err(TableFailure::Unwritten {
                        shard,
                        fault: WriteFault { is_disk_full: false, reason },
                    });
                }
                let piece = reading.piece().await?;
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

    /// Waits for a table of a group, and starts its part of the backup if one is available.
    async fn wait(
        &mut self,
        mut writer: Box<BackupWriter>,
        mut search: Box<Search<E>>,
    ) -> Result<Bytes, TableFailure> {
        let Some(reading) = search.poll().await.map_err(|failure| self.named(search.shard(), failure))?
        else {
            self.stage = Stage::Waiting(writer, search);
            return Ok(Bytes::new());
        };
        let bytes = writer.begin_part(reading.record());
        self.stage = Stage::Table(writer, Box::new(reading));
        Ok(bytes.into())
    }

    /// Reads the current position of a group from its leader, and begins the search for a table with it.
    async fn search(&self, shard: ShardId) -> Result<Search<E>, TableFailure> {
        if Kind::of(shard, self.header.shards) == Kind::Mvcc {
            let index = self.read_index(shard, self.read_deadline()).await?;
            return Ok(Search::new(&self.runner, shard, Wanted::Index(index), None));
        }
        let mut wants_index = self.is_base && self.runner.level() >= Level::LOG_ARCHIVE;
        if self.runner.planted().is(PlantedBug::BaseBeforeLog) {
            wants_index = false;
        }
        let request = if wants_index {
            Request::Log(LogRequest::Position)
        } else {
            Request::Query { query: Query::Txn(ReadTxn::default()), consistency: Consistency::Linearizable }
        };
        let Answered { node, revision, body, .. } = self.call(shard, request, self.read_deadline()).await?;
        let wanted = match body {
            Body::Log(LogAnswer::Position(position)) => Wanted::Index(position.index),
            _ => Wanted::Revision(revision),
        };
        Ok(Search::new(&self.runner, shard, wanted, Some(node)))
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

impl<E: Env> Runner<E> {
    pub(super) fn receive_export(&self, Export { from, id, kind }: Export) {
        match kind {
            _ if self.level() < Level::PLACEMENT => {}
            ExportKind::Request(request) => exporter::receive(self, from, id, request),
            ExportKind::Answer(answer) => remote::receive(self, from, id, answer),
        }
    }

    /// Queues a message, or drops it if the queue is full or the node was removed.
    fn send_export(&self, to: NodeId, id: ExportId, kind: ExportKind) {
        if self.members().node(to).is_some() {
            let parcel = Parcel::Export(Export { from: self.node(), id, kind });
            self.core.borrow_mut().routes.try_link(to, parcel);
            self.outgoing.raise();
        }
    }
}
