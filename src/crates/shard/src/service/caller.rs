//! The caller of a replica, and the context in which its call is served.

use distribkv_base::ids::{Revision, ShardId};
use distribkv_env::Instant;
use distribkv_raft::Raft;
use distribkv_state::engine::table::BlockHandle;
use distribkv_state::kv::Command;

use crate::route::call::{Answered, Body, Failure, FailureKind, Request};
use crate::route::etcd;
use crate::route::parcel::{Call, CallId, Order, Parcel, Reply};
use crate::service::pace::Pace;
use crate::service::streams::{StreamKey, Streams};
use crate::storage::files::cache::{CachedBlocks, Pinned};
use crate::storage::group::Blocks;
use crate::storage::shared::{BlockLoad, BlocksFor};
use crate::turn::Turn;

/// The destination of an answer.
pub(crate) struct Caller {
    pub(crate) id: CallId,
    pub(crate) stream: Option<(StreamKey, Order)>,
    /// Whether the origin may resend the call.
    pub(crate) may_resend: bool,
    pub(crate) deadline: Instant,
}

impl Caller {
    /// The caller of a call that arrived now.
    pub(crate) fn of(call: &Call, now: Instant) -> Self {
        Self {
            id: call.id,
            stream: call.order.map(|order| (StreamKey::of(&call.id, &order), order)),
            may_resend: matches!(
                &call.request,
                Request::Command(Command::Write { id: Some(_), .. } | Command::Batch { id: Some(_), .. })
            ),
            deadline: now + call.remaining,
        }
    }
}

/// The revision and the result of a call.
pub(crate) type CallResult = Result<(Revision, Body), FailureKind>;

/// The approximate size of a result in bytes.
pub(crate) fn weight_of(result: &CallResult) -> usize {
    result.as_ref().map_or(0, |(_, body)| body.weight())
}

/// What a replica lends to the code that serves its calls.
pub(crate) struct Context<'a, 't> {
    pub(crate) shard: ShardId,
    pub(crate) raft: &'a mut Raft,
    pub(crate) streams: &'a mut Streams,
    pub(crate) pace: &'a mut Pace,
    pub(crate) storage: &'a dyn Blocks,
    pub(crate) turn: &'a mut Turn<'t>,
}

impl Context<'_, '_> {
    /// Ends a call.
    pub(crate) fn reply(&mut self, caller: &Caller, result: CallResult) {
        if let Some((key, order)) = caller.stream {
            let is_refusal = result.as_ref().is_err_and(|kind| !Failure::of(*kind).is_decision());
            self.streams.ended(key, order, is_refusal);
        }
        self.send(caller.id, result);
    }

    /// Like [`Self::reply`], for a result of this weight that counts for the [`Pace`].
    pub(crate) fn reply_paced(&mut self, caller: &Caller, result: CallResult, bytes: usize) {
        self.reply(caller, result);
        let CallId { node, core, .. } = caller.id;
        if node == self.turn.config.node()
            && core != self.turn.config.core()
            && let Some(receipt) = self.pace.receipt(bytes)
        {
            self.turn.out.receipts.push((core, receipt));
        }
    }

    pub(crate) fn fail(&mut self, caller: &Caller, kind: FailureKind) {
        self.reply(caller, Err(kind));
    }

    pub(super) fn reply_etcd(&mut self, caller: &Caller, revision: Revision, body: etcd::Body) {
        self.reply(caller, Ok((revision, Body::Ordered(Box::new(body)))));
    }

    /// Refuses the calls that an operation on the streams returns. None of them was served.
    pub(crate) fn refuse_queued(&mut self, take: impl FnOnce(&mut Streams) -> Vec<Call>) {
        for call in take(self.streams) {
            self.send(call.id, Err(FailureKind::NotProposed));
        }
    }

    fn send(&mut self, id: CallId, result: CallResult) {
        let Self { shard, ref raft, .. } = *self;
        let outcome = match result {
            Ok((revision, body)) => {
                Ok(Answered { node: raft.id(), shard, term: raft.term(), revision, body })
            }
            Err(kind) => Err(Failure { kind, leader: raft.leader(), retry_after: None }),
        };
        self.turn.out.parcels.push((id.node, Parcel::Reply(Reply { id, outcome })));
    }

    /// The blocks in the cache, and these.
    pub(super) fn blocks<'a>(&'a self, pinned: &'a Pinned) -> CachedBlocks<'a> {
        CachedBlocks::new(self.shard, self.storage.cache(), pinned)
    }

    /// Has blocks read from the files of a view, or from the current ones.
    pub(crate) fn load(&mut self, waiter: BlocksFor, handles: Vec<BlockHandle>, view: Option<Revision>) {
        self.turn.out.storage.loads.push(BlockLoad { shard: self.shard, waiter, handles, view });
    }
}
