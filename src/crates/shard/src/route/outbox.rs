//! The parcels that wait to leave a core. Each destination has its own queue with a size limit.
//!
//! Invariants:
//! - A runner never waits for a full queue: [`Outbox::push`] returns the parcel immediately. The caller then
//!   drops Raft messages, which Raft sends again, and answers calls with OVERLOADED.
//! - Short replies are always accepted. Their number is limited, because the number of calls in flight is. A
//!   long reply that does not fit is returned, and the caller replaces it by a short one.
//! - If one group has most of a full queue, the others get half of the limit in addition.
//! - Renewals and signs of life get three quarters of the limit in addition.

use std::collections::{BTreeMap, VecDeque};
use std::sync::OnceLock;

use distribkv_base::ids::ShardId;
use distribkv_state::kv::{Answer, BATCH_OPERATIONS_MAX};

use crate::route::call::{Answered, Body};
use crate::route::parcel::{Parcel, Reply};

/// Replies up to this size are always accepted.
const SHORT_REPLY_BYTES: usize = 1024;
/// The same for a batch of writes. It covers all outcomes without values, so that none of them is lost.
const SHORT_BATCH_BYTES: usize = 32 * BATCH_OPERATIONS_MAX;

/// The maximum initial capacity of a queue, in parcels.
const ROOM_AHEAD_MAX: usize = 1024;

/// Outgoing parcels by destination. `P` is a node for links, or a core for the mesh.
#[derive(Debug)]
pub struct Outbox<P: Ord + Copy> {
    queues: BTreeMap<P, Queue>,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct Queue {
    parcels: VecDeque<Parcel>,
    bytes: usize,
    /// The group that had most of the bytes when the queue became full.
    dominant: OnceLock<Option<ShardId>>,
}

impl Queue {
    fn is_filled_by_other_than(&self, group: Option<ShardId>) -> bool {
        let dominant = *self.dominant.get_or_init(|| {
            let mut bytes: BTreeMap<_, usize> = BTreeMap::new();
            for parcel in &self.parcels {
                *bytes.entry(owner_of(parcel)).or_default() += parcel.weight();
            }
            bytes.into_iter().find(|(_, own)| *own > self.bytes / 2)?.0
        });
        dominant.is_some() && dominant != group
    }
}

fn short_bytes(reply: &Reply) -> usize {
    match reply.outcome {
        Ok(Answered { body: Body::Command(Answer::Batch(_)), .. }) => SHORT_BATCH_BYTES,
        _ => SHORT_REPLY_BYTES,
    }
}

fn owner_of(parcel: &Parcel) -> Option<ShardId> {
    match parcel {
        Parcel::Reply(reply) => reply.outcome.as_ref().ok().map(|answered| answered.shard),
        other => other.group(),
    }
}

impl<P: Ord + Copy> Outbox<P> {
    /// Creates an outbox that holds up to `bytes_max` bytes per destination.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        assert!(bytes_max > 0, "bytes_max must not be 0");
        Self { queues: BTreeMap::new(), bytes_max }
    }

    /// Queues a parcel for `to`, or returns it if that queue is full.
    #[allow(clippy::result_large_err, reason = "the caller gets the parcel back")]
    pub fn push(&mut self, to: P, parcel: Parcel) -> Result<(), Parcel> {
        let queue = self.queues.entry(to).or_default();
        let weight = parcel.weight();
        let is_short_reply = matches!(&parcel, Parcel::Reply(reply) if weight <= short_bytes(reply));
        let excess = (queue.bytes + weight).saturating_sub(self.bytes_max);
        let is_renewal = || match &parcel {
            Parcel::Call(call) => call.request.is_renewal(),
            other => matches!(other, Parcel::Sign(_)),
        };
        let fits = excess == 0
            || is_short_reply
            || queue.parcels.is_empty()
            || (excess <= self.bytes_max / 4 * 3 && is_renewal())
            || (excess <= self.bytes_max / 2 && queue.is_filled_by_other_than(owner_of(&parcel)));
        if !fits {
            return Err(parcel);
        }
        queue.bytes += weight;
        queue.parcels.push_back(parcel);
        Ok(())
    }

