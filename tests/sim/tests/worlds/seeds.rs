//! Random runs of whole clusters with faults: a fixed range of seeds for each mode, seeds for cases that have
//! revealed faults, and repeated runs of one seed.
//!
//! Each test names the coverage marks that its seeds must reach.

use sim::marks::Mark::{self, *};
use sim::marks::MarkCounts;
use sim::mode::Mode;
use sim::run::{Options, run};
use sim::trace::Text;

/// The number of seeds in the fixed range. Two tests share them, so that two cores can run in parallel.
const SEEDS: u64 = 1400;

/// Cases that have revealed faults of the product or of the simulator: the mark, the mode, and a seed that
/// reaches the mark. If a change alters the run of a seed, replace the seed.
const REGRESSIONS: [(Mark, &str, u64); 8] = [
    (EnablingBesideRemovedNode, "--members --access", 5),
    (DamageBeforeNewGroup, "--tenants", 22),
    (NewOperatorMissed, "--tenants --full-disks --access", 10_001),
    (LoadingMirrorKeptLostPuts, "--mirrors", 78),
    (NodeRecovered, "--placement", 7_200_018),
    (MemberRemoved, "--placement", 9_500_034),
    (NodeRecovered, "--placement", 9_700_896),
    (ShardMoved, "--archive --placement", 1_799_409_877_213_559),
];

/// What each half of the fixed range must reach.
const DEFAULT_MARKS: [Mark; 10] = [
    LeaderChanged,
    LogDamaged,
    MajorityDamaged,
    StateDamaged,
    DamageRepaired,
    LogWriteFailed,
    TableSent,
    NodeRecovered,
    OldCopyRefused,
    NodeCutOffAtRest,
];

/// Runs seeds with the `flags` of the `sim` program. All must pass, and each mark needs one that reaches it.
fn try_seeds(
    flags: &str,
    seeds: impl IntoIterator<Item = u64>,
    marks: &[Mark],
) -> Result<MarkCounts, String> {
    let (mode, mut total, mut failures) = (Mode::of(flags), MarkCounts::default(), Vec::new());
    for seed in seeds {
        match mode.run(seed, Text::None) {
            Ok(report) => total.add(&report.marks),
            Err(failure) => failures.push(failure),
        }
    }
    // A run that fails reports no marks.
    if failures.is_empty() {
        for mark in marks.iter().filter(|mark| total.of(**mark) == 0) {
            let search = mode.command(&format!("--seeds 20000 --from 0 --find-mark {mark:?}"));
            failures.push(format!("no seed of this test reaches {mark:?}\nfind one with: {search}"));
        }
    }
    if failures.is_empty() { Ok(total) } else { Err(failures.join("\n")) }
}

/// Like [`try_seeds`], but panics.
pub(crate) fn run_seeds(flags: &str, seeds: impl IntoIterator<Item = u64>, marks: &[Mark]) -> MarkCounts {
    try_seeds(flags, seeds, marks).unwrap_or_else(|failures| panic!("{failures}"))
}

#[test]
fn runs_with_even_seeds_are_correct() {
    run_seeds("", (0..SEEDS).step_by(2), &DEFAULT_MARKS);
}

#[test]
fn runs_with_odd_seeds_are_correct() {
    run_seeds("", (1..SEEDS).step_by(2), &DEFAULT_MARKS);
}

/// Each run takes as long as about twenty others.
#[test]
fn runs_with_many_clients_are_correct() {
    run_seeds("--crowd", 0..24, &[BatchDelayed]);
}

#[test]
fn runs_with_combined_calls_are_correct() {
    run_seeds(
        "--batches",
        0..100,
        &[
            CallsCombined,
            BatchWriteResent,
            LeaderChanged,
            ShardBatchResent,
            ResentShardBatchDenied,
            FinalizedByPeer,
        ],
    );
    run_seeds("--batches --members --full-disks", 0..4, &[CallsCombined]);
}

#[test]
fn runs_with_archivers_are_correct() {
    run_seeds("--archive --expiry", 0..12, &[ArchiveGap, ArchiveReplayed]);
    run_seeds("--archive --placement", 0..3, &[ArchiveReplayed]);
}

