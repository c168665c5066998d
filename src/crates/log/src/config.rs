//! The settings of a lane and their limits.

use std::time::Duration;

use distribkv_base::ids::{LaneId, ShardId};
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_env::BLOCK_BYTES;

use crate::error::SettingsError;
use crate::format::batch::{BATCH_BYTES_LIMIT, BATCH_HEADER_BYTES, Place};
use crate::format::record::RECORD_HEADER_BYTES;
use crate::format::segment::SEGMENT_DATA_AT;
use crate::write::queue::FIXED_BYTES_MAX;

/// Settings of one lane.
#[derive(Clone, Debug)]
pub struct LaneConfig {
    /// Id of the lane.
    pub lane: LaneId,
    /// Size of a segment file in bytes: whole blocks, at least twice `batch_bytes_max`.
    pub segment_bytes: u64,
    /// Maximum size of a batch in bytes, header and padding included: whole blocks, at most
    /// [`BATCH_BYTES_LIMIT`].
    pub batch_bytes_max: usize,
    /// How long a batch waits for more appends, counted from its first one. The delay applies only under
    /// load, that is if the previous batch held at least eight entries. Otherwise a batch is written as
    /// soon as the previous one is durable.
    pub batch_delay: Duration,
    /// Maximum bytes queued and in flight, at least `batch_bytes_max`.
    pub queue_bytes_max: usize,
    /// Idle time after which the last batch is sealed. Frequent seals are delayed by up to 250 ms.
    pub seal_after: Duration,
    /// What recovery does about damage.
    pub damage: OnDamage,
    /// Whether the node used this lane before, so that other nodes may rely on its contents. If the lane's
    /// files are missing, they are then reported as lost instead of created.
    pub was_there: bool,
    /// A bug that a test enables on purpose.
    pub planted: Planted,
}

/// What recovery does about damage in the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum OnDamage {
    /// Refuse to start and change nothing: there is no peer to repair from.
    #[default]
    Stop,
    /// Skip the damage. The listed shards, which are all that have entries in the lane, are recovered from
    /// what is left, and each records that it may have lost data.
    Lose(Vec<ShardId>),
}

impl LaneConfig {
    /// Maximum data size of one entry: it must fit into a batch together with all other records of its
    /// append.
    #[must_use]
    pub fn entry_bytes_max(&self) -> usize {
        self.batch_bytes_max.saturating_sub(BATCH_HEADER_BYTES + FIXED_BYTES_MAX + RECORD_HEADER_BYTES)
    }

    /// Maximum data size of an entry that exceeds [`Self::entry_bytes_max`], and takes a batch alone.
    #[doc(hidden)]
    #[must_use]
    pub fn large_entry_bytes_max(&self) -> usize {
        let batch = (self.segment_bytes - SEGMENT_DATA_AT).min(BATCH_BYTES_LIMIT as u64) as usize;
        self.entry_bytes_max() + batch.saturating_sub(self.batch_bytes_max)
    }

    /// Checks all limits.
    pub fn check(&self) -> Result<(), SettingsError> {
        let block = BLOCK_BYTES as u64;
        let batch = self.batch_bytes_max as u64;
        for (setting, value) in [("segment_bytes", self.segment_bytes), ("batch_bytes_max", batch)] {
            if !value.is_multiple_of(block) {
                return Err(SettingsError::NotWholeBlocks { setting, value });
            }
        }
        let queue = self.queue_bytes_max as u64;
        let least = [
            ("batch_bytes_max", batch, block),
            ("segment_bytes", self.segment_bytes, 2 * batch),
            ("queue_bytes_max", queue, batch),
        ];
        for (setting, value, least) in least {
            if value < least {
                return Err(SettingsError::TooSmall { setting, value, least });
            }
        }
        if self.batch_bytes_max > BATCH_BYTES_LIMIT {
            let most = BATCH_BYTES_LIMIT as u64;
            return Err(SettingsError::TooLarge { setting: "batch_bytes_max", value: batch, most });
        }
        Ok(())
    }

    /// The place that a batch must belong to, given its first block. Only a planted bug depends on the
    /// block.
    pub(super) fn place(&self, place: Place, block: &[u8]) -> Place {
        if self.planted.is(PlantedBug::StaleBatchAccepted) {
            return place.as_claimed(block);
        }
        place
    }

    /// The salt of a new segment, given a random number.
    pub(super) fn salt(&self, drawn: u64) -> u64 {
        if self.planted.is(PlantedBug::StaleBatchAccepted) {
            return 0;
        }
        drawn
    }
}
