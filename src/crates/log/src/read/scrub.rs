//! Scrubbing: closed segments are read in the background and verified batch by batch.
//!
//! Without it, damage to a batch that no reader needs would be found only by the next start. A scrub finds
//! it while the node's peers can still repair it.
//!
//! Invariants:
//! - A segment is pinned only while a piece of it is read, not during pauses, so scrubbing does not delay
//!   its release.
//! - Damage in a segment that was released meanwhile is not reported, because its file may already be
//!   recycled.
//!
//! A scrub runs on its lane's core. It changes nothing and leaves the reaction to the caller.

use std::rc::Rc;

use distribkv_env::Env;

use super::segment_file::{FileScan, Opened, SegmentFile};
use crate::error::{Damage, DamageKind, LogFailure, OpenError};
use crate::format::batch::{BatchSequence, NotABatch};
use crate::format::segment::SEGMENT_DATA_AT;
use crate::metadata::manifest::{Mark, SegmentMeta};
use crate::recovery::scan::NoBatch;
use crate::shared::{Pin, Shared};

/// Bytes verified between two pauses.
const PIECE_BYTES: u64 = 256 << 10;

/// The scrub of one segment.
pub struct SegmentScrub<E: Env> {
    shared: Rc<Shared<E>>,
    meta: SegmentMeta,
    end: BatchSequence,
    scan: Option<FileScan<E>>,
    offset: u64,
    last: Option<Mark>,
}

/// Result of one step of a scrub.
#[derive(Debug)]
pub enum ScrubStep {
    /// This number of bytes is intact, and the segment has more.
    Bytes(u64),
    /// The whole segment is intact. The last step verified this number of bytes.
    Whole(u64),
    /// The segment was released: nothing to report.
    Released,
    /// The segment is damaged.
    Damaged(Damage),
    /// The disk cannot read the segment. If the next attempt fails too, it is damaged.
    Unread(Damage),
    /// The read failed for a reason that does not concern the stored data.
    Failed(LogFailure),
}

impl<E: Env> SegmentScrub<E> {
    /// Scrubs for all closed segments without known damage, oldest first.
    pub(crate) fn of_ended(shared: &Rc<Shared<E>>) -> Vec<Self> {
        let segments = shared.segments.borrow();
        let scrubs = segments.ended().map(|(meta, end)| Self {
            shared: Rc::clone(shared),
            meta,
            end: end.sequence,
            scan: None,
            offset: SEGMENT_DATA_AT,
            last: None,
        });
        scrubs.collect()
    }

    /// Verifies the next piece of the segment.
    pub async fn step(&mut self) -> ScrubStep {
        let SegmentMeta { id, salt, .. } = self.meta;
        let Some(pin) = Pin::known(&self.shared, id, salt) else { return ScrubStep::Released };
        let step = self.scrub_piece().await;
        drop(pin);
        // The segment may have been released between the pin and the opening of its file, which then no
        // longer exists.
        if step.is_err() && Pin::known(&self.shared, id, salt).is_none() {
            return ScrubStep::Released;
        }
        match step {
            Ok(step) => step,
            Err(OpenError::Damaged(damage)) if damage.kind.is_read_error() => ScrubStep::Unread(damage),
            Err(OpenError::Damaged(damage)) => ScrubStep::Damaged(damage),
            Err(OpenError::Failed(failure) | OpenError::DiskFull(failure)) => ScrubStep::Failed(failure),
            Err(OpenError::Format { .. } | OpenError::Settings(_) | OpenError::Disagrees { .. }) => {
                let found = NotABatch::Magic;
                ScrubStep::Damaged(self.damage(DamageKind::Unreadable { found }))
            }
        }
    }

    async fn scrub_piece(&mut self) -> Result<ScrubStep, OpenError> {
        let from = self.offset;
        while self.last.is_none_or(|last| last.sequence < self.end) {
            if self.offset - from >= PIECE_BYTES {
                return Ok(ScrubStep::Bytes(self.offset - from));
            }
            self.scrub_batch().await?;
        }
        Ok(ScrubStep::Whole(self.offset - from))
    }

    async fn scrub_batch(&mut self) -> Result<(), OpenError> {
        let place = self.shared.place(self.meta.id, self.meta.salt);
        let mut scan = match self.scan.take() {
            Some(scan) => scan,
            None => {
                let path = self.shared.path(self.meta.id);
                match SegmentFile::scan(&self.shared.env, &path, place, &self.meta).await? {
                    Opened { damage: Some(damage), .. } => return Err(damage.into()),
                    Opened { scan: Some(scan), .. } => scan,
                    Opened { scan: None, .. } => return Err(self.damage(DamageKind::SegmentMissing).into()),
                }
            }
        };
        let (header, chain, bytes) = match scan.batch_at(self.offset).await? {
            Ok((batch, bytes)) => (batch.header, batch.chain, bytes.len() as u64),
            Err(NoBatch::Unreadable(bad)) => {
                return Err(Damage::of_block(self.shared.path(self.meta.id), bad).into());
            }
            Err(NoBatch::Invalid(found)) => {
                let sequence = self.last.map_or(self.end, |last| last.sequence.next());
                let kind = DamageKind::BeforeEnd { sequence, end: self.end, found };
                return Err(self.damage(kind).into());
            }
        };
        if let Some(last) = self.last {
            let (expected, found) = (last.sequence.next(), header.sequence);
            if found != expected {
                return Err(self.damage(DamageKind::OutOfOrder { expected, found }).into());
            }
            if header.before != last.chain {
                return Err(self.damage(DamageKind::Chain { sequence: found }).into());
            }
        }
        self.last = Some(Mark { sequence: header.sequence, chain });
        self.offset += bytes;
        self.scan = Some(scan);
        Ok(())
    }

    fn damage(&self, kind: DamageKind) -> Damage {
        Damage { file: self.shared.path(self.meta.id), offset: self.offset, kind }
    }
}
