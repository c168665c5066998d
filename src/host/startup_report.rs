//! What a core has recovered from its lanes at startup, and how long each step took. It is logged once.
//!
//! ```text
//!   manifest ─► segments scanned ─► tables opened ─► replicas ─────────► replayed
//!            └─ log recovered ────┴─ tables opened ─┘ (the core serves) └─ log replayed
//! ```
//!
//! The time for the log depends on the entries that no table holds yet, the time for the tables on their
//! indexes and filters. Neither depends on the amount of data.

use std::collections::BTreeMap;
use std::time::Duration;

use distribkv_base::ids::{CoreId, Index, LaneId, ShardId};
use distribkv_env::Env;
use distribkv_log::{Recovery, Survivor};
use distribkv_shard::{ReplicaStart, StartTable};
use distribkv_state::engine::table::TableIndex;

/// What a core has recovered from its lanes.
#[derive(Clone, Debug, Default)]
pub struct StartupReport {
    /// Lanes of this core.
    pub lanes: usize,
    /// Segments that contain batches.
    pub segments: usize,
    /// Batches in them.
    pub batches: u64,
    /// Bytes of these batches.
    pub bytes: u64,
    /// Torn tails that were truncated.
    pub torn_tails: usize,
    /// Other messages about the files of the lanes, one line each.
    pub notes: Vec<Note>,
    /// Opened tables.
    pub tables: usize,
    /// Size of their files.
    pub table_bytes: u64,
    /// Keys in them.
    pub table_keys: u64,
    /// Memory for their indexes and filters.
    pub table_memory_bytes: usize,
    /// Damaged parts of the log that recovery skipped, one line each.
    pub damages: Vec<String>,
    /// Shards that lost a part of their log to the damage. Their peers still have it.
    pub lost: Vec<Survivor>,
    /// Tables that the manifest names but that cannot be read. They will be fetched from peers.
    pub tables_lost: usize,
    /// The commit index in each shard's log. Entries up to it must be applied before the node is ready.
    pub committed: BTreeMap<ShardId, Index>,
    /// The number of these entries that no table holds.
    pub entries_to_replay: u64,
    /// Time to recover the lanes: manifests and segments, including durable repairs.
    pub log_time: Duration,
    /// Time to open the tables.
    pub tables_time: Duration,
}

/// A message about the files of a lane.
#[derive(Clone, Debug)]
pub enum Note {
    /// Normal after a crash. Logged as information.
    Expected(String),
    /// Not a result of a crash alone. Logged as a warning.
    Unexpected(String),
}

impl StartupReport {
    /// Adds a recovered lane.
    pub fn add_lane(&mut self, lane: LaneId, recovery: &Recovery, took: Duration) {
        self.lanes += 1;
        self.segments += recovery.segments;
        self.batches += recovery.batches;
        self.bytes += recovery.bytes;
        self.torn_tails += usize::from(recovery.cut.is_some());
        self.log_time += took;
        self.notes.extend(recovery.cut.iter().map(|cut| Note::Unexpected(cut.to_string())));
        self.damages.extend(recovery.damages.iter().map(ToString::to_string));
        self.lost.extend(recovery.survivors.iter().filter(|survivor| survivor.has_lost));
        let carried = recovery.carried.map(|sequence| {
            format!("lane {lane}: rewrote batch {sequence}, the last one, which no other batch covered")
        });
        self.notes.extend(carried.map(Note::Expected));
        if !recovery.manifest.agree() && !recovery.manifest.is_missing() {
            let copies = &recovery.manifest.copies;
            let text = format!("lane {lane}: the copies of the manifest differ: {copies:?}");
            let is_damaged = recovery.manifest.is_damaged();
            self.notes.push(if is_damaged { Note::Unexpected(text) } else { Note::Expected(text) });
        }
        let removed =
            recovery.removed.iter().map(|path| format!("removed unreferenced file {}", path.display()));
        self.notes.extend(removed.map(Note::Expected));
        let kept = recovery.kept.iter().map(|path| {
            let path = path.display();
            format!("kept unreferenced file, because the copies of the manifest differ: {path}")
        });
        self.notes.extend(kept.map(Note::Unexpected));
    }

