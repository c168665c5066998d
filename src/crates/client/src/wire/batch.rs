//! The limits of `KV.Batch` and `KV.ShardBatch`, which nodes and clients share.

use std::time::Duration;

/// The most operations of a Batch.
pub const OPERATIONS_MAX: usize = 1024;
/// The most operations of a ShardBatch.
pub const SHARD_OPERATIONS_MAX: usize = 512;
/// The most bytes of a ShardBatch with more than one operation.
pub const SHARD_BYTES_MAX: usize = 64 << 10;

const TRANSIT_TIME: Duration = Duration::from_millis(200);

/// How long before the end of its timeout a Batch is answered, so that the client still gets the outcomes.
/// grpcio states a timeout that is up to 3 % longer than its own.
#[must_use]
pub fn answer_margin(timeout: Duration) -> Duration {
    (timeout / 10).min(TRANSIT_TIME.max(timeout / 25))
}
