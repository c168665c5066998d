//! Decides when the changes of a shard are flushed to a run; [`Snapshots`] has the thresholds.
//!
//! ```text
//!   due ─► freeze (no copy) ─► written (see `files::write`) ─► manifest ─► installed ─► log released
//!                                └─ failed: retried after a pause, with the same frozen changes
//! ```
//!
//! A core runs one round of flushes at a time (see `flush_round`), and a node at most as many as it has
//! [permits](crate::runner_config::Permits) for. `merges` decides about the runs and value files that
//! flushes leave.
//!
//! Invariants:
//! - A state is frozen only at an index that is durable on the local disk.
//! - Frozen changes stay readable until a table contains them. After a failure, the next attempt starts
//!   with them.

use std::time::Duration;

use distribkv_base::ids::{Index, ShardId};
use distribkv_env::{Env, Instant};
use distribkv_state::engine::RUNS_MAX;

use crate::runner_config::{Config, Snapshots};
use crate::storage::space::DiskSpace;
use crate::storage::stored::Stored;

/// The pause after a table that could not be written.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Why a flush is due. The most urgent reason is the greatest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Urgency {
    /// The changes have this size.
    Changes(usize),
    /// The lane waits for it to release a segment.
    Segment,
    Requested,
    /// An earlier attempt has frozen the changes.
    Continued,
}

/// The changes since the last freeze, and the state of the current flush.
pub(crate) struct FlushSchedule {
    /// Bytes of the entries applied since the last freeze.
    bytes: usize,
    since: Instant,
    /// The fraction of the thresholds at which this table is due.
    stagger: Stagger,
    stage: Stage,
    rests_until: Instant,
    /// A table was requested, regardless of the changes.
    is_requested: bool,
    /// The lane waits for a flush to release a segment.
    pins_segment: bool,
    /// A peer, a backup or the scans wait for a full run that includes this index.
    wanted_full: Option<Index>,
    /// The table that is being written was requested.
    is_awaited: bool,
    /// A table is due, but the applied index is not durable on the local disk yet.
    waits_for_disk: bool,

    /// The last flush failed because the disk was full.
    found_disk_full: bool,
    has_failed: bool,
}

/// What a new table depends on.
pub(crate) struct Conditions<'a> {
    pub(crate) space: &'a DiskSpace,
    /// The table fits on the disk.
    pub(crate) fits_disk: bool,
    /// The applied index is durable on the local disk.
    pub(crate) is_durable: bool,
    /// The node needs the memory of the changes.
    pub(crate) lacks_memory: bool,
}

/// What happens to the table of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Idle,
    /// A table is being written.
    Writing,
    /// Another node's snapshot, which ends at this index, is being installed.
    Installing(Index),
}

impl FlushSchedule {
    /// Creates the value for a starting replica.
    pub(crate) fn at_start(config: &Config, shard: ShardId, now: Instant) -> Self {
        Self { stagger: Stagger::of(config, shard), ..Self::new(now) }
    }

    fn new(now: Instant) -> Self {
        Self {
            bytes: 0,
            since: now,
            stagger: Stagger::WHOLE,
            stage: Stage::Idle,
            rests_until: now,
            is_requested: false,
            pins_segment: false,
            wanted_full: None,
            is_awaited: false,
            waits_for_disk: false,

            found_disk_full: false,
            has_failed: false,
        }
    }

    /// Records an applied entry of this length.
    pub(crate) fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    /// The bytes of the entries that were applied since the last freeze.
    pub(crate) fn changed_bytes(&self) -> usize {
        self.bytes
    }

    /// Whether a table is being written or installed.
    pub(crate) fn is_busy(&self) -> bool {
        self.stage != Stage::Idle
    }

    /// The time since the last freeze.
    pub(crate) fn age(&self, now: Instant) -> Duration {
        now.since(self.since)
    }

    /// Whether the last table could not be written because the disk was full.
    pub(crate) fn found_disk_full(&self) -> bool {
        self.found_disk_full
    }

    /// Whether the last table could not be written, for any reason.
    pub(super) fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Whether a due table waits until the applied index is durable on the local disk.
    pub(crate) fn waits_for_disk(&self) -> bool {
        self.waits_for_disk
    }

    /// Requests a table, regardless of the changes.
    pub(crate) fn request(&mut self) {
        self.is_requested = true;
    }

    /// Requests a flush for the lane.
    pub(crate) fn request_for_segment(&mut self) {
        self.pins_segment = true;
    }

    pub(super) fn pins_segment(&self) -> bool {
        self.pins_segment
    }

    /// Requests a full run that includes an index, which is applied.
    pub(crate) fn request_full(&mut self, index: Index) {
        self.wanted_full = self.wanted_full.max(Some(index));
    }

