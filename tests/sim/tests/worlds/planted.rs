//! The simulator must detect every deliberate fault, starting from a recorded seed.
//!
//! A seed detects its fault only as long as the run is the same, and any change of the product may alter it.
//! The search therefore starts at the recorded seed and continues with the next ones. It prints the seed that
//! detected the fault.
use distribkv_base::planted::PlantedBug;
use sim::lasting;
use sim::run::{Options, run};

/// The number of seeds to try, starting with the recorded one.
const TRIES: u64 = 150;

/// The faults, each with the first seed to try.
const PLANTED: [(&str, u64); 35] = [
    ("HeaderDamageIgnored", 178),
    ("ReachIgnored", 428),
    ("SummariesOmitted", 8),
    ("FragmentsDropped", 126),
    ("EntriesNeverCopied", 126),
    ("ReplyFromDeposedLeader", 4),
    ("ResentWithoutAnswer", 8),
    ("RepeatsAdmitted", 89),
    ("ReadBeforeApplied", 38),
    ("ReadServedByAnyNode", 6),
    ("AcknowledgeBeforeWrite", 9),
    ("OwnCopyCountedEarly", 33),
    ("ReadBeforeFirstCommit", 10),
    ("CommitBeyondMatch", 67),
    ("SessionsLostOnRestart", 1),
    ("WipedVotesInForgottenTerm", 223),
    ("StartRecordedAfterWelcome", 1),
    ("DescentNotChecked", 1),
    ("SessionsMissingFromTable", 1),
    ("AppliedIndexApartFromState", 1),
    ("LogReleasedBeforeTable", 16),
    ("HardStateLostWithSegment", 16),
    ("OldCopyWins", 1),
    ("DirectoryNotSynced", 34),
    ("HeaderKept", 1),
    ("StaleBatchAccepted", 1),
    ("AnswerNotStored", 3),
    ("AppendNotIdempotent", 3),
    ("RecoveryActsOnUnsynced", 749),
    ("CutNotRecorded", 1),
    ("CompletedBeforeWrite", 105),
    ("BlockRewritten", 201),
    ("ClerkNotExecutedAfterLostSending", 3),
    ("ClerkResendWithNewSequence", 3),
    ("WakeUpMissed", 1),
];

/// The faults that the clients of the etcd keyspace detect. `leases` has a scenario for
/// `LeaseKeptByDeposedLeader`, which few seeds find.
const OF_KEYSPACE: [(&str, u64); 8] = [
    ("WatchEventLostAtLeaderChange", 1),
    ("WatchEventRepeatedAfterResume", 1),
    ("WatchRevisionSplit", 1),
    ("WatchProgressOvertakesEvents", 1),
    ("CompactedHistoryServed", 1),
    ("LeaseCheckedOnlyBeforeProposal", 1),
    ("LeaseRevokedEarlyAfterFailover", 3),
    ("LeaseNeverExpiresInSleep", 2),
];

/// The faults that the changes of the access policy detect.
const OF_ACCESS: [(&str, u64); 3] =
    [("PolicyNotConfirmed", 1), ("PolicyReadJoinedLate", 167), ("EnablingTakenForOff", 11)];

/// The faults that Clerks with combined calls detect.
const OF_BATCHES: [(&str, u64); 2] = [("BatchAppliedTwice", 3), ("ClerkSplitsLostBatch", 22)];

const OF_STREAMS: [(&str, u64); 1] = [("ClerkDeniesUnansweredItem", 0)];

/// The faults that clients with expiring keys detect.
const OF_EXPIRY: [(&str, u64); 2] = [("KeyExpiresEarly", 0), ("RenewedKeyFreed", 1)];

const OF_WAITS: [(&str, u64); PlantedBug::WAITS.len()] =
    [("ShortenedDeadlineMissed", 2), ("LostWakeUpNotRepeated", 6)];