    /// Takes all parcels for `to`, in order.
    pub fn take(&mut self, to: P) -> VecDeque<Parcel> {
        match self.queues.get_mut(&to) {
            Some(queue) => {
                queue.bytes = 0;
                queue.dominant.take();
                // The next batch is likely to be as large as this one, so its capacity is allocated at once.
                let room = queue.parcels.len().min(ROOM_AHEAD_MAX);
                std::mem::replace(&mut queue.parcels, VecDeque::with_capacity(room))
            }
            None => VecDeque::new(),
        }
    }

    /// Frees the empty queues of the destinations that are gone.
    pub(crate) fn retain(&mut self, exists: impl Fn(P) -> bool) {
        self.queues.retain(|to, queue| exists(*to) || !queue.parcels.is_empty());
    }

    /// The destinations with waiting parcels, in order.
    pub fn waiting(&self) -> impl Iterator<Item = P> + '_ {
        self.queues.iter().filter(|(_, queue)| !queue.parcels.is_empty()).map(|(place, _)| *place)
    }

    /// Whether no parcels are waiting.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.queues.values().all(|queue| queue.parcels.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use distribkv_base::ids::{CoreId, Index, NodeId, Revision, ShardId, Term};
    use distribkv_state::kv::{self, KeyValue, QueryAnswer};

    use super::*;
    use crate::route::call::{Failure, FailureKind};
    use crate::route::parcel::CallId;

    fn reply(bytes: usize) -> Reply {
        let found = KeyValue {
            key: Bytes::from_static(b"k"),
            value: vec![0; bytes].into(),
            create_revision: Revision(2),
            mod_revision: Revision(2),
            version: 1,
        };
        let (node, shard, term) = (NodeId(1), ShardId(0), Term(1));
        let body = Body::Query(QueryAnswer::Get(Some(found)));
        let id = CallId { node, incarnation: 1, core: CoreId(0), number: 1 };
        Reply { id, outcome: Ok(Answered { node, shard, term, revision: Revision(2), body }) }
    }

    #[test]
    fn a_full_queue_takes_the_outcomes_of_a_batch_of_writes() {
        let append = kv::Write::Append { key: "k".into(), value: "v".into(), if_mod_revision: None };
        let batch = kv::Command::Batch {
            id: None,
            writes: kv::Writes::from_iter(vec![append; BATCH_OPERATIONS_MAX]),
        };
        let mut state = kv::KvState::new(kv::Config::new(ShardId(0), kv::Limits::DEFAULT));
        let applied = state.apply(Index(1), &batch, &kv::Base::default()).expect("it is valid");
        let (mut outbox, mut outcomes) = (Outbox::new(1), reply(0));
        outcomes.outcome.as_mut().expect("an answer").body = Body::Command(applied.answer);
        let accepted =
            [reply(2000), reply(2000), outcomes].map(|it| outbox.push(2, Parcel::Reply(it)).is_ok());
        assert_eq!(accepted, [true, false, true]);
    }

    #[test]
    fn a_group_that_fills_a_queue_leaves_room_for_the_others() {
        let mut outbox = Outbox::new(100_000);
        let mut accepted = |group| {
            let mut long = reply(9000);
            long.outcome.as_mut().expect("an answer").shard = ShardId(group);
            (0..100).take_while(|_| outbox.push(2, Parcel::Reply(long.clone())).is_ok()).count()
        };
        assert_eq!([accepted(1), accepted(2), accepted(3)], [10, 6, 0]);
    }

    #[test]
    fn rejected_long_reply_fits_after_it_is_shortened() {
        let mut outbox = Outbox::new(64 << 10);
        assert_eq!(outbox.push(2, Parcel::Reply(reply(60 << 10))), Ok(()));
        let Err(Parcel::Reply(mut reply)) = outbox.push(2, Parcel::Reply(reply(60 << 10))) else {
            panic!("the second long reply was accepted");
        };
        reply.shorten();
        assert_eq!(reply.outcome, Err(Failure::of(FailureKind::Overloaded)));
        assert_eq!(outbox.push(2, Parcel::Reply(reply)), Ok(()));
        assert_eq!(outbox.take(2).len(), 2);
        assert!(outbox.is_empty());
    }
}