    /// Whether a requested full run is still missing, and the runs have all its changes.
    pub(crate) fn wants_full_merge<E: Env>(&self, stored: &Stored<'_, E>) -> bool {
        let full_end = stored.tables().last().map_or(Index(0), |full| full.meta().applied);
        self.wanted_full.is_some_and(|wanted| full_end < wanted && wanted <= stored.table_end())
    }

    /// Returns the urgency of the next table if it is due.
    pub(super) fn due<E: Env>(
        &mut self,
        stored: &Stored<'_, E>,
        conditions: &Conditions<'_>,
        settings: &Snapshots,
        now: Instant,
    ) -> Option<Urgency> {
        let Conditions { space, fits_disk, is_durable, lacks_memory } = *conditions;
        if self.is_busy() || now < self.rests_until {
            return None;
        }
        if !fits_disk {
            self.waits_for_disk = false;
            return None;
        }
        let state = stored.state;
        if state.frozen().is_some() {
            return Some(Urgency::Continued);
        }
        // A spill is in no manifest, so it does not wait for the log.
        if state.is_applying() {
            return Some(Urgency::Changes(state.memtable_bytes()));
        }
        // Deleted data takes disk space until a flush lets a merge see the deletes, although these are short.
        let flushed = state.runs().first().map_or(0, |newest| newest.state_sums().bytes);
        let deleted = flushed.saturating_sub(state.bytes());
        let factor = if self.age(now) < Snapshots::BUSY_TIME { settings.memtable_factor } else { 1 };
        let in_memory = state.memtable_bytes() / factor;
        let bytes = self.bytes.max(in_memory).max(usize::try_from(deleted).unwrap_or(usize::MAX));
        let table = usize::try_from(stored.table_bytes()).unwrap_or(usize::MAX);
        let age = self.age(now);
        let is_requested = self.is_requested || self.wanted_full > Some(stored.table_end());
        let is_due = stored.state.applied() > stored.table_end()
            && state.runs().len() < RUNS_MAX
            && (settings.is_due(bytes, age, table, self.stagger)
                || is_requested
                || lacks_memory
                || !state.spills().is_empty()
                || self.pins_segment
                || space.frees_enough(flushed, deleted, age, settings.every));
        // If the local disk lags, the table waits until the applied index is durable.
        self.waits_for_disk = is_due && !is_durable;
        (is_due && is_durable).then_some(if is_requested {
            Urgency::Requested
        } else if self.pins_segment {
            Urgency::Segment
        } else {
            Urgency::Changes(bytes)
        })
    }

    /// Whether the core should finish its current table soon, because this shard waits for one.
    pub(crate) fn is_urgent(&self, memtable_bytes: usize, settings: &Snapshots) -> bool {
        let bytes = self.bytes.max(memtable_bytes / settings.memtable_factor);
        self.is_requested
            || self.pins_segment
            || self.is_awaited
            || bytes >= settings.changes_bytes_max / 4 * 3
    }

    /// Starts to count the changes of the next table, because the state is frozen now.
    pub(crate) fn frozen(&mut self, now: Instant) {
        *self = Self {
            is_awaited: self.is_requested || self.pins_segment,
            wanted_full: self.wanted_full,
            ..Self::new(now)
        };
    }

    /// Begins a flush.
    pub(crate) fn begin(&mut self) {
        assert!(!self.is_busy(), "{:?} and a new table at once", self.stage);
        self.stage = Stage::Writing;
    }

    /// Handles the installation of the written table.
    pub(crate) fn succeeded(&mut self) {
        (self.stage, self.found_disk_full, self.is_awaited) = (Stage::Idle, false, false);
        self.has_failed = false;
    }

    /// Handles a failed flush.
    pub(crate) fn failed(&mut self, is_disk_full: bool, now: Instant) {
        (self.stage, self.found_disk_full) = (Stage::Idle, is_disk_full);
        self.has_failed = true;
        self.rests_until = now + RETRY_AFTER;
    }

    /// The end of the snapshot that is being installed.
    pub(crate) fn installing(&self) -> Option<Index> {
        if let Stage::Installing(index) = self.stage { Some(index) } else { None }
    }

    /// Begins to install another node's table: no own table is written meanwhile.
    pub(crate) fn begin_install(&mut self, index: Index) {
        self.stage = Stage::Installing(index);
    }

    /// Ends an installation that failed.
    pub(crate) fn install_failed(&mut self) {
        if self.installing().is_some() {
            self.stage = Stage::Idle;
        }
    }

    /// Handles the installation of another node's table.
    pub(crate) fn installed(&mut self, now: Instant) {
        *self = Self::new(now);
    }
}

