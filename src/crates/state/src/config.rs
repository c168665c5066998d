//! The configuration of a shard's state, which all of its parts share.

use distribkv_base::ids::ShardId;
use distribkv_base::planted::Planted;

use crate::limits::Limits;

/// The configuration of a shard's state.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The shard. Its number is part of the ids of its sessions.
    pub shard: ShardId,
    /// The limits. They must be the same on every replica.
    pub limits: Limits,
    /// A bug that a test enables to prove that it would be found.
    pub planted: Planted,
}

impl Config {
    /// The configuration without a planted bug.
    #[must_use]
    pub fn new(shard: ShardId, limits: Limits) -> Self {
        Self { shard, limits, planted: Planted::NONE }
    }
}
