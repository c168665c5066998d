//! Tests of the log's positions and cache, the search for the last match of two logs, follower progress, and
//! pending writes.

use bytes::Bytes;
use distribkv_base::ids::{Index, NodeId, Term};

use crate::config::Config;
use crate::log::{Log, Lookup};
use crate::message::{ENTRY_OVERHEAD_BYTES, Entry, QuorumStatus};
use crate::progress::{Mode, Progress};
use crate::ready::{Completion, SnapshotOutcome};
use crate::writes::Writes;

/// A log in memory, with one entry for each given term.
fn log_of(terms: &[u64]) -> Log {
    let mut log = Log::new(Index(0), Term(0), Vec::new(), Index(0));
    for (index, &term) in (1..).zip(terms) {
        log.append(Entry { index: Index(index), term: Term(term), data: Bytes::new() });
    }
    log
}

fn indexes(found: &Lookup) -> Vec<u64> {
    match found {
        Lookup::Entries(_, entries) => entries.iter().map(|entry| entry.index.0).collect(),
        Lookup::OnDisk(_) | Lookup::Compacted => panic!("{found:?} holds no entries"),
    }
}

#[test]
fn term_at_covers_the_whole_log() {
    let log = log_of(&[1, 1, 4, 4, 6]);
    let terms: Vec<_> = (0..=6).map(|index| log.term_at(Index(index)).map(|term| term.0)).collect();
    assert_eq!(terms, [Some(0), Some(1), Some(1), Some(4), Some(4), Some(6), None]);
    assert_eq!(log.conflict_at(Index(9)), (Index(5), Term(6), Index(5)));
    assert_eq!(log.conflict_at(Index(4)), (Index(4), Term(4), Index(3)));
    assert_eq!(log_of(&[]).conflict_at(Index(4)), (Index(0), Term(0), Index(0)));
}

#[test]
fn each_probe_skips_a_term() {
    let leader = log_of(&[1, 1, 1, 4, 4, 5, 5, 6, 6, 6]);
    // The follower has more entries of term 4 than the leader: the logs match up to the leader's last one.
    assert_eq!(leader.match_below(Index(7), Term(4), Index(4)), Index(5));
    // The follower has a term that the leader lacks: the search continues before that term.
    assert_eq!(leader.match_below(Index(10), Term(3), Index(7)), Index(3));
    assert_eq!(leader.match_below(Index(9), Term(2), Index(2)), Index(1));
    // The follower's log is empty, or lacks the leader's last terms.
    assert_eq!(leader.match_below(Index(0), Term(0), Index(0)), Index(0));
    assert_eq!(leader.match_below(Index(2), Term(1), Index(1)), Index(2));
    assert_eq!(leader.match_below(Index(u64::MAX), Term(u64::MAX), Index(u64::MAX)), Index(10));
}

/// For the logs of figure 7 of the Raft paper, and some shorter ones: the search finds the last match, with
/// at most as many probes as the follower's log has terms.
#[test]
fn search_finds_the_last_match() {
    let logs: [&[u64]; 9] = [
        &[],
        &[1],
        &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6],
        &[1, 1, 1, 4, 4, 5, 5, 6, 6],
        &[1, 1, 1, 4],
        &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6],
        &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7],
        &[1, 1, 1, 4, 4, 4, 4],
        &[1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3],
    ];
    for (leader_terms, follower_terms) in
        logs.iter().flat_map(|one| logs.iter().map(move |other| (one, other)))
    {
        let (leader, follower) = (log_of(leader_terms), log_of(follower_terms));
        let equal =
            leader_terms.iter().zip(follower_terms.iter()).take_while(|(one, other)| one == other).count();
        let mut prev = leader.last_index();
        let mut steps = 0;
        while follower.term_at(prev) != leader.term_at(prev) {
            let (index, term, first) = follower.conflict_at(prev);
            let next = leader.match_below(index.min(prev), term, first);
            assert!(next < prev, "no step from {prev}: {leader_terms:?} and {follower_terms:?}");
            (prev, steps) = (next, steps + 1);
        }
        assert_eq!(usize::try_from(prev.0), Ok(equal), "{leader_terms:?} and {follower_terms:?}");
        let mut runs = follower_terms.to_vec();
        runs.dedup();
        assert!(steps <= runs.len().max(1), "{steps} steps for {leader_terms:?} and {follower_terms:?}");
    }
}