#[test]
fn runs_with_waits_are_correct() {
    run_seeds("--waits", 0..12, &[WaiterWoken, WaitTimedOut, WaitOutlastedElection, AwaitedKeyExpired]);
    run_seeds("--waits --access --placement", 0..4, &[WaiterWoken, WaitDeniedLater]);
}

#[test]
fn runs_with_streams_are_correct() {
    run_seeds("--batches --streams", 0..40, &[ItemAnswered, ItemCut, StreamFellSilent, ShardBatchResent]);
    run_seeds("--expiry --access --streams", 0..3, &[ItemAnswered, CounterIncremented]);
}

#[test]
fn runs_with_expiring_keys_are_correct() {
    let marks = [
        ExpiredKeyCreated,
        ScanOmitsExpiredKey,
        CallsFollowClockStep,
        TtlRenewed,
        TtlRemoved,
        CounterIncremented,
        IncrementRefused,
        ShardBatchResent,
        LeaderChanged,
        TableSent,
        NodeRecovered,
    ];
    run_seeds("--expiry", 0..30, &marks);
    run_seeds("--expiry --full-disks", 0..6, &[ExpiredKeyCreated, DiskFull]);
}

#[test]
fn sessions_end_in_order_across_switches_of_access_control() {
    run_seeds("--expiry --access", 0..6, &[HeldWriteRefused, ForeignSessionRefused, ExpiredKeyCreated]);
}

#[test]
fn runs_with_heads_are_correct() {
    run_seeds("--heads --batches", 0..20, &[CallsCombined, TableSent]);
    run_seeds("--heads --expiry", 0..4, &[TtlRenewed, CounterIncremented]);
}

#[test]
fn runs_with_pressure_on_the_heap_are_correct() {
    run_seeds("--pressure", 0..20, &[LeaderChanged]);
    run_seeds("--pressure --storage", 0..4, &[]);
}

#[test]
fn runs_with_many_shards_are_correct() {
    run_seeds("--many-shards", 0..10, &[SharedFlushRound]);
}

#[test]
fn runs_of_the_keyspace_are_correct() {
    let marks =
        [WatchResumed, WatchCompacted, WatchFragmented, ReadCompacted, LeaseEnded, UnansweredChangeApplied];
    run_seeds("--keyspace", 0..300, &marks);
    run_seeds("--keyspace --full-disks", 0..30, &[DiskFull, LeaseEnded]);
}

#[test]
fn runs_with_access_control_are_correct() {
    run_seeds(
        "--access",
        0..20,
        &[ReadWitnessed, CallDenied, CallPermitted, AccessDisabled, RoleChangeMissed],
    );
}

#[test]
fn runs_with_changes_of_members_are_correct() {
    let marks = [JoinerPromoted, MemberRemoved, DeadMemberReplaced, RemovedNodeRestarted];
    run_seeds("--members --mistakes=false", 15..36, &marks);
    run_seeds("--members", 0..15, &[StrayRefused, MemberMoved, StartOnCopy]);
    run_seeds("--members --keyspace --full-disks", 0..6, &[JoinerPromoted, DiskFull, WatchResumed]);
}

#[test]
fn runs_with_placement_are_correct() {
    let marks = [
        ShardReturned,
        SevenHoldersToThree,
        ZoneChanged,
        ZoneLost,
        DeadHolderReturned,
        DestinationStalled,
        CrashAtArrival,
        CrashDuringCopy,
        CrashAtChangeOfVoters,
        CrashAtDeletion,
        ControllerLostInMove,
        LeaderLostInMove,
        CatalogsMissed,
        TwoWipesInARow,
        OlderCatalogRefused,
        HoleAtMark,
        StaleReadForwarded,
        BackupDuringMove,
        JoinerPromoted,
        MemberRemoved,
        CallPermitted,
    ];
    run_seeds("--placement", (0..12).chain([14, 41]), &marks);
    run_seeds("--placement --expiry", 0..2, &[ExpiredKeyCreated]);
}

