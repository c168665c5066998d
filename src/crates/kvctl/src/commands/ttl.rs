//! `kvctl ttl`: reads, sets or removes a time to live.

use std::ffi::OsString;
use std::time::Duration;

use distribkv_client::wire::v1;
use serde_json::json;

use crate::shared::context::Context;
use crate::shared::escape::escape;
use crate::shared::failure::Failure;
use crate::shared::input::bytes_of;
use crate::shared::json::json_of_kv_without_value;
use crate::shared::keys::{consistency_of, not_found};
use crate::shared::values;

/// Prints, renews or removes the time to live of a key
///
/// With only KEY, prints the remaining time, or `none`. A change keeps the value, the version and the mod
/// revision, so the holder of a lock renews it with the same --if-mod-revision each time. The exit status
/// is 1 if the key does not exist or the comparison fails.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The key
    key: OsString,
    /// The new time to live, counted from now: 500ms, 30s, 1h30m, 7d, or a number of seconds
    #[arg(value_parser = values::ttl_ms, value_name = "TIME", group = "change")]
    #[arg(allow_negative_numbers = true)]
    ttl_ms: Option<u64>,
    /// Removes the time to live, so that the key stays
    #[arg(long, group = "change")]
    remove: bool,
    /// Sets or removes it only if the key has this mod revision
    #[arg(long, value_name = "REVISION", requires = "change")]
    if_mod_revision: Option<u64>,
    /// Reads from a single node, which may return an outdated time
    #[arg(long, conflicts_with_all = ["change", "if_mod_revision"])]
    stale: bool,
    /// KEY is escaped as in the output of `kvctl scan`
    #[arg(long)]
    escaped: bool,
}

pub async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let Args { key, ttl_ms, remove, if_mod_revision, stale, escaped } = args;
    let key = bytes_of(key, escaped)?;
    if ttl_ms.is_some() || remove {
        return change(context, v1::SetTtlRequest { key, ttl_ms, if_mod_revision }).await;
    }
    let consistency = consistency_of(stale).into();
    read(context, v1::GetTtlRequest { key, consistency, with_value: false }).await
}

async fn read(context: &Context, request: v1::GetTtlRequest) -> Result<(), Failure> {
    let key = request.key.to_vec();
    let v1::GetTtlResponse { kv, ttl_ms, .. } = context.clerk.get_ttl_with(request).await?;
    let kv = kv.ok_or_else(|| not_found(&key))?;
    let time = ttl_ms.map_or_else(|| "none".to_owned(), |ms| format!("{:?}", Duration::from_millis(ms)));
    let mut object = json_of_kv_without_value(&kv);
    object["ttl_ms"] = ttl_ms.into();
    context.format.print(|| format!("ttl={time} mod_revision={}\n", kv.mod_revision), || object)
}

async fn change(context: &Context, request: v1::SetTtlRequest) -> Result<(), Failure> {
    let negative = match request.if_mod_revision {
        Some(revision) => Failure::negative(format!(
            "comparison failed, nothing was changed: {} is gone or not at mod revision {revision}",
            escape(&request.key)
        )),
        None => not_found(&request.key),
    };
    let v1::SetTtlResponse { header, succeeded } = context.clerk.set_ttl_with(request).await?;
    let json = json!({"succeeded": succeeded, "revision": header.unwrap_or_default().revision});
    // The text omits the shard's revision, which would look like a new mod revision for the next renewal.
    if succeeded { context.report("ok", &json) } else { context.report_failure(negative, &json) }
}
