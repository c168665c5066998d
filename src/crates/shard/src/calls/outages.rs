//! Limits the calls that wait for placed shards without a quorum.
//!
//! A waiting call keeps its bytes and its place in a connection or Pipeline, which the other shards need too.
//! The limits here are a quarter of a Pipeline's, for all such shards together.

use std::collections::BTreeMap;
use std::time::Duration;

use distribkv_base::ids::ShardId;
use distribkv_env::Instant;

use super::{Held, Moment};
use crate::route::call::Request;

/// The election timeouts after which the limits apply, so that a failover refuses no call.
const PATIENCE_TIMEOUTS: u32 = 4;
const CALLS_MAX: usize = 256;
const BYTES_MAX: usize = 1 << 20;

/// For each placed shard without a leader: when a call first waited for it.
#[derive(Default)]
pub(super) struct Outages(BTreeMap<ShardId, Instant>);

impl Outages {
    pub(super) fn end(&mut self, shard: ShardId) {
        self.0.remove(&shard);
    }

    /// A test for one pass over the unsent calls: whether a call exceeds the limits.
    pub(super) fn excess(&mut self, moment: &Moment<'_>, election: Duration) -> impl FnMut(&Held) -> bool {
        let (mut calls, mut bytes) = (0, 0);
        move |pending| {
            let (shard, Moment { now, directory }) = (pending.shard, moment);
            let is_stopped = directory.placed(shard).is_some()
                && directory.known(shard).leader.is_none()
                && now.since(*self.0.entry(shard).or_insert(*now)) >= election * PATIENCE_TIMEOUTS;
            // The refusal of a lost change would be an unknown outcome.
            if !is_stopped || (pending.was_lost && pending.request.is_change()) {
                return false;
            }
            calls += 1;
            bytes += match &pending.request {
                Request::Command(command) => command.encoded_len(),
                Request::Query { query, .. } => query.encoded_len(),
                _ => 0,
            };
            calls > CALLS_MAX || (calls > 1 && bytes > BYTES_MAX)
        }
    }
}
