//! The public paths of the releases up to 0.6.0, without the items that were hidden one by one. This file
//! compiles only while all of them exist.

/// Imports the names of each module in a block of its own, because some names occur in several modules.
macro_rules! released {
    ($($($module:ident)::+ { $($name:ident)* })*) => {
        $(#[allow(unused_imports, reason = "the import is the check")]
        const _: () = {
            use distribkv::$($module)::+::{$($name),*};
        };)*
    };
}

released! {
    admission { Admission AdmissionConfig AdmissionEnd Decision HELLO_BYTES Hello LINK_FORMAT LINK_MINOR
        LinkPlace PeerSettings Refusal Refused Rejection Standing VERDICT_BYTES Verdict others_needed }
    admission::descent { second_hello }
    admission::refusals { Refused }
    auth { Action Change Claims Denied Mode NAME_BYTES_MAX PasswordHash Permission Policy ROOT Refusal Rights
        Role Secret SessionKey Throttle UnreadablePolicy User check_password is_same_secret password_tag }
    client { Action Answer AttemptId AuthService BackupStream CallId Cause Clerk Config Credentials
        EndpointFault Error Event Kind NodeHealth NodeSnapshot NodeStatus Options PlantedBug Policy Reason
        Refusal Request Route Scan Security Setback ShardPlace Spec Stamp Table TableFault Target UserChannel
        Watch Writes range_of_prefix slot_of }
    client::backoff { Backoff }
    client::clerk { Clerk EndpointFault Options Scan Writes range_of_prefix }
    client::error { Cause Error Reason Setback }
    client::keyspace { KeepAlive KeyRange Keyspace LeaseLost Pages WatchError Watcher }
    client::message { Action Answer AttemptId CallId Event Kind Refusal Request Route Spec Stamp Target }
    client::policy { Config PlantedBug Policy }
    client::routing { Routing SLOTS ShardPlace TABLE_NODES_MAX TARGETS_MAX Table TableFault Target slot_of }
    client::status { TRAILER Verdict judge }
    client::window { Window }
    config { Cluster CompactionMode Cores FLAGS Invalid LogFormat Node PROFILE_BALANCED PROFILE_DEV
        PROFILE_LOW_LATENCY PROFILE_NAMES PROFILE_THROUGHPUT Retention Settings built_in_profile }
    edge { ClientInfo ETCD_VERSION Edge EdgeLimits EdgeOptions Encoding EtcdOptions KvRequest RequestBounds
        SERVICES Services Store UNARY_METHODS answer_of etcd_request_of is_etcd_service requests_of }
    edge::accept { BindError Listeners bind }
    edge::access { AccessError Knowledge NodeAccess PolicyStore Stored }
    edge::budget { Budget CoreBudget }
    edge::http2 { Body Channel Field Gone NewStream RequestFields Sender Session }
    edge::io { TcpIo }
    edge::keyspace { Keyspace KeyspaceError LeaseTime Served }
    edge::limits { EdgeLimits }
    edge::status { Code Status }
    edge::store { BackupSource Identity NodeAddress PipelineOrder Routing Serving ShardRoute Status Store }
    edge::watch { Body Create EncodedEvents Hub Response Source WatchId WatchLimits WatchStream }
    edge::web::request { BadRequest Request }
    edge::web::source { Gathering NodeView Source }
    env { BLOCK_BYTES Env File Instant MapOptions OpenMode }
    env::executor { CorePlacement CoreThread ExecutorError ExecutorOptions LOCKED_BYTES_PER_CORE
        LOCKED_LIMIT_MIN lockable_bytes start_executor }
    env::os::cgroup { Cgroups meminfo_bytes memory_bytes }
    env::os::cpu { allowed lower_priority pin run_last unpin yield_now }
    env::os::disk { file_system_magic free_bytes free_bytes_beside is_bad_medium is_open_here_alone size_bytes
        try_log_write }
    env::os::map { Mapping }
    env::os::net { BoundSocket Sharing adopt has_unread set_user_timeout }
    env::os::process { die_with_parent ignore_file_size_signal may_exceed_locked_limit open_files_max
        raise_locked_limit raise_open_files terminate }
    env::os::ring_memory { RingMemory on_small_pages }
    env::os::signal { Bell Ringer bell end_by is_ignored watch }
    env::os::time { LocalTime unix_time_ms }
    env::os::uring { probe }
    env::os::usage { Usage }
    env::ring { RingEnv RingFile blocking }
    env::signal { AnswerReceiver AnswerSender Answers Signal answer }
    env::stages { BUCKETS SAMPLED Stage Stages Tallies Tally }
    flags { with_two_dashes }
    host { PolicyPoller }
    host::cluster_file { explained write_or_warn }
    host::exit { Exit node_name refusal_text refused_text }
    host::frame { FRAME_BYTES_MAX FrameError MAGIC decode encode }
    host::link { HANDSHAKES_MAX LinkEnd LinkStatus Links Outgoing keep_outgoing serve_incoming }
    host::mesh { AdmissionService Incoming Mesh MeshEnds NodeItem Question mesh }
    host::monitor { Monitor }
    host::monitor::item { MonitorItem }
    host::node { NodeCore }
    host::open { NodeConfig open_core open_identity stable_hash }
    host::peers { Peers }
    host::readiness { Announce Announcement report_reading_log report_ready }
    host::restore { AHEAD ATTEMPTS_MAX BackupFile RestoreError Restored TERMS_AHEAD restore restored_text }
    host::restore::directory { SourceDirectory restore_directory }
    host::restore::error { RestoreError }
    host::restore::report { DirectoryReport Loss ShardReport }
    host::server { ServerOptions Starting run }
    host::startup_report { Note StartupReport }
    host::store { NodeBackup NodeFacts NodePipeline NodeStore }
    http2::error { ProtocolError }
    http2::frame { ACK Code END_HEADERS END_STREAM HEAD_BYTES Head Kind PADDED PAYLOAD_BYTES_MAX PREFACE
        PRIORITY SETTING_FIELDS_BYTES_MAX SETTING_PAYLOAD_MAX SETTING_PUSH SETTING_STREAMS_MAX
        SETTING_TABLE_BYTES SETTING_WINDOW TABLE_BYTES_FIRST WINDOW_BYTES_FIRST WINDOW_BYTES_MAX write_go_away
        write_headers write_ping write_reset write_settings write_settings_ack write_window_update }
    http2::hpack { DYNAMIC }
    http2::hpack::decoder { Decoder HeaderFields }
    http2::hpack::encoder { Encoder Entered HeaderField }
    http2::reader { Data Frame FrameReader HeaderBlock Settings }
    ids { ClusterId CoreId DirectoryId Index LaneId NodeId Revision Sequence SessionId ShardId Slot Term }
    input::address { AddressFault Endpoints Scheme are_same host_and_port parse parse_endpoints parse_list }
    input::duration { Unit parse parse_whole parse_with_unit }
    input::password { first_line of_user prompt }
    input::path { expand parser }
    input::text { read without_mark }
    inspect { BatchFault Counts DirFiles Fact Files Finding Proof Report Selection Severity What dump verify }
    inspect::dump { Fact Field Selection dump }
    inspect::files { DirFiles Files }
    inspect::finding { BatchFault Finding Proof Severity What }
    inspect::verify { Counts Report verify }
    kv { ANSWER_ENTRY_OVERHEAD_BYTES Answer Applied Base BlockSource Command Comparison Condition Config
        DecodeError Frozen KeyValue LimitKind Limits Malformed Merge MergeError MergeStep NoBlocks Operation
        OperationResult Peek Previous Query QueryAnswer RUN_AHEAD_MAX RUN_VISITED_MAX ReadTxn Refusal
        RequestId Resolved RestoredAt Retired SESSION_INDEX_BITS SESSION_SHARDS_MAX ScanKeys ScanRun State
        Sums Target Txn Write session_id session_shard }
    kv::backup { BACKUP_FORMAT BACKUP_SHARDS_MAX BackupError BackupErrorKind BackupHash BackupHeader
        BackupPart BackupReader BackupSummary BackupWriter }
    kv::table { Block BlockHandle CHUNK_BYTES Chunk ENTRY_BYTES_MAX EntryRef Footer Header LOST_FILTER_BYTE
        MEMBERSHIP_BYTES_MAX PAGE_BYTES Part Place Section SectionCheck TableError TableErrorKind TableId
        TableIndex TableMeta TableWriter checksum }
    log { Append BadSectorError CLUSTER_FILE Completed Cut Damage DamageKind DamageNews Disagreement Doing
        Full Identity IdentityConfig IdentityStore LANE_DIR_PREFIX Lane LaneConfig LogFailure LogStatus
        LostDirectory OnDamage OpenError PeerDirectory ReadError RecordPeerError RecoveredAt RecoveredShard
        Recovery ScrubStep SegmentScrub SettingsError Space Survivor TableRef table_name table_of_name }
    log::batch { BATCH_BYTES_LIMIT BATCH_HEADER_BYTES Batch BatchBuilder BatchHeader BatchSequence Chain
        FORMAT NotABatch Place SegmentId batch_bytes peek_bytes }
    log::error { Damage DamageKind Disagreement Doing Full LogFailure OpenError ReadError SettingsError }
    log::identity { CLUSTER_FILE DIRECTORY_FORMAT FORMAT_NODES_MAX FORMAT_SHARDS_MAX Identity IdentityConfig
        IdentityStore LANE_DIR_PREFIX LostDirectory PeerDirectory RecordPeerError RecoveredAt decode }
    log::index { Gap LaneIndex Note Notes Position ShardIndex Span Survivor }
    log::manifest { Manifest ManifestFile Mark SEGMENTS_MAX SegmentMeta TABLES_MAX TableRef table_name
        table_of_name }
    log::mirrored_file { Copies Copy CopyState FORMAT MirrorReport MirroredFile MirroredKind PAYLOAD_BYTES_MAX
        decode }
    log::reach { REACH_NAMES Reach }
    log::record { END_BYTES HARD_STATE_BYTES LAST_BYTES RECORD_HEADER_BYTES RELEASED_BYTES RESTART_BYTES
        Record RecordError STANDING_RECORD_BYTES entry_bytes }
    log::recovery { RecoveredShard Recovery }
    log::scan { Evidence Found NoBatch ReadBytes SegmentScan SegmentSource }
    log::segment { SEGMENT_DATA_AT decode_segment_header encode_segment_header is_segment_header segment_name
        segment_of_name }
    log::starts { Ancestors HISTORY_MAX PeerStart RANDOM_BITS START_ID_LIMIT Starts StartsStore Superseded }
    machine { Kind State }
    metrics { Histogram Kind Metric Readings Totals }
    metrics::summary { CallSummary NodeSummary ReplicaSummary SHARDS_LISTED }
    metrics::text { CONTENT_TYPE encode }
    mvcc { ANSWER_BYTES_MAX Alarm Answer Command Compare DELETE_COST_MAX DeleteRange Described Event EventKind
        Events EventsQuery ITEM_BYTES KEY_BYTES_MAX KeyRange KeySet KeyValue LEASES_MAX LeaseId Limited Op
        OpResult Operand Position Progress Put Query QueryRun Range Ranged Refusal Relation Returned
        RevisionBounds Sort SortTarget State TXN_OPS_MAX TXN_PARTS_MAX Txn TxnResult WORK_MAX decode_outcome
        describe encode_outcome live_key }
    planted { Planted PlantedBug }
    raft { APPEND_ENTRIES_MAX AppendOutcome Ballot Body Campaign Completion Config CopiedEntries CopyRead
        DecodeError ENTRY_BYTES_MAX ENTRY_OVERHEAD_BYTES Entry Fetch Fragment HardState Installed
        MESSAGE_BYTES_MAX Message Peer Persist ProposeError Raft ReadError ReadMode ReadState Ready
        RecoverError Recovered Role STANDING_BYTES SnapshotNeed SnapshotOffer SnapshotOutcome Standing
        TransferError VOTERS_MAX Voice Willingness }
    route::call { Answered Body Consistency Failure FailureKind Request }
    route::codec { DecodeError }
    route::ordered { After Body LeaseTime Question Request }
    route::outbox { Outbox }
    route::parcel { Call CallId DIGESTS_MAX Digest DigestReport LeaseTimes Order PART_BLOCK_BYTES
        PART_BYTES_MAX Parcel Rebuild Reply Report SUMMARY_BYTES_MAX TableAsk TableName TablePart }
    route::place { GROUP_NAMES Layout Place additional_groups ordered_group system_group }
    route::slot { SLOTS shard_of shard_of_key slot_of slots_of tag_of }
    route::window { WIDTH Windows }
    shard { Answering AutoCompaction Backup BackupFacts Config CoreStatus Damages Directory LaneStatus
        LeaderUpdate Limits MeshItem Pipeline ReplicaStart ReplicaStatus Role RunEnd Runner Scrub ShardLeader
        SnapshotAnswer SnapshotAsk StartError StartTable StateDamage TableFailure TablePlace Times Unreadable
        Wanted WriteFault }
    tables { FetchProgress NodePermits OpenTable Permits Snapshots TableFile TableReadError open_table }
    tls { Authority ClientTls Expiry Files HANDSHAKE_PREFIX Issued NodeOptions NodeTls PLAIN_TEXT_ALERT
        PeerPolicy REQUIRED_HEADER Remote Session Stream Subject TlsArgs TlsError start_reloading }
    tune { Cell Choice Disk Finding Host LOCKED_BYTES_PER_CORE Measured Pace State advise findings
        matters_at_start memory_bytes_max }
    tune::advice { Choice advise disk_words }
    tune::disk { Cell DEPTHS Disk SIZES }
    tune::facts { Cpus Device Dir FileSystem FileSystemKind Host IoUring Memory }
    tune::finding { Finding Measured State }
    tune::pace { Pace SLOT_US }
    tune::page { COLUMNS Ink advice_text bytes_text disk_table findings_table paragraph profile_text summary }
    wire { DESCRIPTORS authpb etcdserverpb health mvccpb reflection reflection_alpha v1 v3electionpb v3lockpb
        }
}