/// The faults that archivers and restores detect. `log_holds` has scenarios for the other two.
const OF_ARCHIVE: [(&str, u64); PlantedBug::LOG_ARCHIVE.len() - 2] = [
    ("UncommittedEntryArchived", 0),
    ("StalePositionArchived", 0),
    ("BaseBeforeLog", 0),
    ("ReportedBeforeUpload", 0),
    ("GapCrossed", 0),
    ("OverlapAppliedTwice", 0),
    ("SessionsDroppedBeforeReplay", 0),
    ("ElapsedBeforeReplay", 0),
    ("DigestNotCompared", 0),
];

/// The faults that changes of members detect. `members` has scenarios for the others.
const OF_MEMBERS: [(&str, u64); 11] = [
    ("RemovedBeforeSettled", 2),
    ("EarlierSettlingAccepted", 203),
    ("StaleMemberList", 5),
    ("MembershipNotWritten", 1),
    ("RestampOmitted", 1),
    ("StampAcknowledgedEarly", 1),
    ("ChangeBeforeStampQuorum", 2),
    ("ReplicaIdUnchecked", 1),
    ("ForgetfulKeepsId", 54),
    ("LearnerCounted", 1),
    ("VoterDroppedAtOnce", 1),
];

/// The faults that stray nodes detect.
const OF_STRAYS: [(&str, u64); 3] =
    [("StrayCatalogAdopted", 1), ("StrayRefusalCounted", 2), ("StrayRecoveryRecorded", 32)];

/// The faults that created keyspaces detect. `tenants` has scenarios for the others.
const OF_TENANTS: [(&str, u64); 4] =
    [("DeletedFilesKept", 1), ("SelectionFallsBack", 1), ("HubShared", 1), ("RestoreRepeatsRevisions", 1)];

/// The faults of mirrors.
const OF_MIRRORS: [(&str, u64); PlantedBug::MIRROR.len()] = [
    ("MirrorRevisionSkipped", 4),
    ("MirrorRevisionAppliedTwice", 1),
    ("MirrorOldEpochAccepted", 1),
    ("MirrorExpiresLease", 1),
    ("MirrorLeaseWithoutKeysLost", 1),
    ("MirrorEndReadBeforeFence", 6),
    ("MirrorSourceOpenedBeforeUnseal", 1),
    ("MirrorServesLinearizableRead", 1),
    ("MirrorWatchFromBaseServed", 1),
    ("MirrorReloadKeepsDeletedKey", 1),
    ("MirrorForcedWithoutJump", 9),
];

/// The faults of placement.
const OF_PLACEMENT: [(&str, u64); PlantedBug::PLACEMENT.len()] = [
    ("UnlistedBeforeSettled", 0),
    ("ReportOfOtherRowAccepted", 7),
    ("ReturningFounderWhole", 0),
    ("RecordsBeforeMarkRecovered", 0),
    ("StartedBeforeMarkDurable", 0),
    ("OlderCatalogDeletesShard", 2),
    ("DestinationWithOldCatalog", 26),
    ("DeletedReplicaDeniesProposal", 78),
    ("OlderAnnouncementWins", 37),
    ("ZoneIgnored", 1),
    ("RestoreOmitsShard", 0),
    ("OutdatedCopyRestored", 0),
    ("RemotePartOmitted", 0),
];

/// The faults that lasting faults of members and links reveal.
const OF_VERDICTS: [(&str, u64); PlantedBug::VERDICTS.len()] =
    [("LiveHolderReplaced", 0), ("SlowHolderReplaced", 4), ("StopCountsAll", 17)];

/// The first seed that detects a fault, and the violation: a failed check, or an assertion of the product.
fn find(name: &str, first: u64, mut options: Options) -> Option<(u64, String)> {
    sim::plant(&mut options, name).expect("the fault is known");
    let found = |seed| match std::panic::catch_unwind(|| run(seed, &options)) {
        Ok(Ok(_)) => None,
        Ok(Err(failure)) => Some(failure.to_string()),
        Err(_) => Some("an assertion failed".to_owned()),
    };
    (first..first + TRIES).find_map(|seed| found(seed).map(|how| (seed, how)))
}

