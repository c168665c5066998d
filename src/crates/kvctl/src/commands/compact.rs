//! `kvctl compact`.

use distribkv_client::Error;
use distribkv_client::keyspace::Keyspace;
use distribkv_client::wire::etcdserverpb::AlarmRequest;
use serde_json::json;

use crate::shared::context::Context;
use crate::shared::failure::Failure;

/// Discards the history of an etcd keyspace, which frees its quota
///
/// The current keys stay. Reads and watches of the discarded revisions fail afterwards.
#[derive(Debug, clap::Args)]
#[command(alias = "compaction")]
pub struct Args {
    /// The oldest revision that stays readable
    #[arg(required_unless_present = "keep", value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
    /// Keeps at most this number of revisions before the current one; 0: no history
    #[arg(long, value_name = "COUNT", conflicts_with = "revision")]
    #[arg(value_parser = clap::value_parser!(i64).range(0..))]
    keep: Option<i64>,
}

pub async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let keyspace = context.clerk.keyspace();
    let revision = match args.revision {
        Some(revision) => keyspace.compact(revision).await.map(|_| revision)?,
        None => compact_all_but(&keyspace, args.keep.unwrap_or(0)).await?,
    };
    context.report(&format!("ok compacted={revision}"), &json!({"compacted": revision}))
}

/// Discards the history except for `kept` earlier revisions, and returns the first of them.
async fn compact_all_but(keyspace: &Keyspace, kept: i64) -> Result<i64, Error> {
    // Unlike a status this is linearizable, and unlike a range it needs no permission for a key.
    let current = keyspace.alarm(AlarmRequest::default()).await?.header.unwrap_or_default().revision;
    let revision = current.saturating_sub(kept).max(1);
    match keyspace.compact(revision).await {
        Err(error) if !error.is_compacted() => Err(error),
        _ => Ok(revision),
    }
}