#[test]
fn cache_keeps_entries_until_durable_and_applied() {
    let mut log = log_of(&[1, 1, 1, 1]);
    assert_eq!(log.take_unsubmitted().len(), 4);
    log.evict(0);
    assert!(log.cached(Index(1)).is_some(), "nothing is durable");
    log.mark_persisted(Index(3));
    log.evict(0);
    assert!(log.cached(Index(1)).is_some(), "nothing is applied");
    log.mark_applied(Index(2));
    log.evict(2 * ENTRY_OVERHEAD_BYTES);
    assert_eq!(log.cached(Index(2)), None);
    assert!(log.cached(Index(3)).is_some());
    assert_eq!(log.entries_from(Index(1), 1000), Lookup::OnDisk(Index(2)));
    assert_eq!(indexes(&log.entries_from(Index(3), 1000)), [3, 4]);
    log.mark_persisted(Index(4));
    log.mark_applied(Index(4));
    log.evict(0);
    assert_eq!(log.entries_from(Index(4), 1000), Lookup::OnDisk(Index(4)));
    assert_eq!(indexes(&log.entries_from(Index(5), 1000)), [0; 0]);
}

#[test]
fn entries_from_returns_at_least_one_entry() {
    let log = log_of(&[1, 1, 1, 1]);
    assert_eq!(indexes(&log.entries_from(Index(1), 0)), [1]);
    assert_eq!(indexes(&log.entries_from(Index(2), 2 * ENTRY_OVERHEAD_BYTES)), [2, 3]);
}

#[test]
fn compacted_log_knows_the_term_at_its_start() {
    let (start, term) = (Index(7), Term(3));
    let log = Log::new(start, term, vec![(Index(9), Term(4))], Index(9));
    assert_eq!(log.term_at(Index(6)), None);
    assert_eq!(log.term_at(Index(7)), Some(Term(3)));
    assert_eq!(log.entries_from(Index(7), 100), Lookup::Compacted);
    assert_eq!(log.entries_from(Index(8), 100), Lookup::OnDisk(Index(9)));
    assert_eq!(log, Log::new(start, term, vec![(Index(2), Term(3)), (Index(9), Term(4))], Index(9)));
    // The log after the table is empty, or starts with a newer term.
    assert_eq!(Log::new(start, term, Vec::new(), Index(7)).last_term(), Term(3));
    assert_eq!(Log::new(start, term, vec![(Index(8), Term(4))], Index(8)).term_at(Index(7)), Some(Term(3)));
    // The table covers only the first entry.
    let log = Log::new(Index(1), Term(1), vec![(Index(2), Term(1))], Index(4));
    assert_eq!(log.entries_from(Index(1), 100), Lookup::Compacted);
    assert_eq!(log.entries_from(Index(2), 100), Lookup::OnDisk(Index(4)));
}

#[test]
fn compaction_removes_entries_and_terms() {
    let mut log = log_of(&[1, 1, 2, 2, 3]);
    drop(log.take_unsubmitted());
    log.mark_persisted(Index(5));
    log.mark_applied(Index(4));
    log.compact(Index(3));
    log.compact(Index(2));
    assert_eq!(log.start(), Index(3));
    let terms: Vec<_> = (2..=5).map(|index| log.term_at(Index(index)).map(|term| term.0)).collect();
    assert_eq!(terms, [None, Some(2), Some(2), Some(3)]);
    assert_eq!(log.cached(Index(3)), None);
    assert_eq!(log.entries_from(Index(3), 1000), Lookup::Compacted);
    assert_eq!(indexes(&log.entries_from(Index(4), 1000)), [4, 5]);
    assert_eq!(log.conflict_at(Index(4)), (Index(4), Term(2), Index(3)));
    // The other log ends before this one's start, so no match can be found.
    let below = log.match_below(Index(2), Term(1), Index(1));
    assert_eq!(log.entries_from(below.next(), 1000), Lookup::Compacted);
}

