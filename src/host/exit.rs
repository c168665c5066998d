//! The errors that end the process of a node, with their messages and exit codes.
//!
//! Each message is one line: what failed, on which object, and what to do. The codes are stable, so that
//! scripts can rely on them.

#[doc(hidden)]
pub mod code;

use std::fmt;
use std::path::PathBuf;

use distribkv_base::ids::{ClusterId, NodeId};
use distribkv_cluster::admission::{AdmissionEnd, PeerSettings, Refused, Rejection};
use distribkv_cluster::config::Cluster;
use distribkv_env::executor::ExecutorError;
use distribkv_log::{LogFailure, OpenError, ReadError};
use distribkv_shard::RunEnd;
use distribkv_shard::tables::TableReadError;

use crate::host::restore::error::RestoreError;

/// Why the process ends.
#[derive(Debug)]
pub enum Exit {
    /// Invalid settings. Code 2, the same as clap's.
    Usage(String),
    /// A file or socket operation failed. Code 1.
    Io {
        /// The operation and its object.
        what: String,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// Another process uses the data directory. Code 10.
    DirectoryInUse(PathBuf),
    /// Another process listens on the address. Code 11.
    AddressInUse(String),
    /// An executor cannot start. Codes 12 (io_uring denied), 13 (too little lockable memory), 14 (cannot pin
    /// to a CPU).
    Executor(ExecutorError),
    /// The data directory cannot be opened. Codes 15 (it belongs to another node or cluster), 16 (unknown
    /// format), 17 (damaged), 1 (a file could not be read).
    Open {
        /// The directory.
        dir: PathBuf,
        /// The reason.
        source: OpenError,
    },
    /// The recovered state of a shard is inconsistent. Code 17.
    Unreadable {
        /// The directory.
        dir: PathBuf,
        /// The shard, and the inconsistency.
        source: distribkv_shard::Unreadable,
    },
    /// A log write failed, so the page cache and the disk may differ. Code 18.
    LogWrite(LogFailure),
    /// Log entries cannot be read. Codes 17 (damaged), 1 (the disk failed to read).
    LogRead {
        /// The shard.
        shard: distribkv_base::ids::ShardId,
        /// The reason.
        source: ReadError,
    },
    /// The log of a shard is damaged. Code 17.
    LogDamaged(RunEnd),
    /// The table of a shard cannot be read or is damaged. Codes 17 (damaged), 1 (the disk failed to read).
    Table(RunEnd),
    /// A committed entry has a command that this version does not know. Code 16.
    Command(RunEnd),
    /// A restore failed. Codes 1 (a file could not be used), 2 (settings), 16 (unknown format), 17 (damaged).
    Restore {
        /// The source, as messages name it.
        from: String,
        /// The directory to create.
        dir: PathBuf,
        /// The reason.
        source: RestoreError,
    },
    /// The host does not meet the requirements of a node, according to `kvserver tune`. Code 21.
    Unfit {
        /// The number of missing requirements.
        needed: usize,
    },
    /// Another error, as text.
    Message {
        /// The code.
        code: i32,
        /// The message.
        text: String,
    },
    /// Other nodes refuse this one. Codes 19 (another cluster, other settings or another id), 20
    /// (another data directory, or an older copy of it), 16 (another format).
    Refused {
        /// The nodes and their reason.
        refused: Box<Refused>,
        /// The cluster settings of this node, for comparison.
        cluster: Cluster,
    },
}

/// Start scripts of etcd wait for these words.
pub(super) const REMOVED_IN_ETCD: &str = "the member has been permanently removed from the cluster";

impl Exit {
    /// The end of a start of a node that is no member any more.
    #[doc(hidden)]
    #[must_use]
    pub fn removed(node: NodeId) -> Self {
        let text = format!(
            "node {node} was removed from its cluster, and its data directory may be deleted. To return, it \
             needs `kvctl member add` and an empty directory ({REMOVED_IN_ETCD})"
        );
        Self::Message { code: code::SUCCESS, text }
    }

