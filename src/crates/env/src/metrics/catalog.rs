//! The name, kind, labels and help text of every metric. `tuning/metrics.md` lists the same ones.

use Kind::{Counter, Gauge, Max, Min};

/// The type of a metric, and how the values of several cores or replicas are combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A counter; values are added.
    Counter,
    /// A gauge; values are added.
    Gauge,
    /// A gauge; the largest value counts.
    Max,
    /// A gauge; the smallest value counts.
    Min,
    /// A histogram of durations, whose upper bounds are powers of two in microseconds.
    Histogram {
        /// The exponent of the lowest bound.
        first: usize,
        /// The exponent of the highest finite bound.
        last: usize,
    },
}

/// 32 µs to 17 s, which is beyond the default deadline.
const CALLS: Kind = Kind::Histogram { first: 5, last: 24 };
/// 32 µs to 2 s, the last finite bound of a stage.
const STAGES: Kind = Kind::Histogram { first: 5, last: crate::stages::BUCKETS - 2 };
/// 4 ms to 4.5 min.
const TABLES: Kind = Kind::Histogram { first: 12, last: 28 };
/// Plain numbers: 1 s to 97 days.
const TTLS: Kind = Kind::Histogram { first: 0, last: 23 };

macro_rules! catalog {
    ($(#[doc = $help:literal] $metric:ident: $kind:ident $name:ident($($label:ident),*);)*) => {
        /// A metric. Its documentation is its help text.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Metric {
            $(#[doc = $help] $metric,)*
        }

        impl Metric {
            /// All metrics, in the order of their numbers.
            pub const ALL: &[Self] = &[$(Self::$metric),*];

            /// The name in Prometheus.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(Self::$metric => stringify!($name),)* }
            }

            /// The kind.
            #[must_use]
            pub fn kind(self) -> Kind {
                match self { $(Self::$metric => $kind,)* }
            }

            /// The names of the labels.
            #[must_use]
            pub fn labels(self) -> &'static [&'static str] {
                match self { $(Self::$metric => &[$(stringify!($label)),*],)* }
            }

            /// The help text.
            #[must_use]
            pub fn help(self) -> &'static str {
                match self { $(Self::$metric => $help.trim_start(),)* }
            }
        }
    };
}

impl Metric {
    /// Whether the values are times: they are recorded in microseconds, and exported in seconds.
    #[must_use]
    pub fn is_time(self) -> bool {
        self.name().contains("_seconds")
    }

    /// Combines the values of two cores or replicas.
    pub(super) fn combine(self, one: u64, other: u64) -> u64 {
        match self.kind() {
            Counter | Gauge | Kind::Histogram { .. } => one.saturating_add(other),
            Max => one.max(other),
            Min => one.min(other),
        }
    }
}

