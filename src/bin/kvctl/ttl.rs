//! `kvctl ttl`: reads, sets or removes a time to live. The doc comments of the arguments are the help texts.

use std::ffi::OsString;
use std::time::Duration;

use distribkv_client::Clerk;
use distribkv_client::wire::v1;
use serde_json::json;

use crate::args::Format;
use crate::commands::{bytes_of, consistency_of};
use crate::failure::Failure;
use crate::output::{json_of_kv_without_value, revision_of};
use crate::values;

#[derive(Debug, clap::Args)]
pub struct TtlArgs {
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

pub async fn run(clerk: &Clerk, format: Format, args: TtlArgs) -> Result<(), Failure> {
    let TtlArgs { key, ttl_ms, remove, if_mod_revision, stale, escaped } = args;
    let key = bytes_of(key, escaped)?;
    if ttl_ms.is_some() || remove {
        return change(clerk, format, v1::SetTtlRequest { key, ttl_ms, if_mod_revision }).await;
    }
    let consistency = consistency_of(stale).into();
    read(clerk, format, v1::GetTtlRequest { key, consistency, with_value: false }).await
}

async fn read(clerk: &Clerk, format: Format, request: v1::GetTtlRequest) -> Result<(), Failure> {
    let key = request.key.to_vec();
    let v1::GetTtlResponse { kv, ttl_ms, .. } = clerk.get_ttl_with(request).await?;
    let kv = kv.ok_or(Failure::NotFound(key))?;
    let time = ttl_ms.map_or_else(|| "none".to_owned(), |ms| format!("{:?}", Duration::from_millis(ms)));
    let mut object = json_of_kv_without_value(&kv);
    object["ttl_ms"] = ttl_ms.into();
    format.print(|| format!("ttl={time} mod_revision={}\n", kv.mod_revision), || object)
}

async fn change(clerk: &Clerk, format: Format, request: v1::SetTtlRequest) -> Result<(), Failure> {
    let negative = match request.if_mod_revision {
        Some(revision) => Failure::GoneOrChanged(request.key.to_vec(), revision),
        None => Failure::NotFound(request.key.to_vec()),
    };
    let v1::SetTtlResponse { header, succeeded } = clerk.set_ttl_with(request).await?;
    let revision = revision_of(header.as_ref());
    // The text omits the shard's revision, which would look like a new mod revision for the next renewal.
    let (result, text) = if succeeded { (Ok(()), "ok\n") } else { (Err(negative), "") };
    format.report(result, || text.to_owned(), || json!({"succeeded": succeeded, "revision": revision}))
}
