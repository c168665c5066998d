//! The positions of all durable entries, by shard. The index is in memory and sparse: it has one span for
//! each batch of a shard, not one for each entry.
//!
//! The writer and recovery build it from the same [`Note`]s, so that a restarted lane has the same index as
//! the one that wrote the batches.
//!
//! Invariant: only durable batches are indexed.
//!
//! Pure. The index holds no data and no positions of single entries: a read decodes the batch again.

mod fragment;
mod missing;

use std::collections::BTreeMap;

use bytes::Bytes;
use distribkv_base::ids::{Index, ShardId, Term};
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_raft::{self as raft, HardState, Standing};

use crate::format::batch::SegmentId;
use crate::format::record::Record;
use fragment::Fragment;
use missing::Missing;

pub use missing::Survivor;

/// Position of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    pub segment: SegmentId,
    /// Offset in the segment.
    pub offset: u64,
    /// Size in bytes, padding included.
    pub bytes: u32,
}

/// A summary of a batch's records of one shard, without data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Note {
    /// Consecutive entries of one term.
    Entries {
        shard: ShardId,
        /// The first entry.
        first: Index,
        /// The last entry.
        last: Index,
        /// The term of the entries.
        term: Term,
    },
    HardState {
        shard: ShardId,
        state: HardState,
    },
    /// A released mark: entries up to `index` are not needed from the log.
    Released {
        shard: ShardId,
        /// The last released entry.
        index: Index,
        /// The term of that entry.
        term: Term,
    },
    Standing {
        shard: ShardId,
        standing: Standing,
    },
    /// A restart of the log after `index`.
    Restart {
        shard: ShardId,
        /// The last index before the new beginning.
        index: Index,
        /// The term of that index.
        term: Term,
    },
    /// The end of a shard's log after a part of the lane's log was lost.
    End {
        shard: ShardId,
        /// The last remaining index.
        index: Index,
        /// The term of that entry.
        term: Term,
    },
    /// The last entry of a shard's log at this point.
    Last {
        shard: ShardId,
        /// The last index.
        index: Index,
        /// The term of that entry.
        term: Term,
    },
}

/// Notes of one batch, in its order. The allocation is reused.
#[derive(Clone, Debug, Default)]
pub struct Notes {
    notes: Vec<Note>,
    /// The shard of each membership, and the end of its bytes in `membership_bytes`.
    memberships: Vec<(ShardId, usize)>,
    membership_bytes: Vec<u8>,
}

impl Notes {
    /// Adds a record.
    pub fn add(&mut self, record: &Record<'_>) {
        let note = match *record {
            Record::Entry { shard, index, term, .. } => {
                if self.extend_run(shard, index, term) {
                    return;
                }
                Note::Entries { shard, first: index, last: index, term }
            }
            Record::HardState { shard, state } => Note::HardState { shard, state },
            Record::Released { shard, index, term } => Note::Released { shard, index, term },
            Record::Standing { shard, standing } => Note::Standing { shard, standing },
            Record::Restart { shard, index, term } => Note::Restart { shard, index, term },
            Record::End { shard, index, term } => Note::End { shard, index, term },
            Record::Last { shard, index, term } => Note::Last { shard, index, term },
            Record::Membership { shard, data } => {
                self.membership_bytes.extend_from_slice(data);
                return self.memberships.push((shard, self.membership_bytes.len()));
            }
        };
        self.notes.push(note);
    }

    /// Number of entries.
    #[must_use]
    pub fn entries(&self) -> u64 {
        let count = |note: &Note| match note {
            Note::Entries { first, last, .. } => last.0 - first.0 + 1,
            _ => 0,
        };
        self.notes.iter().map(count).sum()
    }

    /// The size of the largest membership.
    pub(crate) fn membership_bytes_max(&self) -> Option<usize> {
        let starts = std::iter::once(0).chain(self.memberships.iter().map(|(_, end)| *end));
        self.memberships.iter().zip(starts).map(|((_, end), start)| end - start).max()
    }

    /// Whether the batch has no appends. A summary ends with a [`Note::Last`], and an append never does.
    #[must_use]
    pub fn is_seal(&self) -> bool {
        matches!(self.notes.last(), None | Some(Note::Last { .. }))
    }

    fn extend_run(&mut self, of: ShardId, index: Index, at: Term) -> bool {
        match self.notes.last_mut() {
            Some(Note::Entries { shard, last, term, .. }) if *shard == of && *term == at => {
                let follows = last.0.checked_add(1) == Some(index.0);
                if follows {
                    *last = index;
                }
                follows
            }
            _ => false,
        }
    }

