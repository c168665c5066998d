//! Recovers the state of a shard when a part of its lane's log is missing.
//!
//! ```text
//!        before            │  hole   │            after
//!  ├ entries … k           │    ?    │  the shard's records up to the end of the log
//! ```
//!
//! The hole may have held any record of any shard: entries, a vote, or replacements of the entries before
//! it. Records after the hole are newer, so:
//!
//! - The last hard state after the hole is the current one, and so is the standing. A standing that is not
//!   whole is written with every hard state, so a hard state without one means that nothing was lost at
//!   that time. So is the membership: an older one is used only by a forgetful replica, which gets a new id.
//! - The last entry or [`Record::Last`] after the hole is the end of the log, since an entry replaces all
//!   later ones.
//! - The log is complete if the entries after the hole continue from a table, from a restart, or from an
//!   entry before the hole. Then nothing is lost.
//! - A seal with a summary names every shard that has had a record. So the hole held none of any other, such
//!   as a group that was created later.
//!
//! Otherwise the entries before the hole are used. They may be older than their replacements, but they are
//! a log that the replica once had, and Raft's check of index and term detects the difference. They count
//! as committed only up to the commit index known before the hole. The rest comes from the peers. If hard
//! state, standing and end of the log are known, the replica knows what it promised
//! ([`Standing::Damaged`]); otherwise it does not ([`Standing::Forgetful`]). The entries after the hole stay
//! readable as a detached fragment, because they may be the last copy.
//!
//! The result is written in one batch, with the standing and the end of the log, before anything depends on
//! it. The next start finds the same hole and then these records.
//!
//! Invariants:
//! - Entries from both sides of a hole are combined only if index and term prove that they are one log.
//! - A written end is trusted only if its entries are still readable: there may be new damage before it.
//!
//! Pure. `recovery::pass` finds the holes.

use std::collections::BTreeMap;

use distribkv_base::ids::{Index, ShardId, Term};
use distribkv_raft::{HardState, Standing};

use super::fragment::Fragment;
use super::{LaneIndex, ShardIndex};
use crate::format::record::Record;
use crate::metadata::manifest::TableRef;

/// The holes in the log of a shard, while the records after them are read.
#[derive(Clone, Debug, Default)]
pub(super) struct Missing {
    /// The entries before each hole, oldest first.
    earlier: Vec<Earlier>,
    /// The current standing, if a hard state follows the last hole.
    standing: Option<Standing>,
    /// Whether an earlier start wrote its result after the last hole.
    is_recorded: bool,
}

/// The entries before a hole.
#[derive(Clone, Debug)]
struct Earlier {
    log: Fragment,
    /// The commit index at that time. A later one may refer to replacements of these entries.
    commit: Index,
}

impl Missing {
    pub(super) fn see_state(&mut self) {
        self.standing = Some(Standing::Whole);
    }

    pub(super) fn see_standing(&mut self, standing: Standing) {
        self.standing = self.standing.and(Some(standing));
    }
}

/// The remaining state of a shard after a part of its lane's log was lost. It must be written before
/// anything depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Survivor {
    pub shard: ShardId,
    /// The last known hard state.
    pub hard_state: HardState,
    /// The new standing of the replica.
    pub standing: Standing,
    /// The last released index and its term.
    pub released: Option<(Index, Term)>,
    /// The last remaining entry and its term.
    pub end: (Index, Term),
    /// Whether the shard lost data or may have.
    pub has_lost: bool,
}

impl Survivor {
    /// The records to write. The end of the log comes last.
    pub fn records(&self) -> impl Iterator<Item = Record<'static>> + use<> {
        let Self { shard, hard_state, standing, released, end: (index, term), .. } = *self;
        let released = released.map(|(index, term)| Record::Released { shard, index, term });
        let state = Record::HardState { shard, state: hard_state };
        let standing = Record::Standing { shard, standing };
        [state, standing].into_iter().chain(released).chain([Record::End { shard, index, term }])
    }
}

impl LaneIndex {
    /// Begins a hole: the following records come after it.
    pub fn begin_missing(&mut self, shards: impl IntoIterator<Item = ShardId>) {
        for shard in shards {
            self.shards.entry(shard).or_default().begin_missing();
        }
    }

    /// Drops all detached fragments: a planted bug.
    pub fn drop_fragments(&mut self) {
        for index in self.shards.values_mut() {
            index.detached.clear();
        }
    }

    /// Recovers the shards with a hole in their log, after the whole log was read. `tables` are those in
    /// the manifest; `episode` draws random numbers.
    pub fn survivors(
        &mut self,
        tables: &BTreeMap<ShardId, TableRef>,
        mut episode: impl FnMut() -> u64,
    ) -> Vec<Survivor> {
        let open = self.shards.iter_mut().filter(|(_, index)| index.missing.is_some());
        open.filter_map(|(shard, index)| {
            let table = tables.get(shard).map(|table| (table.index, table.term));
            index.survive(*shard, table, episode().max(1))
        })
        .collect()
    }
}

