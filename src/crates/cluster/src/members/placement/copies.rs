//! Chooses the copy of each group that a restore takes from the directories of surviving nodes.
//!
//! A copy is a prefix of its group's log. So the one with the highest last term, and then index, has every
//! committed entry that any other has. The newest catalog among the directories decides which copies count:
//!
//! | group | copies that count |
//! |---|---|
//! | any, without placement | all: the restore only warns of a forgetful one |
//! | a shard | that of a wanted or leaving holder, if its mark is the holder's `since`, and it has a vote |
//! | a shared group | that of a voter, or of a non-voter that has received data |
//!
//! With placement, no copy counts if its node is dead or removed, or has continued in another directory.
//!
//! Invariant: each shard is either chosen or reported as lacking.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use distribkv_base::ids::{Index, NodeId, ShardId, Term};
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_log::PeerDirectory;

use crate::members::catalog::Catalog;

/// The remains of a replica in the directory of a stopped node. They may be empty.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaCopy {
    pub node: NodeId,
    /// The directory that has the copy, if it is known.
    pub directory: Option<PeerDirectory>,
    /// The revision of the group's mark, or 0. `None`: the manifest is lost.
    pub mark: Option<u64>,
    pub role: CopyRole,
    pub is_lane_damaged: bool,
    /// The last entry that a restore can apply.
    pub end: (Term, Index),
}

/// The role of a replica, according to its own log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CopyRole {
    Voter,
    NonVoter,
    Forgetful,
}

/// Why a copy does not count. Later variants are closer to a usable copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lack {
    NotHeld,
    /// A shard is forgetful, or partly copied.
    Incomplete,
    /// A damaged lane may have lost entries, or a shared group is incomplete.
    Damaged,
    /// It was complete, but the catalog does not list it.
    Outdated,
}

/// Decides which copies a restore may take.
#[derive(Clone, Copy, Debug)]
pub struct CopyRules<'a> {
    /// The newest one among the directories, if any can be read.
    pub catalog: Option<&'a Catalog>,
    pub shards: u32,
    pub allows_outdated: bool,
    pub allows_damaged: bool,
    pub planted: Planted,
}

/// The result of [`CopyRules::choose`].
#[derive(Clone, Debug, Default)]
pub struct CopyChoice {
    /// The positions of each group's allowed copies, newest first. No list is empty.
    pub ranked: BTreeMap<ShardId, Vec<usize>>,
    /// The other groups. A restore must fail if there are any.
    pub lacking: BTreeMap<Lack, Vec<ShardId>>,
}

impl ReplicaCopy {
    /// Whether the cluster has continued without its directory. The rows do not show that: a dead holder
    /// stays listed while its replacement is blocked, and a recovered one keeps its `since`.
    fn is_former_in(&self, catalog: &Catalog) -> bool {
        let Some(member) = catalog.member(self.node) else { return true };
        catalog.placement().is_some_and(|placement| placement.is_dead(self.node))
            || self.directory.is_some_and(|directory| member.other_directory(directory).is_some())
    }
}

impl CopyRules<'_> {
    /// Ranks the copies of all shards, and of the other given groups. Equal copies keep their order.
    #[must_use]
    pub fn choose(&self, copies: &BTreeMap<ShardId, Vec<ReplicaCopy>>) -> CopyChoice {
        let mut choice = CopyChoice::default();
        let groups: BTreeSet<_> = (0..self.shards).map(ShardId).chain(copies.keys().copied()).collect();
        for group in groups {
            let copies = copies.get(&group).map_or(&[][..], Vec::as_slice);
            let lacks: Vec<_> = copies.iter().map(|copy| self.lack_of(group, copy)).collect();
            let mut ranked: Vec<_> =
                (0..copies.len()).filter(|at| lacks[*at].is_none_or(|lack| self.allows(lack))).collect();
            ranked.sort_by_key(|&at| {
                (Reverse(copies[at].end), lacks[at], copies[at].role, copies[at].is_lane_damaged)
            });
            if !ranked.is_empty() {
                choice.ranked.insert(group, ranked);
                continue;
            }
            let lack = lacks.into_iter().flatten().max().unwrap_or(Lack::NotHeld);
            if self.planted.is(PlantedBug::RestoreOmitsShard) && lack == Lack::NotHeld {
                continue;
            }
            choice.lacking.entry(lack).or_default().push(group);
        }
        choice
    }

    /// `None` if the copy counts.
    #[must_use]
    pub fn lack_of(&self, group: ShardId, copy: &ReplicaCopy) -> Option<Lack> {
        let placed = self.catalog.filter(|catalog| catalog.placement().is_some());
        let (is_voter, has_data) = (copy.role == CopyRole::Voter, copy.end.1 > Index(0));
        let is_former = placed.is_some_and(|catalog| copy.is_former_in(catalog));
        if group.0 >= self.shards {
            let counts = placed.is_none() || is_voter || (copy.role == CopyRole::NonVoter && has_data);
            if !counts {
                return Some(Lack::Damaged);
            }
            return (is_former && has_data).then_some(Lack::Outdated);
        }
        // A founder that never held the shard has an empty log, and no record that denies its vote.
        let unlisted = |otherwise| if is_voter && has_data { Lack::Outdated } else { otherwise };
        let Some(catalog) = placed else {
            let has_moved = copy.mark.is_some_and(|mark| mark > 0);
            return has_moved.then(|| unlisted(Lack::NotHeld));
        };
        let row = catalog.row(group);
        let Some(holder) = row.holder(copy.node) else { return Some(unlisted(Lack::NotHeld)) };
        if is_former || copy.mark.is_some_and(|mark| mark != holder.since) {
            Some(unlisted(Lack::Incomplete))
        } else if is_voter {
            None
        } else if copy.is_lane_damaged && holder.arrival.is_none() {
            Some(Lack::Damaged)
        } else {
            Some(Lack::Incomplete)
        }
    }

    fn allows(&self, lack: Lack) -> bool {
        if self.planted.is(PlantedBug::OutdatedCopyRestored) && lack == Lack::Outdated {
            return true;
        }
        match lack {
            Lack::NotHeld | Lack::Incomplete => false,
            Lack::Damaged => self.allows_damaged,
            Lack::Outdated => self.allows_outdated,
        }
    }
}