    /// Removes all notes and keeps the allocation.
    pub fn clear(&mut self) {
        self.notes.clear();
        self.memberships.clear();
        self.membership_bytes.clear();
    }
}

/// A gap before a shard's entries that no released mark covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    pub shard: ShardId,
    /// The last index before the gap.
    pub after: Index,
    /// The first index after the gap.
    pub found: Index,
}

/// The entries of one shard in one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The first entry.
    pub first: Index,
    /// The last entry that was not replaced.
    pub last: Index,
    /// Position of the batch.
    pub at: Position,
}

/// The index of one shard.
#[derive(Clone, Debug, Default)]
pub struct ShardIndex {
    log: Fragment,
    /// Intact entries that holes separate from the log. They are kept until the replica is whole.
    detached: Vec<Fragment>,
    hard_state: HardState,
    released: Option<(Index, Term)>,
    standing: Option<Standing>,
    membership: Option<Bytes>,
    standing_segment: SegmentId,
    state_segment: SegmentId,
    mark_segment: SegmentId,
    replaced: u64,
    /// The holes that recovery has read past, if any.
    missing: Option<Box<Missing>>,
}

impl ShardIndex {
    /// Term, vote and commit index; the latter is at most [`Self::last`].
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        HardState { commit: self.hard_state.commit.min(self.last()), ..self.hard_state }
    }

    /// The first index in the log; one past [`Self::last`] if the log is empty.
    #[must_use]
    pub fn first(&self) -> Index {
        // Saturates if a damaged disk claims that the highest possible index was released.
        let after_base = || Index(self.base().0.saturating_add(1));
        self.log.spans().front().map_or_else(after_base, |span| span.first)
    }

    /// The last durable index; the last released one if the log is empty.
    #[must_use]
    pub fn last(&self) -> Index {
        self.log.spans().back().map_or_else(|| self.base(), |span| span.last)
    }

    /// The last released index and its term.
    #[must_use]
    pub fn released(&self) -> Option<(Index, Term)> {
        self.released
    }

    /// The replica's standing, if it was ever written.
    #[must_use]
    pub fn standing(&self) -> Option<Standing> {
        self.standing
    }

    /// The encoded membership, if one was ever written. It is in the batch of the last hard state.
    #[must_use]
    pub fn membership(&self) -> Option<&Bytes> {
        self.membership.as_ref()
    }

    /// The first index and the term of each run of entries with equal terms.
    #[must_use]
    pub fn terms(&self) -> Vec<(Index, Term)> {
        self.log.terms()
    }

    /// Counts replacements and releases of entries, so that a reader can detect one that happened while it
    /// waited for the disk.
    #[must_use]
    pub fn replaced(&self) -> u64 {
        self.replaced
    }

    /// The span that contains an index.
    #[must_use]
    pub fn span_at(&self, index: Index) -> Option<Span> {
        self.log.span_at(index)
    }

    /// The intact entries that holes separate from the log.
    #[must_use]
    pub fn fragments(&self) -> Vec<raft::Fragment> {
        self.detached.iter().filter_map(Fragment::outline).collect()
    }

    /// The span that contains an index, in the fragment at this position of [`Self::fragments`].
    #[must_use]
    pub fn fragment_span_at(&self, fragment: usize, index: Index) -> Option<Span> {
        self.detached.get(fragment)?.span_at(index)
    }

    /// Whether this segment or an older one holds an entry in use.
    fn needs_entries_of(&self, segment: SegmentId) -> bool {
        let fragments = std::iter::once(&self.log).chain(&self.detached);
        fragments.filter_map(|fragment| fragment.spans().front()).any(|span| span.at.segment <= segment)
    }

    /// The oldest segment that holds the last copy of the hard state, released mark or standing.
    fn stated_in(&self) -> SegmentId {
        let mark = self.released.map(|_| self.mark_segment);
        let standing = self.standing.map(|_| self.standing_segment);
        [mark, standing].into_iter().flatten().fold(self.state_segment, SegmentId::min)
    }

    fn base(&self) -> Index {
        self.released.map_or(Index(0), |(index, _)| index)
    }

    fn put(&mut self, span: Span, term: Term) {
        self.replaced += u64::from(span.first <= self.last());
        self.log.put(span, term);
    }

    /// Drops all entries and continues after `index`.
    fn restart(&mut self, index: Index, term: Term, segment: SegmentId) {
        self.replaced += 1;
        self.log = Fragment::default();
        self.log.continue_after(index, term);
        self.released = Some((index, term));
        self.mark_segment = segment;
    }

    /// The last entry; zeros if there never was one.
    fn end(&self) -> (Index, Term) {
        self.log.end().filter(|end| end.0 > self.base()).or(self.released).unwrap_or_default()
    }

    fn release(&mut self, index: Index, term: Term, segment: SegmentId) {
        if self.base() <= index {
            self.mark_segment = segment;
        }
        if self.released.is_some_and(|(known, _)| known >= index) {
            return;
        }
        self.replaced += 1;
        self.released = Some((index, term));
        self.log.trim(index);
    }
}