fn find_all(of: impl Iterator<Item = &'static (&'static str, u64)>, options: &Options) {
    for (name, first) in of {
        let found = find(name, *first, options.clone());
        let Some((seed, how)) = found else { panic!("{name} is not detected from seed {first} on") };
        println!("{name}: seed {seed}: {}", how.lines().next().unwrap_or_default());
        let clean = run(seed, options);
        assert!(clean.is_ok(), "seed {seed} fails even without {name}: {:?}", clean.err());
    }
}

#[test]
fn deliberate_faults_with_even_positions_are_detected() {
    find_all(PLANTED.iter().step_by(2), &Options::default());
}

#[test]
fn deliberate_faults_with_odd_positions_are_detected() {
    find_all(PLANTED.iter().skip(1).step_by(2), &Options::default());
}

#[test]
fn deliberate_faults_of_the_keyspace_are_detected() {
    find_all(OF_KEYSPACE.iter(), &Options { uses_keyspace: true, ..Options::default() });
}

#[test]
fn deliberate_faults_of_access_control_are_detected() {
    find_all(OF_ACCESS.iter(), &Options { changes_policy: true, ..Options::default() });
}

#[test]
fn deliberate_faults_of_combined_calls_are_detected() {
    find_all(OF_BATCHES.iter(), &Options { has_batches: true, ..Options::default() });
    find_all(OF_STREAMS.iter(), &Options { has_batches: true, has_streams: true, ..Options::default() });
}

#[test]
fn deliberate_faults_of_expiry_are_detected() {
    find_all(OF_EXPIRY.iter(), &Options { has_expiry: true, ..Options::default() });
}

#[test]
fn deliberate_faults_of_the_archive_are_detected() {
    find_all(OF_ARCHIVE.iter(), &Options { has_archive: true, has_expiry: true, ..Options::default() });
}

#[test]
fn lost_wake_ups_are_detected() {
    find_all(OF_WAITS.iter(), &Options { has_waits: true, ..Options::default() });
}

#[test]
fn a_session_that_is_reported_as_ended_too_early_is_detected() {
    let options = Options { has_expiry: true, changes_policy: true, ..Options::default() };
    find_all([("SessionEndedEarly", 0)].iter(), &options);
}

#[test]
fn a_wrong_head_is_detected() {
    find_all([("WrongHead", 0)].iter(), &Options { has_heads: true, ..Options::default() });
}

#[test]
fn deliberate_faults_with_tenants_are_detected() {
    find_all(OF_TENANTS.iter(), &Options { has_tenants: true, ..Options::default() });
}

#[test]
fn deliberate_faults_of_mirrors_are_detected() {
    find_all(OF_MIRRORS.iter(), &Options { has_mirrors: true, ..Options::default() });
}

#[test]
fn deliberate_faults_of_placement_are_detected() {
    find_all(OF_PLACEMENT.iter(), &Options { has_placement: true, ..Options::default() });
}

#[test]
fn deliberate_faults_of_verdicts_are_detected() {
    for (name, first) in OF_VERDICTS {
        let mut options = Options::default();
        sim::plant(&mut options, name).expect("the fault is known");
        let found = (first..first + TRIES).find_map(|seed| Some((seed, lasting::run(seed, &options).err()?)));
        let Some((seed, how)) = found else { panic!("{name} is not detected from seed {first} on") };
        println!("{name}: seed {seed}: {}", how.lines().next().unwrap_or_default());
        assert_eq!(lasting::run(seed, &Options::default()).err(), None, "seed {seed} without {name}");
    }
}

#[test]
fn deliberate_faults_with_strays_are_detected() {
    find_all(OF_STRAYS.iter(), &Options { changes_members: true, has_mistakes: true, ..Options::default() });
}

#[test]
fn deliberate_faults_in_changes_of_members_are_detected() {
    find_all(OF_MEMBERS.iter(), &Options { changes_members: true, ..Options::default() });
}