// The paths that 0.6.0 has in addition.
released! {
    client { ErrorKind FailedAttempt Lock LockError }
    client::error { ErrorKind FailedAttempt }
    client::keyspace { Keyspaces Members Parts Snapshot }
    client::tls { Authority ClientTls Expiry Files HANDSHAKE_PREFIX Issued NodeOptions NodeTls
        PLAIN_TEXT_ALERT PeerPolicy REQUIRED_HEADER Remote Session Stream Subject TlsArgs TlsError
        start_reloading }
    client::wire { DESCRIPTORS authpb etcdserverpb health mvccpb reflection reflection_alpha v1 v3electionpb
        v3lockpb }
    client::wire::batch { OPERATIONS_MAX SHARD_BYTES_MAX SHARD_OPERATIONS_MAX answer_margin }
    inspect { Problem group_named }
    inspect::finding { Problem }
    tune { OpenFiles }
    tune::advice { built_in }
    tune::page { Style }
    wire { batch }
}

#[test]
fn a_released_path_names_the_same_item_as_its_crate() {
    let slot: distribkv::ids::Slot = distribkv_base::slot::slot_of(b"{a}b");
    assert_eq!(distribkv::client::slot_of(b"a"), slot);
    assert_eq!(distribkv::route::slot::slot_of(b"a"), slot);
}
