//! The snapshot that a core fetches from another node, and the permit that it needs.
//!
//! A core fetches one snapshot at a time, and a node no more than it has
//! [permits](crate::runner_config::Permits) for.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::{Index, NodeId, ShardId};
use distribkv_env::signal::{AnswerReceiver, AnswerSender, answer};
use distribkv_env::{Env, Instant};
use distribkv_raft::SnapshotOffer;

use super::shards::Shards;
use crate::route::parcel::TablePart;
use crate::runner_config::Config;
use crate::runner_config::Permit;
use crate::storage::transfer::progress::FetchProgress;
use crate::storage::transfer::progress::SharedProgress;

/// The pause of a shard after a failed fetch, in which other shards can fetch.
const REST: Duration = Duration::from_secs(1);

/// The timeout for a part of a table.
const PART_WAIT_MAX: Duration = Duration::from_secs(3);

/// The fetches of a core.
#[derive(Default)]
pub(super) struct Fetches {
    current: Option<(ShardId, SharedProgress)>,
    /// The shards whose last fetch failed, until they may fetch again.
    resting: BTreeMap<ShardId, Instant>,
    /// When the node last had no permit for this core.
    claimed_at: Option<Instant>,
    /// The requested parts, by the numbers of their requests.
    parts: BTreeMap<u64, PartRequested>,
    last_number: u64,
}

/// The requested part of a table.
struct PartRequested {
    from: NodeId,
    at: Instant,
    sender: AnswerSender<TablePart>,
}

/// A table to fetch. It has to include `index_min`.
pub(super) struct FetchRequest {
    pub(super) shard: ShardId,
    pub(super) offer: SnapshotOffer,
    pub(super) index_min: Index,
}

impl Fetches {
    /// Returns the next repair that is due if this core fetches no table and the node has a permit left.
    /// Otherwise the next tick retries.
    pub(super) fn due_repair<E: Env>(
        &mut self,
        shards: &mut Shards<E>,
        config: &Config,
        now: Instant,
    ) -> Option<(FetchRequest, Permit)> {
        if !self.is_idle() || !shards.iter().any(|replica| replica.is_repair_due(now)) {
            return None;
        }
        let permit = self.take_permit(config, now)?;
        let request = shards.iter_mut().find_map(|(shard, replica)| {
            let (offer, index_min) = replica.next_repair(&config.members.get(), now)?;
            Some(FetchRequest { shard, offer, index_min })
        })?;
        Some((request, permit))
    }

    /// Whether no table is being fetched.
    pub(super) fn is_idle(&self) -> bool {
        self.current.is_none()
    }

    /// Whether a table is being fetched for a shard.
    pub(super) fn is_for(&self, shard: ShardId) -> bool {
        self.current.as_ref().is_some_and(|(of, _)| *of == shard)
    }

    /// The progress of the table that is being fetched for a shard.
    pub(super) fn progress_of(&self, shard: ShardId) -> Option<FetchProgress> {
        self.current.as_ref().filter(|(of, _)| *of == shard)?.1.get()
    }

    /// Whether a shard may start a fetch now.
    pub(super) fn may_start(&mut self, shard: ShardId, now: Instant) -> bool {
        self.resting.retain(|_, until| now < *until);
        self.is_idle() && !self.resting.contains_key(&shard)
    }

    /// Takes a permit to fetch a table, or registers this core as waiting for one. Leaders repeat their
    /// offers with every heartbeat, and repairs retry with every tick.
    pub(super) fn take_permit(&mut self, config: &Config, now: Instant) -> Option<Permit> {
        let permit = config.permits.fetches.take(config.core());
        self.claimed_at = permit.is_none().then_some(now);
        permit
    }

    /// Withdraws the registration of this core if it had nothing to fetch for a while.
    pub(super) fn forget_claim(&mut self, config: &Config, now: Instant) {
        let times = &config.times;
        let is_old = |at: &Instant| now.since(*at) >= REST + times.tick * (times.heartbeat_ticks * 2);
        if self.claimed_at.take_if(|at| is_old(at)).is_some() {
            config.permits.fetches.withdraw(config.core());
        }
    }

    /// Begins to fetch a table, and returns the progress to update.
    pub(super) fn begin(&mut self, shard: ShardId) -> SharedProgress {
        assert!(self.is_idle(), "shard {shard}: a core fetches one snapshot at a time");
        let progress = SharedProgress::default();
        self.current = Some((shard, Rc::clone(&progress)));
        progress
    }

    /// Ends the current fetch.
    pub(super) fn end(&mut self) {
        self.current = None;
    }

    /// Ends the current fetch, which failed.
    pub(super) fn fail(&mut self, shard: ShardId, now: Instant) {
        self.current = None;
        self.resting.insert(shard, now + REST);
    }

    /// Begins to wait for a part of a table. Returns the number of the request.
    pub(super) fn request_part(&mut self, from: NodeId, at: Instant) -> (u64, AnswerReceiver<TablePart>) {
        let (sender, receiver) = answer();
        self.last_number += 1;
        self.parts.insert(self.last_number, PartRequested { from, at, sender });
        (self.last_number, receiver)
    }

    /// Accepts a part, if it was requested.
    pub(super) fn part_received(&mut self, part: TablePart) {
        if let Some(requested) = self.parts.remove(&part.number) {
            requested.sender.send(part);
        }
    }

    /// Handles the loss of the link to a node. Dropping the request informs its waiter that there will be no
    /// answer.
    pub(super) fn link_down(&mut self, node: NodeId) {
        self.parts.retain(|_, requested| requested.from != node);
    }

    /// Drops an overdue request, which informs its waiter of the timeout.
    pub(super) fn drop_late(&mut self, now: Instant) {
        self.parts.retain(|_, requested| now.since(requested.at) < PART_WAIT_MAX);
    }
}
