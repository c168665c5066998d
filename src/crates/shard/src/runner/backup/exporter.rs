//! Serves the part of a shard to the backup of another node. Each export has a task on the shard's core.
//!
//! Invariants:
//! - An export has its own open files. It shares nothing with the transfers between replicas, and outlives
//!   the deletion of its replica.
//! - It holds one piece at a time, and ends at most [`IDLE_MAX`] after its reader.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_env::signal::Signal;
use distribkv_env::{Env, Instant};

use super::LOG_TARGET;
use super::failure::TableFailure;
use super::local::{LocalPart, TableWait};
use crate::route::export::{
    ExportAnswer, ExportId, ExportKind, ExportRequest, PIECE_BYTES, PIECES_AHEAD_MAX, piece_checksum,
};
use crate::runner::Runner;
use crate::storage::snapshot_requests::Wanted;

/// The most exports of one core.
const EXPORTS_MAX: usize = 16;
/// The time without a request after which an export is closed.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// The exports that a core serves, by reader.
#[derive(Default)]
pub(in crate::runner) struct Exporters(BTreeMap<(NodeId, ExportId), Rc<Requests>>);

/// What a reader has asked of its export.
struct Requests {
    /// The answer to a repeated [`ExportRequest::Open`].
    opened: RefCell<ExportAnswer>,
    offsets: RefCell<BTreeSet<u64>>,
    ends_at: Cell<Instant>,
    changed: Signal,
}

struct Exporter<E: Env> {
    runner: Runner<E>,
    reader: NodeId,
    id: ExportId,
    requests: Rc<Requests>,
}

/// Handles a request. Signs of life are answered here, because the task may wait long for the disk.
pub(super) fn receive<E: Env>(runner: &Runner<E>, reader: NodeId, id: ExportId, request: ExportRequest) {
    let answer = |answer| runner.send_export(reader, id, ExportKind::Answer(answer));
    let known = runner.core.borrow().exporters.0.get(&(reader, id)).cloned();
    let Some(requests) = known else {
        return match request {
            ExportRequest::Open(revision) => answer(start(runner, reader, id, Wanted::Revision(revision))),
            ExportRequest::OpenAt(index) => answer(start(runner, reader, id, Wanted::Index(index))),
            ExportRequest::Close => {}
            _ => answer(ExportAnswer::failed("it has restarted or closed the files; try again")),
        };
    };
    requests.ends_at.set(runner.env.now() + IDLE_MAX);
    match request {
        ExportRequest::Open(_) | ExportRequest::OpenAt(_) => answer(requests.opened.borrow().clone()),
        ExportRequest::Keep => answer(ExportAnswer::Alive),
        ExportRequest::Read { offset } => {
            let mut offsets = requests.offsets.borrow_mut();
            offsets.insert(offset);
            if offsets.len() > PIECES_AHEAD_MAX {
                offsets.pop_first();
            }
        }
        ExportRequest::Close => requests.ends_at.set(runner.env.now()),
    }
    requests.changed.raise();
}

fn start<E: Env>(runner: &Runner<E>, reader: NodeId, id: ExportId, wanted: Wanted) -> ExportAnswer {
    if id.shard.0 >= runner.config().layout.shards {
        return ExportAnswer::failed("it has no such shard");
    }
    if runner.core.borrow().exporters.0.len() >= EXPORTS_MAX {
        return ExportAnswer::failed("it serves too many backups; try again later");
    }
    let requests = Rc::new(Requests {
        opened: RefCell::new(ExportAnswer::Alive),
        offsets: RefCell::default(),
        ends_at: Cell::new(runner.env.now() + IDLE_MAX),
        changed: Signal::default(),
    });
    runner.core.borrow_mut().exporters.0.insert((reader, id), Rc::clone(&requests));
    runner.env.spawn(Exporter { runner: runner.clone(), reader, id, requests }.run(wanted));
    ExportAnswer::Alive
}

impl<E: Env> Exporter<E> {
    async fn run(self, wanted: Wanted) {
        if let Err(failure) = self.open_and_serve(wanted).await {
            tracing::warn!(
                target: LOG_TARGET, shard = %self.id.shard, to = %self.reader, %failure,
                "cannot send a shard for the backup of another node"
            );
            self.answer(ExportAnswer::failed(&failure.reason()));
        }
        self.runner.core.borrow_mut().exporters.0.remove(&(self.reader, self.id));
    }

    async fn open_and_serve(&self, wanted: Wanted) -> Result<(), TableFailure> {
        let mut wait = TableWait::new(&self.runner, self.id.shard, wanted);
        while self.is_needed() {
            if let Some(part) = wait.poll().await? {
                // It may hold files of earlier snapshots.
                drop(wait);
                return self.serve(part).await;
            }
        }
        Ok(())
    }

    async fn serve(&self, mut part: LocalPart<E>) -> Result<(), TableFailure> {
        let (env, requests) = (&self.runner.env, &self.requests);
        let (salt, length) = (env.random(), part.record().length);
        let opened = ExportAnswer::Opened { salt, part: part.record() };
        requests.opened.replace(opened.clone());
        self.answer(opened);
        // The reader has consumed all bytes before this offset.
        let mut consumed = 0;
        while self.is_needed() {
            let Some(offset) = requests.offsets.borrow_mut().pop_first() else {
                requests.changed.wait_until(env.sleep(requests.ends_at.get().since(env.now()))).await;
                continue;
            };
            if !(consumed..length).contains(&offset) || !offset.is_multiple_of(PIECE_BYTES as u64) {
                continue;
            }
            consumed = consumed.max(offset.saturating_sub((PIECES_AHEAD_MAX * PIECE_BYTES) as u64));
            part.release(consumed);
            let bytes = (length - offset).min(PIECE_BYTES as u64) as usize;
            let mut data = Vec::with_capacity(bytes);
            while data.len() < bytes {
                data.extend_from_slice(&part.read(offset + data.len() as u64, bytes - data.len()).await?);
            }
            let checksum = piece_checksum(salt, offset, &data);
            self.answer(ExportAnswer::Piece { offset, checksum, data: data.into() });
        }
        Ok(())
    }

    fn is_needed(&self) -> bool {
        self.runner.env.now() < self.requests.ends_at.get() && !self.runner.has_stopped()
    }

    fn answer(&self, answer: ExportAnswer) {
        self.runner.send_export(self.reader, self.id, ExportKind::Answer(answer));
    }
}
