//! What the handle of a lane, its writer, segment maintenance and readers share.
//!
//! Each part owns its state. No borrow of a part lasts across an await.

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use distribkv_base::ids::ShardId;
use distribkv_env::signal::{AnswerSender, Signal};
use distribkv_env::{Env, Instant};

use crate::config::LaneConfig;
use crate::error::LogFailure;
use crate::format::batch::{BATCH_BYTES_LIMIT, Place, SegmentId};
use crate::format::segment::segment_name;
use crate::metadata::manifest::ManifestFile;
use crate::metadata::reach::ReachFiles;
use crate::metadata::table_changes::TableChanges;
use crate::read::batch_cache::BatchCache;
use crate::read::index::LaneIndex;
use crate::read::open_files::OpenFiles;
use crate::recovery::RecoveredLog;
use crate::write::completions::Completions;
use crate::write::group_commit::GroupCommit;
use crate::write::position::{Space, WritePosition};
use crate::write::queue::Pending;
use crate::write::segments::Segments;
use crate::write::tails::Tails;

/// Lifecycle of a lane. A phase never goes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// Recovery is complete.
    Opened,
    /// The writer runs.
    Running,
    /// No appends are accepted. The queue is written and sealed.
    Closing,
    /// The writer has finished.
    Written,
    /// Segment maintenance has finished.
    Ended,
}

/// A shard to remove from the lane.
pub(super) struct Deletion {
    pub shard: ShardId,
    /// The revision of its mark, if it gets one.
    pub revision: Option<u64>,
    pub sender: AnswerSender<()>,
}

pub(super) struct Shared<E: Env> {
    pub env: E,
    pub dir: PathBuf,
    pub config: LaneConfig,
    /// The size from which segments grow.
    first_bytes: u64,
    /// Wakes the writer.
    pub wake: Signal,
    /// Wakes segment maintenance.
    pub maintenance_wake: Signal,
    pub phase: Cell<Phase>,
    /// When the writer began the current segment.
    pub segment_began: Cell<Instant>,
    /// Whether segment maintenance has to verify the copies of the manifest.
    pub is_manifest_scrub_due: Cell<bool>,
    pub completions: RefCell<Completions>,
    pub tails: RefCell<Tails>,
    /// The writer takes them between two batches.
    pub deletions: RefCell<Vec<Deletion>>,
    pub commit: RefCell<GroupCommit>,
    /// The durable batches.
    pub index: RefCell<LaneIndex>,
    pub segments: RefCell<Segments>,
    pub position: RefCell<WritePosition<E>>,
    pub tables: RefCell<TableChanges>,
    pub batch_cache: RefCell<BatchCache>,
    pub open_files: RefCell<OpenFiles<E>>,
    /// The manifest, until segment maintenance takes it.
    pub manifest: Cell<Option<ManifestFile<E>>>,
    /// The files of the reach marks, until their writer takes them.
    pub reach: Cell<Option<ReachFiles<E>>>,
}

impl<E: Env> Shared<E> {
    /// Continues a recovered log.
    pub fn new(env: E, dir: &Path, config: LaneConfig, first_bytes: u64, log: RecoveredLog<E>) -> Self {
        let RecoveredLog { manifest, reach, index, last, is_sealed, ends, damaged, current, offset } = log;
        let tails = Tails::of_index(&index);
        let segments = Segments::recovered(&manifest.manifest.segments, &ends, damaged, tails.is_repairing());
        Self {
            commit: RefCell::new(GroupCommit::new(last, is_sealed, env.now())),
            segment_began: Cell::new(env.now()),
            env,
            dir: dir.to_path_buf(),
            config,
            first_bytes,
            wake: Signal::default(),
            maintenance_wake: Signal::default(),
            phase: Cell::new(Phase::Opened),
            is_manifest_scrub_due: Cell::new(false),
            completions: RefCell::default(),
            tails: RefCell::new(tails),
            deletions: RefCell::default(),
            index: RefCell::new(index),
            segments: RefCell::new(segments),
            position: RefCell::new(WritePosition::new(current, offset)),
            tables: RefCell::default(),
            batch_cache: RefCell::default(),
            open_files: RefCell::new(OpenFiles::new()),
            manifest: Cell::new(Some(manifest)),
            reach: Cell::new(Some(reach)),
        }
    }

    /// Moves to a later phase.
    pub fn enter_phase(&self, phase: Phase) {
        self.phase.set(self.phase.get().max(phase));
    }

    /// Whether the lane accepts no more appends and tables.
    pub fn is_closing(&self) -> bool {
        self.phase.get() >= Phase::Closing
    }

    /// Whether the lane has failed.
    pub fn has_failed(&self) -> bool {
        self.completions.borrow().failure().is_some()
    }

    /// The size that segments have grown to. The file that a start creates may differ from it.
    pub fn current_bytes(&self) -> u64 {
        self.position.borrow().segment().bytes().clamp(self.first_bytes, self.config.segment_bytes)
    }

    /// The size of the segment after the current one.
    pub fn spare_bytes(&self) -> u64 {
        let (current, full) = (self.current_bytes(), self.config.segment_bytes);
        // On a full disk the growth pauses, so that the spare fits into the space of a released segment.
        let pauses = current < full && self.position.borrow().space() == Space::Short;
        (2 * current).min(if pauses { full.min(BATCH_BYTES_LIMIT as u64) } else { full })
    }

    /// Queues an append.
    pub fn enqueue(&self, mut pending: Pending) {
        self.tails.borrow_mut().update(&mut pending);
        self.commit.borrow_mut().enqueue(pending);
    }

    /// The path of a segment's file.
    pub fn path(&self, segment: SegmentId) -> PathBuf {
        self.dir.join(segment_name(segment))
    }

    /// The place that the batches of a segment must belong to.
    pub fn place(&self, segment: SegmentId, salt: u64) -> Place {
        Place { lane: self.config.lane, segment, salt }
    }

    /// Ends the lane with its first failure.
    pub fn fail(&self, failure: LogFailure) {
        self.completions.borrow_mut().fail(failure);
    }
}

/// Keeps a segment from being released.
pub(super) struct Pin<E: Env> {
    shared: Rc<Shared<E>>,
    segment: SegmentId,
}

impl<E: Env> Pin<E> {
    pub fn new(shared: &Rc<Shared<E>>, segment: SegmentId) -> Self {
        shared.segments.borrow_mut().pin(segment);
        Self { shared: Rc::clone(shared), segment }
    }

    /// Pins a segment if it still exists with the same salt.
    pub fn known(shared: &Rc<Shared<E>>, segment: SegmentId, salt: u64) -> Option<Self> {
        let known = shared.segments.borrow().salt(segment);
        (known == Some(salt)).then(|| Self::new(shared, segment))
    }
}

impl<E: Env> Drop for Pin<E> {
    fn drop(&mut self) {
        self.shared.segments.borrow_mut().unpin(self.segment);
        self.shared.maintenance_wake.raise();
    }
}
