//! Coverage marks: the named situations that a run has reached.
//!
//! A run that passes proves nothing about a situation that it did not reach, and any change of the product
//! may alter the run of a seed. So the tests name the marks that their seeds must reach.
//!
//! Invariant: a mark changes no run. Its condition draws no random number and reads no node's clock, which
//! takes simulated time. So it may use a status report that a check has taken, but must not take one itself.

use std::cell::RefCell;
use std::rc::Rc;

use clap::ValueEnum;
use distribkv_base::ids::NodeId;
use distribkv_shard::CoreStatus;

/// A situation that a test can require.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
#[value(rename_all = "verbatim")]
pub enum Mark {
    // Every mode.
    /// A group elects another node than in its previous term.
    LeaderChanged,
    /// A start truncates the torn tail of a log.
    TornTail,
    /// A start finds damage in a log.
    LogDamaged,
    /// An outage damages the logs of a majority.
    MajorityDamaged,
    /// A replica reports that its state is damaged.
    StateDamaged,
    /// A replica reports that its damage is repaired.
    DamageRepaired,
    /// A failed write of the log ends a node.
    LogWriteFailed,
    /// A node sends a part of a table to a peer.
    TableSent,
    /// A node with a new directory is admitted in the place of a lost one.
    NodeRecovered,
    /// A refusal ends a node that runs on an old copy of its directory.
    OldCopyRefused,
    /// A node of an idle cluster is cut off.
    NodeCutOffAtRest,
    /// The linearizability search gives up on a stream's key, and the check of appends decides.
    StreamCheckedWithoutSearch,

    // --full-disks
    /// A lane reports that its free space is below the watermark.
    DiskFull,
    /// A write is refused for lack of disk space.
    WriteRefusedForSpace,

    // --crowd
    /// A log batch has so many entries that the next one waits for more.
    BatchDelayed,

    // --batches
    /// Several single calls of a Clerk travel in one Batch.
    CallsCombined,
    /// A Batch has a write that was sent before.
    BatchWriteResent,
    /// A ShardBatch is answered that was sent before.
    ShardBatchResent,
    /// Such a call is denied instead.
    ResentShardBatchDenied,
    /// An item of a stream is answered.
    ItemAnswered,
    /// A stream ends with an unanswered item.
    ItemCut,
    /// An item times out, and nothing has arrived on its stream.
    StreamFellSilent,
    /// A wait for a key returns its change.
    WaiterWoken,
    /// It returns the unchanged key at the end of its time.
    WaitTimedOut,
    /// It is answered after a group has changed its leader.
    WaitOutlastedElection,
    /// It is denied, although no settled policy denied it at its start.
    WaitDeniedLater,
    /// An awaited key expires by a shortened time to live.
    AwaitedKeyExpired,
    /// A node learns from a peer that the cluster is finalized.
    FinalizedByPeer,
    /// A follower is the witness of its read of the system group.
    ReadWitnessed,

    // --archive
    /// The nodes have released entries that an archiver lacks.
    ArchiveGap,
    /// A restore replays entries on a base.
    ArchiveReplayed,

    // --expiry
    /// A write is the first call to find its key expired, and creates it again.
    ExpiredKeyCreated,
    /// A scan is the first call to find a key expired.
    ScanOmitsExpiredKey,
    /// Calls start at the tick after the leader has applied an entry at the time of a clock step.
    CallsFollowClockStep,
    TtlRenewed,
    TtlRemoved,
    /// An increment of the shared counter is answered.
    CounterIncremented,
    /// An Increment overflows, or finds no integer.
    IncrementRefused,

    // --many-shards
    /// A core flushes several groups in one round, because they share its memory or its log.
    SharedFlushRound,

    // --keyspace
    /// A watch continues on a new stream.
    WatchResumed,
    /// A watch is cancelled because its next revision is compacted.
    WatchCompacted,
    /// A watcher receives a revision in fragments.
    WatchFragmented,
    /// A read is refused because its revision is compacted.
    ReadCompacted,
    /// The end of a lease deletes its keys.
    LeaseEnded,
    /// A change without an answer takes effect.
    UnansweredChangeApplied,

    // --access
    /// A call is denied under a settled policy.
    CallDenied,
    /// With --expiry: a shard refuses a held write, after a node has reported the end of its session.
    HeldWriteRefused,
    /// With --expiry: another user is told that a session has ended.
    ForeignSessionRefused,
    /// A call is served under a settled policy because the user has the role.
    CallPermitted,
    /// Access control is turned off again.
    AccessDisabled,
    /// A call goes to a node that has missed the last change of the user's role.
    RoleChangeMissed,
    /// An operator reads a created keyspace on a node that has missed the grant of the role.
    NewOperatorMissed,
    /// Access control is to be enabled while a removed member still has its links.
    EnablingBesideRemovedNode,

    // --members
    /// A node that has joined is a voter.
    JoinerPromoted,
    MemberRemoved,
    /// The catalog lists the replacement of a destroyed member.
    DeadMemberReplaced,
    RemovedNodeRestarted,
    /// A founder that has never voted exits, because too many other founders are removed.
    FounderWithoutWitnesses,
    /// The only voter of a group asks a learner for a table.
    SoleVoterAsksLearner,
    /// A removed node welcomes an old copy, because it has missed the starts that expose it.
    RemovedNodeWelcomesOldCopy,
    /// A healing replica sends a message with the stamp of a changed configuration.
    HealingReplicaHasStamp,

