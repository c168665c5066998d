//! Disk space: how much a node keeps free, and which requests it refuses when less is free.
//!
//! ```text
//!        free < watermark, or a lane cannot allocate its next segment
//! Enough ───────────────────────────────────────────────────────────► Reserved
//!        ◄───────────────────────────────────────────────────────────   │  ▲
//!        free ≥ 9/8 watermark for a second     last segment nearly full,│  │ a segment was
//!                                              no spare segment         ▼  │ allocated
//!                                                                     Exhausted
//! ```
//!
//! | level | effect |
//! |---|---|
//! | Enough | all requests are served |
//! | Reserved | Put, Append and transactions that contain them are refused, all else is served |
//! | Exhausted | nothing is proposed, and no replica campaigns; reads go on |
//!
//! # What the reserve is for
//!
//! The watermark is a sum over the cores of a node, whose lanes share one file system:
//!
//! | part | for |
//! |---|---|
//! | the runs of a core's largest shard, and a value file | a merge needs room beside its inputs |
//! | the changes of a core that no table contains | they are written to tables before the log releases them |
//! | two segments a lane with groups | writes in progress at a check; elections, sessions, deletes |
//! | up to two more while segments are small | the current segment and the spare grow to their full size |
//! | 1 MiB a lane | manifests, directories |
//!
//! Changes count with their size, but at least with twice `changes_bytes_max`, which a single shard may
//! log at any time. The log releases a segment when the tables of all its shards contain its entries. So
//! work in progress can finish, and deletes free space: below the watermark, a shard whose table contains
//! many deleted bytes is merged early, and the log keeps no more segments than it needs. A merge whose
//! output does not fit is not started, because it would fill the space that the log needs, and fail.
//!
//! For a lane on demand (`Layout::is_on_demand`), a segment, the growth and the least
//! changes each count with at most the size of its log and tables. So an empty keyspace reserves little. The
//! sum still covers the lane's next segment, and the deletes of all its keys.
//!
//! # Followers
//!
//! A follower refuses nothing, because the entries that it gets may already be committed. It writes them,
//! into its reserve if necessary, and reports in every reply that its disk is short of space. So the leader
//! knows when the live nodes with free space are no longer a quorum. It then refuses writes that grow the
//! data, even if its own disk has space: the remaining reserves are for deletes and their merges. While the
//! nodes with free space are a quorum, the leader continues with them.
//!
//! A follower without any reserve left stops writing. It acknowledges nothing and does not count for
//! commits, which is safe, and falls behind like a node that is down. It still answers heartbeats, which
//! need no write. So the leader keeps its leadership, and reads continue. When space is free again, the
//! follower resumes its writes, or fetches a table.
//!
//! A leader whose disk is short of space transfers leadership to a node with free space, if there is one,
//! because a quorum of the others can serve the writes that it has to refuse. Their senders retry them at
//! the next leader. If all nodes are short of space, it continues to lead, and the others continue to
//! campaign in elections.
//!
//! Entries that were proposed just before the disk became full wait in memory for free space, and their
//! callers until their deadlines. Their leader keeps its leadership: a full disk is not a stalled disk.
//!
//! Invariants:
//! - A command that is refused here was not proposed.
//! - The size of a command does not matter, only whether it grows the data.
//! - A check of the disk decides only which requests are refused. Whether a write succeeds depends on
//!   whether it fits.
//!
//! This module does no I/O. The storage checks the free space several times a second while it works, and
//! with each segment.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use distribkv_base::ids::CoreId;
use distribkv_env::Instant;
use distribkv_raft::{Peer, Willingness};

use crate::route::call::FailureKind;
use crate::runner_config::Snapshots;

const LOG_TARGET: &str = "distribkv::shard::space";

/// The interval between two checks of the disk.
const CHECK_EVERY: Duration = Duration::from_millis(200);

/// The same on a core whose groups sleep, and on one without groups, while the disk has space.
const CHECK_IDLE_EVERY: Duration = Duration::from_secs(2);
const CHECK_UNUSED_EVERY: Duration = Duration::from_secs(5);