    /// The error for the end of admission.
    #[must_use]
    pub fn of_admission(end: AdmissionEnd, cluster: &Cluster) -> Self {
        match end {
            AdmissionEnd::Failed(failure) => Self::LogWrite(failure),
            AdmissionEnd::Refused(refused) => {
                Self::Refused { refused: Box::new(refused), cluster: cluster.clone() }
            }
        }
    }
}

impl From<RunEnd> for Exit {
    fn from(end: RunEnd) -> Self {
        match end {
            RunEnd::LogWrite(failure) => Self::LogWrite(failure),
            RunEnd::LogRead { shard, source } => Self::LogRead { shard, source },
            RunEnd::LogDamaged { .. } => Self::LogDamaged(end),
            RunEnd::Command { .. } => Self::Command(end),
            RunEnd::Table { .. } | RunEnd::Merge { .. } | RunEnd::Digest { .. } => Self::Table(end),
        }
    }
}

impl Exit {
    /// Whether `--recover` may be the remedy: the other nodes know another data directory of this node, and
    /// its votes and acknowledgements there are lost.
    #[must_use]
    pub fn asks_for_recovery(&self) -> bool {
        let Self::Refused { refused, .. } = self else { return false };
        match refused.rejection {
            Rejection::Directory { .. } | Rejection::Recovery { .. } | Rejection::NoWitness { .. } => true,
            Rejection::Format { .. }
            | Rejection::Cluster { .. }
            | Rejection::Settings { .. }
            | Rejection::Node { .. }
            | Rejection::Members { .. }
            | Rejection::Instance { .. }
            | Rejection::Incarnation { .. } => false,
        }
    }

    /// The cluster id of the other nodes, if they refused this one because its id differs although the
    /// settings may be the same.
    #[must_use]
    pub fn cluster_of_others(&self) -> Option<ClusterId> {
        match self {
            Self::Refused { refused, cluster } => match (refused.rejection, refused.settings) {
                // The settings differ, so the cause is not a restore from another backup.
                (_, Some(settings)) if !settings.cluster_differences(cluster, "").is_empty() => None,
                (Rejection::Cluster { ours, .. }, _) => Some(ours),
                _ => None,
            },
            _ => None,
        }
    }