    // --placement
    /// A move with a new holder ends.
    ShardMoved,
    /// A node is listed for a shard that it has held before.
    ShardReturned,
    /// The same, because all members are to hold it.
    AllAfterMoves,
    SevenHoldersToThree,
    /// A leaving holder is wanted again.
    MoveCancelled,
    /// No row lists a dead member.
    DeadHolderReplaced,
    /// Such a member is listed again.
    DeadHolderReturned,
    /// A member has made no progress, and gets no replica for some time.
    DestinationStalled,
    /// A holder is replaced although its member runs.
    RunningHolderReplaced,
    /// The answers of `check-stop`.
    StopAllowed,
    StopRefused,
    ZoneChanged,
    /// All members of a zone lose power during a move.
    ZoneLost,
    /// A holder crashes at a crash point of its disk, just after this step.
    CrashAtArrival,
    CrashDuringCopy,
    CrashAtChangeOfVoters,
    CrashAtDeletion,
    ControllerLostInMove,
    LeaderLostInMove,
    DestinationFilled,
    /// A running node skips several catalogs.
    CatalogsMissed,
    /// A second holder is wiped as soon as the first one is ready again.
    TwoWipesInARow,
    /// A node does not start with a catalog from before its mark.
    OlderCatalogRefused,
    /// An outage damages the batch that a mark names, or the next one.
    HoleAtMark,
    /// A replica acknowledges a configuration, and is deleted before that message leaves its node.
    StampOutlivedReplica,
    StaleReadForwarded,
    /// A backup succeeds that began during a move, on a node that lacked a shard.
    BackupDuringMove,

    // --mistakes
    /// A node refuses the hello of a stray.
    StrayRefused,
    /// A stray takes the address of a running node.
    StrayDisplacesNode,
    /// A node leaves the hello of a recovered stray unanswered.
    RecoveredStrayHeldBack,
    /// The same, and its first catalog has arrived after the check of the greeting.
    RecoveredStrayBehindCatalog,
    /// A member restarts at a new address.
    MemberMoved,
    /// A new member starts on a copy of another's directory.
    StartOnCopy,
    /// The catalog lists a joining node at an address that it does not have.
    JoinerAddressChanged,
    /// A member moves while a joining node waits for an answer.
    ContactMovedDuringJoin,

    // --tenants
    KeyspaceCreated,
    /// A restore replaces a group that has served.
    KeyspaceReplaced,
    KeyspaceDeleted,
    /// A deletion or a switch is forced.
    ClosingForced,
    /// A restore is given up after a part of its keys.
    RestoreAbandoned,
    /// A majority of the logs is damaged before a seal that precedes all records of a created group.
    DamageBeforeNewGroup,

    // --mirrors
    MirrorLoaded,
    /// A load follows a gap in the source's events.
    MirrorReloaded,
    /// A sealed mirror is promoted.
    MirrorPromoted,
    /// The same for the third time in a run.
    MirrorPromotedThrice,
    /// A former source is promoted after it has followed its successor without any load.
    MirrorReturned,
    MirrorUnfenced,
    MirrorForced,
    MirrorSourceRestored,
    /// A source has lost puts of its mirror, and no load follows.
    MirrorKeptLostPuts,
    /// The same for a mirror whose load was interrupted.
    LoadingMirrorKeptLostPuts,

    // --storage. The jobs are inferred from new files, so short-lived ones may be missed.
    Flush,
    PartialMerge,
    FullMerge,
    Collection,
    /// A flush or a full merge writes a value file.
    ValueFileWritten,
    RunFetched,
    /// A value file is always fetched together with other files.
    ValueFileFetched,
    TransferInterrupted,
    /// A pinned reader gets an answer from below the compacted revision.
    PinnedReadBelowCompaction,
    /// A page of a scan has fewer keys than its limit, although more follow.
    ScanPageEndedEarly,
}

/// How often a cluster has reached each mark. Cloning is cheap: it is a handle.
#[derive(Clone, Debug, Default)]
pub struct Marks(Rc<RefCell<MarkCounts>>);

/// A count for each mark.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MarkCounts(Vec<u64>);

impl Marks {
    /// Records that a situation is reached.
    pub fn set(&self, mark: Mark) {
        self.0.borrow_mut().0[mark as usize] += 1;
    }

    /// Records a situation if its condition holds.
    pub fn set_if(&self, mark: Mark, is_reached: bool) {
        if is_reached {
            self.set(mark);
        }
    }

    /// How often a mark was set.
    #[must_use]
    pub fn count(&self, mark: Mark) -> u64 {
        self.0.borrow().of(mark)
    }

    /// A copy of all counts.
    #[must_use]
    pub fn counts(&self) -> MarkCounts {
        self.0.borrow().clone()
    }

    /// Sets the marks that status reports show.
    pub(crate) fn observe(&self, reports: &[(NodeId, CoreStatus)]) {
        for (_, core) in reports {
            let flushes = core.replicas.iter().filter(|it| it.snapshot_bytes_written > 0).count();
            self.set_if(Mark::SharedFlushRound, flushes > 1);
            self.set_if(Mark::StateDamaged, core.replicas.iter().any(|it| it.is_state_damaged));
            self.set_if(Mark::DamageRepaired, core.replicas.iter().any(|it| it.damages.ended > 0));
            self.set_if(Mark::DiskFull, core.lanes.iter().any(|it| it.is_disk_full));
        }
    }
}

impl Default for MarkCounts {
    fn default() -> Self {
        Self(vec![0; Mark::value_variants().len()])
    }
}

impl MarkCounts {
    #[must_use]
    pub fn of(&self, mark: Mark) -> u64 {
        self.0[mark as usize]
    }

    /// The marks with a count above zero.
    pub fn reached(&self) -> impl Iterator<Item = Mark> {
        Mark::value_variants().iter().copied().filter(|mark| self.of(*mark) > 0)
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        for (sum, count) in self.0.iter_mut().zip(&other.0) {
            *sum += count;
        }
    }
}