/// How long the space has to suffice before the level returns to `Enough`, so that it does not oscillate.
const ENOUGH_FOR: Duration = Duration::from_secs(1);

/// Space per lane for its manifest, directory and file system metadata.
const SMALL_FILES_BYTES: u64 = 1 << 20;

/// The least time between two tables of a shard that are written to free space.
const ROOM_REST: Duration = Duration::from_secs(1);

/// The segments that a lane keeps below the watermark: the current one and a spare.
pub(crate) const SEGMENTS_MIN: usize = 2;

/// The level of free disk space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    /// Everything is served.
    #[default]
    Enough,
    /// Only the reserve is left. Writes that grow the data are refused.
    Reserved,
    /// A lane has used up even its reserve.
    Exhausted,
}

/// The disk space at the last check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CheckedSpace {
    pub(crate) level: Level,
    /// Free bytes.
    pub(crate) free: u64,
    /// Bytes to keep free.
    pub(crate) watermark: u64,
}

/// The free bytes at which a disk that fell below the watermark has enough space again.
pub(crate) fn resume_bytes(watermark: u64) -> u64 {
    watermark.saturating_add(watermark / 8)
}

/// The input of a check.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskCheck {
    /// Free bytes; `None`: the file system did not report them.
    pub(crate) free: Option<u64>,
    /// Bytes to keep free.
    pub(crate) watermark: u64,
    /// The level of the core's fullest lane.
    pub(crate) lanes: Level,
}

/// The space that a core reserves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reserve {
    /// The output of its largest merge, less the bytes that merges have already written.
    pub(crate) table: u64,
    /// Changes that no table contains.
    pub(crate) changes: u64,
    /// The sum of the segment sizes of its lanes with groups.
    pub(crate) segments: u64,
    /// The space that its current and spare segments lack to their full size.
    pub(crate) growth: u64,
    /// The number of its lanes.
    pub(crate) lanes: u64,
}

impl Reserve {
    pub(crate) fn bytes(&self) -> u64 {
        let lanes = self.segments.saturating_mul(2).saturating_add(self.lanes * SMALL_FILES_BYTES);
        self.table.saturating_add(self.changes).saturating_add(lanes).saturating_add(self.growth)
    }
}

/// Derives the level of free space from the checks of a core.
#[derive(Debug)]
pub(crate) struct Gauge {
    space: CheckedSpace,
    enough_since: Option<Instant>,
    checked_at: Option<Instant>,
    is_checking: bool,
    own: u64,
    others: BTreeMap<CoreId, u64>,
}

impl Gauge {
    pub(crate) fn new() -> Self {
        Self {
            space: CheckedSpace::default(),
            enough_since: None,
            checked_at: None,
            is_checking: false,
            own: 0,
            others: BTreeMap::new(),
        }
    }

    pub(crate) fn space(&self) -> CheckedSpace {
        self.space
    }

    /// Makes the next check due.
    pub(crate) fn check_soon(&mut self) {
        self.checked_at = None;
    }

    /// Starts a check if one is due and none is running. `is_unused` tells whether the core has no groups.
    pub(crate) fn begin_check(
        &mut self,
        now: Instant,
        is_idle: bool,
        is_unused: impl FnOnce() -> bool,
    ) -> bool {
        let age = self.checked_at.map_or(Duration::MAX, |at| now.since(at));
        let every = if is_idle { CHECK_IDLE_EVERY } else { CHECK_EVERY };
        let is_due = match self.space.level {
            Level::Enough => age >= CHECK_UNUSED_EVERY || (age >= every && !is_unused()),
            Level::Reserved | Level::Exhausted => age >= CHECK_EVERY,
        };
        if is_due && !self.is_checking {
            (self.is_checking, self.checked_at) = (true, Some(now));
            return true;
        }
        false
    }

    /// Sets the reserve of this core. Returns whether it has changed.
    pub(crate) fn set_own(&mut self, bytes: u64) -> bool {
        std::mem::replace(&mut self.own, bytes) != bytes
    }

