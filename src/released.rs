//! The public paths of this crate. The names of the server are listed one by one, so that new items of the
//! internal crates do not become public here. `tests/parts/released_paths.rs` imports all of them.

pub use distribkv_client as client;
pub use distribkv_client::wire;

/// Numeric ids, each with its own type.
pub mod ids {
    pub use distribkv_base::ids::{
        ClusterId, CoreId, DirectoryId, Index, LaneId, NodeId, Revision, Sequence, SessionId, ShardId, Slot,
        Term,
    };
}

/// TLS for clients and nodes.
pub mod tls {
    pub use distribkv_client::tls::{
        Authority, ClientTls, Expiry, Files, HANDSHAKE_PREFIX, Issued, NodeOptions, NodeTls,
        PLAIN_TEXT_ALERT, PeerPolicy, REQUIRED_HEADER, Remote, Session, Stream, Subject, TlsArgs, TlsError,
        start_reloading,
    };
}

#[doc(hidden)]
pub mod admission {
    pub use distribkv_cluster::admission::{
        Admission, AdmissionConfig, AdmissionEnd, Decision, HELLO_BYTES, Hello, LINK_FORMAT, LINK_MINOR,
        LinkPlace, PeerSettings, Refusal, Refused, Rejection, Standing, VERDICT_BYTES, Verdict,
        others_needed,
    };
    pub mod descent {
        pub use distribkv_cluster::admission::descent::second_hello;
    }
    pub mod refusals {
        pub use distribkv_cluster::admission::refusals::Refused;
    }
}

#[doc(hidden)]
pub mod auth {
    pub use distribkv_state::auth::{
        Action, Change, Claims, Denied, Mode, NAME_BYTES_MAX, PasswordHash, Permission, Policy, ROOT,
        Refusal, Rights, Role, Secret, SessionKey, Throttle, UnreadablePolicy, User, check_password,
        is_same_secret, password_tag,
    };
}

#[doc(hidden)]
pub mod config {
    pub use distribkv_cluster::config::{
        Cluster, CompactionMode, Cores, FLAGS, Invalid, LogFormat, Node, PROFILE_BALANCED, PROFILE_DEV,
        PROFILE_LOW_LATENCY, PROFILE_NAMES, PROFILE_THROUGHPUT, Retention, Settings, built_in_profile,
    };
}

#[doc(hidden)]
pub mod edge {
    pub use distribkv_edge::{
        ClientInfo, ETCD_VERSION, Edge, EdgeLimits, EdgeOptions, Encoding, EtcdOptions, KvRequest,
        RequestBounds, SERVICES, Services, Store, UNARY_METHODS, answer_of, etcd_request_of, is_etcd_service,
        requests_of,
    };
    pub mod accept {
        pub use distribkv_edge::connection::accept::{BindError, Listeners, bind};
    }
    pub mod access {
        pub use distribkv_edge::access::{
            AccessError, NodeAccess, NodePolicy as Knowledge, PolicyStore, Stored,
        };
    }
    pub mod budget {
        pub use distribkv_edge::limits::budget::{Budget, CoreBudget};
    }
    pub mod http2 {
        pub use distribkv_edge::http2::{
            Body, Channel, Field, Gone, NewStream, RequestFields, Sender, Session,
        };
    }
    pub mod io {
        pub use distribkv_edge::connection::transport::TcpIo;
    }
    pub mod keyspace {
        pub use distribkv_edge::keyspace::{Keyspace, KeyspaceError, LeaseTime, Served};
    }
    pub mod limits {
        pub use distribkv_edge::limits::EdgeLimits;
    }
    pub mod status {
        pub use distribkv_edge::grpc::status::{Code, Status};
    }
    pub mod store {
        pub use distribkv_edge::store::{
            BackupSource, Identity, NodeAddress, PipelineOrder, Routing, Serving, ShardRoute, Status, Store,
        };
    }
    pub mod watch {
        pub use distribkv_edge::watch::{
            Body, Create, EncodedEvents, Hub, Response, Source, WatchId, WatchLimits, WatchStream,
        };
    }
    pub mod web {
        pub mod request {
            pub use distribkv_edge::web::request::{BadRequest, Request};
        }
        pub mod source {
            pub use distribkv_edge::scope::source::{Gathering, NodeView, Source};
        }
    }
}