impl ShardIndex {
    /// Whether no record of it was found on either side of a hole.
    pub(super) fn has_only_holes(&self) -> bool {
        self.missing.as_ref().is_some_and(|it| it.standing.is_none() && it.earlier.is_empty())
            && self.hard_state == HardState::default()
            && self.standing.is_none()
            && self.membership.is_none()
            && self.released.is_none()
            && self.log.end().is_none()
    }

    fn begin_missing(&mut self) {
        let missing = self.set_log_aside();
        (missing.standing, missing.is_recorded) = (None, false);
    }

    /// Begins a new fragment.
    fn set_log_aside(&mut self) -> &mut Missing {
        self.join();
        let log = std::mem::take(&mut self.log);
        let missing = self.missing.get_or_insert_default();
        if !log.spans().is_empty() {
            missing.earlier.push(Earlier { log, commit: self.hard_state.commit });
        }
        missing
    }

    /// Extends the log backwards with the earlier fragments that it continues.
    fn join(&mut self) {
        let base = self.base();
        for earlier in self.missing.iter().flat_map(|missing| missing.earlier.iter().rev()) {
            if self.log.reaches(base) {
                break;
            }
            self.log.prepend(&earlier.log);
        }
        self.log.trim(base);
    }

    /// Handles the result of an earlier start, which continued with the log that ends with this entry.
    pub(super) fn see_end(&mut self, index: Index, term: Term) {
        if self.end() != (index, term) {
            let standing = self.standing;
            self.set_log_aside().standing = standing;
        }
        self.log.continue_after(index, term);
        self.join();
        if let Some(missing) = &mut self.missing {
            missing.is_recorded = true;
        }
    }

    /// Closes the holes. Returns the result, unless an earlier start has written it.
    fn survive(&mut self, shard: ShardId, table: Option<(Index, Term)>, episode: u64) -> Option<Survivor> {
        self.join();
        let Missing { mut earlier, standing: found, is_recorded } = *self.missing.take()?;
        if is_recorded && self.log.reaches(self.base()) {
            self.detach(earlier);
            return None;
        }
        if let Some((index, term)) = table {
            if self.log.term_at(index).is_some_and(|own| own != term) {
                // The process ended between the installation of a peer's table and the restart of the log.
                self.restart(index, term, self.mark_segment);
            }
            self.release(index, term, self.mark_segment);
        }
        let is_complete = self.log.reaches(self.base());
        let standing = match (found, self.log.end()) {
            (Some(standing), _) if is_complete => standing,
            (Some(standing), Some((index, term))) => standing.after_damage(index, term, episode),
            (None, _) | (_, None) => Standing::Forgetful { episode, told: None },
        };
        if !is_complete {
            self.fall_back(&mut earlier);
        }
        self.standing = Some(standing);
        self.detach(earlier);
        Some(Survivor {
            shard,
            hard_state: self.hard_state(),
            standing,
            released: self.released,
            end: self.end(),
            has_lost: !(is_complete && found.is_some()),
        })
    }

    /// Exchanges the log for the newest earlier one that continues from the released mark.
    fn fall_back(&mut self, earlier: &mut Vec<Earlier>) {
        let (base, term) = self.released.unwrap_or_default();
        let continues = |log: &Fragment| log.reaches(base) && log.term_at(base).is_none_or(|own| own == term);
        let found = earlier.iter().rposition(|earlier| continues(&earlier.log)).map(|at| earlier.remove(at));
        let Earlier { log, commit } = found.unwrap_or(Earlier { log: Fragment::default(), commit: base });
        earlier.push(Earlier { log: std::mem::replace(&mut self.log, log), commit: self.hard_state.commit });
        self.log.trim(base);
        self.hard_state.commit = self.hard_state.commit.min(commit).max(base);
    }

    /// Keeps the fragments with entries that the log lacks, unless the replica is whole.
    fn detach(&mut self, earlier: Vec<Earlier>) {
        if self.standing == Some(Standing::Whole) {
            return;
        }
        let lacks = |(index, term)| index > self.base() && self.log.term_at(index) != Some(term);
        let fragments = earlier.into_iter().map(|earlier| earlier.log);
        self.detached =
            fragments.filter(|log| !log.spans().is_empty() && log.end().is_some_and(lacks)).collect();
    }
}

#[cfg(test)]
mod tests {
    use distribkv_base::ids::NodeId;

    use super::*;
    use crate::format::batch::SegmentId;
    use crate::read::index::{Notes, Position};

    const SHARD: ShardId = ShardId(1);
    const EPISODE: u64 = 77;

