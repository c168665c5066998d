//! The transfers of leadership that callers have asked for.

use distribkv_base::ids::{NodeId, Revision, Term};
use distribkv_env::Instant;
use distribkv_raft::Role;

use crate::route::call::{Body, FailureKind};
use crate::service::caller::{Caller, Context};

#[derive(Default)]
pub(super) struct Transfers(Vec<Transfer>);

/// A transfer of leadership in progress.
struct Transfer {
    caller: Caller,
    /// The term that it ends.
    term: Term,
    until: Instant,
}

impl Transfers {
    /// Transfers leadership. `revision` is that of the state.
    pub(super) fn begin(
        &mut self,
        to: Option<NodeId>,
        caller: Caller,
        revision: Revision,
        cx: &mut Context<'_, '_>,
    ) {
        let until = cx.turn.now + cx.turn.config.times.election() * 2;
        if cx.raft.role() != Role::Leader {
            cx.fail(&caller, FailureKind::NotProposed);
        } else if to == Some(cx.raft.id()) {
            cx.reply(&caller, Ok((revision, Body::Transferred { leader: cx.raft.id() })));
        } else if cx.raft.transfer(to).is_ok() {
            self.0.push(Transfer { caller, term: cx.raft.term(), until });
        } else {
            cx.fail(&caller, FailureKind::TransferFailed);
        }
    }

    /// Handles the deletion of the replica: the callers ask the current leader.
    pub(super) fn abandon(&mut self, cx: &mut Context<'_, '_>) {
        for transfer in self.0.drain(..) {
            cx.fail(&transfer.caller, FailureKind::NotProposed);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Answers the finished transfers, and fails the overdue ones. Returns whether one has succeeded.
    pub(super) fn settle(&mut self, revision: Revision, cx: &mut Context<'_, '_>) -> bool {
        let mut has_moved = false;
        for transfer in std::mem::take(&mut self.0) {
            match cx.raft.leader() {
                Some(leader) if leader != cx.raft.id() && cx.raft.term() > transfer.term => {
                    has_moved = true;
                    cx.reply(&transfer.caller, Ok((revision, Body::Transferred { leader })));
                }
                _ if cx.turn.now >= transfer.until => cx.fail(&transfer.caller, FailureKind::TransferFailed),
                _ => self.0.push(transfer),
            }
        }
        has_moved
    }
}
