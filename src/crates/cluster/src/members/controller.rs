//! The steps of a change that need no operator. The leader of the system group runs them.
//!
//! Invariant: a member becomes a voter, or is removed, only when **every** group has settled on the current
//! target. A settled configuration is committed, so the report of a deposed leader is evidence too.

use distribkv_base::ids::NodeId;
use distribkv_base::planted::{Planted, PlantedBug};

use super::catalog::{Catalog, Member, MemberState};

/// What the leader of a group knows about its members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupReport {
    /// The revision of the target that its settled configuration meets; 0 if there is none.
    pub settled: u64,
    /// The members that are whole, active and caught up.
    pub ready: Vec<NodeId>,
    /// From [`Level::VERDICTS`](distribkv_base::level::Level::VERDICTS) on.
    pub votes: Option<Votes>,
}

/// The voters of a group's current configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Votes {
    pub voters: Vec<NodeId>,
    /// The ready members that could also lead: they neither stop nor replay, and can write their logs.
    pub fit: Vec<NodeId>,
}

impl Catalog {
    /// Whether [`Self::advanced`] can have a result.
    #[must_use]
    pub fn is_changing(&self) -> bool {
        self.placement().is_some_and(|placement| placement.shared().is_moving())
            || self.members.iter().any(|member| match member.state {
                MemberState::Joining => member.binding.is_some(),
                MemberState::Promoting => true,
                MemberState::Leaving => self.is_drained(member.id),
                MemberState::Learner | MemberState::Voter | MemberState::Removed => false,
            })
    }

    fn is_drained(&self, node: NodeId) -> bool {
        self.placement().is_none_or(|placement| !placement.lists(node))
    }

    /// The next catalog, if the reports of the [groups on all nodes](Self::groups_on_all_nodes) allow a step.
    #[must_use]
    pub fn advanced(&self, reports: &[GroupReport], planted: Planted) -> Option<Self> {
        let has_settled = |report: &GroupReport| {
            report.settled == self.target_revision
                || (report.settled > 0 && planted.is(PlantedBug::EarlierSettlingAccepted))
        };
        let is_settled = reports.iter().all(has_settled) || planted.is(PlantedBug::RemovedBeforeSettled);
        let next = self.edited(|next| {
            if is_settled {
                next.end_shared_move();
                for member in &mut next.members {
                    match member.state {
                        MemberState::Promoting => {
                            (member.state, member.is_learner, member.replaces) =
                                (MemberState::Voter, false, None);
                        }
                        MemberState::Leaving if self.is_drained(member.id) => {
                            member.state = MemberState::Removed;
                        }
                        MemberState::Leaving
                        | MemberState::Learner
                        | MemberState::Joining
                        | MemberState::Voter
                        | MemberState::Removed => {}
                    }
                }
            }
            let is_due = |it: &&Member| it.state == MemberState::Joining && self.is_in_sync(it, reports);
            for member in self.members.iter().filter(is_due) {
                next.begin_promotion(member.id);
            }
        });
        let has_changed = next.members != self.members || next.placement != self.placement;
        (has_changed && next.is_valid()).then_some(next)
    }

    /// The catalog without the members that are [`MemberState::Removed`], if it has any.
    #[must_use]
    pub fn purged(&self) -> Option<Self> {
        let next = self.edited(|next| next.members.retain(|member| member.state != MemberState::Removed));
        (next.members != self.members).then_some(next)
    }

    /// Whether a member has started, and could vote in every group.
    pub(super) fn is_in_sync(&self, member: &Member, reports: &[GroupReport]) -> bool {
        self.has_started(member) && reports.iter().all(|report| report.ready.contains(&member.id))
    }

    /// Makes a member a voter of the target, in place of the one that it replaces.
    pub(super) fn begin_promotion(&mut self, id: NodeId) {
        self.edit(id, |member| member.state = MemberState::Promoting);
        let replaced = self.member(id).and_then(|member| self.member(NodeId(member.replaces?)));
        if let Some(old) = replaced.filter(|old| old.state.is_wanted_voter()).map(|old| old.id) {
            self.edit(old, |old| old.state = MemberState::Leaving);
        }
    }
}