#[test]
fn table_beyond_the_submitted_entries_restarts_the_log() {
    let mut log = log_of(&[1, 1, 2]);
    assert_eq!(log.take_unsubmitted().len(), 3);
    log.append(Entry { index: Index(4), term: Term(2), data: Bytes::new() });
    log.append(Entry { index: Index(5), term: Term(2), data: Bytes::new() });
    assert!(log.install_table(Index(2)), "entries up to the table's end are submitted");
    assert!(!log.install_table(Index(4)), "the table's last entry is not submitted");
    assert_eq!((log.start(), log.persisted(), log.applied()), (Index(4), Index(4), Index(4)));
    assert_eq!(log.take_unsubmitted().len(), 1);
    log.restart(Index(9), Term(3));
    assert_eq!((log.start(), log.last_index(), log.persisted()), (Index(9), Index(9), Index(9)));
    assert_eq!((log.last_term(), log.term_at(Index(8))), (Term(3), None));
}

#[test]
fn truncation_reduces_the_durable_index() {
    let mut log = log_of(&[1, 1, 2]);
    drop(log.take_unsubmitted());
    log.mark_persisted(Index(3));
    log.truncate_from(Index(2));
    assert_eq!((log.last_index(), log.last_term(), log.persisted()), (Index(1), Term(1), Index(1)));
    log.append(Entry { index: Index(2), term: Term(3), data: Bytes::new() });
    assert!(log.has_unsubmitted());
    assert_eq!(log.take_unsubmitted().len(), 1);
    assert_eq!(log.term_at(Index(2)), Some(Term(3)));
}

#[test]
fn writes_exclude_overwritten_entries() {
    let mut writes = Writes::new(Term(1), None, None);
    let last = |index, term| Some((Index(index), Term(term)));
    assert_eq!(writes.submit(last(5, 1), None, None, None, 0), 1);
    writes.mark_overwritten(Index(4));
    assert_eq!(writes.submit(last(4, 2), Some((Term(2), Some(NodeId(2)))), None, None, 3), 2);
    writes.mark_overwritten(Index(4));
    assert_eq!(writes.submit(last(5, 1), None, None, None, 4), 3);
    assert_eq!(writes.oldest_age(10), Some(10));

    assert_eq!(writes.complete(Completion { number: 1, last: last(5, 1) }).valid_to, Some(Index(3)));
    assert_eq!(writes.durable_ballot(), (Term(1), None));
    assert_eq!(writes.oldest_age(10), Some(7));
    // A completion covers all earlier persists, and an outdated one has no effect.
    assert_eq!(writes.complete(Completion { number: 3, last: last(5, 1) }).valid_to, Some(Index(5)));
    assert_eq!(writes.durable_ballot(), (Term(2), Some(NodeId(2))));
    assert_eq!(writes.complete(Completion { number: 2, last: last(4, 2) }).valid_to, None);
    assert!(writes.is_idle());
}

fn config() -> Config {
    let mut config = Config::new(NodeId(1), vec![NodeId(1), NodeId(2)]);
    config.window_messages_max = 2;
    config
}

#[test]
fn one_append_while_probing_then_up_to_the_window() {
    let (config, last) = (config(), Index(9));
    let mut progress = Progress::new(Index(5));
    assert!(progress.is_due(&config, last));
    progress.sent(Index(7), 100, 0);
    assert!(!progress.is_due(&config, last), "one probe is in flight");
    progress.accept(Index(7), QuorumStatus::Whole, 0);
    assert_eq!((progress.mode(), progress.next()), (Mode::Replicate, Index(8)));
    progress.sent(Index(8), 50, 0);
    assert!(progress.is_due(&config, last));
    progress.sent(Index(9), 50, 0);
    assert!(!progress.is_due(&config, Index(12)), "the window is full");
    progress.accept(Index(8), QuorumStatus::Whole, 0);
    assert!(progress.is_due(&config, Index(12)));
}

