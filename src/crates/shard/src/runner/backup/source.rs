//! Finds the node that provides the part of a group.
//!
//! The holders of a placed shard are asked one at a time: first those that stay, then leaving and arriving
//! ones. Among equals, this node comes first, and then the leader, which has just answered. Any table with
//! the wanted state is correct, so an outdated catalog only costs time.
//!
//! The files of two holders differ. So no other one can continue a part whose record is written.

use bytes::Bytes;
use distribkv_base::ids::{NodeId, ShardId};
use distribkv_base::level::Level;
use distribkv_base::planted::PlantedBug;
use distribkv_env::Env;
use distribkv_state::engine::backup::BackupPart;

use super::LOG_TARGET;
use super::failure::TableFailure;
use super::local::{LocalPart, TableWait};
use super::remote::RemotePart;
use crate::route::export::{ExportRequest, PIECE_BYTES};
use crate::runner::Runner;
use crate::storage::snapshot_requests::Wanted;

/// The search for a part.
pub(super) struct Search<E: Env> {
    runner: Runner<E>,
    shard: ShardId,
    wanted: Wanted,
    leader: Option<NodeId>,
    asked: Option<(NodeId, Attempt<E>)>,
    failed: Vec<(NodeId, TableFailure)>,
}

enum Attempt<E: Env> {
    Local(TableWait<E>),
    Remote(RemotePart<E>),
}

/// A part that is being read.
pub(super) struct Reading<E: Env> {
    record: BackupPart,
    source: Source<E>,
    offset: u64,
}

enum Source<E: Env> {
    Local(LocalPart<E>),
    Remote(RemotePart<E>),
}

impl<E: Env> Search<E> {
    pub(super) fn new(runner: &Runner<E>, shard: ShardId, wanted: Wanted, leader: Option<NodeId>) -> Self {
        Self { runner: runner.clone(), shard, wanted, leader, asked: None, failed: Vec::new() }
    }

    pub(super) fn shard(&self) -> ShardId {
        self.shard
    }

    /// Waits a few seconds for the part. Fails when no holder is left.
    pub(super) async fn poll(&mut self) -> Result<Option<Reading<E>>, TableFailure> {
        let (runner, shard) = (&self.runner, self.shard);
        if runner.planted().is(PlantedBug::RemotePartOmitted) && !runner.members().holds(shard, runner.node())
        {
            return Ok(Some(Reading::of_local(LocalPart::omitted(runner, shard))));
        }
        while let Some((node, attempt)) = self.asked.take().or_else(|| self.ask_next()) {
            match self.wait(node, attempt).await {
                Ok(found) => return Ok(found),
                Err(failure) if !self.is_placed() => return Err(failure),
                Err(failure) => {
                    tracing::info!(target: LOG_TARGET, %shard, %node, %failure, "a backup skips a holder");
                    self.failed.push((node, failure));
                }
            }
        }
        let reasons = self.failed.iter().map(|(node, failure)| (*node, failure.reason())).collect();
        Err(TableFailure::Holders { shard, reasons })
    }

    async fn wait(&mut self, node: NodeId, attempt: Attempt<E>) -> Result<Option<Reading<E>>, TableFailure> {
        let pending = match attempt {
            Attempt::Local(mut wait) => match wait.poll().await? {
                Some(part) => return Ok(Some(Reading::of_local(part))),
                None => Attempt::Local(wait),
            },
            Attempt::Remote(part) => match part.record().await? {
                Some(record) => return Ok(Some(Reading { record, source: Source::Remote(part), offset: 0 })),
                None => Attempt::Remote(part),
            },
        };
        self.asked = Some((node, pending));
        Ok(None)
    }

    fn ask_next(&self) -> Option<(NodeId, Attempt<E>)> {
        let (runner, own) = (&self.runner, self.runner.node());
        let node = if self.is_placed() { self.next_holder()? } else { own };
        let remote = |open| Attempt::Remote(RemotePart::request(runner, node, self.shard, open));
        let attempt = match self.wanted {
            Wanted::Revision(revision) if node != own => remote(ExportRequest::Open(revision)),
            Wanted::Index(index) if node != own => remote(ExportRequest::OpenAt(index)),
            wanted => Attempt::Local(TableWait::new(runner, self.shard, wanted)),
        };
        Some((node, attempt))
    }

    /// Otherwise only this node is asked, and after a failure the client asks another one.
    fn is_placed(&self) -> bool {
        self.shard.0 < self.runner.config().layout.shards
            && self.runner.members().placement().is_some()
            && self.runner.level() >= Level::PLACEMENT
    }

    fn next_holder(&self) -> Option<NodeId> {
        let catalog = self.runner.members();
        let row = catalog.row(self.shard);
        let rank = |node: NodeId| {
            let is_arriving = row.arriving().any(|other| other == node);
            (is_arriving, !row.wants(node), node != self.runner.node(), Some(node) != self.leader)
        };
        let holders = row.listed().map(|holder| holder.node).chain(self.leader);
        holders
            .filter(|node| self.failed.iter().all(|(other, _)| other != node))
            .min_by_key(|node| rank(*node))
    }
}

impl<E: Env> Reading<E> {
    fn of_local(part: LocalPart<E>) -> Self {
        Self { record: part.record(), source: Source::Local(part), offset: 0 }
    }

    pub(super) fn record(&self) -> &BackupPart {
        &self.record
    }

    /// The next bytes of the part. There are none while another node is slow.
    pub(super) async fn piece(&mut self) -> Result<Bytes, TableFailure> {
        let piece = match &mut self.source {
            Source::Local(part) => {
                let piece = part.read(self.offset, PIECE_BYTES).await?;
                part.release(self.offset + piece.len() as u64);
                piece
            }
            Source::Remote(part) => part.read(self.offset).await?,
        };
        self.offset += piece.len() as u64;
        Ok(piece)
    }
}
