//! Chooses the runs to merge and the value files to collect. These are pure functions of sizes.
//!
//! - **A run is merged with all newer ones** when these are three times its size, so an entry is rewritten
//!   once for each factor of four. A tall stack is merged sooner.
//! - **A full merge** is the only one that drops tombstones and finds dead values. It is due when the
//!   obsolete data are worth a rewrite of all runs, or when scans keep skipping them (see `skipped_keys`).
//! - **A collection** takes the deadest files until the value files are at most 1.25 times the uncompressed
//!   live values, and any file that is three quarters dead. It also joins small files.

use std::ops::Range;
use std::time::Duration;

use distribkv_state::engine::values::Live;
use distribkv_state::engine::{RUNS_MAX, Sums};

use crate::runner_config::Snapshots;

/// The number of small neighbouring value files that are joined.
const JOINED_FILES: usize = 8;
/// The most files that one collection reads.
const COLLECTED_FILES_MAX: usize = 32;

/// How many of the newest runs are due to be merged. `sizes` are those of the runs that no merge uses, newest
/// first, and `runs` is the number of all runs.
pub(crate) fn runs_to_merge(sizes: &[u64], runs: usize) -> Option<usize> {
    // A read may search every run, and their number is limited. So a tall stack accepts more rewriting.
    let factor = match runs {
        runs if runs >= RUNS_MAX * 3 / 4 => 0,
        runs if runs >= RUNS_MAX / 2 => 1,
        _ => 3,
    };
    let newer = |count: usize| sizes[..count - 1].iter().sum::<u64>();
    (2..=sizes.len()).rev().find(|count| newer(*count) >= factor * sizes[count - 1])
}

/// The content of a group's files.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FileSizes {
    /// The keys and values in all files before compression, except the values that are known to be dead.
    pub(crate) held: u64,
    /// The values that are known to be dead.
    pub(crate) dead: u64,
    /// The totals of the state at the newest run.
    pub(crate) retained: Sums,
    /// The number of entries in all runs, and their size.
    pub(crate) entries: u64,
    pub(crate) runs: u64,
}

impl FileSizes {
    /// The bytes that a full merge would drop, or find to be dead.
    pub(crate) fn obsolete(self) -> u64 {
        self.held.saturating_sub(self.retained.bytes)
    }

    /// Whether a full merge is due, at this time after the last flush.
    pub(crate) fn is_full_merge_due(self, idle: Duration, settings: &Snapshots) -> bool {
        let obsolete = self.obsolete();
        // The merge rewrites all runs, so the gain must be a fair part of their size and of the live data.
        // Tombstones have few bytes, so the number of entries counts too.
        let is_much =
            obsolete > (self.retained.bytes / 8).max(self.runs / 3) || self.entries / 2 > self.retained.keys;
        // The longer a group is idle, the smaller the gain that is worth a merge.
        let is_worthwhile = |(after, share)| idle >= after && obsolete > self.held / share;
        (is_much && obsolete.max(self.runs) >= settings.changes_bytes_min as u64)
            || [(settings.every, 16), (settings.every * 16, 64)].into_iter().any(is_worthwhile)
    }
}

/// A value file, for the choice of a collection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate {
    /// The size of its records as they are stored.
    pub(crate) stored: u64,
    pub(crate) content: Live,
    pub(crate) live: Live,
}

impl Candidate {
    /// The dead part, in thousandths.
    fn deadness(&self) -> u64 {
        let dead = self.content.bytes.saturating_sub(self.live.bytes);
        (u128::from(dead) * 1000).div_ceil(self.content.bytes.max(1).into()) as u64
    }

    /// The size that its records have after a collection.
    pub(crate) fn stored_live(&self) -> u64 {
        (u128::from(self.stored) * u128::from(self.live.bytes) / u128::from(self.content.bytes.max(1))) as u64
    }
}

/// The limits of a group's value files.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CollectionLimits {
    pub(crate) file_bytes_max: u64,
    /// Above this number, files of any size are joined.
    pub(crate) files_max: usize,
    /// Whether the disk is short of space, so that less dead data is worth a collection.
    pub(crate) is_short: bool,
}

/// The files that are due to be collected, if a copy of their size `fits` on the disk.
pub(crate) fn fitting_collection(
    files: &[Candidate],
    limits: CollectionLimits,
    fits: impl Fn(u64) -> bool,
) -> Option<Range<usize>> {
    // A file whose copy does not fit must not keep smaller ones from being collected.
    let as_choice = |file: &Candidate| {
        if fits(file.stored_live()) { *file } else { Candidate { live: file.content, ..*file } }
    };
    let choices: Vec<Candidate> = files.iter().map(as_choice).collect();
    let without_neighbours = CollectionLimits { file_bytes_max: 0, ..limits };
    let mut taken = [limits, without_neighbours].into_iter().filter_map(|it| files_to_collect(&choices, it));
    taken.find(|taken| fits(files[taken.clone()].iter().map(Candidate::stored_live).sum()))
}

/// The neighbouring files that are due to be copied into one. Files without live values are not expected.
fn files_to_collect(files: &[Candidate], limits: CollectionLimits) -> Option<Range<usize>> {
    let small = limits.file_bytes_max / 8;
    let (at, deadest) = files.iter().enumerate().rev().max_by_key(|(_, file)| file.deadness())?;
    let stored: u64 = files.iter().map(|file| file.stored).sum();
    let is_over = stored > files.iter().map(|file| file.live.bytes).sum::<u64>() / 4 * 5;
    let deadness_min = match (limits.is_short, is_over) {
        (true, _) => 50,
        (false, true) => 100,
        (false, false) => 750,
    };
    if deadest.deadness() >= deadness_min {
        let joins = |file: &Candidate| file.stored < small || file.deadness() >= deadest.deadness() * 7 / 8;
        return Some(with_neighbours(files, at, limits.file_bytes_max, joins));
    }
    let is_crowded = files.len() > limits.files_max;
    let windows = files.windows(JOINED_FILES).enumerate();
    let joinable = windows.filter(|(_, window)| is_crowded || window.iter().all(|file| file.stored < small));
    let (first, _) =
        joinable.min_by_key(|(_, window)| window.iter().map(Candidate::stored_live).sum::<u64>())?;
    Some(first..first + JOINED_FILES)
}

