//! The status of a snapshot, a backup or a defragmentation that has failed.

use distribkv_client::wire::v1::Reason;
use distribkv_cluster::place::legend;
use distribkv_shard::{TableFailure, WriteFault};

use super::status::{Code, Status};

const LOG_TARGET: &str = "distribkv::edge::service::maintenance";

/// Converts the failure of a table. The keys are unchanged in any case, so the client may try another node
/// immediately.
pub(crate) fn status_of(failure: &TableFailure, shards: u32) -> Status {
    let legend = failure.shard().and_then(|shard| legend(shard, shards));
    let text = legend.map_or_else(|| failure.to_string(), |it| format!("{failure} ({it})"));
    match failure {
        TableFailure::InKeyspace { name, failure } => {
            let status = status_of(failure, shards);
            let error = status.error();
            Status::new(status.code(), error.reason(), format!("keyspace {name}: {}", error.message))
        }
        TableFailure::Read { failure, .. } => Status::of_failure(failure),
        TableFailure::Making { .. } => Status::new(Code::DeadlineExceeded, Reason::OutcomeUnknown, text),
        TableFailure::Unwritten { fault: WriteFault { is_disk_full: true, .. }, .. } => {
            Status::new(Code::ResourceExhausted, Reason::DiskFull, text)
        }
        TableFailure::Unwritten { .. }
        | TableFailure::Behind { .. }
        | TableFailure::Holders { .. }
        | TableFailure::Closed => Status::new(Code::Unavailable, Reason::Unspecified, text),
        TableFailure::Busy { .. } => Status::overloaded(text),
        TableFailure::Unreadable { .. } => {
            tracing::error!(target: LOG_TARGET, failure = %text, "backup failed: a table is damaged");
            Status::new(
                Code::Unavailable,
                Reason::Damaged,
                "a table of this node is damaged; use another node",
            )
        }
    }
}