/// The index of a lane.
#[derive(Clone, Debug, Default)]
pub struct LaneIndex {
    shards: BTreeMap<ShardId, ShardIndex>,
    planted: Planted,
}

impl LaneIndex {
    pub(crate) fn new(planted: Planted) -> Self {
        Self { planted, ..Self::default() }
    }

    /// Adds a durable batch.
    pub fn apply(&mut self, at: Position, notes: &Notes) {
        let mut start = 0;
        for &(shard, end) in &notes.memberships {
            let data = &notes.membership_bytes[std::mem::replace(&mut start, end)..end];
            let ShardIndex { membership: known, missing, .. } = self.shards.entry(shard).or_default();
            if self.planted.is(PlantedBug::OlderConfigurationAfterDamage) && missing.is_some() {
                continue;
            }
            if known.as_deref() != Some(data) {
                *known = Some(Bytes::copy_from_slice(data));
            }
        }
        for note in &notes.notes {
            match *note {
                Note::Entries { shard, first, last, term } => {
                    self.shards.entry(shard).or_default().put(Span { first, last, at }, term);
                }
                Note::HardState { shard, state } => {
                    let known = self.shards.entry(shard).or_default();
                    known.hard_state = state;
                    known.state_segment = at.segment;
                    if let Some(missing) = &mut known.missing {
                        missing.see_state();
                    }
                }
                Note::Released { shard, index, term } => {
                    self.shards.entry(shard).or_default().release(index, term, at.segment);
                }
                Note::Standing { shard, standing } => {
                    let known = self.shards.entry(shard).or_default();
                    known.standing = Some(standing);
                    known.standing_segment = at.segment;
                    if standing == Standing::Whole {
                        known.detached.clear();
                    }
                    if let Some(missing) = &mut known.missing {
                        missing.see_standing(standing);
                    }
                }
                Note::Restart { shard, index, term } => {
                    self.shards.entry(shard).or_default().restart(index, term, at.segment);
                }
                Note::End { shard, index, term } => {
                    self.shards.entry(shard).or_default().see_end(index, term)
                }
                Note::Last { shard, index, term } => {
                    self.shards.entry(shard).or_default().log.continue_after(index, term);
                }
            }
        }
        if let Some(Note::Last { .. }) = notes.notes.last() {
            self.shards.retain(|_, known| !known.has_only_holes());
        }
    }

    /// Forgets the shards that are deleted.
    pub fn remove_shards(&mut self, is_deleted: impl Fn(ShardId) -> bool) {
        self.shards.retain(|shard, _| !is_deleted(*shard));
    }