#[test]
fn runs_with_lasting_faults_are_correct() {
    run_seeds("--lasting", 0..30, &[RunningHolderReplaced, StopAllowed, StopRefused]);
}

/// A stalled disk and a cut link take the quorum of a shard, whose move is then cancelled.
#[test]
fn a_shard_without_a_quorum_blames_no_destination() {
    run_seeds("--lasting", [1_799_153_854_445_983], &[]);
}

/// Healing begins between two rounds of the check, and makes the stopping member a voter.
#[test]
fn check_stop_follows_a_move_that_begins_meanwhile() {
    run_seeds("--lasting", [1_799_155_621_454_136], &[StopRefused]);
}

#[test]
fn runs_with_strays_are_correct() {
    run_seeds("--mistakes", 0..6, &[StrayRefused, StrayDisplacesNode]);
}

#[test]
fn runs_with_members_and_access_control_are_correct() {
    run_seeds("--members --access", 0..5, &[JoinerPromoted, CallDenied]);
}

#[test]
fn runs_with_tenants_are_correct() {
    let marks = [KeyspaceCreated, KeyspaceReplaced, KeyspaceDeleted, ClosingForced, RestoreAbandoned];
    run_seeds("--tenants", 0..8, &marks);
    run_seeds("--tenants --full-disks --access", 0..1, &[KeyspaceCreated, DiskFull, CallDenied]);
    run_seeds("--tenants --members", 0..3, &[KeyspaceCreated, JoinerPromoted]);
}

#[test]
fn runs_with_mirrors_are_correct() {
    let marks = [MirrorPromotedThrice, MirrorReturned, MirrorReloaded, MirrorUnfenced, MirrorForced];
    run_seeds("--mirrors", 0..30, &[&marks[..], &[MirrorSourceRestored, MirrorKeptLostPuts]].concat());
    run_seeds("--mirrors --full-disks", 0..4, &[MirrorPromoted, DiskFull]);
    run_seeds("--mirrors --members", 0..3, &[MirrorLoaded, JoinerPromoted]);
}

#[test]
fn storage_runs_are_correct_and_have_every_kind_of_job_and_transfer() {
    let least = [
        (Flush, 20),
        (PartialMerge, 20),
        (FullMerge, 20),
        (Collection, 20),
        (ValueFileWritten, 20),
        (RunFetched, 5),
        (ValueFileFetched, 5),
        (TransferInterrupted, 5),
        (PinnedReadBelowCompaction, 50),
    ];
    let total = run_seeds("--storage", 1..=40, &least.map(|(mark, _)| mark));
    for (mark, count) in least {
        assert!(total.of(mark) >= count, "{mark:?} is reached {} times, not {count}", total.of(mark));
    }
}

#[test]
fn regression_seeds_are_correct_and_reach_their_cases() {
    let failure = |(mark, flags, seed)| try_seeds(flags, [seed], &[mark]).err();
    let failures: Vec<String> = REGRESSIONS.into_iter().filter_map(failure).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn a_missed_mark_is_reported_with_the_command_that_searches_it() {
    let failure = try_seeds("--full-disks", [0], &[MirrorForced]).expect_err("the mode has no mirror");
    assert!(failure.ends_with("--find-mark MirrorForced --full-disks"), "{failure}");
}

#[test]
fn a_seed_determines_the_trace() {
    for seed in 2..14 {
        let options = Options {
            uses_keyspace: (6..9).contains(&seed),
            has_tenants: seed == 10,
            has_mirrors: seed == 11,
            has_expiry: seed == 12,
            has_placement: seed == 13,
            changes_policy: (9..11).contains(&seed),
            changes_members: seed == 2,
            has_mistakes: seed == 2,
            ..Options::default()
        };
        let hash =
            |()| run(seed, &options).map(|report| report.trace_hash).map_err(|error| error.to_string());
        let (first, second) = (hash(()), hash(()));
        assert!(first.is_ok(), "seed {seed}: {first:?}");
        assert_eq!(first, second, "seed {seed} ran differently the second time");
    }
}