/// Extends a file by the neighbours that `joins` accepts, as long as their live records fit into one file.
fn with_neighbours(
    files: &[Candidate],
    at: usize,
    bytes_max: u64,
    joins: impl Fn(&Candidate) -> bool,
) -> Range<usize> {
    let (mut taken, mut bytes) = (at..at + 1, files[at].stored_live());
    while taken.len() < COLLECTED_FILES_MAX {
        let fits = |at: &usize| {
            files.get(*at).is_some_and(|file| joins(file) && bytes + file.stored_live() <= bytes_max)
        };
        let Some(next) = taken.start.checked_sub(1).into_iter().chain([taken.end]).find(fits) else { break };
        (taken, bytes) = (taken.start.min(next)..taken.end.max(next + 1), bytes + files[next].stored_live());
    }
    taken
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: CollectionLimits =
        CollectionLimits { file_bytes_max: 800, files_max: 100, is_short: false };

    /// Files of incompressible values, each given by its size and its live bytes.
    fn files(sizes: &[(u64, u64)]) -> Vec<Candidate> {
        let live = |bytes| Live { values: bytes, bytes };
        sizes
            .iter()
            .map(|&(all, left)| Candidate { stored: all, content: live(all), live: live(left) })
            .collect()
    }

    #[test]
    fn equal_flushes_are_rewritten_a_few_times_and_leave_few_runs() {
        let (mut sizes, mut written, mut runs_max) = (Vec::new(), 0, 0);
        for _ in 0..10_000 {
            sizes.insert(0, 1);
            runs_max = sizes.len().max(runs_max);
            if let Some(count) = runs_to_merge(&sizes, sizes.len()) {
                let merged = sizes.drain(..count).sum();
                sizes.insert(0, merged);
                written += merged;
            }
        }
        assert!(written <= 7 * 10_000 && runs_max <= RUNS_MAX / 2 + 1, "{written} written, {runs_max} runs");
    }

    #[test]
    fn a_tall_stack_is_merged_whatever_its_sizes() {
        let sizes: Vec<u64> = (0..24).map(|level| 1 << (2 * level)).collect();
        assert_eq!(runs_to_merge(&sizes[..10], 10), None);
        assert_eq!(runs_to_merge(&sizes[..10], 24), Some(10));
        assert_eq!(runs_to_merge(&sizes[..1], 24), None);
    }

    #[test]
    fn less_obsolete_data_suffices_for_a_full_merge_of_an_idle_group() {
        let settings = Snapshots::default();
        let retained = Sums { keys: 1000, bytes: 1 << 30, digest: 0 };
        let sizes = |obsolete: u64| FileSizes {
            held: (1 << 30) + obsolete,
            dead: 0,
            retained,
            entries: 1000,
            runs: 1 << 25,
        };
        assert!(sizes(129 << 20).is_full_merge_due(Duration::ZERO, &settings));
        assert!(!sizes(100 << 20).is_full_merge_due(Duration::ZERO, &settings));
        assert!(sizes(100 << 20).is_full_merge_due(settings.every, &settings));
        assert!(!sizes(0).is_full_merge_due(settings.every * 100, &settings));
        assert!(FileSizes { entries: 2002, ..sizes(0) }.is_full_merge_due(Duration::ZERO, &settings));
    }

    #[test]
    fn the_deadest_file_is_collected_with_similar_and_small_neighbours() {
        let sizes = [(800, 800), (50, 50), (800, 400), (800, 390), (800, 400), (800, 800)];
        assert_eq!(files_to_collect(&files(&sizes), LIMITS), Some(2..4));
        assert_eq!(files_to_collect(&files(&[(800, 800), (50, 50), (800, 100)]), LIMITS), Some(1..3));
    }

    #[test]
    fn files_within_the_target_stay_unless_the_disk_is_short() {
        let files = files(&[(800, 600), (800, 800)]);
        assert_eq!(files_to_collect(&files, LIMITS), None);
        assert_eq!(files_to_collect(&files, CollectionLimits { is_short: true, ..LIMITS }), Some(0..1));
    }

    #[test]
    fn a_file_is_collected_alone_if_its_neighbours_do_not_fit() {
        let files = files(&[(800, 100), (800, 90), (800, 100)]);
        let taken = |free: u64| fitting_collection(&files, LIMITS, |bytes| bytes <= free);
        assert_eq!([taken(300), taken(150), taken(50)], [Some(0..3), Some(1..2), None]);
    }

    #[test]
    fn eight_small_neighbours_are_joined_and_any_eight_of_too_many_files() {
        let mut sizes = vec![(99, 99); 9];
        sizes[1] = (100, 100);
        assert_eq!(files_to_collect(&files(&sizes), LIMITS), None);
        assert_eq!(files_to_collect(&files(&sizes), CollectionLimits { files_max: 8, ..LIMITS }), Some(0..8));
        sizes.push((99, 99));
        assert_eq!(files_to_collect(&files(&sizes), LIMITS), Some(2..10));
    }
}