    /// The records that restate hard state, membership, standing and last entry of every shard.
    pub fn summary(&self) -> impl Iterator<Item = Record<'_>> {
        self.shards().flat_map(|(shard, known)| {
            let (index, term) = known.end();
            let standing = known.standing.filter(|standing| *standing != Standing::Whole);
            std::iter::once(Record::HardState { shard, state: known.hard_state })
                .chain(known.membership.as_deref().map(|data| Record::Membership { shard, data }))
                .chain(standing.map(|standing| Record::Standing { shard, standing }))
                .chain([Record::Last { shard, index, term }])
        })
    }

    /// The index of a shard; `None` if the log never had a record of it.
    #[must_use]
    pub fn shard(&self, shard: ShardId) -> Option<&ShardIndex> {
        self.shards.get(&shard)
    }

    /// All shards, in order.
    pub fn shards(&self) -> impl ExactSizeIterator<Item = (ShardId, &ShardIndex)> {
        self.shards.iter().map(|(shard, index)| (*shard, index))
    }

    /// Whether this segment or an older one holds an entry in use.
    #[must_use]
    pub fn needs_entries_of(&self, segment: SegmentId) -> bool {
        self.shards.values().any(|shard| shard.needs_entries_of(segment))
    }

    /// The shards with an entry in use in this segment or an older one.
    #[must_use]
    pub fn entries_in(&self, segment: SegmentId) -> Vec<ShardId> {
        self.shards().filter(|(_, index)| index.needs_entries_of(segment)).map(|(shard, _)| shard).collect()
    }

    /// The last entry in use before this segment, for each shard that has one.
    pub(crate) fn last_entries_before(&self, segment: SegmentId) -> Vec<(ShardId, Index)> {
        let last = |(shard, index): (ShardId, &ShardIndex)| {
            let spans = index.log.spans();
            let at = spans.partition_point(|span| span.at.segment < segment).checked_sub(1)?;
            Some((shard, spans[at].last))
        };
        self.shards().filter_map(last).collect()
    }

    /// The shards whose hard state, released mark or standing has no copy after this segment.
    #[must_use]
    pub fn states_in(&self, segment: SegmentId) -> Vec<ShardId> {
        self.shards().filter(|(_, index)| index.stated_in() <= segment).map(|(shard, _)| shard).collect()
    }

    /// A gap before the entries of a shard that were not released. It is damage if the whole log was read;
    /// before that, the released mark may follow further on.
    #[must_use]
    pub fn gap(&self) -> Option<Gap> {
        self.shards().find_map(|(shard, index)| {
            let after = index.base();
            let found = index.first();
            (found.0 > after.0.saturating_add(1)).then_some(Gap { shard, after, found })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(1);

    fn position(offset: u64) -> Position {
        Position { segment: SegmentId(1), offset, bytes: 4096 }
    }

    fn entries(range: std::ops::RangeInclusive<u64>, term: u64) -> Vec<Record<'static>> {
        range
            .map(|at| Record::Entry { shard: SHARD, index: Index(at), term: Term(term), data: b"" })
            .collect()
    }

    fn applied(index: &mut LaneIndex, offset: u64, records: &[Record<'_>]) {
        let mut notes = Notes::default();
        records.iter().for_each(|record| notes.add(record));
        index.apply(position(offset), &notes);
    }

    fn spans(index: &LaneIndex) -> Vec<(u64, u64, u64)> {
        let shard = index.shard(SHARD).expect("the test gave it entries");
        shard.log.spans().iter().map(|span| (span.first.0, span.last.0, span.at.offset)).collect()
    }

    #[test]
    fn a_run_of_entries_is_one_note_and_a_batch_one_span() {
        let mut index = LaneIndex::default();
        applied(&mut index, 1, &entries(1..=500, 1));
        applied(&mut index, 2, &entries(501..=600, 2));
        assert_eq!(spans(&index), [(1, 500, 1), (501, 600, 2)]);
        let shard = index.shard(SHARD).expect("it has entries");
        assert_eq!(shard.terms(), [(Index(1), Term(1)), (Index(501), Term(2))]);
        assert_eq!(shard.span_at(Index(501)).map(|span| span.at.offset), Some(2));
        assert_eq!(shard.span_at(Index(601)), None);
    }

    #[test]
    fn an_entry_replaces_all_at_and_above_its_index() {
        let mut index = LaneIndex::default();
        applied(&mut index, 1, &entries(1..=9, 1));
        applied(&mut index, 2, &[entries(10..=12, 1), entries(11..=11, 2), entries(4..=6, 3)].concat());
        assert_eq!(spans(&index), [(1, 3, 1), (4, 6, 2)]);
        let terms = index.shard(SHARD).map(ShardIndex::terms);
        assert_eq!(terms, Some(vec![(Index(1), Term(1)), (Index(4), Term(3))]));
    }

    #[test]
    fn a_gap_is_closed_by_a_later_released_mark() {
        let mut index = LaneIndex::default();
        applied(&mut index, 1, &entries(1..=3, 1));
        applied(&mut index, 2, &entries(5..=6, 1));
        assert_eq!(spans(&index), [(5, 6, 2)]);
        assert_eq!(index.gap(), Some(Gap { shard: SHARD, after: Index(0), found: Index(5) }));
        applied(&mut index, 3, &[Record::Released { shard: SHARD, index: Index(4), term: Term(1) }]);
        assert_eq!((index.gap(), spans(&index)), (None, vec![(5, 6, 2)]));
    }

    #[test]
    fn a_released_mark_past_the_last_entry_releases_all() {
        let mut index = LaneIndex::default();
        applied(&mut index, 1, &entries(1..=3, 1));
        applied(&mut index, 2, &[Record::Released { shard: SHARD, index: Index(8), term: Term(4) }]);
        let shard = index.shard(SHARD).expect("it has a mark");
        assert_eq!((shard.first(), shard.last(), shard.terms()), (Index(9), Index(8), vec![]));
        applied(&mut index, 3, &entries(9..=9, 4));
        assert_eq!((spans(&index), index.gap()), (vec![(9, 9, 3)], None));
    }
}