    /// Adds the shards of a lane.
    pub fn add_shards<E: Env>(&mut self, starts: &[ReplicaStart<E>], took: Duration) {
        self.tables_time += took;
        for ReplicaStart { shard, recovered, table } in starts {
            let commit = recovered.hard_state.commit;
            self.committed.insert(*shard, commit);
            let in_table = match table {
                StartTable::None => Index(0),
                StartTable::Open { table, base } => {
                    self.add_table(&table.index);
                    if let Some(base) = base {
                        self.add_table(&base.index);
                    }
                    table.index.meta().applied
                }
                StartTable::Snapshot(snapshot) => {
                    for run in &snapshot.runs {
                        self.add_table(&run.index);
                    }
                    for (_, run) in &snapshot.older {
                        self.add_table(run.index());
                    }
                    for values in &snapshot.values {
                        self.add_file(values.table.index());
                    }
                    snapshot.runs.first().map_or(Index(0), |newest| newest.index.meta().applied)
                }
                StartTable::Lost { named, .. } => {
                    self.tables_lost += 1;
                    named.index
                }
            };
            self.entries_to_replay += commit.0.saturating_sub(in_table.0);
        }
    }

    /// Adds an opened run.
    fn add_table(&mut self, index: &TableIndex) {
        self.add_file(index);
        self.table_keys += index.meta().sums.keys;
    }

    fn add_file(&mut self, index: &TableIndex) {
        self.tables += 1;
        self.table_bytes += index.footer().file_length;
        self.table_memory_bytes += index.memory_bytes();
    }

    /// Logs the recovery of the log and the tables.
    pub fn log(&self, core: CoreId) {
        let Self { lanes, segments, batches, bytes, .. } = *self;
        tracing::info!(%core, lanes, segments, batches, bytes, took = ?self.log_time, "log recovered");
        for damage in &self.damages {
            tracing::error!(%core, "{damage}");
        }
        for note in &self.notes {
            match note {
                Note::Expected(text) => tracing::info!(%core, "{text}"),
                Note::Unexpected(text) => tracing::warn!(%core, "{text}"),
            }
        }
        let Self { tables, table_bytes, table_keys, table_memory_bytes, entries_to_replay, .. } = *self;
        tracing::info!(
            %core, tables, bytes = table_bytes, keys = table_keys, memory_bytes = table_memory_bytes,
            took = ?self.tables_time, entries_to_replay, "tables opened"
        );
        for lost in &self.lost {
            let (shard, end, standing) = (lost.shard, lost.end.0, lost.standing);
            tracing::error!(
                %shard, %end, %standing,
                "part of the shard's log is lost: repairing it from peers"
            );
        }
    }

    /// Logs that the committed entries have been applied.
    pub fn log_replayed(&self, core: CoreId, took: Duration) {
        tracing::info!(%core, entries = self.entries_to_replay, ?took, "log replayed");
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use distribkv_log::metadata::two_copy_file::{CopiesReport, CopyState};

    use super::*;

    fn recovery() -> Recovery {
        let whole = CopyState::Intact { generation: 4 };
        Recovery {
            shards: BTreeMap::new(),
            tables: BTreeMap::new(),
            bases: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            doubted: BTreeSet::new(),
            cut: None,
            carried: None,
            segments: 2,
            bytes: 8192,
            batches: 2,
            manifest: CopiesReport { copies: [whole, whole] },
            damages: Vec::new(),
            survivors: Vec::new(),
            kept: Vec::new(),
            removed: Vec::new(),
        }
    }

    /// The notes of a lane, and whether each is unexpected.
    fn notes(recovery: Recovery) -> Vec<(bool, String)> {
        let mut report = StartupReport::default();
        report.add_lane(LaneId(1), &recovery, Duration::ZERO);
        let notes = report.notes.into_iter().map(|note| match note {
            Note::Expected(text) => (false, text),
            Note::Unexpected(text) => (true, text),
        });
        notes.collect()
    }

    #[test]
    fn an_intact_lane_has_no_notes() {
        assert_eq!(notes(recovery()), []);
        let missing = CopiesReport { copies: [CopyState::Missing; 2] };
        assert_eq!(notes(Recovery { manifest: missing, ..recovery() }), [], "a new lane has no manifest");
    }

    #[test]
    fn only_findings_that_a_crash_cannot_cause_are_unexpected() {
        let removed = vec!["/lane/seg-7".into()];
        assert_eq!(
            notes(Recovery { removed, ..recovery() }),
            [(false, "removed unreferenced file /lane/seg-7".into())]
        );
        let whole = CopyState::Intact { generation: 4 };
        for (copy, is_unexpected) in [
            (CopyState::Intact { generation: 3 }, false),
            (CopyState::Missing, false),
            (CopyState::Damaged, true),
        ] {
            let manifest = CopiesReport { copies: [whole, copy] };
            let kept = vec!["/lane/table-1".into()];
            let notes = notes(Recovery { manifest, kept, ..recovery() });
            assert_eq!(notes[0].0, is_unexpected, "{notes:?}");
            assert!(notes[1].0 && notes[1].1.ends_with("/lane/table-1"), "{notes:?}");
        }
    }
}