    /// The exit code of the process.
    #[must_use]
    pub fn code(&self) -> i32 {
        match self {
            Self::Io { .. } | Self::Executor(ExecutorError::Io(_)) => code::FAILURE,
            Self::Usage(_) => code::USAGE,
            Self::DirectoryInUse(_) => code::DIRECTORY_IN_USE,
            Self::AddressInUse(_) => code::ADDRESS_IN_USE,
            Self::Executor(ExecutorError::IoUringDenied(_)) => code::IO_URING_DENIED,
            Self::Executor(ExecutorError::LockableMemory { .. }) => code::LOCKABLE_MEMORY,
            Self::Executor(ExecutorError::Cpu(_)) => code::CPU,
            Self::Open { source, .. } => open_code(source),
            Self::Unreadable { .. } => code::DAMAGED,
            Self::LogWrite(_) => code::LOG_WRITE,
            Self::LogRead { source: ReadError::Failed(_), .. } => code::FAILURE,
            Self::LogRead { .. } => code::DAMAGED,
            Self::Command(_) => code::UNKNOWN_FORMAT,
            Self::Table(RunEnd::Table { source: TableReadError::Io { source, .. }, .. })
                if source.kind() != std::io::ErrorKind::NotFound =>
            {
                code::FAILURE
            }
            Self::Table(_) | Self::LogDamaged(_) => code::DAMAGED,
            Self::Restore { source, .. } => source.code(),
            Self::Message { code, .. } => *code,
            Self::Refused { refused, .. } => refused_code(refused.rejection),
            Self::Unfit { .. } => code::UNFIT,
        }
    }
}

fn refused_code(rejection: Rejection) -> i32 {
    match rejection {
        Rejection::Format { .. } => code::UNKNOWN_FORMAT,
        Rejection::Directory { .. }
        | Rejection::Incarnation { .. }
        | Rejection::Recovery { .. }
        | Rejection::NoWitness { .. } => code::LOST_STATE,
        Rejection::Cluster { .. } | Rejection::Settings { .. } | Rejection::Node { .. } => {
            code::WRONG_CLUSTER
        }
        Rejection::Members { .. } | Rejection::Instance { .. } => code::WRONG_CLUSTER,
    }
}

fn open_code(error: &OpenError) -> i32 {
    match error {
        OpenError::Disagrees { .. } => code::WRONG_DIRECTORY,
        OpenError::Format { .. } => code::UNKNOWN_FORMAT,
        OpenError::Damaged(_) => code::DAMAGED,
        OpenError::Failed(_) | OpenError::DiskFull(_) => code::FAILURE,
        OpenError::Settings(_) => code::USAGE,
    }
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Usage(text) | Self::Message { text, .. } => write!(f, "{text}"),
            Self::Io { what, source } => write!(f, "{what}: {source}"),
            Self::DirectoryInUse(dir) => write!(
                f,
                "data directory {} is in use by another process: stop it, or give this node another \
                 --data-dir",
                dir.display()
            ),
            Self::AddressInUse(address) => write!(
                f,
                "address {address} is in use by another process: stop it, or give this node another --listen \
                 address or URL. Two lists of URLs cannot share a port either"
            ),
            Self::Executor(error) => write!(f, "{error}"),
            Self::Unfit { needed: 1 } => {
                write!(f, "this host does not meet one requirement of a node: see above")
            }
            Self::Unfit { needed } => {
                write!(f, "this host does not meet {needed} requirements of a node: see above")
            }
            Self::Open { dir, source } => write!(f, "data directory {}: {source}", dir.display()),
            Self::Unreadable { dir, source } => write!(f, "data directory {}: {source}", dir.display()),
            Self::LogRead { shard, source } => write!(
                f,
                "cannot read entries from the log of shard {shard}: {source}. No data was truncated or \
                 removed. The other nodes can serve"
            ),
            Self::Command(end) => {
                write!(
                    f,
                    "{end}. No data was truncated or removed: start the version that the other nodes run"
                )
            }
            Self::Table(end) | Self::LogDamaged(end) => {
                write!(f, "{end}. No data was truncated or removed. The other nodes can serve")
            }
            Self::Restore { from, source, .. } if source.is_source_error() => {
                write!(f, "{from}: {source}. Nothing was restored")
            }
            Self::Restore { dir, source, .. } => write!(
                f,
                "data directory {}: {source}. The restore is incomplete: remove the directory, and restore \
                 again",
                dir.display()
            ),
            Self::LogWrite(failure) => write!(
                f,
                "a log write failed, so the content of the log on disk is uncertain: {failure}. Check the \
                 disk and start again: acknowledged writes are on a quorum of disks"
            ),
            Self::Refused { refused, cluster } => {
                let by: Vec<String> = refused.by.iter().map(|node| node_name(*node, cluster)).collect();
                let one = if by.len() == 1 { by[0].as_str() } else { "one of them" };
                let why = refused_text(refused.rejection, refused.settings, one, cluster);
                write!(f, "refused by {}: {why}", by.join(" and "))
            }
        }
    }
}

impl std::error::Error for Exit {}

/// The id of a node, with its address if known.
#[must_use]
pub fn node_name(node: NodeId, cluster: &Cluster) -> String {
    match cluster.peers.get((node.0 as usize).wrapping_sub(1)) {
        Some(address) => format!("node {node} ({address})"),
        None => format!("node {node}"),
    }
}

