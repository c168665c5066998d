//! Reads the part of a shard from the [exporter](super::exporter) of another node.
//!
//! Invariants:
//! - The holder verifies each block. A checksum protects each piece from there to the backup's hash.
//! - At most [`PIECES_AHEAD_MAX`] pieces are buffered, and none is written to the disk.
//! - A task keeps the export open, however long the consumer of the backup pauses.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{Index, NodeId, Revision, ShardId};
use distribkv_env::Env;
use distribkv_env::signal::Signal;
use distribkv_state::engine::backup::BackupPart;

use super::failure::TableFailure;
use crate::route::export::{
    ExportAnswer, ExportId, ExportKind, ExportRequest, PIECE_BYTES, PIECES_AHEAD_MAX, piece_checksum,
};
use crate::runner::Runner;

/// The interval of the signs of life, and the time after which a missing piece is requested again.
const REPEAT_EVERY: Duration = Duration::from_secs(1);
/// The most signs of life in a row without an answer, while another holder can take over.
const UNANSWERED_OPENS_MAX: u32 = 5;
/// The same for an open part, whose failure ends the backup.
const UNANSWERED_KEEPS_MAX: u32 = 20;

/// The exports that a core reads, by holder. Each running backup has at most one.
#[derive(Default)]
pub(in crate::runner) struct RemoteParts(BTreeMap<(NodeId, ExportId), Rc<Inbox>>);

#[derive(Default)]
struct Inbox {
    received: RefCell<Received>,
    changed: Signal,
    closed: Signal,
}

/// The answers of the holder. They may be lost, duplicated or reordered.
#[derive(Default)]
struct Received {
    revision_min: Revision,
    /// If it is set, the request names it in place of the revision.
    index_min: Option<Index>,
    /// With the salt of the checksums.
    opened: Option<(BackupPart, u64)>,
    /// The offsets that are requested, and not consumed.
    window: Range<u64>,
    pieces: BTreeMap<u64, Bytes>,
    /// The first one.
    failure: Option<String>,
    unanswered: u32,
    is_closed: bool,
}

/// A part on another node. Dropping it closes the export.
pub(super) struct RemotePart<E: Env> {
    runner: Runner<E>,
    holder: NodeId,
    id: ExportId,
    inbox: Rc<Inbox>,
}

pub(super) fn receive<E: Env>(runner: &Runner<E>, holder: NodeId, id: ExportId, answer: ExportAnswer) {
    let Some(inbox) = runner.core.borrow().remote_parts.0.get(&(holder, id)).cloned() else { return };
    inbox.received.borrow_mut().add(answer);
    inbox.changed.raise();
}

impl Received {
    fn add(&mut self, answer: ExportAnswer) {
        self.unanswered = 0;
        match (answer, self.opened) {
            (ExportAnswer::Failed(reason), _) => self.fail(&reason),
            (ExportAnswer::Opened { salt, part }, None) => {
                if part.length == 0 || part.revision < self.revision_min || Some(part.index) < self.index_min
                {
                    return self.fail("it offered an empty or outdated table");
                }
                self.opened = Some((part, salt));
            }
            (ExportAnswer::Piece { offset, checksum, data }, Some((part, salt))) if self.awaits(offset) => {
                let length = (part.length - offset).min(PIECE_BYTES as u64);
                if data.len() as u64 != length || checksum != piece_checksum(salt, offset, &data) {
                    return self.fail("it sent data with a wrong checksum; try again");
                }
                self.pieces.insert(offset, data);
            }
            _ => {}
        }
    }

    fn awaits(&self, offset: u64) -> bool {
        self.window.contains(&offset) && offset.is_multiple_of(PIECE_BYTES as u64)
    }

    fn fail(&mut self, reason: &str) {
        self.failure.get_or_insert_with(|| reason.into());
    }

    /// Moves the window to `offset`, and returns the offsets that have entered it.
    fn advance(&mut self, offset: u64) -> impl Iterator<Item = u64> + use<> {
        let length = self.opened.map_or(0, |(part, _)| part.length);
        let end = length.min(offset + (PIECES_AHEAD_MAX * PIECE_BYTES) as u64);
        let before = std::mem::replace(&mut self.window, offset..end);
        (before.end..end).step_by(PIECE_BYTES)
    }

    fn take_piece(&mut self) -> Option<Bytes> {
        let piece = self.pieces.remove(&self.window.start)?;
        self.window.start += piece.len() as u64;
        Some(piece)
    }

    /// The next sign of life. They are counted and not timed, so a stall of this node blames no holder.
    fn next_request(&mut self) -> ExportRequest {
        let open = self.index_min.map_or(ExportRequest::Open(self.revision_min), ExportRequest::OpenAt);
        let (request, unanswered_max) = match self.opened {
            None => (open, UNANSWERED_OPENS_MAX),
            Some(_) => (ExportRequest::Keep, UNANSWERED_KEEPS_MAX),
        };
        if self.unanswered >= unanswered_max {
            self.fail("it does not answer");
        }
        self.unanswered += 1;
        if self.is_closed || self.failure.is_some() { ExportRequest::Close } else { request }
    }
}