#[doc(hidden)]
pub mod env {
    pub use distribkv_env::{BLOCK_BYTES, Env, File, Instant, MapOptions, OpenMode};
    pub mod executor {
        pub use distribkv_env::executor::{
            CorePlacement, CoreThread, ExecutorError, ExecutorOptions, LOCKED_BYTES_PER_CORE,
            LOCKED_LIMIT_MIN, lockable_bytes, start_executor,
        };
    }
    pub mod os {
        pub mod cgroup {
            pub use distribkv_env::os::cgroup::{Cgroups, meminfo_bytes, memory_bytes};
        }
        pub mod cpu {
            pub use distribkv_env::os::cpu::{allowed, lower_priority, pin, run_last, unpin, yield_now};
        }
        pub mod disk {
            pub use distribkv_env::os::disk::{
                file_system_magic, free_bytes, free_bytes_beside, is_bad_medium, is_open_here_alone,
                size_bytes, try_log_write,
            };
        }
        pub mod map {
            pub use distribkv_env::os::map::Mapping;
        }
        pub mod net {
            pub use distribkv_env::os::net::{BoundSocket, Sharing, adopt, has_unread, set_user_timeout};
        }
        pub mod process {
            pub use distribkv_env::os::process::{
                die_with_parent, ignore_file_size_signal, may_exceed_locked_limit, open_files_max,
                raise_locked_limit, raise_open_files, terminate,
            };
        }
        pub mod ring_memory {
            pub use distribkv_env::os::ring_memory::{RingMemory, on_small_pages};
        }
        pub mod signal {
            pub use distribkv_env::os::signal::{
                Notification as Bell, Notifier as Ringer, end_by, is_ignored, notification as bell, watch,
            };
        }
        pub mod time {
            pub use distribkv_env::os::time::{LocalTime, unix_time_ms};
        }
        pub mod uring {
            pub use distribkv_env::os::uring::probe;
        }
        pub mod usage {
            pub use distribkv_env::os::usage::Usage;
        }
    }
    pub mod ring {
        pub use distribkv_env::ring::{RingEnv, RingFile, blocking};
    }
    pub mod signal {
        pub use distribkv_env::signal::{AnswerReceiver, AnswerSender, Answers, Signal, answer};
    }
    pub mod stages {
        pub use distribkv_env::stages::{BUCKETS, SAMPLED, Stage, Stages, Tallies, Tally};
    }
}

#[doc(hidden)]
pub mod http2 {
    pub mod error {
        pub use distribkv_base::http2::error::ProtocolError;
    }
    pub mod frame {
        pub use distribkv_base::http2::frame::{
            ACK, Code, END_HEADERS, END_STREAM, HEAD_BYTES, Head, Kind, PADDED, PAYLOAD_BYTES_MAX, PREFACE,
            PRIORITY, SETTING_FIELDS_BYTES_MAX, SETTING_PAYLOAD_MAX, SETTING_PUSH, SETTING_STREAMS_MAX,
            SETTING_TABLE_BYTES, SETTING_WINDOW, TABLE_BYTES_FIRST, WINDOW_BYTES_FIRST, WINDOW_BYTES_MAX,
            write_go_away, write_headers, write_ping, write_reset, write_settings, write_settings_ack,
            write_window_update,
        };
    }
    pub mod hpack {
        pub use distribkv_base::http2::hpack::DYNAMIC;
        pub mod decoder {
            pub use distribkv_base::http2::hpack::decoder::{Decoder, HeaderFields};
        }
        pub mod encoder {
            pub use distribkv_base::http2::hpack::encoder::{Encoder, Entered, HeaderField};
        }
    }
    pub mod reader {
        pub use distribkv_base::http2::reader::{Data, Frame, FrameReader, HeaderBlock, Settings};
    }
}

#[doc(hidden)]
pub mod input {
    pub mod address {
        pub use distribkv_base::input::address::{
            AddressFault, Endpoints, Scheme, are_same, host_and_port, parse, parse_endpoints, parse_list,
        };
    }
    pub mod duration {
        pub use distribkv_base::input::duration::{Unit, parse, parse_whole, parse_with_unit};
    }
    pub mod password {
        pub use distribkv_base::input::password::{first_line, of_user, prompt};
    }
    pub mod path {
        pub use distribkv_base::input::path::{expand, parser};
    }
    pub mod text {
        pub use distribkv_base::input::text::{read, without_mark};
    }
}