/// The fraction of the size and age thresholds at which the first table after a start is due, in units of
/// 1/65536.
///
/// Shards with the same write load would otherwise have their tables due at the same moment, on every node
/// and in every round, and all their calls would wait. So the first tables are due one after another, in
/// the second half of the interval, and later tables keep that distance. Multiples of the golden ratio are
/// evenly distributed for any number of shards (Knuth, The Art of Computer Programming, volume 3, 6.4,
/// theorem S).
#[derive(Clone, Copy, Debug)]
struct Stagger(u32);

impl Stagger {
    const WHOLE: Self = Self(1 << 16);

    /// The fraction for a shard on this node.
    fn of(config: &Config, shard: ShardId) -> Self {
        let (nodes, node) = (config.layout.nodes, config.node());
        Self::of_place(shard.0.wrapping_mul(nodes).wrapping_add(node.0))
    }

    fn of_place(place: u32) -> Self {
        const GOLDEN: u32 = 0x9E37_79B9;
        Self(Self::WHOLE.0 - (place.wrapping_mul(GOLDEN) >> 17))
    }

    fn of_bytes(self, bytes: usize) -> usize {
        usize::try_from((bytes as u128 * u128::from(self.0)) >> 16).expect("a fraction is at most the whole")
    }

    fn of_time(self, time: Duration) -> Duration {
        time * self.0 / Self::WHOLE.0
    }
}

impl Snapshots {
    /// Whether changes of this size and age are due to be merged with a table of `table_bytes`.
    fn is_due(&self, changes: usize, age: Duration, table_bytes: usize, stagger: Stagger) -> bool {
        let enough = (table_bytes / 2).clamp(self.changes_bytes_min, self.changes_bytes_max);
        let is_recent = age < stagger.of_time(Self::BUSY_TIME);
        let enough = if is_recent { enough.max(self.busy_bytes.min(self.changes_bytes_max)) } else { enough };
        let is_large = changes >= stagger.of_bytes(enough);
        let is_old = age >= stagger.of_time(self.every) && changes >= table_bytes / 8;
        is_large || is_old || age >= self.every * 16
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn due_depends_on_changes_table_and_age() {
        let settings = Snapshots::default();
        let (new, old) = (Duration::ZERO, settings.every);
        let mib = 1 << 20;
        for (changes, age, table, is_due) in [
            (mib, new, 0, false),
            (4 * mib, new, 0, true),
            (4 * mib, new, 40 * mib, false),
            (20 * mib, new, 40 * mib, true),
            (32 * mib, new, 4096 * mib, true),
            (mib, old, 4 * mib, true),
            (mib, old, 40 * mib, false),
            (1, old * 16, 40 * mib, true),
        ] {
            let found = settings.is_due(changes, age, table, Stagger::WHOLE);
            assert_eq!(found, is_due, "{changes} bytes after {age:?} over {table}");
        }
        let half = Stagger(1 << 15);
        assert!(settings.is_due(2 * mib, new, 0, half) && !settings.is_due(2 * mib - 1, new, 0, half));
        assert!(settings.is_due(mib, old / 2, 4 * mib, half));
    }

    #[test]
    fn a_busy_shard_gathers_changes_for_a_limited_time_and_size() {
        let (mib, late) = (1 << 20, Snapshots::BUSY_TIME);
        let is_due = |busy_bytes, changes, age| {
            Snapshots { busy_bytes, ..Snapshots::default() }.is_due(changes, age, 40 * mib, Stagger::WHOLE)
        };
        assert!(!is_due(24 * mib, 23 * mib, late / 2) && is_due(24 * mib, 24 * mib, late / 2));
        assert!(is_due(24 * mib, 20 * mib, late) && !is_due(24 * mib, 19 * mib, late));
        assert!(is_due(1024 * mib, 32 * mib, Duration::ZERO), "the maximum holds");
    }

    #[test]
    fn the_first_tables_of_shards_and_nodes_are_due_one_after_another() {
        for count in [3, 8, 24, 64 * 3, 512 * 5] {
            let mut fractions: Vec<u32> = (0..count).map(|place| Stagger::of_place(place).0).collect();
            fractions.sort_unstable();
            assert!(
                fractions[0] > Stagger::WHOLE.0 / 2 && fractions[fractions.len() - 1] == Stagger::WHOLE.0,
                "{fractions:?}"
            );
            let even = Stagger::WHOLE.0 / 2 / count;
            let gaps = fractions.windows(2).map(|pair| pair[1] - pair[0]);
            let (least, most) = gaps.fold((u32::MAX, 0), |(l, m), gap| (l.min(gap), m.max(gap)));
            assert!(least >= even / 3 && most <= even * 3, "{count}: {least} to {most}, {even} were even");
        }
    }
}