    fn entries(range: std::ops::RangeInclusive<u64>, term: u64) -> Vec<Record<'static>> {
        let entry = |at| Record::Entry { shard: SHARD, index: Index(at), term: Term(term), data: b"" };
        range.map(entry).collect()
    }

    fn state(term: u64) -> Record<'static> {
        let state = HardState { term: Term(term), vote: Some(NodeId(2)), commit: Index(3) };
        Record::HardState { shard: SHARD, state }
    }

    fn read(index: &mut LaneIndex, offset: u64, records: &[Record<'_>]) {
        let mut notes = Notes::default();
        records.iter().for_each(|record| notes.add(record));
        index.apply(Position { segment: SegmentId(1), offset, bytes: 4096 }, &notes);
    }

    /// Recovers a shard from entries 1 to 9 of term 1, a hole, and these records.
    fn after_hole(records: &[Record<'_>], table: u64) -> (LaneIndex, Survivor) {
        let mut index = LaneIndex::default();
        read(&mut index, 1, &[vec![state(1)], entries(1..=9, 1)].concat());
        index.begin_missing([SHARD]);
        read(&mut index, 2, records);
        let table =
            TableRef { generation: 1, index: Index(table), term: Term(1), bytes: 1, footer_checksum: 1 };
        let tables = (table.index > Index(0)).then_some((SHARD, table)).into_iter().collect();
        let found = index.survivors(&tables, || EPISODE);
        assert_eq!(found.len(), 1, "{found:?}");
        (index, found[0])
    }

    #[test]
    fn a_shard_without_records_after_the_hole_is_forgetful() {
        let (_, found) = after_hole(&[], 0);
        assert_eq!(found.standing, Standing::Forgetful { episode: EPISODE, told: None });
        assert_eq!((found.end, found.hard_state.term), ((Index(9), Term(1)), Term(1)));
    }

    #[test]
    fn only_a_seal_proves_that_a_new_shard_had_no_record_in_the_hole() {
        let (new, last) = (ShardId(2), Record::Last { shard: SHARD, index: Index(9), term: Term(1) });
        for (appended, is_forgetful) in [(Vec::new(), false), (entries(10..=10, 2), true)] {
            let mut index = LaneIndex::default();
            index.begin_missing([SHARD, new]);
            read(&mut index, 2, &[vec![state(2), last], appended].concat());
            let found = index.survivors(&BTreeMap::new(), || EPISODE);
            assert_eq!(found.iter().any(|it| it.shard == new && it.has_lost), is_forgetful);
        }
    }

    #[test]
    fn a_shard_with_hard_state_and_end_after_the_hole_is_damaged() {
        let (_, found) = after_hole(&[vec![state(4)], entries(12..=20, 3)].concat(), 0);
        assert_eq!(found.standing, Standing::Damaged { last_index: Index(20), last_term: Term(3) });
        assert_eq!((found.end, found.hard_state.term), ((Index(9), Term(1)), Term(4)));
        assert!(found.has_lost);
    }

    #[test]
    fn a_shard_with_only_one_of_end_and_hard_state_is_forgetful() {
        for records in [entries(12..=20, 3), vec![state(4)]] {
            let (_, found) = after_hole(&records, 0);
            assert_eq!(found.standing, Standing::Forgetful { episode: EPISODE, told: None });
        }
    }

    #[test]
    fn a_log_that_continues_from_the_table_has_lost_nothing() {
        let (index, found) = after_hole(&[vec![state(4)], entries(12..=20, 3)].concat(), 11);
        assert_eq!((found.standing, found.has_lost), (Standing::Whole, false));
        assert_eq!((found.released, found.end), (Some((Index(11), Term(1))), (Index(20), Term(3))));
        assert_eq!(index.gap(), None);
        let (_, found) = after_hole(&[vec![state(4)], entries(12..=20, 3)].concat(), 10);
        assert!(found.has_lost, "{found:?}");
    }

    #[test]
    fn a_standing_after_the_hole_is_kept() {
        let before = Standing::Damaged { last_index: Index(40), last_term: Term(3) };
        let standing = Record::Standing { shard: SHARD, standing: before };
        let (_, found) = after_hole(&[vec![state(4), standing], entries(12..=20, 3)].concat(), 0);
        assert_eq!(found.standing, before);
        // A hard state without a standing means that nothing was lost when it was written.
        let later = [vec![state(4), standing], entries(12..=20, 3), vec![state(5)]].concat();
        let (_, found) = after_hole(&later, 0);
        assert_eq!(found.standing, Standing::Damaged { last_index: Index(20), last_term: Term(3) });
    }

    #[test]
    fn the_written_end_closes_the_hole_at_the_next_start() {
        let behind = [vec![state(4)], entries(12..=20, 3)].concat();
        let (_, found) = after_hole(&behind, 0);
        let (index, term) = found.end;
        let written = [
            state(4),
            Record::Standing { shard: SHARD, standing: found.standing },
            Record::End { shard: SHARD, index, term },
        ];
        let (at, again) = {
            let mut index = LaneIndex::default();
            read(&mut index, 1, &[vec![state(1)], entries(1..=9, 1)].concat());
            index.begin_missing([SHARD]);
            read(&mut index, 2, &behind);
            read(&mut index, 3, &written);
            read(&mut index, 4, &entries(10..=13, 4));
            let again = index.survivors(&BTreeMap::new(), || EPISODE);
            (index, again)
        };
        assert_eq!(again, []);
        let shard = at.shard(SHARD).expect("it has entries");
        assert_eq!(
            (shard.first(), shard.last(), shard.standing()),
            (Index(1), Index(13), Some(found.standing))
        );
        assert_eq!(shard.terms(), [(Index(1), Term(1)), (Index(10), Term(4))]);
        assert!(shard.fragment_span_at(0, Index(12)).is_some(), "the entries after the hole stay readable");
    }

    fn last(index: u64, term: u64) -> Record<'static> {
        Record::Last { shard: SHARD, index: Index(index), term: Term(term) }
    }

    #[test]
    fn a_shard_that_continues_an_entry_before_the_hole_is_whole() {
        let cases = [
            (vec![last(9, 1)], (9, 1)),
            (entries(10..=12, 1), (12, 1)),
            ([vec![last(9, 1)], entries(10..=12, 2)].concat(), (12, 2)),
            ([vec![last(11, 1), last(6, 1)], entries(7..=8, 2)].concat(), (8, 2)),
        ];
        for (records, (index, term)) in cases {
            let (lane, found) = after_hole(&[vec![state(4)], records].concat(), 0);
            assert_eq!((found.standing, found.end), (Standing::Whole, (Index(index), Term(term))));
            assert_eq!(lane.gap(), None);
        }
    }

    #[test]
    fn entries_that_the_hole_may_have_replaced_are_not_joined() {
        for (records, index) in [(vec![last(9, 2)], 9), (entries(10..=12, 2), 12)] {
            let (_, found) = after_hole(&[vec![state(4)], records].concat(), 0);
            assert_eq!(found.standing, Standing::Damaged { last_index: Index(index), last_term: Term(2) });
            assert_eq!(found.end, (Index(9), Term(1)));
        }
    }

    #[test]
    fn new_damage_before_a_written_end_is_a_new_loss() {
        let (_, whole) = after_hole(&[state(4), last(9, 1)], 0);
        let mut index = LaneIndex::default();
        read(&mut index, 1, &entries(1..=4, 1));
        index.begin_missing([SHARD]);
        read(&mut index, 3, &whole.records().collect::<Vec<_>>());
        let found = index.survivors(&BTreeMap::new(), || EPISODE);
        assert_eq!(found[0].standing, Standing::Damaged { last_index: Index(9), last_term: Term(1) });
    }

    #[test]
    fn fragments_are_kept_until_the_replica_is_whole() {
        let (mut index, _) = after_hole(&[vec![state(4)], entries(12..=20, 3)].concat(), 9);
        assert!(index.needs_entries_of(SegmentId(1)));
        read(&mut index, 3, &[Record::Standing { shard: SHARD, standing: Standing::Whole }]);
        assert!(!index.needs_entries_of(SegmentId(1)));
    }

    #[test]
    fn after_two_holes_the_log_before_both_remains() {
        let mut index = LaneIndex::default();
        read(&mut index, 1, &[vec![state(1)], entries(1..=9, 1)].concat());
        index.begin_missing([SHARD]);
        read(&mut index, 2, &[vec![state(4)], entries(12..=20, 3)].concat());
        index.begin_missing([SHARD]);
        read(&mut index, 3, &[vec![state(5)], entries(25..=30, 3)].concat());
        let found = index.survivors(&BTreeMap::new(), || EPISODE);
        assert_eq!(found[0].standing, Standing::Damaged { last_index: Index(30), last_term: Term(3) });
        assert_eq!(found[0].end, (Index(9), Term(1)));
    }

    #[test]
    fn the_commit_index_is_limited_to_the_one_before_the_hole() {
        let mut index = LaneIndex::default();
        read(&mut index, 0, &[&[state(1)], &entries(1..=5, 1)[..]].concat());
        index.begin_missing([SHARD]);
        let later = HardState { term: Term(2), vote: None, commit: Index(5) };
        read(&mut index, 4096, &[Record::HardState { shard: SHARD, state: later }]);
        let [survivor] = index.survivors(&BTreeMap::new(), || EPISODE)[..] else { panic!("one shard") };
        assert_eq!(survivor.hard_state, HardState { commit: Index(3), ..later });
        assert_eq!(survivor.end, (Index(5), Term(1)));
    }
}