impl<E: Env> RemotePart<E> {
    /// Asks a holder for a part with at least the revision or the index of `open`.
    pub(super) fn request(runner: &Runner<E>, holder: NodeId, shard: ShardId, open: ExportRequest) -> Self {
        let id = ExportId { core: runner.config().core(), shard, number: runner.env.random() };
        let inbox = Rc::<Inbox>::default();
        match open {
            ExportRequest::Open(revision) => inbox.received.borrow_mut().revision_min = revision,
            ExportRequest::OpenAt(index) => inbox.received.borrow_mut().index_min = Some(index),
            other => panic!("{other:?} opens nothing"),
        }
        runner.core.borrow_mut().remote_parts.0.insert((holder, id), Rc::clone(&inbox));
        runner.env.spawn(keep_open(runner.clone(), holder, id, Rc::clone(&inbox)));
        Self { runner: runner.clone(), holder, id, inbox }
    }

    /// The record of the part, if the holder opens it within [`REPEAT_EVERY`].
    pub(super) async fn record(&self) -> Result<Option<BackupPart>, TableFailure> {
        self.wait_for(|received| Some(received.opened.filter(|_| received.failure.is_none())?.0)).await
    }

    /// The next piece, which starts at `offset`. It is empty unless it arrives within [`REPEAT_EVERY`].
    pub(super) async fn read(&self, offset: u64) -> Result<Bytes, TableFailure> {
        let request = |offset| {
            self.runner.send_export(
                self.holder,
                self.id,
                ExportKind::Request(ExportRequest::Read { offset }),
            );
        };
        let entered = self.inbox.received.borrow_mut().advance(offset);
        for offset in entered {
            request(offset);
        }
        let piece = self.wait_for(Received::take_piece).await?;
        if piece.is_none() {
            // Only one piece is repeated, because the link may just be slow.
            request(offset);
        }
        Ok(piece.unwrap_or_default())
    }

    async fn wait_for<T>(
        &self,
        take: impl Fn(&mut Received) -> Option<T>,
    ) -> Result<Option<T>, TableFailure> {
        let (env, inbox) = (&self.runner.env, &self.inbox);
        let until = env.now() + REPEAT_EVERY;
        while env.now() < until {
            if let Some(found) = take(&mut inbox.received.borrow_mut()) {
                return Ok(Some(found));
            }
            if let Some(reason) = inbox.received.borrow().failure.clone() {
                return Err(TableFailure::Holders {
                    shard: self.id.shard,
                    reasons: vec![(self.holder, reason)],
                });
            }
            inbox.changed.wait_until(env.sleep(until.since(env.now()))).await;
        }
        Ok(None)
    }
}

impl<E: Env> Drop for RemotePart<E> {
    fn drop(&mut self) {
        self.inbox.received.borrow_mut().is_closed = true;
        self.inbox.closed.raise();
    }
}

/// Opens an export, and sends signs of life until its part fails or is dropped.
async fn keep_open<E: Env>(runner: Runner<E>, holder: NodeId, id: ExportId, inbox: Rc<Inbox>) {
    loop {
        let request = inbox.received.borrow_mut().next_request();
        runner.send_export(holder, id, ExportKind::Request(request));
        if request == ExportRequest::Close {
            break;
        }
        inbox.closed.wait_until(runner.env.sleep(REPEAT_EVERY)).await;
    }
    runner.core.borrow_mut().remote_parts.0.remove(&(holder, id));
    inbox.changed.raise();
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE: u64 = PIECE_BYTES as u64;
    const SALT: u64 = 7;

    fn opened(revision: u64, length: u64) -> Received {
        let mut received = Received { revision_min: Revision(5), ..Received::default() };
        let part = BackupPart { revision: Revision(revision), length, ..BackupPart::omitted(ShardId(0)) };
        received.add(ExportAnswer::Opened { salt: SALT, part });
        received
    }

    fn piece(salt: u64, offset: u64, length: usize) -> ExportAnswer {
        let data = vec![(offset / PIECE) as u8; length];
        ExportAnswer::Piece { offset, checksum: piece_checksum(salt, offset, &data), data: data.into() }
    }

    #[test]
    fn only_requested_pieces_are_kept_and_they_are_returned_in_order() {
        let mut received = opened(5, 9 * PIECE);
        let mut requested = Vec::new();
        for number in 0..9 {
            requested.extend(received.advance(number * PIECE));
            for other in (0..11).rev() {
                received.add(piece(SALT, other * PIECE, PIECE_BYTES));
            }
            assert!(received.pieces.len() <= PIECES_AHEAD_MAX);
            assert_eq!(received.take_piece().map(|it| u64::from(it[0])), Some(number));
        }
        assert!(requested.into_iter().eq((0..9).map(|number| number * PIECE)));
    }

    #[test]
    fn a_wrong_answer_fails_the_part() {
        assert!(opened(4, 10).failure.is_some() && opened(5, 0).failure.is_some());
        let checksum = piece_checksum(SALT, 0, &[0; 10]);
        let changed = ExportAnswer::Piece { offset: 0, checksum, data: vec![1; 10].into() };
        for answer in [changed, piece(SALT + 1, 0, 10), piece(SALT, 0, 9), piece(SALT, 0, 11)] {
            let mut received = opened(5, 10);
            assert_eq!(received.advance(0).count(), 1);
            received.add(answer);
            assert_eq!((received.take_piece(), received.next_request()), (None, ExportRequest::Close));
        }
    }
}
