//! The state of one call, and its time limits.

use std::time::Duration;

use distribkv_base::ids::{NodeId, ShardId, Term};
use distribkv_base::planted::PlantedBug;
use distribkv_env::Instant;
use distribkv_env::signal::AnswerSender;
use distribkv_state::kv::Command;

use super::outgoing_streams::Member;
use super::{Outcome, is_local_read};
use crate::route::call::Request;
use crate::route::etcd;
use crate::runner_config::Config;

/// A call that has no answer yet.
pub(crate) struct Pending {
    pub(crate) shard: ShardId,
    pub(crate) request: Request,
    pub(crate) deadline: Instant,
    /// If no leader is known by then, the call fails with NO_LEADER.
    pub(super) no_leader_at: Instant,
    pub(super) sender: AnswerSender<Outcome>,
    /// An attempt ended without an answer, so the call may have been executed.
    pub(crate) was_lost: bool,
    pub(crate) member: Option<Member>,
    pub(super) to: NodeId,
    pub(super) term: Term,
    pub(super) sent_at: Instant,
    /// The start of the current wait for an answer.
    pub(super) waits_since: Instant,
    /// The attempt counts as lost then, because its leader was voted out or its link has failed.
    pub(super) lost_at: Instant,
    pub(super) has_link_failed: bool,
    /// Attempts that ended without an answer.
    pub(super) resends: u32,
    /// How often holders have refused it, if it is a stale read of a placed shard.
    pub(super) detours: u32,
    /// The node that last refused the call, and its term. It gets the call again only after `retry_at`.
    pub(super) refused_by: Option<(NodeId, Term)>,
    pub(super) retry_at: Instant,
}

impl Pending {
    /// Whether it reads this node's replica of the etcd keyspace, which needs no leader.
    pub(super) fn is_local_read(&self) -> bool {
        is_local_read(&self.request)
    }

    /// Whether the call can safely be resent: it is a read, or the state machine deduplicates it by its id.
    pub(super) fn may_be_sent_again(&self, config: &Config) -> bool {
        match &self.request {
            Request::Query { .. } | Request::Members | Request::Witnessed(_) | Request::Log(_) => true,
            // A read of the local replica cannot be lost, and may take long.
            Request::Ordered(request) => matches!(**request, etcd::Request::Leader(_)),
            Request::Command(Command::Write { id, .. } | Command::Batch { id, .. }) => {
                id.is_some() || config.planted.is(PlantedBug::ResentWithoutAnswer)
            }
            Request::Command(Command::EnterEpoch(_)) => true,
            Request::Command(
                Command::OpenSession { .. }
                | Command::KeepAlive { .. }
                | Command::CloseSession { .. }
                | Command::Expire { .. }
                | Command::Advance { .. }
                | Command::Free { .. },
            )
            | Request::Transfer { .. } => false,
        }
    }

    /// Whether the call may be sent there: not at once to the node that has just refused it, and not
    /// at once to a third holder.
    pub(super) fn may_go_to(&self, target: (NodeId, Term), now: Instant) -> bool {
        (self.refused_by != Some(target) && self.detours < 2) || now >= self.retry_at
    }

    /// The time at which the answer is late or the deadline is reached.
    pub(super) fn attention_at(&self, resend_after: Duration) -> Instant {
        // Exponential backoff: resends must not overload a slow node further.
        let timeout = resend_after * (1 << self.resends.min(6));
        self.deadline.min(self.lost_at).min(self.waits_since + timeout)
    }

    /// Whether an unsent call is to be dropped: its caller is gone, or no leader was found in time.
    pub(super) fn is_abandoned(&self, now: Instant) -> bool {
        !self.sender.is_awaited() || now >= self.no_leader_at
    }
}

/// The time at which a call fails with NO_LEADER. It is a tenth of the call's timeout before the deadline, at
/// most 200 ms or the 4 % by which a client may overstate it, so that the caller still receives the answer.
/// Calls are checked at ticks, up to two ticks apart, so it is also at least three ticks before the deadline,
/// but never in the first half of the timeout.
pub(super) fn no_leader_at(now: Instant, deadline: Instant, tick: Duration) -> Instant {
    const EARLY_MAX: Duration = Duration::from_millis(200);
    let wait = deadline.since(now);
    let early = (wait / 10).min(EARLY_MAX.max(wait / 25)).max((3 * tick).min(wait / 2));
    assert!(early <= wait, "NO_LEADER {early:?} before the end of a timeout of {wait:?}");
    now + (wait - early)
}
