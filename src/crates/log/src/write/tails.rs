//! The last values that each shard appended, durable or not.
//!
//! Invariants:
//! - Entries leave no gap after the shard's previous appends.
//! - A standing that is not whole is written with every hard state: a hard state without a standing means
//!   that nothing was lost (see `index::missing`).
//! - Hard state and membership are written together. So a hole cannot separate a vote or an acknowledgement
//!   from the replica id and the configuration under which it was given.
//!
//! Pure.

use std::collections::BTreeMap;

use bytes::Bytes;
use distribkv_base::ids::{Index, ShardId, Term};
use distribkv_env::Instant;
use distribkv_raft::{Entry, HardState, Standing};

use super::queue::{Origin, Pending};
use crate::read::index::LaneIndex;

/// The last appended values of all shards.
#[derive(Debug, Default)]
pub(crate) struct Tails {
    shards: BTreeMap<ShardId, Tail>,
    memberships: BTreeMap<ShardId, Bytes>,
}

/// The last appended values of one shard.
#[derive(Clone, Copy, Debug, Default)]
struct Tail {
    last: Index,
    hard_state: HardState,
    released: Option<(Index, Term)>,
    standing: Option<Standing>,
}

impl Tail {
    /// Continues after the index of a restart and drops all earlier state.
    fn restart(&mut self, restart: Option<(Index, Term)>) {
        if let Some((index, _)) = restart {
            self.last = index;
            self.released = restart;
        }
    }
}

impl Tails {
    /// The tails of a recovered log.
    pub(crate) fn of_index(index: &LaneIndex) -> Self {
        let tails = index.shards().map(|(shard, index)| {
            let tail = Tail {
                last: index.last(),
                hard_state: index.hard_state(),
                released: index.released(),
                standing: index.standing(),
            };
            (shard, tail)
        });
        let memberships = index.shards().filter_map(|(shard, it)| Some((shard, it.membership()?.clone())));
        Self { shards: tails.collect(), memberships: memberships.collect() }
    }

    pub(crate) fn remove(&mut self, shard: ShardId) {
        self.shards.remove(&shard);
        self.memberships.remove(&shard);
    }

    /// The last index that the shard released.
    pub(crate) fn released(&self, shard: ShardId) -> Option<Index> {
        self.shards.get(&shard)?.released.map(|(index, _)| index)
    }

    /// Whether a shard still has to repair a loss.
    pub(crate) fn is_repairing(&self) -> bool {
        let is_whole = |tail: &Tail| tail.standing.is_none_or(|standing| standing == Standing::Whole);
        !self.shards.values().all(is_whole)
    }

    /// Panics unless an append of these entries is valid: consecutive, without a gap after the shard's
    /// previous appends, and at most `bytes_max` bytes each.
    pub(crate) fn check(
        &self,
        shard: ShardId,
        restart: Option<(Index, Term)>,
        entries: &[Entry],
        bytes_max: usize,
    ) {
        let Some(first) = entries.first() else { return };
        let mut tail = self.shards.get(&shard).copied().unwrap_or_default();
        tail.restart(restart);
        let base = tail.released.map_or(Index(0), |(index, _)| index);
        let follows = first.index > base && first.index.0 <= tail.last.0 + 1;
        assert!(
            follows,
            "shard {shard}: entry {} does not follow the last entry {}, released up to {base}",
            first.index, tail.last
        );
        for (at, entry) in entries.iter().enumerate() {
            let index = first.index.0 + at as u64;
            assert_eq!(entry.index.0, index, "shard {shard}: the entries of an append must be consecutive");
            assert!(entry.term > Term(0), "shard {shard}: entry {index} has no term");
            let bytes = entry.data.len();
            assert!(bytes <= bytes_max, "shard {shard}: entry {index} has {bytes} bytes, limit {bytes_max}");
        }
    }

    /// Updates the shard's values from an append, and adds those that have to be written with it.
    pub(crate) fn update(&mut self, pending: &mut Pending) {
        let tail = self.shards.entry(pending.shard).or_default();
        tail.hard_state = pending.hard_state.unwrap_or(tail.hard_state);
        tail.standing = pending.standing.or(tail.standing);
        if let Some(membership) = &pending.membership {
            self.memberships.insert(pending.shard, membership.clone());
            pending.hard_state = Some(tail.hard_state);
        } else if pending.hard_state.is_some() {
            pending.membership = self.memberships.get(&pending.shard).cloned();
        }
        if pending.hard_state.is_some() && pending.standing.is_none() {
            pending.standing = tail.standing.filter(|standing| *standing != Standing::Whole);
        }
        tail.restart(pending.restart);
        if let Some(released) = pending.released.filter(|new| tail.released.is_none_or(|old| old.0 < new.0)) {
            tail.released = Some(released);
            tail.last = tail.last.max(released.0);
        }
        tail.last = pending.entries.last().map_or(tail.last, |entry| entry.index);
    }

    /// An append that writes the shard's hard state, released mark and standing again. These are the last
    /// appended values, durable or not: an older state must not follow a newer one.
    pub(crate) fn restated(&self, shard: ShardId, since: Instant) -> Pending {
        let tail = self.shards.get(&shard).copied().unwrap_or_default();
        let Tail { hard_state, released, standing, .. } = tail;
        let hard_state = Some(hard_state);
        Pending { hard_state, released, standing, ..Pending::of(shard, Origin::Lane, since) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(1);

    fn append(hard_state: Option<HardState>, standing: Option<Standing>, last: u64) -> Pending {
        let entry = Entry { index: Index(last), term: Term(1), data: Vec::new().into() };
        let pending = Pending::of(SHARD, Origin::Shard { number: 1 }, Instant(0));
        Pending { hard_state, standing, entries: vec![entry], ..pending }
    }

    #[test]
    fn a_standing_that_is_not_whole_is_written_with_every_hard_state() {
        let mut tails = Tails::default();
        let state = Some(HardState { term: Term(1), ..HardState::default() });
        let damaged = Some(Standing::Damaged { last_index: Index(9), last_term: Term(1) });
        tails.update(&mut append(state, damaged, 1));
        assert!(tails.is_repairing());
        for (hard_state, expected) in [(state, damaged), (None, None)] {
            let mut pending = append(hard_state, None, 2);
            tails.update(&mut pending);
            assert_eq!(pending.standing, expected);
        }
        let whole = Some(Standing::Whole);
        tails.update(&mut append(state, whole, 3));
        assert!(!tails.is_repairing());
        let mut pending = append(state, None, 4);
        tails.update(&mut pending);
        assert_eq!(pending.standing, None);
        let again = tails.restated(SHARD, Instant(0));
        assert_eq!((again.hard_state, again.standing, again.entries.len()), (state, whole, 0));
    }

    #[test]
    fn a_release_past_the_end_moves_the_end() {
        let mut tails = Tails::default();
        tails.update(&mut append(None, None, 1));
        let released = Some((Index(5), Term(1)));
        tails.update(&mut Pending { released, ..Pending::of(SHARD, Origin::Lane, Instant(0)) });
        assert_eq!(tails.released(SHARD), Some(Index(5)));
        tails.check(SHARD, None, &append(None, None, 6).entries, 0);
        let gap = std::panic::catch_unwind(|| tails.check(SHARD, None, &append(None, None, 7).entries, 0));
        assert!(gap.is_err(), "entry 6 is missing");
    }
}
