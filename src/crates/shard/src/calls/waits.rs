//! The waits of this core's edge for changes of keys; see [`crate::route::wait`]. They are no calls: they
//! take no place among those, and the memory of the edge limits their number.
//!
//! Invariant: a wait ends when its leader is no longer the known one, or has left two lists
//! unanswered. A dropped sender stands for [`Wake::Lost`].

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, Revision, ShardId, Term};
use distribkv_env::Instant;
use distribkv_env::signal::AnswerSender;

use super::Moment;
use super::directory::Directory;
use crate::route::parcel::Parcel;
use crate::route::wait::{NUMBERS_MAX, Origin, WaitKind, WaitMessage, Wake};
use crate::runner_config::Config;

/// The lists in a row that a leader may leave unanswered.
const UNANSWERED_MAX: u32 = 2;

/// A parcel, and the leader that it is for.
pub(crate) type ToLeader = (NodeId, Parcel);

pub(crate) struct NewWait {
    pub(crate) shard: ShardId,
    pub(crate) key: Bytes,
    pub(crate) mod_revision: Revision,
    pub(crate) sender: AnswerSender<Wake>,
}

pub(crate) struct Waits {
    origin: Origin,
    election: Duration,
    last_number: u64,
    shards: BTreeMap<ShardId, ShardWaits>,
}

struct ShardWaits {
    leader: NodeId,
    term: Term,
    senders: BTreeMap<u64, AnswerSender<Wake>>,
    /// When the leader gets the next list.
    keep_at: Instant,
    unanswered: u32,
}

impl Waits {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            origin: Origin { node: config.node(), incarnation: config.incarnation, core: config.core() },
            election: config.times.election(),
            last_number: 0,
            shards: BTreeMap::new(),
        }
    }

    /// Begins a wait, and returns its number. Without a leader, it ends at once.
    pub(crate) fn add(&mut self, wait: NewWait, moment: &Moment<'_>) -> Option<(u64, ToLeader)> {
        let NewWait { shard, key, mod_revision, sender } = wait;
        let known = moment.directory.known(shard);
        let (leader, keep_at) = (known.leader?, moment.now + self.election);
        let first = ShardWaits { leader, term: known.term, senders: BTreeMap::new(), keep_at, unanswered: 0 };
        self.last_number += 1;
        let number = self.last_number;
        self.shards.entry(shard).or_insert(first).senders.insert(number, sender);
        Some((number, (leader, parcel(self.origin, shard, WaitKind::Add { number, key, mod_revision }))))
    }

    /// Ends a wait whose caller is gone.
    pub(crate) fn remove(&mut self, shard: ShardId, number: u64) -> Option<ToLeader> {
        let waits = self.shards.get_mut(&shard)?;
        waits.senders.remove(&number)?;
        Some((waits.leader, parcel(self.origin, shard, WaitKind::Remove(number))))
    }

    pub(crate) fn receive(&mut self, message: WaitMessage) {
        let WaitMessage { from, shard, origin, kind: WaitKind::Wake(cause, numbers) } = message else {
            return;
        };
        let Some(waits) = self.shards.get_mut(&shard).filter(|it| it.leader == from && origin == self.origin)
        else {
            return;
        };
        waits.unanswered = 0;
        for sender in numbers.iter().filter_map(|number| waits.senders.remove(number)) {
            sender.send(cause);
        }
    }

    /// Ends the waits at former leaders.
    pub(crate) fn follow(&mut self, directory: &Directory) {
        self.shards.retain(|shard, waits| {
            let known = directory.known(*shard);
            (known.leader, known.term) == (Some(waits.leader), waits.term)
        });
    }

    /// The earliest time at which [`Self::tick`] is needed.
    pub(crate) fn due_at(&self) -> Instant {
        self.shards.values().map(|waits| waits.keep_at).min().unwrap_or(Instant::MAX)
    }

    /// Ends the waits at silent leaders, and returns the lists that are due.
    pub(crate) fn tick(&mut self, now: Instant) -> Vec<ToLeader> {
        self.shards.retain(|_, waits| {
            !waits.senders.is_empty() && (now < waits.keep_at || waits.unanswered < UNANSWERED_MAX)
        });
        let mut lists = Vec::new();
        for (shard, waits) in self.shards.iter_mut().filter(|(_, waits)| waits.keep_at <= now) {
            waits.keep_at = now + self.election;
            waits.unanswered += 1;
            let numbers: Vec<u64> = waits.senders.keys().copied().collect();
            for part in numbers.chunks(NUMBERS_MAX) {
                lists.push((waits.leader, parcel(self.origin, *shard, WaitKind::Keep(part.to_vec()))));
            }
        }
        lists
    }
}

fn parcel(origin: Origin, shard: ShardId, kind: WaitKind) -> Parcel {
    Parcel::Wait(WaitMessage { from: origin.node, shard, origin, kind })
}
