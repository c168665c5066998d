//! Bugs that tests plant on purpose, to prove that the checks find them.
//!
//! Each configuration has a [`Planted`], and the code asks it at the place of the bug:
//! `config.planted.is(PlantedBug::VoteNotDurable)`. In a build without debug assertions the answer is the
//! constant `false`, and the compiler removes the bug. This is not a cargo feature, because a workspace build
//! would enable it in the product.
//!
//! Only tests, the simulator and a hidden flag of debug builds plant a bug.

/// The planted bug of a node, a replica or a client, if there is one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Planted {
    #[cfg(debug_assertions)]
    bug: Option<PlantedBug>,
}

impl Planted {
    /// No bug.
    pub const NONE: Self = Self {
        #[cfg(debug_assertions)]
        bug: None,
    };

    /// This bug. Builds without debug assertions ignore it.
    #[must_use]
    pub const fn bug(bug: PlantedBug) -> Self {
        #[cfg(not(debug_assertions))]
        let _ = bug;
        Self {
            #[cfg(debug_assertions)]
            bug: Some(bug),
        }
    }

    /// The bug with this name. There is none in builds without debug assertions.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        let bug = PlantedBug::GROUPS.into_iter().flatten().find(|bug| format!("{bug:?}") == name);
        if cfg!(debug_assertions) { bug.copied().map(Self::bug) } else { None }
    }

    /// Whether this bug is planted.
    #[must_use]
    pub const fn is(self, bug: PlantedBug) -> bool {
        #[cfg(debug_assertions)]
        return matches!(self.bug, Some(planted) if planted as u32 == bug as u32);
        #[cfg(not(debug_assertions))]
        {
            let _ = bug;
            false
        }
    }
}

impl From<Option<PlantedBug>> for Planted {
    fn from(bug: Option<PlantedBug>) -> Self {
        bug.map_or(Self::NONE, Self::bug)
    }
}