/// Why the node `refuser` refused this one. If it sent its `settings`, the text names those that differ.
#[must_use]
pub fn refused_text(
    rejection: Rejection,
    settings: Option<PeerSettings>,
    refuser: &str,
    cluster: &Cluster,
) -> String {
    let Some(settings) = settings else { return refusal_text(rejection, refuser, "this node", cluster) };
    match rejection {
        Rejection::Cluster { ours, theirs } => {
            let differences = settings.cluster_differences(cluster, refuser);
            let why = if differences.is_empty() {
                "their settings are the same, so one was restored from a backup: all nodes must be restored \
                 from that same file, with the same --attempt, --peers, --replicas and --zones"
                    .to_owned()
            } else {
                let differences = differences.join(", ");
                format!(
                    "{differences}. --cluster-name, --peers and --shards must be the same on all nodes; with \
                     etcd's settings, --initial-cluster-token and --initial-cluster. If one node was \
                     restored, restore all. If this node is to join a running cluster, move its new data \
                     directory away, and start it with --join or --initial-cluster-state existing"
                )
            };
            format!(
                "{refuser} belongs to cluster {ours}, this node to {theirs}: {why}. This node was started \
                 with {}",
                cluster.origin()
            )
        }
        Rejection::Settings { .. } => format!(
            "{refuser} has other cluster settings: {}. lease_reads must be the same on all nodes. So must \
             --election-timeout-ms and --heartbeat-ms with lease_reads or --recover. This node \
             has {}",
            settings.other_differences(cluster, refuser).join(", "),
            cluster.agreement()
        ),
        _ => refusal_text(rejection, refuser, "this node", cluster),
    }
}

/// The text of a refusal, with the names of both nodes. If settings differ, it includes those of this node: a
/// hello carries only their hash, and the other node reports its own.
#[must_use]
pub fn refusal_text(rejection: Rejection, refuser: &str, refused: &str, cluster: &Cluster) -> String {
    let text = rejection.text(refuser, refused);
    match rejection {
        Rejection::Cluster { .. } => format!("{text}. This node was started with {}", cluster.origin()),
        Rejection::Settings { .. } => format!("{text}. This node has {}", cluster.agreement()),
        Rejection::Format { .. }
        | Rejection::Node { .. }
        | Rejection::Directory { .. }
        | Rejection::Incarnation { .. }
        | Rejection::Recovery { .. }
        | Rejection::Members { .. }
        | Rejection::Instance { .. }
        | Rejection::NoWitness { .. } => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_refusing_node_and_the_settings_of_this_one() {
        let cluster = Cluster { peers: vec!["a:1".into(), "b:2".into()], ..Cluster::default() };
        let rejection = Rejection::Settings { ours: 1, theirs: 2 };
        let refused = Refused { by: vec![NodeId(2)], rejection, settings: None };
        let exit = Exit::Refused { refused: Box::new(refused), cluster };
        assert_eq!(exit.code(), 19);
        let text = exit.to_string();
        assert!(text.starts_with("refused by node 2 (b:2): node 2 (b:2) has cluster settings"), "{text}");
        assert!(text.contains("this node with 0000000000000002"), "{text}");
        assert!(
            text.ends_with(
                "This node has nodes=2 shards=8 election_timeout_ms=1000 heartbeat_ms=100 \
                                lease_reads=false"
            ),
            "{text}"
        );
    }
    #[test]
    fn a_refusal_names_the_setting_that_differs() {
        let own = Cluster { peers: vec!["a:1".into(), "b:2".into()], ..Cluster::default() };
        let refused_by = |other: &Cluster| {
            let rejection = Rejection::Cluster { ours: ClusterId(0xa), theirs: ClusterId(0xb) };
            let refused = Refused { by: vec![NodeId(2)], rejection, settings: Some(PeerSettings::of(other)) };
            Exit::Refused { refused: Box::new(refused), cluster: own.clone() }
        };
        let other = refused_by(&Cluster { peers: vec!["a:1".into(), "c:2".into()], ..own.clone() });
        let text = other.to_string();
        let ids = "belongs to cluster 000000000000000a, this node to 000000000000000b: ";
        assert!(text.contains(ids) && text.contains("--peers has b:2 here and another"), "{text}");
        assert_eq!(other.cluster_of_others(), None);
        let restored = refused_by(&own);
        assert!(restored.to_string().contains("restored from that same file"), "{restored}");
        assert_eq!(restored.cluster_of_others(), Some(ClusterId(0xa)));
    }
}