    /// Sets the reserve of another core.
    pub(crate) fn set_other(&mut self, core: CoreId, bytes: u64) {
        self.others.insert(core, bytes);
    }

    /// The sum of the reserves of all cores that have lanes, and of `extra`. Each core of `alike` that has
    /// not reported yet is assumed to need as much space as this one.
    pub(crate) fn watermark(&self, alike: impl Iterator<Item = CoreId>, extra: u64) -> u64 {
        let missing = alike.filter(|core| !self.others.contains_key(core)).count() as u64;
        let reported = self.others.values().fold(extra, |sum, bytes| sum.saturating_add(*bytes));
        reported.saturating_add(self.own.saturating_mul(1 + missing))
    }

    /// Evaluates a check. Returns the previous level if it has changed.
    pub(crate) fn note(&mut self, check: DiskCheck, now: Instant) -> Option<Level> {
        self.is_checking = false;
        let before = self.space.level;
        let free = check.free.unwrap_or(self.space.free);
        let is_known = check.free.is_some() || self.space.watermark > 0;
        let watermark = check.watermark;
        let is_low = is_known && free < watermark;
        let is_high = !is_known || free >= resume_bytes(watermark);
        let is_good = is_high && check.lanes == Level::Enough;
        let since = if is_good { self.enough_since.unwrap_or(now) } else { now };
        self.enough_since = is_good.then_some(since);
        let is_over = is_good && now.since(since) >= ENOUGH_FOR;
        let level = match check.lanes {
            Level::Exhausted => Level::Exhausted,
            Level::Reserved => Level::Reserved,
            Level::Enough if is_low || (before != Level::Enough && !is_over) => Level::Reserved,
            Level::Enough => Level::Enough,
        };
        self.space = CheckedSpace { level, free, watermark };
        (level != before).then_some(before)
    }
}

impl CheckedSpace {
    /// The size of a further shard that leaves enough space. Its merges may raise the watermark by that size.
    pub(crate) fn room_bytes(self) -> u64 {
        let spare = self.free.saturating_sub(resume_bytes(self.watermark));
        if self.level == Level::Enough { spare / (8 + resume_bytes(8)) * 8 } else { 0 }
    }

    /// Logs a change of the level.
    pub(crate) fn log(self, core: CoreId, dir: &Path) {
        let (Self { level, free, watermark }, dir) = (self, dir.display().to_string());
        let resume_at = Some(resume_bytes(watermark)).filter(|bytes| free < *bytes);
        let message = self.message();
        match level {
            Level::Enough => tracing::info!(target: LOG_TARGET, %core, dir, free, watermark, "{message}"),
            Level::Reserved => {
                tracing::warn!(target: LOG_TARGET, %core, dir, free, watermark, resume_at, "{message}")
            }
            Level::Exhausted => {
                tracing::error!(target: LOG_TARGET, %core, dir, free, watermark, resume_at, "{message}")
            }
        }
    }

    fn message(self) -> String {
        const CAUSES: &str = "although the file system reports free space; unless space was just freed, \
                              check quotas, the file size limit, inodes, and the storage below the file \
                              system";
        const REFUSING: &str = "refusing writes that grow the data";
        match (self.level, self.free < self.watermark) {
            (Level::Enough, _) => "the disk has room again".into(),
            (Level::Reserved, true) => format!("disk space below the watermark: {REFUSING}"),
            (Level::Reserved, false) => format!("disk full: {REFUSING}, {CAUSES}"),
            (Level::Exhausted, true) => "disk full: the log cannot be written until space is freed".into(),
            (Level::Exhausted, false) => {
                format!("disk full: the log cannot be written until space is freed, {CAUSES}")
            }
        }
    }
}

/// The disk space that a replica and its peers have.
#[derive(Default)]
pub(crate) struct DiskSpace {
    space: CheckedSpace,
    /// On a leader: the nodes of the shard with free disk space are not a quorum.
    lacks_quorum: bool,
}