macro_rules! planted_bugs {
    ($($(#[$group_doc:meta])* $group:ident { $($(#[$doc:meta])* $bug:ident,)* })*) => {
        /// A deliberate bug, named after its effect.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum PlantedBug {
            $($($(#[$doc])* $bug,)*)*
        }

        impl PlantedBug {
            $($(#[$group_doc])* pub const $group: &'static [Self] = &[$(Self::$bug,)*];)*
            /// All bugs, by module.
            pub const GROUPS: [&'static [Self]; 17] = [$(Self::$group,)*];
        }
    };
}

planted_bugs! {
    /// Bugs of Raft.
    RAFT {
        /// An entry of an older term is committed as soon as a quorum stores it (figure 8 of the Raft paper).
        CommitOlderTermByCounting,
        /// A vote is sent before it is durable, so a voter that restarts may vote twice in a term.
        VoteNotDurable,
        /// A follower acknowledges entries before they are durable.
        AcknowledgeBeforeWrite,
        /// A leader counts its own copy of an entry before it is durable (etcd#14370).
        OwnCopyCountedEarly,
        /// A new leader answers reads before an entry of its term is committed.
        ReadBeforeFirstCommit,
        /// A read round reuses the id of the previous round, so an old reply confirms it.
        ReadIdReused,
        /// An entry is overwritten and then written again. The completion of its first write is taken for
        /// that of the second.
        StaleCompletionTaken,
        /// A follower adopts the leader's commit index before its log is known to match.
        CommitBeyondMatch,
        /// Leadership is transferred to a follower that lacks entries.
        TransferWithoutCatchUp,
        /// A pre-vote is granted to a candidate with an outdated log.
        PreVoteIgnoresLog,
        /// A vote is granted to a candidate with an outdated log.
        VoteIgnoresLog,
        /// A voter with a working leader votes for another candidate.
        StickinessForgotten,
        /// A lease counts from the receipt of a heartbeat's acknowledgement, not from the send of the
        /// heartbeat.
        LeaseFromReceipt,
        /// A leader keeps its lease while it sleeps, although its clock stands still.
        ReadLeaseKeptThroughSleep,
        /// A leader that cannot reach a quorum keeps leading.
        QuorumNeverChecked,
        /// A replica that may have lost votes and entries votes and acknowledges entries as if it was whole.
        WipedVotesInForgottenTerm,
        /// A leader counts the acknowledgements of a recovering replica that must not be counted.
        RecoveringAckCounted,
        /// A candidate counts the vote of a recovering replica that must not be counted.
        RecoveringVoteCounted,
        /// A replica installs a table that is older than its commit index, and truncates its log.
        SnapshotOlderThanLogTruncates,
        /// A follower acknowledges a table when it is offered, not when it is durable.
        SnapshotAckBeforeDurable,
    }
    /// Bugs of Raft's changes of members.
    MEMBERS {
        /// A vote is granted to a candidate with an older configuration.
        VoteIgnoresStamp,
        /// A vote is compared with the durable configuration, although a newer one is being written.
        PendingStampIgnored,
        /// A new leader does not mark the configuration with its term.
        RestampOmitted,
        /// A configuration counts as settled although the quorum has its version from an earlier term.
        OlderTermStampSettles,
        /// A replica reports a stamp before it is durable.
        StampAcknowledgedEarly,
        /// The next configuration is issued before a quorum stores the current one.
        ChangeBeforeStampQuorum,
        /// The next configuration is issued before a quorum of the current one stores the commit index.
        ChangeBeforeCommitQuorum,
        /// The voters change although no quorum of the new ones is ready.
        ChangeWithoutReadyQuorum,
        /// A new replica passes for the one that its node has lost.
        ReplicaIdUnchecked,
        /// A forgetful replica recovers under its old id, although the voters may have changed.
        ForgetfulKeepsId,
        /// A damaged replica that knows two voters votes for any log, although it may have missed a third.
        TwoVoterShortcutKept,
        /// A learner counts for quorums.
        LearnerCounted,
        /// The reply of a voter that was removed extends the leader's lease.
        RemovedVoterExtendsLease,
        /// A replica that has missed its promotion refuses its vote.
        LearnerRefusesVotes,
        /// A learner is promoted although it no longer answers.
        DeadLearnerPromoted,
        /// A voter leaves the configuration without being a learner first.
        VoterDroppedAtOnce,
        /// A leader follows a target that is older than its configuration.
        OutdatedTargetObeyed,
        /// Leadership is transferred to a follower that lacks the configuration.
        TransferBeforeStamp,
        /// A new replica serves no copies to those that know only its predecessor.
        CopyingChecksIds,
        /// The copy of a replica that does not vote replaces entries.
        LearnerCopyReplaces,
    }
    /// Bugs of the log.
    LOG {
        /// A torn tail is treated as damage: a node does not start after a power failure.
        TornTailMisread,
        /// Damage is truncated like a torn tail: acknowledged entries are lost.
        DamageCut,
        /// Recovery acts on data that it has not made durable: it does not sync, and does not carry over the
        /// last batch.
        RecoveryActsOnUnsynced,
        /// Recovery does not record the ends of segments: a delayed write restores truncated data.
        CutNotRecorded,
        /// A segment is released although it holds the last copy of a shard's hard state.
        HardStateLostWithSegment,
        /// Appends complete before their batch is written.
        CompletedBeforeWrite,
        /// A batch starts on the last block of the previous one if that had several.
        BlockRewritten,
        /// Recovery does not verify the chain of checksums.
        ChainIgnored,
        /// An idle lane writes no seal and no reach mark: damage to the last batch is not detected.
        NeverSealed,
        /// A failed batch write is ignored, and the lane continues.
        FailureNotLatched,
        /// A recycled segment keeps the header of its previous use.
        HeaderKept,
        /// A recycled segment keeps its salt, and recovery checks neither the segment nor the sequence of a
        /// batch: data of the previous use after the last batch is taken for the next batch.
        StaleBatchAccepted,
        /// A manifest change is written to one copy only.
        OneCopyWritten,
        /// Manifest changes are written to the two copies in turns. A start reads the older one and removes
        /// files that it does not name.
        OldCopyWins,
        /// The directory is not synced after the copies of a manifest are renamed.
        DirectoryNotSynced,
        /// A segment with a damaged header and without batches is taken for an unused one.
        HeaderDamageIgnored,
        /// Recovery ignores the reach mark: damage to the last batch and its seal looks like a torn tail.
        ReachIgnored,
        /// No summaries are written: a damaged batch costs the idle shards of its lane their votes.
        SummariesOmitted,
        /// Intact entries after a hole are dropped.
        FragmentsDropped,
        /// After a hole, a replica continues with the configuration that it had before the hole.
        OlderConfigurationAfterDamage,
    }
    /// Bugs of the state machine.
    KV {
        /// A restarted replica rebuilds the keys from its log but not the sessions: see
        /// `kv::KvState::restarted`.
        SessionsLostOnRestart,
        /// The outcome of a request with an identity is not stored, so a resend is applied again.
        AnswerNotStored,
        /// A resent Append gets its answer and is applied again.
        AppendNotIdempotent,
        /// A refusal that depended on the state is not stored, so a late resend may be applied.
        RefusalNotStored,
        /// A resend returns the shard's current revision instead of the original one.
        ResendRevisionFresh,
        /// A sequence is applied again after its answer was acknowledged and dropped.
        ForgottenReapplied,
        /// A different request with a reused sequence gets the answer of the first one.
        HashIgnored,
        /// A different request with a reused sequence is applied.
        SequenceReusedApplied,
        /// A request that acknowledges less than an earlier one lowers `acknowledged`.
        AcknowledgedShrinks,
        /// A request is applied even if its sequence is too far above `acknowledged`.
        WindowIgnored,
        /// A session expires by its leader's clock, even if an entry used it in the meantime.
        ExpiryByClock,
        /// A Put ignores `if_mod_revision`.
        ComparisonIgnored,
        /// The revision increases for a write that changed nothing.
        RevisionAlwaysSteps,
        /// A Txn that is refused halfway keeps its earlier writes.
        TxnNotAtomic,
        /// Deleting a key does not remove its hash from the digest.
        DigestKeepsDeleted,
        /// A frozen state has no sessions, and neither has its table.
        SessionsMissingFromTable,
        /// A table records an applied index that is one too high.
        AppliedIndexApartFromState,
        /// A delete leaves no tombstone although a lower layer contains the key.
        TombstoneDroppedEarly,
    }
    /// Bugs of the etcd keyspace.
    MVCC {
        /// Reads and watches below the compacted revision are served from the history that is left.
        CompactedHistoryServed,
        /// The keys of a lease are checked before a command is proposed, but not when it is applied.
        LeaseCheckedOnlyBeforeProposal,
    }
    /// Bugs of the replica drivers, and of the distribution of the access policy.
    SHARD {
        /// A leader that steps down answers its pending changes as if they had been applied.
        ReplyFromDeposedLeader,
        /// A change without a request id is resent after a missing answer.
        ResentWithoutAnswer,
        /// The writes of a Batch lose their request ids, so a resent Batch is applied twice.
        BatchAppliedTwice,
        /// A forwarded change is proposed in a later term than the one it names.
        ProposedInLaterTerm,
        /// A call whose first attempt was lost ends in "not executed".
        NotExecutedAfterLostSending,
        /// A duplicate call is treated as a new one.
        RepeatsAdmitted,
        /// A read is answered before its read index is applied.
        ReadBeforeApplied,
        /// A linearizable read is served as a stale one, by the node that received it, from its applied
        /// state.
        ReadServedByAnyNode,
        /// A node with an unknown data directory votes at once.
        WipedNodeVotes,
        /// A peer is welcomed before its start is durably recorded.
        StartRecordedAfterWelcome,
        /// A start is accepted although it does not descend from the recorded one: an old copy votes.
        DescentNotChecked,
        /// The leader's digest is considered correct, even against a majority.
        DigestOfLeaderCounts,
        /// The log is truncated when a table is started, not when it is durable and in the manifest.
        LogReleasedBeforeTable,
        /// Replicas without a leader do not copy entries from each other.
        EntriesNeverCopied,
        /// A new leader of the etcd keyspace does not restart the time of its leases.
        LeaseRevokedEarlyAfterFailover,
        /// A leader answers a KeepAlive without confirming that it still leads.
        LeaseKeptByDeposedLeader,
        /// A sleeping group is not woken when a node becomes silent.
        WakeUpMissed,
        /// The times of leases start again whenever their group wakes.
        LeaseNeverExpiresInSleep,
        /// Writes and linearizable reads are checked against the access policy that the node polled last.
        PolicyNotConfirmed,
        /// A request uses a read of the access policy that began before it arrived.
        PolicyReadJoinedLate,
        /// A node checks no requests between the two steps of `auth enable`.
        EnablingTakenForOff,
        /// After a switch of access control, a node reports a session as ended while its shard still has it.
        SessionEndedEarly,
    }
    /// Bugs of the catalog of members, and of the drivers that follow it.
    CATALOG {
        /// A member counts as removed before every group has settled without its vote.
        RemovedBeforeSettled,
        /// A group counts as settled although it has met only an earlier target.
        EarlierSettlingAccepted,
        /// A linearizable list of the members is served from the node's own copy.
        StaleMemberList,
        /// The replica id and the configuration are not written to the log.
        MembershipNotWritten,
        /// A node adopts the catalog of another cluster that was founded with the same settings.
        StrayCatalogAdopted,
        /// The refusals of nodes of other clusters end a node that may vote.
        StrayRefusalCounted,
        /// The recovered directory of such a node replaces the recorded one of a peer.
        StrayRecoveryRecorded,
        /// A node stores the instance that it proposes, before that is committed.
        InstanceStoredBeforeCommit,
        /// A leader that has not stored the instance overwrites the committed one.
        InstanceDrawnAgain,
        /// A restored cluster finds the instance of its backup.
        InstanceKeptByRestore,
        /// A node learns the instance from any hello.
        InstanceTakenFromStray,
        /// A node answers etcd's clients before it knows the instance.
        HeaderBeforeInstance,
        /// The instance of an upgraded cluster is public, which begins a new timeline in its archive.
        UpgradeChangesTimeline,
    }
    /// Bugs of created keyspaces.
    TENANTS {
        /// A founder of a keyspace starts as a whole replica in any data directory.
        WipedNodeFoundsAgain,
        /// The replicas of keyspaces in a lost or damaged lane start as if they had lost nothing.
        LostLaneFoundsAgain,
        /// A node adopts an older catalog, and deletes the keyspaces that it lacks.
        OutdatedCatalogDeletes,
        /// The files of a deleted keyspace stay in the manifest.
        DeletedFilesKept,
        /// An unknown name selects the keyspace `etcd`.
        SelectionFallsBack,
        /// All keyspaces of a core use the watches of `etcd`.
        HubShared,
        /// Tokens are checked against the users of any keyspace.
        ForeignTokenAccepted,
        /// The snapshot of a keyspace has the users of `etcd`.
        SnapshotHasForeignUsers,
        /// A restored group takes the name of a keyspace whose old group still serves.
        SwitchedBeforeClosing,
        /// A restored keyspace continues above the file, but not above its previous group.
        RestoreRepeatsRevisions,
    }
    /// Bugs of mirrors.
    MIRROR {
        /// A mirror takes revisions that do not follow its own.
        MirrorRevisionSkipped,
        /// A mirror does not skip the revisions that it has.
        MirrorRevisionAppliedTwice,
        /// A mirror accepts the commands of an earlier epoch.
        MirrorOldEpochAccepted,
        /// The leases of a mirror run, and it accepts their revokes.
        MirrorExpiresLease,
        /// A fence copies no leases, so the mirror lacks new ones without keys.
        MirrorLeaseWithoutKeysLost,
        /// The final revision is read before the source is fenced.
        MirrorEndReadBeforeFence,
        /// The source is opened before the seal is removed.
        MirrorSourceOpenedBeforeUnseal,
        /// A mirror answers linearizable reads.
        MirrorServesLinearizableRead,
        /// A watch from the base is served, although its events are missing.
        MirrorWatchFromBaseServed,
        /// A later load keeps the keys that the source has deleted.
        MirrorReloadKeepsDeletedKey,
        /// A forced promotion continues the source's revisions.
        MirrorForcedWithoutJump,
    }
    /// Bugs of keys that expire.
    EXPIRY {
        /// A deadline has no margin for the time before the write that the clock has not counted yet.
        KeyExpiresEarly,
        /// A listed key is freed although it was written again.
        RenewedKeyFreed,
    }
    /// Bugs of the waits for keys.
    WAITS {
        /// A leader does not notice that an awaited key gets a shorter time to live.
        ShortenedDeadlineMissed,
        /// A leader does not report the listed waits that it lacks, so a lost parcel loses a wake-up.
        LostWakeUpNotRepeated,
    }
    /// Bugs of the archive of the native keys.
    LOG_ARCHIVE {
        /// A holder serves entries that it has not applied.
        UncommittedEntryArchived,
        /// Any holder answers the request for a position, from its own state.
        StalePositionArchived,
        /// A base may be any table with the current revision, so it may end before the archived entries.
        BaseBeforeLog,
        /// The archiver reports the entries that it has received, before it has stored them.
        ReportedBeforeUpload,
        /// A replica that does not lead releases held entries.
        FollowerIgnoresHold,
        /// A lane keeps any number of segments for an archiver.
        HoldUnbounded,
        /// The archiver continues after released entries as if none were missing.
        GapCrossed,
        /// A replay applies the entries that its base already has.
        OverlapAppliedTwice,
        /// A restore drops the sessions of the base before the replay.
        SessionsDroppedBeforeReplay,
        /// A restore subtracts the elapsed time before the replay.
        ElapsedBeforeReplay,
        /// A restore does not compare its result with the mark.
        DigestNotCompared,
    }
    /// Bugs of placement.
    PLACEMENT {
        /// A leaving holder is unlisted before its shard has settled without it.
        UnlistedBeforeSettled,
        /// A report about an earlier revision of a row ends a move.
        ReportOfOtherRowAccepted,
        /// A shard that returns to a founder starts whole.
        ReturningFounderWhole,
        /// Recovery keeps the records that a shard wrote before its mark.
        RecordsBeforeMarkRecovered,
        /// An arriving replica starts before its mark is durable.
        StartedBeforeMarkDurable,
        /// A catalog that is older than a mark deletes the replica.
        OlderCatalogDeletesShard,
        /// A move goes to a member that has not adopted the current row.
        DestinationWithOldCatalog,
        /// A deleted replica answers "not proposed" to the calls that it has proposed.
        DeletedReplicaDeniesProposal,
        /// The announcement of an earlier term replaces the known leader.
        OlderAnnouncementWins,
        /// The planner ignores the zones.
        ZoneIgnored,
        /// A backup omits a shard that its node does not hold.
        RemotePartOmitted,
        /// A restore from directories accepts that a shard is in none.
        RestoreOmitsShard,
        /// A restore from directories takes the remains of a replaced holder.
        OutdatedCopyRestored,
    }
    /// Bugs of the verdicts on members that half work.
    VERDICTS {
        /// A holder that only one member does not hear is replaced.
        LiveHolderReplaced,
        /// A holder is replaced although its slow disk stores further entries.
        SlowHolderReplaced,
        /// `check-stop` counts the voters that do not work.
        StopCountsAll,
    }
    /// Bugs of the storage engine.
    STORAGE {
        /// A merge that is not full drops tombstones, although a lower run has their keys.
        NeededTombstoneDropped,
        /// A merge of runs drops the history up to a compaction that no run contains yet.
        UnflushedCompactionUsed,
        /// The marks of a full merge also count for value files that are newer than its runs.
        MarksAppliedToNewerFile,
        /// The values that only the event window refers to are not marked.
        WindowValueCollected,
        /// A pinned reader stays on the newest layers after a flush has dropped its history.
        PinnedHistoryDropped,
        /// The files of a snapshot are not kept while a peer fetches them.
        ServedFileNotPinned,
        /// The manifest names a file before it is durable.
        FileNamedBeforeDurable,
        /// A merged run is placed above the runs that were written meanwhile.
        RunsInWrongOrder,
        /// A cached value is found by its id alone, also after a peer's snapshot has replaced all ids.
        CachedValueKeptAfterInstall,
        /// A fetch takes an own value file for the one at the same place in the peer's snapshot.
        FilesOfTwoNodesMixed,
        /// A head has the mod revision of its row in place of the create revision.
        WrongHead,
    }
    /// Bugs of the watches.
    WATCH {
        /// The feed drops the first revision that it reads in a new term.
        WatchEventLostAtLeaderChange,
        /// A watcher starts one revision before the requested one.
        WatchEventRepeatedAfterResume,
        /// A large revision is sent in several responses, although the watcher allows no fragments.
        WatchRevisionSplit,
        /// A progress request is answered while a watcher still has events to send.
        WatchProgressOvertakesEvents,
    }
    /// Bugs of the Clerk.
    CLIENT {
        /// Ignores lost attempts, so a later refusal is reported as "not executed".
        ClerkNotExecutedAfterLostSending,
        /// Retries a write under a new sequence after an attempt was lost.
        ClerkResendWithNewSequence,
        /// Acknowledges every assigned sequence, whether it is answered or not.
        ClerkAcknowledgedTooFar,
        /// Sends calls to a discovered address before the connection has reported its cluster.
        ClerkChecksAfterSending,
        /// Splits a refused batch, although an earlier attempt of it was lost.
        ClerkSplitsLostBatch,
        /// Takes the unanswered items of an ended stream as not executed.
        ClerkDeniesUnansweredItem,
    }
}