#[doc(hidden)]
pub mod kv {
    pub use distribkv_base::codec::DecodeError;
    pub use distribkv_state::engine::{
        BlockSource, Frozen, Merge, MergeError, MergeStep, NoBlocks, RestoredAt, Retired, Sums,
    };
    pub use distribkv_state::kv::{
        ANSWER_ENTRY_OVERHEAD_BYTES, Answer, Applied, Base, Command, Comparison, Condition, Config, KeyValue,
        KvState as State, LimitKind, Limits, Malformed, Operation, OperationResult, Peek, Previous, Query,
        QueryAnswer, RUN_AHEAD_MAX, RUN_VISITED_MAX, ReadTxn, Refusal, RequestId, Resolved,
        SESSION_INDEX_BITS, SESSION_SHARDS_MAX, ScanKeys, ScanRun, Target, Txn, Write, session_id,
        session_shard,
    };
    pub mod backup {
        pub use distribkv_state::engine::backup::{
            BACKUP_FORMAT, BACKUP_SHARDS_MAX, BackupError, BackupErrorKind, BackupHash, BackupHeader,
            BackupPart, BackupReader, BackupSummary, BackupWriter,
        };
    }
    pub mod table {
        pub use distribkv_state::engine::table::{
            Block, BlockHandle, CHUNK_BYTES, Chunk, ENTRY_BYTES_MAX, EntryRef, Footer, Header,
            LOST_FILTER_BYTE, MEMBERSHIP_BYTES_MAX, PAGE_BYTES, Part, Place, Section, SectionCheck,
            TableError, TableErrorKind, TableId, TableIndex, TableMeta, TableWriter, checksum,
        };
    }
}

#[doc(hidden)]
pub mod log {
    pub use distribkv_log::{
        Append, BadSectorError, CLUSTER_FILE, Completed, Cut, Damage, DamageKind, DamageNews, Disagreement,
        Full, Identity, IdentityConfig, IdentityStore, LANE_DIR_PREFIX, Lane, LaneConfig, LogFailure,
        LogOperation as Doing, LogStatus, LostDirectory, OnDamage, OpenError, PeerDirectory, ReadError,
        RecordPeerError, RecoveredAt, RecoveredShard, Recovery, ScrubStep, SegmentScrub, SettingsError,
        Space, Survivor, TableRef, table_name, table_of_name,
    };
    pub mod batch {
        pub use distribkv_log::format::batch::{
            BATCH_BYTES_LIMIT, BATCH_HEADER_BYTES, Batch, BatchBuilder, BatchHeader, BatchSequence, Chain,
            FORMAT, NotABatch, Place, SegmentId, batch_bytes, peek_bytes,
        };
    }
    pub mod error {
        pub use distribkv_log::error::{
            Damage, DamageKind, Disagreement, Full, LogFailure, LogOperation as Doing, OpenError, ReadError,
            SettingsError,
        };
    }
    pub mod identity {
        pub use distribkv_log::metadata::identity::{
            CLUSTER_FILE, DIRECTORY_FORMAT, FORMAT_NODES_MAX, FORMAT_SHARDS_MAX, Identity, IdentityConfig,
            IdentityStore, LANE_DIR_PREFIX, LostDirectory, PeerDirectory, RecordPeerError, RecoveredAt,
            decode,
        };
    }
    pub mod index {
        pub use distribkv_log::read::index::{
            Gap, LaneIndex, Note, Notes, Position, ShardIndex, Span, Survivor,
        };
    }
    pub mod manifest {
        pub use distribkv_log::metadata::manifest::{
            Manifest, ManifestFile, Mark, SEGMENTS_MAX, SegmentMeta, TABLES_MAX, TableRef, table_name,
            table_of_name,
        };
    }
    pub mod mirrored_file {
        pub use distribkv_log::metadata::two_copy_file::{
            Copies, CopiesReport as MirrorReport, Copy, CopyState, FORMAT, PAYLOAD_BYTES_MAX,
            TwoCopyFile as MirroredFile, TwoCopyKind as MirroredKind, decode,
        };
    }
    pub mod reach {
        pub use distribkv_log::metadata::reach::{REACH_NAMES, Reach};
    }
    pub mod record {
        pub use distribkv_log::format::record::{
            END_BYTES, HARD_STATE_BYTES, LAST_BYTES, RECORD_HEADER_BYTES, RELEASED_BYTES, RESTART_BYTES,
            Record, RecordError, STANDING_RECORD_BYTES, entry_bytes,
        };
    }
    pub mod recovery {
        pub use distribkv_log::recovery::{RecoveredShard, Recovery};
    }
    pub mod scan {
        pub use distribkv_log::recovery::scan::{
            Evidence, Found, NoBatch, ReadBytes, SegmentScan, SegmentSource,
        };
    }
    pub mod segment {
        pub use distribkv_log::format::segment::{
            SEGMENT_DATA_AT, decode_segment_header, encode_segment_header, is_segment_header, segment_name,
            segment_of_name,
        };
    }
    pub mod starts {
        pub use distribkv_log::metadata::starts::{
            Ancestors, HISTORY_MAX, PeerStart, RANDOM_BITS, START_ID_LIMIT, Starts, StartsStore, Superseded,
        };
    }
}