catalog! {
    // Calls
    /// Calls that have begun.
    CallsStarted: Counter grpc_server_started_total(grpc_method, grpc_service, grpc_type);
    /// Calls that have ended, by status code.
    CallsHandled: Counter grpc_server_handled_total(grpc_code, grpc_method, grpc_service, grpc_type);
    /// Time from reading a call to writing its status.
    CallSeconds: CALLS grpc_server_handling_seconds(grpc_method, grpc_service, grpc_type);
    /// Streams that are not a call of a known method.
    CallsRejected: Counter distribkv_grpc_rejected_streams_total();
    /// Answered operations of Pipeline streams and of Batch calls.
    Operations: Counter distribkv_pipeline_operations_total(grpc_code, operation);
    /// Time from reading an operation to encoding its answer.
    OperationSeconds: CALLS distribkv_pipeline_operation_duration_seconds(operation);
    /// Answered items of Exchange streams. Each also counts as a call of ShardBatch.
    ExchangeItems: Counter distribkv_exchange_items_total(outcome);
    /// Time in each stage of `kvctl stages`.
    StageSeconds: Counter distribkv_stage_seconds_total(stage);

    // Connections
    /// Open connections of clients.
    Connections: Gauge distribkv_network_client_connections(protocol);
    /// The limits on connections of all cores together.
    ConnectionsLimit: Gauge distribkv_network_client_connections_limit(protocol);
    /// Connections and calls that were refused at a limit.
    Refusals: Counter distribkv_network_client_refusals_total();
    /// Times that a connection reached its limit of concurrent calls.
    FullConnections: Counter distribkv_network_client_call_limit_reached_total();
    /// Connections of clients that have moved to the core of their keyspace or shard.
    MovedConnections: Gauge distribkv_network_client_connections_moved();
    /// Times that such a connection left that core, because it was busy.
    ReturnedConnections: Counter distribkv_network_client_connections_returned_total();
    /// Incoming links that moved to the core that matches their sender's.
    MovedLinks: Counter distribkv_network_peer_links_moved_total();
    /// Bytes written to gRPC connections.
    SentBytes: Counter distribkv_network_client_grpc_sent_bytes_total();
    /// 1 if every core has a link to this node.
    PeerUp: Min distribkv_network_peer_up(peer);
    /// Links to this node that were lost.
    PeerDisconnects: Counter distribkv_network_peer_disconnects_total(peer);
    /// When a certificate in use expires. Absent without TLS.
    CertificateExpiry: Min distribkv_tls_certificate_expiry_timestamp_seconds(certificate);

    // Raft
    /// Raft groups with a replica on this node.
    Groups: Gauge distribkv_server_groups(group);
    /// Raft groups that this node leads.
    GroupsLed: Gauge distribkv_server_groups_led(group);
    /// Raft groups without a leader that this node reaches.
    GroupsLeaderless: Gauge distribkv_server_groups_without_leader(group);
    /// 1 if all these groups have such a leader.
    HasLeader: Min distribkv_server_has_leader(group);
    /// Terms in which a replica learned of a leader.
    LeaderChanges: Counter distribkv_server_leader_changes_seen_total(group);
    /// Terms in which a replica of this node was a candidate.
    Elections: Counter distribkv_server_elections_total(group);
    /// Entries committed since the start.
    ProposalsCommitted: Counter distribkv_server_proposals_committed_total(group);
    /// Entries applied, or installed with a table, since the start.
    ProposalsApplied: Counter distribkv_server_proposals_applied_total(group);
    /// Proposals that were refused, replaced or abandoned.
    ProposalsFailed: Counter distribkv_server_proposals_failed_total(group);
    /// Uncommitted entries of the groups that this node leads.
    ProposalsPending: Gauge distribkv_server_proposals_pending(group);
    /// The most committed entries that a replica has yet to apply.
    ApplyLag: Max distribkv_server_apply_lag_entries(group);
    /// Replicas that clients depend on and that are too far behind to serve them.
    ReplicasLagging: Gauge distribkv_replicas_lagging(group);
    /// The most committed entries that a follower of this node lacks.
    FollowerLag: Max distribkv_server_follower_lag_entries(peer);
    /// Time from proposal to commit, sampled.
    CommitSeconds: STAGES distribkv_server_commit_duration_seconds();

    // Log and disk
    /// Time of one durable write of the log.
    FsyncSeconds: STAGES distribkv_disk_wal_fsync_duration_seconds();
    /// Bytes written to the log.
    LogWrittenBytes: Counter distribkv_disk_wal_write_bytes_total();
    /// Age of the oldest write that is not durable yet.
    LogPendingSeconds: Max distribkv_disk_wal_oldest_pending_seconds();
    /// Size of the segment files.
    LogBytes: Gauge distribkv_disk_wal_size_bytes();
    /// Segment files, including the spare ones.
    LogSegments: Gauge distribkv_disk_wal_segments();
    /// Size of the file system of the data directory.
    DiskBytes: Max distribkv_disk_size_bytes();
    /// Free space on that file system.
    DiskFreeBytes: Min distribkv_disk_free_bytes();
    /// Free space below which writes that grow the data are refused.
    DiskWatermarkBytes: Max distribkv_disk_watermark_bytes();
    /// 1 while they are refused.
    DiskFull: Max distribkv_disk_full();

    // Data
    /// Live keys.
    Keys: Gauge distribkv_store_keys(group);
    /// Size of the keys and values that tables have to keep.
    LiveBytes: Gauge distribkv_store_size_bytes(group);
    /// Live sessions of the native API.
    Sessions: Gauge distribkv_sessions(group);
    /// The most sessions in one shard.
    ShardSessions: Max distribkv_shard_sessions_max(group);
    /// The size of the answers that sessions store for resends.
    SessionAnswerBytes: Gauge distribkv_session_answers_size_bytes(group);
    /// Stored native keys with a time to live.
    ExpiringKeys: Gauge distribkv_shard_expiring_keys(group);
    /// Calls of `KV.Wait`, at any node, that the leaders on this one keep.
    KeyWaiters: Gauge distribkv_key_waiters(group);
    /// Expired native keys that were freed.
    ExpiredKeys: Counter distribkv_shard_expired_keys_total(group);
    /// Size of the table files in use.
    TableBytes: Gauge distribkv_table_size_bytes(group);
    /// Time to merge and write a table.
    TableWriteSeconds: TABLES distribkv_table_write_duration_seconds();
    /// Size of the tables that were written.
    TableWrittenBytes: Counter distribkv_table_write_bytes_total();
    /// Tables that could not be written.
    TableWriteFailures: Counter distribkv_table_write_failures_total();
    /// Sorted runs of keys.
    Runs: Gauge distribkv_table_runs(group);
    /// Files of large values.
    ValueFiles: Gauge distribkv_table_value_files(group);
    /// Keys and values in files that are replaced, deleted or compacted, before compression.
    DeadBytes: Gauge distribkv_table_dead_bytes(group);
    /// Removed files that still take space, because readers need their compacted history.
    PinnedBytes: Gauge distribkv_table_pinned_bytes(group);
    /// Work that writes owe to the running flushes, merges and collections.
    MergeDebtBytes: Gauge distribkv_merge_debt_bytes();
    /// Time in which applying waited for flushes, merges and collections.
    MergeWaitSeconds: Counter distribkv_merge_wait_seconds_total();
    /// Writes that waited because a follower could not keep up.
    WritesThrottled: Counter distribkv_server_writes_throttled_total(group);
    /// The revision of the etcd keyspace.
    Revision: Max distribkv_mvcc_current_revision();
    /// The oldest revision that can be read.
    CompactedRevision: Max distribkv_mvcc_compact_revision();
    /// Leases of the etcd keyspace.
    Leases: Gauge distribkv_mvcc_leases();
    /// Watchers on this node.
    Watchers: Gauge distribkv_mvcc_watchers();
    /// Watch streams on this node.
    WatchStreams: Gauge distribkv_mvcc_watch_streams();
    /// Watchers that have not caught up with the newest revision.
    SlowWatchers: Gauge distribkv_mvcc_slow_watchers();
    /// Events that were sent to watchers.
    WatchEvents: Counter distribkv_mvcc_events_total();
    /// Memory of the events that are kept for watchers.
    WatchBytes: Gauge distribkv_mvcc_watch_buffer_bytes();

    // Repairs
    /// Damaged replicas and segments that were found.
    DamagesFound: Counter distribkv_damages_found_total();
    /// Those that were repaired or are no longer needed.
    DamagesRepaired: Counter distribkv_damages_repaired_total();
    /// Replicas whose state is being replaced by a peer's.
    ReplicasDamaged: Gauge distribkv_replicas_damaged(group);
    /// Replicas whose log may lack entries that they acknowledged.
    ReplicasRecovering: Gauge distribkv_replicas_recovering(group);
    /// Replicas without a vote.
    ReplicasLearning: Gauge distribkv_replicas_learning(group);
    /// Replicas without a vote that have not caught up since the start.
    ReplicasFilling: Gauge distribkv_replicas_filling(group);
    /// Replicas of idle groups, which exchange no heartbeats.
    ReplicasAsleep: Gauge distribkv_replicas_asleep(group);
    /// The received bytes of the tables that are being fetched.
    FetchedBytes: Gauge distribkv_table_fetch_progress_bytes(group);
    /// Members of the cluster: voter, learner, unstarted, joining, promoting or leaving.
    Members: Max distribkv_cluster_members(state);
    /// Tables that were fetched from a peer and installed.
    TableFetches: Counter distribkv_table_fetches_total();
    /// Fetches that failed.
    TableFetchFailures: Counter distribkv_table_fetch_failures_total();

    // Memory
    /// Memory of the changes that no table holds yet.
    MemtableBytes: Gauge distribkv_memtable_size_bytes(group);
    /// Memory of the cached blocks and values.
    CacheBytes: Gauge distribkv_block_cache_size_bytes();
    /// The limits of all block caches together.
    CacheLimitBytes: Gauge distribkv_block_cache_limit_bytes();
    /// Lookups that found their block in the cache.
    CacheHits: Counter distribkv_block_cache_hits_total();
    /// Blocks that were read from the disk for lookups.
    CacheMisses: Counter distribkv_block_cache_misses_total();
    /// Memory of the heads: the rows of native shards without their values.
    HeadBytes: Gauge distribkv_heads_size_bytes();
    /// Blocks whose heads the node has room for, but has not read yet.
    HeadsPending: Gauge distribkv_heads_pending_blocks();
    /// Memory of the cached values.
    ValueCacheBytes: Gauge distribkv_value_cache_size_bytes();
    /// Lookups that found their value in the cache.
    ValueCacheHits: Counter distribkv_value_cache_hits_total();
    /// Values that were read from the disk for lookups.
    ValueCacheMisses: Counter distribkv_value_cache_misses_total();
    /// Memory of requests and answers in progress.
    InFlightBytes: Gauge distribkv_grpc_in_flight_bytes();
    /// Memory of large answers, and of long-lived calls and watchers.
    ClientMemory: Gauge distribkv_client_memory_bytes(pool);
    /// The limits of that memory.
    ClientMemoryLimit: Gauge distribkv_client_memory_limit_bytes(pool);

    // Process
    /// Always 1.
    Info: Max distribkv_server_info(cluster_id, node, server_version);
    /// Cores with an executor.
    Cores: Gauge distribkv_server_cores();
    /// 1 if the node knows that access control is off.
    AccessControlOff: Min distribkv_server_access_control_off();
    /// 1 if a setting lets hosts without credentials in.
    Insecure: Max distribkv_server_insecure();
    /// CPU time in user and kernel mode.
    CpuSeconds: Counter process_cpu_seconds_total();
    /// Memory that is in RAM.
    ResidentBytes: Gauge process_resident_memory_bytes();
    /// Size of the address space.
    VirtualBytes: Gauge process_virtual_memory_bytes();
    /// File descriptors in use.
    OpenFiles: Gauge process_open_fds();
    /// The limit on file descriptors.
    OpenFilesLimit: Gauge process_max_fds();
    /// When the node started, as Unix time.
    StartTime: Min process_start_time_seconds();

    // The names that etcd's alert rules and dashboard use. See `etcd` for those that follow from others.
    /// 1 if the etcd keyspace has a leader that this node reaches.
    EtcdHasLeader: Min etcd_server_has_leader();
    /// 1 if etcd's clients see this node as a learner.
    EtcdIsLearner: Max etcd_server_is_learner();
    /// 1 if this node leads the etcd keyspace.
    EtcdIsLeader: Max etcd_server_is_leader();
    /// Terms in which the etcd keyspace had a leader that this node learned of.
    EtcdLeaderChanges: Counter etcd_server_leader_changes_seen_total();
    /// Entries of the etcd keyspace committed since the start.
    EtcdProposalsCommitted: Counter etcd_server_proposals_committed_total();
    /// Entries of the etcd keyspace applied since the start.
    EtcdProposalsApplied: Counter etcd_server_proposals_applied_total();
    /// Proposals to the etcd keyspace that were refused, replaced or abandoned.
    EtcdProposalsFailed: Counter etcd_server_proposals_failed_total();
    /// Uncommitted entries of the etcd keyspace, if this node leads it.
    EtcdProposalsPending: Gauge etcd_server_proposals_pending();
    /// The quota. Without one: the size of the etcd keyspace plus the disk space above the watermark.
    EtcdQuotaBytes: Max etcd_server_quota_backend_bytes();
    /// Stored size of the etcd keyspace, including compacted history that no merge has dropped yet.
    EtcdSizeBytes: Max etcd_mvcc_db_total_size_in_bytes();
    /// Size of its live keys and its readable history.
    EtcdUsedBytes: Max etcd_mvcc_db_total_size_in_use_in_bytes();
    /// Time of one durable write of the log.
    EtcdFsyncSeconds: STAGES etcd_disk_wal_fsync_duration_seconds();
    /// The same, because requests wait for no other durable write.
    EtcdBackendCommitSeconds: STAGES etcd_disk_backend_commit_duration_seconds();
    /// Bytes written to gRPC connections.
    EtcdClientSentBytes: Counter etcd_network_client_grpc_sent_bytes_total();
    /// Bytes read from gRPC connections.
    EtcdClientReceivedBytes: Counter etcd_network_client_grpc_received_bytes_total();
    /// Bytes written to the links to this node.
    EtcdPeerSentBytes: Counter etcd_network_peer_sent_bytes_total(To);
    /// Bytes read from the links of this node.
    EtcdPeerReceivedBytes: Counter etcd_network_peer_received_bytes_total(From);
    /// Links to this node that were lost or could not be opened.
    EtcdPeerFailures: Counter etcd_network_peer_sent_failures_total(To);
    /// Round-trip time of the links to this node, as TCP measures it, sampled every second.
    EtcdPeerRoundTripSeconds: STAGES etcd_network_peer_round_trip_time_seconds(To);

    // Health
    /// Replicas, lanes or links with a problem. A healthy node has none.
    Problems: Gauge distribkv_server_problems(problem, scope);

    // The kernel interface
    /// Executors that use `io_uring`, and those that use `epoll`.
    Executors: Gauge distribkv_server_executors(io);

    // Further names of etcd
    /// 1, with the version of etcd that the API follows.
    EtcdVersion: Max etcd_server_version(server_version);
    /// 1, with its first two numbers.
    EtcdClusterVersion: Max etcd_cluster_version(cluster_version);
    /// 1, with the hexadecimal id of this member.
    EtcdId: Max etcd_server_id(server_id);
    /// Puts that this replica of the etcd keyspace has applied, also within a Txn.
    EtcdPuts: Counter etcd_mvcc_put_total();
    /// Deletes that it has applied, also within a Txn.
    EtcdDeletes: Counter etcd_mvcc_delete_total();
    /// Txns that it has applied.
    EtcdTxns: Counter etcd_mvcc_txn_total();
    /// Range calls to this node, and ranges within the applied Txns.
    EtcdRanges: Counter etcd_mvcc_range_total();
    /// Live keys of the etcd keyspace.
    EtcdKeys: Gauge etcd_debugging_mvcc_keys_total();
    /// Its revision.
    EtcdRevision: Max etcd_debugging_mvcc_current_revision();
    /// Its oldest revision that can be read.
    EtcdCompactedRevision: Max etcd_debugging_mvcc_compact_revision();
    /// When this replica last applied a compaction, as Unix time; 0: not since the start.
    EtcdLastCompaction: Max etcd_debugging_mvcc_db_compaction_last();
    /// Keys and values of the puts that this replica has applied.
    EtcdPutBytes: Gauge etcd_debugging_mvcc_total_put_size_in_bytes();
    /// Events that were sent to watchers.
    EtcdEvents: Counter etcd_debugging_mvcc_events_total();
    /// Watchers on this node.
    EtcdWatchers: Gauge etcd_debugging_mvcc_watcher_total();
    /// Watchers that have not caught up with the newest revision.
    EtcdSlowWatchers: Gauge etcd_debugging_mvcc_slow_watcher_total();
    /// Watch streams on this node.
    EtcdWatchStreams: Gauge etcd_debugging_mvcc_watch_stream_total();
    /// Grants of leases that this replica has applied.
    EtcdLeasesGranted: Counter etcd_debugging_lease_granted_total();
    /// Their times to live, in seconds.
    EtcdLeaseTtls: TTLS etcd_debugging_lease_ttl_total();
    /// Revocations that this replica has applied, also those of expired leases.
    EtcdLeasesRevoked: Counter etcd_debugging_lease_revoked_total();
    /// Renewals of leases while this node was the leader.
    EtcdLeasesRenewed: Counter etcd_debugging_lease_renewed_total();
    /// Leases that expired while this node was the leader.
    EtcdLeasesExpired: Counter etcd_debugging_server_lease_expired_total();
    /// 1 while this member refuses writes to the etcd keyspace, for an alarm or a full disk.
    EtcdAlarms: Max etcd_debugging_server_alarms(alarm_type, server_id);
    /// The revision of the users and roles.
    EtcdAuthRevision: Max etcd_debugging_auth_revision();
    /// Bytes written to the log.
    EtcdLogWrittenBytes: Gauge etcd_disk_wal_write_bytes_total();
    /// Time of one write of the log, which is also its fsync.
    EtcdLogWriteSeconds: STAGES etcd_disk_wal_write_duration_seconds();
    /// 1 while a Defragment call runs.
    EtcdDefragmenting: Max etcd_disk_defrag_inflight();
    /// Time of successful Defragment calls.
    EtcdDefragmentSeconds: TABLES etcd_disk_backend_defrag_duration_seconds();
    /// Time of successful Snapshot calls.
    EtcdSnapshotSeconds: TABLES etcd_disk_backend_snapshot_duration_seconds();
    /// Time of successful Hash calls.
    EtcdHashSeconds: TABLES etcd_mvcc_hash_duration_seconds();
    /// Time of successful HashKV calls.
    EtcdHashKvSeconds: TABLES etcd_mvcc_hash_rev_duration_seconds();
    /// Time of the unary calls for keys and leases.
    EtcdRequestSeconds: CALLS etcd_server_request_duration_seconds(success, type);
    /// Calls of the etcd API. The client's version is always `unknown`.
    EtcdClientRequests: Counter etcd_server_client_requests_total(client_api_version, type);
    /// Successful MemberPromote calls to this node.
    EtcdPromotions: Counter etcd_server_learner_promote_successes();
    /// Entries of the etcd keyspace that took more than 100 ms to apply.
    EtcdSlowApplies: Counter etcd_server_slow_apply_total();
    /// Heartbeats of the etcd keyspace that this node sent more than one interval late.
    EtcdLateHeartbeats: Counter etcd_server_heartbeat_send_failures_total();
    /// Reads of the etcd keyspace that got no read index.
    EtcdFailedReadIndexes: Counter etcd_server_read_indexes_failed_total();
    /// Those that waited for it until their deadline.
    EtcdSlowReadIndexes: Counter etcd_server_slow_read_indexes_total();
    /// 1 while this node fetches the tables of the etcd keyspace.
    EtcdFetching: Max etcd_server_snapshot_apply_in_progress_total();
    /// Requests of /health that passed.
    EtcdHealthSuccesses: Counter etcd_server_health_success();
    /// Requests of /health that failed.
    EtcdHealthFailures: Counter etcd_server_health_failures();
    /// Runs of the checks of /livez and /readyz.
    EtcdChecks: Counter etcd_server_healthchecks_total(name, status, type);
    /// 1 if the last run of this check passed.
    EtcdCheckResult: Max etcd_server_healthcheck(name, type);
    /// 1 for each member.
    EtcdKnownPeers: Max etcd_network_known_peers(Local, Remote);
    /// 1 if every core has a link to this member.
    EtcdActivePeers: Min etcd_network_active_peers(Local, Remote);
    /// Times that the first core lost its link to this member.
    EtcdDisconnectedPeers: Counter etcd_network_disconnected_peers_total(Local, Remote);

    // The audit log
    /// Audit lines that exceeded a rate limit.
    AuditSuppressed: Counter distribkv_audit_suppressed_lines_total();

    // The etcd keyspace as a mirror
    /// 0: no mirror, 1: loading, 2: following, 3: fencing, 4: sealed, 5: a fenced source.
    MirrorStage: Max distribkv_mirror_stage();
    /// The time since the mirror last had all writes of its source.
    MirrorLagSeconds: Max distribkv_mirror_lag_seconds();
    /// The revisions that it is known to lack.
    MirrorLagRevisions: Max distribkv_mirror_lag_revisions();
    /// The loads that it has begun.
    MirrorLoads: Max distribkv_mirror_loads();
    /// 1 from the fence of its source until its promotion.
    MirrorSwitching: Max distribkv_mirror_switching();

    // Placement
    /// 1, with the zone of this node.
    Zone: Max distribkv_server_zone(zone);
    /// Live keys of the groups that this node leads.
    LedKeys: Gauge distribkv_store_led_keys(group);
    /// Size of their keys and values.
    LedBytes: Gauge distribkv_store_led_size_bytes(group);
    /// Replicas that a move is bringing to this node.
    ReplicasArriving: Gauge distribkv_replicas_arriving();
    /// The wanted number of holders of each shard; 0 without placement.
    PlacementReplicas: Max distribkv_placement_replicas();
    /// 1 while placement is paused.
    PlacementPaused: Max distribkv_placement_paused();
    /// Rises whenever a move begins or ends.
    PlacementRevision: Max distribkv_placement_revision();
    /// Running, waiting and blocked moves, if this node leads the system group.
    PlacementMoves: Max distribkv_placement_moves(state);
    /// Shards with a holder that does not count in the quorum, if this node leads the system group.
    ShardsDegraded: Max distribkv_placement_degraded_shards();
    /// Members that were silent or did not work for `dead-after`, if this node leads the system group.
    MembersDead: Max distribkv_placement_dead_members();
    /// Members whose replicas the others could not take over, if this node leads the system group.
    MembersIrreplaceable: Max distribkv_placement_irreplaceable_members();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_distinct_and_conventional() {
        let mut names = std::collections::BTreeSet::new();
        for metric in Metric::ALL {
            let name = metric.name();
            assert!(names.insert(name), "{name} exists twice");
            let is_conventional = name.ends_with("_total") == (metric.kind() == Counter);
            assert!(is_conventional || name.starts_with("etcd_"), "{name}");
        }
    }
}
