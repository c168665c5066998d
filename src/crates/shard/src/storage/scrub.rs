//! Background verification of a core's files: the blocks of its tables, the manifests, and the log
//! segments that are no longer written to.
//!
//! ```text
//!   round: each shard's table (header, footer, sections, blocks) ─► each lane's old segments ─► log line
//!            └─ after every piece: pause for bytes / rate             next round when it is due
//! ```
//!
//! A disk does not report a flipped bit. Without a scrub, damage to a rarely read block would be found only
//! when another replica is lost, and this one is needed to replace it.
//!
//! Invariants:
//! - At most `bytes_per_s` are read. The reads bypass all caches, so that they verify the disk and evict no
//!   blocks that requests use.
//! - Damage in a table that was replaced meanwhile is ignored.
//! - A failed read is retried, as the failure may be transient. A lasting failure counts as damage, like a
//!   wrong checksum.
//!
//! The scrub repairs nothing itself. It reports damage to the runner, on whose core it runs.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{LaneId, ShardId};
use distribkv_env::{Env, Instant};
use distribkv_log::{ScrubStep, SegmentScrub};
use distribkv_state::engine::table::{Block, BlockHandle, TableIndex};

use crate::runner_config::Scrub;
use crate::storage::files::file::{RETRY_AFTER, check_frame};
use crate::storage::files::{SharedTable, TableFile, TableReadError};
use crate::storage::shared::{Shared, StateDamage};

const LOG_TARGET: &str = "distribkv::shard::runner::scrub";

/// The longest sleep, and so the longest delay until a scrub ends after its runner.
const SLEEP_MAX: Duration = Duration::from_secs(10);

/// The first round begins after this fraction of the interval.
const FIRST_ROUND: u32 = 60;
/// One read takes this fraction of a table, and at most these bytes. A read and a pause for each block of a
/// large table would cost a tenth of a core.
const TABLE_PARTS: u64 = 64;
const READ_BYTES_MAX: u64 = 256 << 10;

/// The results of the current round.
#[derive(Debug, Default)]
struct Round {
    tables: usize,
    segments: usize,
    bytes: u64,
    /// Failed reads of segments that were retried.
    read_again: usize,
    damaged: usize,
}

/// The scrub of one core.
struct Scrubber<E: Env> {
    env: E,
    shared: Rc<Shared<E>>,
    settings: Scrub,
    round: Round,
}

/// The runner has stopped.
struct Stopped;

/// Why the verification of a table ended early.
enum Left {
    Stopped,
    Unreadable(TableReadError),
}

impl From<Stopped> for Left {
    fn from(_: Stopped) -> Self {
        Self::Stopped
    }
}

impl From<TableReadError> for Left {
    fn from(error: TableReadError) -> Self {
        Self::Unreadable(error)
    }
}

/// Verifies the files of this core, in rounds, until the runner stops.
pub(super) async fn run<E: Env>(shared: Rc<Shared<E>>) {
    let (core, settings) = (shared.config.core(), shared.config.scrub);
    if settings.bytes_per_s == 0 {
        return;
    }
    let mut due = shared.env.now() + settings.round_min / FIRST_ROUND;
    let mut scrubber = Scrubber { env: shared.env.clone(), shared, settings, round: Round::default() };
    while let Ok(began) = scrubber.sleep_until(due).await {
        due = began + settings.round_min;
        scrubber.round = Round::default();
        if scrubber.go_round().await.is_err() {
            return;
        }
        let Round { tables, segments, bytes, read_again, damaged } = scrubber.round;
        if bytes > 0 {
            let took = scrubber.env.now().since(began);
            tracing::info!(
                target: LOG_TARGET, %core, tables, segments, bytes, read_again, damaged, ?took, "scrubbed"
            );
        }
    }
}

impl<E: Env> Scrubber<E> {
    /// Verifies all files once.
    async fn go_round(&mut self) -> Result<(), Stopped> {
        let shards: Vec<_> =
            self.shared.replicas.borrow_mut().groups().iter().map(|it| it.storage.shard).collect();
        for shard in shards {
            self.tables(shard).await?;
        }
        for lane in self.shared.lanes.values() {
            lane.scrub_manifest();
        }
        let segments: Vec<_> = self.shared.lanes.iter().map(|(id, lane)| (*id, lane.scrubs())).collect();
        for (lane, scrubs) in segments {
            for scrub in scrubs {
                self.segment(lane, scrub).await?;
            }
        }
        Ok(())
    }