#[test]
fn appends_missing_in_a_later_round_are_lost() {
    let mut progress = Progress::new(Index(0));
    progress.sent(Index(1), 10, 0);
    progress.accept(Index(1), QuorumStatus::Whole, 0);
    progress.sent(Index(2), 10, 4);
    progress.sent(Index(3), 10, 5);
    progress.record_round(4, Index(1));
    assert_eq!(progress.in_flight(), 2, "both were sent after round 4 began");
    progress.record_round(5, Index(2));
    assert_eq!(progress.in_flight(), 2, "the first arrived, the second was sent later");
    progress.record_round(6, Index(2));
    assert_eq!((progress.mode(), progress.next(), progress.in_flight()), (Mode::Probe, Index(3), 0));
}

#[test]
fn outdated_rejections_are_ignored() {
    let mut progress = Progress::new(Index(9));
    assert!(progress.is_rejected_at(Index(9)));
    progress.probe_from(Index(4));
    assert!(!progress.is_rejected_at(Index(9)), "the rejection is of an earlier probe");
    progress.accept(Index(3), QuorumStatus::Whole, 0);
    assert!(!progress.is_rejected_at(Index(3)), "the index is matched");
    assert!(!progress.is_rejected_at(Index(u64::MAX)));
}

#[test]
fn snapshot_mode_ends_when_the_follower_has_caught_up() {
    let (config, last) = (config(), Index(20));
    let mut progress = Progress::new(Index(3));
    progress.begin_snapshot(Index(10));
    assert_eq!((progress.mode(), progress.next()), (Mode::Snapshot { pending: Index(10) }, Index(11)));
    assert!(!progress.is_due(&config, last), "no entries while the follower fetches a table");
    progress.accept(Index(9), QuorumStatus::Whole, 0);
    progress.resume_at(Index(10));
    assert!(matches!(progress.mode(), Mode::Snapshot { .. }), "entry 10 is compacted");
    progress.accept(Index(12), QuorumStatus::Whole, 0);
    progress.resume_at(Index(10));
    assert_eq!((progress.mode(), progress.next()), (Mode::Replicate, Index(13)));

    progress.begin_snapshot(Index(15));
    progress.end_snapshot(SnapshotOutcome::Failed);
    assert_eq!((progress.mode(), progress.next()), (Mode::Probe, Index(13)));
    assert!(!progress.is_due(&config, last), "not before the next heartbeat");
    progress.retry_fetch();
    assert!(progress.is_due(&config, last));
    progress.begin_snapshot(Index(15));
    progress.end_snapshot(SnapshotOutcome::Finished);
    assert_eq!((progress.mode(), progress.next()), (Mode::Probe, Index(16)));
}

#[test]
fn uncounted_acknowledgements_do_not_change_the_counted_index() {
    let mut progress = Progress::new(Index(9));
    progress.accept(Index(4), QuorumStatus::Whole, 0);
    progress.accept(Index(7), QuorumStatus::Healing, 0);
    assert_eq!((progress.matched(), progress.counted()), (Index(7), Index(4)));
    progress.reset_match(Index(2));
    assert_eq!((progress.matched(), progress.counted(), progress.next()), (Index(0), Index(0), Index(3)));
    progress.accept(Index(5), QuorumStatus::Damaged, 0);
    assert_eq!(progress.counted(), Index(5));
}

#[test]
fn only_the_requested_fetch_is_accepted() {
    let config = config();
    let mut progress = Progress::new(Index(3));
    progress.fetch_asked();
    assert!(!progress.is_due(&config, Index(5)));
    assert!(!progress.fetch_answered(Some(Index(2))), "the result of another fetch");
    assert!(progress.fetch_answered(Some(Index(4))));
    assert!(!progress.fetch_answered(Some(Index(4))));
    progress.fetch_asked();
    assert!(!progress.fetch_answered(None));
    assert!(!progress.is_due(&config, Index(5)), "not before the next heartbeat");
    progress.retry_fetch();
    assert!(progress.is_due(&config, Index(5)));
}