/// The limits other than disk space that may require to refuse a command.
pub(crate) struct Pressure<'a> {
    /// The lane has used up its reserve.
    pub(crate) is_log_full: bool,
    /// The size of the lane's next segment.
    pub(crate) segment_bytes: u64,
    /// The approximate space that the next table needs.
    pub(crate) table_bytes: &'a dyn Fn() -> u64,
    /// The last table did not fit on the disk.
    pub(crate) found_disk_full: bool,
    /// The size of the memtable.
    pub(crate) memtable_bytes: usize,
}

impl DiskSpace {
    /// Updates the disk space. Nodes that are down or fetching a table do not count as nodes with free space.
    /// But the lack of a quorum counts as a full disk only if some node reports that it is short of space.
    pub(crate) fn note(&mut self, space: CheckedSpace, peers: &[Peer], quorum: usize) {
        self.space = space;
        let has_room = space.level == Level::Enough;
        let helps = |peer: &&Peer| peer.is_active && peer.voice.counts() && peer.snapshot.is_none();
        let is_any_short = !has_room || peers.iter().any(|peer| !peer.willing.has_room());
        let with_room = peers.iter().filter(helps).filter(|peer| peer.willing.has_room()).count();
        self.lacks_quorum = is_any_short && with_room + usize::from(has_room) < quorum;
    }

    /// Whether the disk is short of space.
    pub(crate) fn is_short(&self) -> bool {
        self.space.level != Level::Enough
    }

    /// Returns the reason if a command must not be proposed now.
    pub(crate) fn refusal(
        &self,
        grows: bool,
        pressure: &Pressure<'_>,
        settings: &Snapshots,
    ) -> Option<FailureKind> {
        let CheckedSpace { free, watermark, .. } = self.space;
        let is_short = self.is_short();
        if self.lacks_quorum && grows && !is_short {
            return Some(FailureKind::QuorumDiskFull);
        }
        let no_room = |needed| FailureKind::DiskFull { free, needed };
        if pressure.is_log_full || (is_short && grows) {
            return Some(no_room(if grows { resume_bytes(watermark) } else { pressure.segment_bytes }));
        }
        // Tables cannot be written for lack of space, or take longer than the changes.
        let has_no_table = is_short || pressure.found_disk_full;
        let too_many =
            || if has_no_table { no_room((pressure.table_bytes)()) } else { FailureKind::Overloaded };
        // Deletes are small and free space, so their limit is higher.
        let bytes = pressure.memtable_bytes;
        let is_over =
            if grows { settings.has_too_many_changes(bytes) } else { settings.stops_applying(bytes) };
        is_over.then(too_many)
    }

    /// Whether a replica may lead, considering its disk space.
    pub(crate) fn willingness(&self, is_log_full: bool) -> Willingness {
        match self.space.level {
            _ if is_log_full => Willingness::Full,
            Level::Enough => Willingness::Willing,
            Level::Reserved | Level::Exhausted => Willingness::Short,
        }
    }

    /// Whether a table of this size fits on the disk.
    pub(crate) fn fits(&self, bytes: u64) -> bool {
        !self.is_short() || bytes <= self.space.free
    }

    /// Free bytes.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.space.free
    }

    /// Whether dropping `gone` of `held` bytes frees enough space to be done early.
    pub(crate) fn frees_enough(&self, held: u64, gone: u64, age: Duration, every: Duration) -> bool {
        let is_much = gone >= (held / 8).min(self.space.watermark / 8).max(1);
        self.is_short() && ((is_much && age >= ROOM_REST) || (gone > 0 && age >= every))
    }
}

/// The approximate size of a table: its data, filter and index, and partly filled pages.
pub(crate) fn table_bytes_of(keys: u64, bytes: u64) -> u64 {
    const OF_KEY: u64 = 64;
    const FIXED: u64 = 64 << 10;
    bytes.saturating_add(bytes / 8).saturating_add(keys.saturating_mul(OF_KEY)).saturating_add(FIXED)
}

#[cfg(test)]
#[path = "space_tests.rs"]
mod tests;
