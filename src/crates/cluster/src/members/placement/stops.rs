//! Whether a group keeps its quorum if some members stop.

use std::collections::BTreeSet;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_base::planted::{Planted, PlantedBug};

use super::links::Links;
use crate::members::catalog::Catalog;
use crate::members::controller::GroupReport;

/// Members that are about to stop, and the state of the others.
pub struct Stop<'a> {
    pub catalog: &'a Catalog,
    pub members: &'a BTreeSet<NodeId>,
    /// The members that have just stored an entry of the system group. No other one counts in any group.
    pub writing: &'a [NodeId],
    pub links: &'a Links,
    pub planted: Planted,
}

/// Why a group would lose its quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortfall {
    /// The voters that would run, but do not count now.
    pub failing: Vec<NodeId>,
    /// Whether enough voters would count, if the group did not change them.
    pub is_changing: bool,
    /// Whether enough voters would count, if they had their links.
    pub lacks_links: bool,
}

impl Shortfall {
    /// Whether too few voters would remain, although they all work.
    #[must_use]
    pub fn is_by_count(&self) -> bool {
        self.failing.is_empty() && !self.is_changing && !self.lacks_links
    }
}

impl Stop<'_> {
    /// Checks a group by the report of its leader. A change of its voters may pass through any set between
    /// the current and the wanted ones, so the worst of those decides.
    pub fn check(&self, group: ShardId, report: &GroupReport) -> Result<(), Shortfall> {
        let target = self.catalog.target_of(group);
        let wanted = BTreeSet::from_iter(target.voters);
        // A leader of an earlier level names no voters.
        let is_known = report.votes.is_some() || report.settled == target.revision;
        let (voters, fit): (BTreeSet<_>, _) = match &report.votes {
            Some(votes) => (votes.voters.iter().copied().collect(), &votes.fit),
            None if is_known => (wanted.clone(), &report.ready),
            None => (self.catalog.row(group).listed().map(|it| it.node).collect(), &report.ready),
        };
        let works = |node: &NodeId| {
            (fit.contains(node) && self.writing.contains(node)) || self.planted.is(PlantedBug::StopCountsAll)
        };
        let stays = |node: &&NodeId| !self.members.contains(node);
        let failing = voters.union(&wanted).filter(stays).copied().filter(|it| !works(it)).collect();
        let counted: Vec<_> = voters.iter().filter(stays).copied().filter(works).collect();
        let shortfall = |is_changing, lacks_links| Err(Shortfall { failing, is_changing, lacks_links });
        if 2 * counted.len() <= voters.len() {
            return shortfall(false, false);
        }
        let followers = |leader| counted.iter().filter(|it| !self.links.is_cut(leader, **it)).count();
        if counted.iter().all(|leader| 2 * followers(*leader) <= voters.len()) {
            return shortfall(false, true);
        }
        // A learner works when it is promoted, unless it stops just then.
        let is_lost = |node: &&NodeId| !stays(node) || (voters.contains(node) && !works(node));
        let lost = voters.union(&wanted).filter(is_lost).count();
        let kept = voters.intersection(&wanted).filter(|it| !is_lost(it)).count();
        let fewest = voters.len().min(wanted.len()).max(kept + lost);
        let stops_voter = voters.iter().any(|it| !stays(&it) && works(it));
        if 2 * lost >= fewest || (stops_voter && !is_known) { shortfall(true, false) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::Votes;
    use crate::members::tests::founders;

    fn ids(ids: &[u32]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    /// The first `wanted` members should vote.
    fn check(wanted: u32, voters: &[u32], fit: &[u32], stopping: &[u32]) -> Result<(), (Vec<NodeId>, bool)> {
        let votes = Some(Votes { voters: ids(voters), fit: ids(fit) });
        let stop = Stop {
            catalog: &founders(wanted),
            members: &ids(stopping).into_iter().collect(),
            writing: &ids(&[1, 2, 3, 4, 5]),
            links: &Links::default(),
            planted: Planted::NONE,
        };
        let report = GroupReport { settled: 0, ready: ids(fit), votes };
        stop.check(ShardId(0), &report).map_err(|it| (it.failing, it.is_changing))
    }

    #[test]
    fn only_the_voters_that_work_and_stay_count() {
        let five = [1, 2, 3, 4, 5];
        assert_eq!(check(5, &five, &five, &[1, 2]), Ok(()));
        assert_eq!(check(5, &five, &five, &[1, 2, 3]), Err((vec![], false)));
        assert_eq!(check(5, &five, &[1, 2, 3, 4], &[1, 2]), Err((ids(&[5]), false)));
        assert_eq!(check(5, &five, &[1, 2, 3, 4], &[1, 5]), Ok(()));
    }

    #[test]
    fn the_worst_step_of_a_change_of_voters_decides() {
        let five = [1, 2, 3, 4, 5];
        assert_eq!(check(3, &[1, 2, 4], &five, &[1]), Ok(()));
        assert_eq!(check(3, &[1, 2, 4], &five, &[1, 3]), Err((vec![], true)));
        assert_eq!(check(3, &five, &five, &[1, 2]), Err((vec![], true)));
    }
}