#[doc(hidden)]
pub mod machine {
    pub use distribkv_state::machine::{GroupState as State, Kind};
}

#[doc(hidden)]
pub mod metrics {
    pub use distribkv_env::metrics::{Histogram, Kind, Metric, Readings, Totals};
    pub mod summary {
        pub use distribkv_env::metrics::summary::{CallSummary, NodeSummary, ReplicaSummary, SHARDS_LISTED};
    }
    pub mod text {
        pub use distribkv_env::metrics::text::{CONTENT_TYPE, encode};
    }
}

#[doc(hidden)]
pub mod mvcc {
    pub use distribkv_state::mvcc::{
        ANSWER_BYTES_MAX, Alarm, Answer, Command, Compare, DELETE_COST_MAX, DeleteRange, Described, Event,
        EventKind, Events, EventsQuery, ITEM_BYTES, KEY_BYTES_MAX, KeyRange, KeySet, KeyValue, LEASES_MAX,
        LeaseId, Limited, MvccState as State, Op, OpResult, Operand, Position, Progress, Put, Query,
        QueryRun, Range, Ranged, Refusal, Relation, Returned, RevisionBounds, Sort, SortTarget, TXN_OPS_MAX,
        TXN_PARTS_MAX, Txn, TxnResult, WORK_MAX, decode_outcome, describe, encode_outcome, live_key,
    };
}

#[doc(hidden)]
pub mod planted {
    pub use distribkv_base::planted::{Planted, PlantedBug};
}

#[doc(hidden)]
pub mod raft {
    pub use distribkv_raft::{
        APPEND_ENTRIES_MAX, AppendOutcome, Ballot, Body, Campaign, Completion, Config, CopiedEntries,
        CopyRead, DecodeError, ENTRY_BYTES_MAX, ENTRY_OVERHEAD_BYTES, Entry, Fetch, Fragment, HardState,
        Installed, MESSAGE_BYTES_MAX, Message, Peer, Persist, ProposeError, QuorumStatus as Voice, Raft,
        ReadError, ReadMode, ReadState, Ready, RecoverError, Recovered, Role, STANDING_BYTES, SnapshotNeed,
        SnapshotOffer, SnapshotOutcome, Standing, TransferError, VOTERS_MAX, Willingness,
    };
}

#[doc(hidden)]
pub mod route {
    pub mod call {
        pub use distribkv_shard::route::call::{Answered, Body, Consistency, Failure, FailureKind, Request};
    }
    pub mod codec {
        pub use distribkv_shard::route::codec::DecodeError;
    }
    pub mod ordered {
        pub use distribkv_shard::route::etcd::{After, Body, LeaseTime, Question, Request};
    }
    pub mod outbox {
        pub use distribkv_shard::route::outbox::Outbox;
    }
    pub mod parcel {
        pub use distribkv_shard::route::parcel::{
            Call, CallId, DIGESTS_MAX, Digest, DigestReport, LeaseTimes, Order, PART_BLOCK_BYTES,
            PART_BYTES_MAX, Parcel, Rebuild, Reply, Report, SUMMARY_BYTES_MAX, TableAsk, TableName,
            TablePart,
        };
    }
    pub mod place {
        pub use distribkv_cluster::place::{
            GROUP_NAMES, Layout, Place, additional_groups, etcd_group as ordered_group, system_group,
        };
    }
    pub mod slot {
        pub use distribkv_base::slot::{SLOTS, shard_of, shard_of_key, slot_of, slots_of, tag_of};
    }
    pub mod window {
        pub use distribkv_shard::route::window::{WIDTH, Windows};
    }
}

#[doc(hidden)]
pub mod shard {
    pub use distribkv_shard::{
        Answering, AutoCompaction, Backup, BackupFacts, Config, CoreStatus, Damages, Directory, LaneStatus,
        LeaderUpdate, Limits, MeshItem, Pipeline, ReplicaStart, ReplicaStatus, Role, RunEnd, Runner, Scrub,
        ShardLeader, SnapshotAnswer, SnapshotAsk, StartError, StartTable, StateDamage, TableFailure,
        TablePlace, Times, Unreadable, Wanted, WriteFault,
    };
}

#[doc(hidden)]
pub mod tables {
    pub use distribkv_shard::tables::{
        FetchProgress, NodePermits, OpenTable, Permits, Snapshots, TableFile, TableReadError, open_table,
    };
}