    /// Verifies the tables of a shard, and reports their damage.
    async fn tables(&mut self, shard: ShardId) -> Result<(), Stopped> {
        let salts: Vec<u64> = self
            .shared
            .try_with(shard, |it| it.storage.files.iter().map(|file| file.salt()).collect())
            .unwrap_or_default();
        for salt in salts {
            let Some(SharedTable { file, index }) =
                self.shared.try_with(shard, |it| it.stored().table(salt)).flatten()
            else {
                continue;
            };
            self.round.tables += 1;
            let error = match self.table(&file, &index).await {
                Ok(()) => continue,
                Err(Left::Stopped) => return Err(Stopped),
                Err(Left::Unreadable(error)) => error,
            };
            if self.shared.try_with(shard, |it| it.stored().table(salt)).flatten().is_some() {
                self.round.damaged += 1;
                self.shared.replicas.borrow_mut().state_damaged(shard, StateDamage::Table(error));
            }
        }
        Ok(())
    }

    /// Verifies a table.
    async fn table(&mut self, file: &Rc<TableFile<E>>, index: &TableIndex) -> Result<(), Left> {
        check_frame(file, index, async |offset, len| self.part(file, offset, len).await).await?;
        let bytes_max = READ_BYTES_MAX.min(index.footer().file_length / TABLE_PARTS);
        let end_of = |handle: &BlockHandle| handle.offset + u64::from(handle.length);
        let mut handles = (0..index.blocks()).map(|at| index.handle(at)).peekable();
        // A replaced file is released, so that its space is freed.
        while let Some(first) = handles.next()
            && Rc::strong_count(file) > 1
        {
            let (mut blocks, mut end) = (vec![first], end_of(&first));
            while let Some(next) =
                handles.next_if(|it| it.offset == end && end_of(it) - first.offset <= bytes_max)
            {
                end = end_of(&next);
                blocks.push(next);
            }
            let bytes = file.read(first.offset, end - first.offset).await?;
            for handle in blocks {
                let [from, to] =
                    [handle.offset, end_of(&handle)].map(|at| bytes.len().min((at - first.offset) as usize));
                Block::decode(handle, bytes.slice(from..to)).map_err(|source| file.damaged(source))?;
            }
            self.pace(end - first.offset).await?;
        }
        Ok(())
    }

    /// Reads a part of a table unverified.
    async fn part(&mut self, file: &TableFile<E>, offset: u64, len: usize) -> Result<Bytes, Left> {
        let bytes = file.part(offset, len).await?;
        self.pace(len as u64).await?;
        Ok(bytes)
    }

    /// Verifies a segment of a lane.
    async fn segment(&mut self, lane: LaneId, mut scrub: SegmentScrub<E>) -> Result<(), Stopped> {
        let mut has_failed = false;
        loop {
            match scrub.step().await {
                ScrubStep::Bytes(bytes) => {
                    has_failed = false;
                    self.pace(bytes).await?;
                }
                ScrubStep::Whole(bytes) => {
                    self.round.segments += 1;
                    return self.pace(bytes).await;
                }
                ScrubStep::Released => return Ok(()),
                ScrubStep::Unread(damage) if !has_failed => {
                    tracing::warn!(
                        target: LOG_TARGET, %lane, %damage, "scrub failed to read the log, retrying"
                    );
                    self.round.read_again += 1;
                    has_failed = true;
                    self.env.sleep(RETRY_AFTER).await;
                }
                ScrubStep::Damaged(damage) | ScrubStep::Unread(damage) => {
                    self.round.damaged += 1;
                    self.shared.replicas.borrow_mut().log_damaged(lane, damage);
                    return Ok(());
                }
                ScrubStep::Failed(failure) if has_failed => {
                    // The entries may never be needed. If they are, their reader or the next start handles
                    // the failure.
                    tracing::error!(
                        target: LOG_TARGET, %lane, %failure, "scrub cannot read the log, skipping the segment"
                    );
                    return Ok(());
                }
                ScrubStep::Failed(failure) => {
                    tracing::warn!(
                        target: LOG_TARGET, %lane, %failure, "scrub failed to read the log, retrying"
                    );
                    self.round.read_again += 1;
                    has_failed = true;
                    self.env.sleep(RETRY_AFTER).await;
                }
            }
        }
    }

    /// Pauses after a read, to keep the rate.
    async fn pace(&mut self, bytes: u64) -> Result<(), Stopped> {
        self.round.bytes += bytes;
        let us = bytes.saturating_mul(1_000_000) / self.settings.bytes_per_s;
        let until = self.env.now() + Duration::from_micros(us);
        self.sleep_until(until).await.map(drop)
    }

    /// Sleeps until this time, and returns the current time. Fails if the runner has stopped.
    async fn sleep_until(&self, until: Instant) -> Result<Instant, Stopped> {
        loop {
            let now = self.env.now();
            if self.shared.replicas.borrow().has_stopped() {
                return Err(Stopped);
            }
            if now >= until {
                return Ok(now);
            }
            self.env.sleep(until.since(now).min(SLEEP_MAX)).await;
        }
    }
}
