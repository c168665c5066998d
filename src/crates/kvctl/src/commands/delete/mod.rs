//! `kvctl delete`.

mod prefix;

use std::ffi::OsString;

use distribkv_client::Error;
use distribkv_client::keyspace::Keyspace;
use distribkv_client::wire::etcdserverpb::request_op::Request;
use distribkv_client::wire::{etcdserverpb as pb, v1};
use serde_json::json;

use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::hint;
use crate::shared::input::bytes_of;
use crate::shared::json::json_of_kv;
use crate::shared::keys::{Changed, change_etcd, comparison_failed, not_found, previous_line};

/// Deletes a key, or all keys with a prefix
///
/// With --prefix, prints the number of deleted keys. Each key is deleted by a separate request, so the
/// command is not atomic: readers may see some of the keys while it runs, and a key that is written at
/// the same time may remain. The exit status is 0 even if no key matches. If a request fails, the keys
/// deleted so far stay deleted, and the exit status is 4: repeat the command.
///
/// In an etcd keyspace, all keys with the prefix are deleted atomically.
#[derive(Debug, clap::Args)]
#[command(alias = "del")]
pub struct Args {
    /// The key
    #[arg(required_unless_present = "prefix")]
    pub key: Option<OsString>,
    /// The end of a range in etcdctl. The error names the right command
    #[arg(hide = true)]
    pub end: Option<OsString>,
    /// Deletes all keys with this prefix, which must not be empty
    #[arg(long, value_name = "KEY", num_args = 0..=1)]
    #[arg(conflicts_with_all = ["if_mod_revision", "previous"])]
    pub prefix: Option<Vec<OsString>>,
    /// Only if the key has this mod revision
    #[arg(long, value_name = "REVISION")]
    if_mod_revision: Option<u64>,
    /// Also prints the deleted value
    #[arg(long, alias = "prev-kv")]
    previous: bool,
    /// KEY is escaped as in the output of `kvctl scan`
    #[arg(long)]
    escaped: bool,
}

pub async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let Args { if_mod_revision, previous: return_previous, escaped, .. } = args;
    if let Some(prefix) = args.prefix {
        return prefix::run(context, &bytes_of(prefix.into_iter().collect(), escaped)?).await;
    }
    let key = bytes_of(args.key.unwrap_or_default(), escaped)?;
    let request = v1::DeleteRequest { id: None, key: key.clone(), if_mod_revision, return_previous };
    let v1::DeleteResponse { header, succeeded, existed, previous } = match &context.etcd {
        Some(etcd) => delete_etcd(etcd, request).await?,
        None => context.clerk.delete_with(request).await?,
    };
    let revision = header.unwrap_or_default().revision;
    let json = json!({"succeeded": succeeded, "existed": existed, "revision": revision,
                      "previous": previous.as_ref().map(json_of_kv)});
    if !succeeded {
        return context.report_failure(comparison_failed(&key, previous.map(|kv| kv.mod_revision)), &json);
    }
    if !existed {
        let failure =
            if context.is_keyspace_named { not_found(&key) } else { hint::missing_key(context, &key).await };
        return context.report_failure(failure, &json);
    }
    let previous = previous_line(return_previous, previous.as_ref());
    context.report(&format!("ok revision={revision}{previous}"), &json)
}

async fn delete_etcd(keyspace: &Keyspace, request: v1::DeleteRequest) -> Result<v1::DeleteResponse, Error> {
    let delete = pb::DeleteRangeRequest { key: request.key.clone(), ..Default::default() };
    let delete = Request::RequestDeleteRange(delete);
    let Changed { header, succeeded, previous_version, previous } =
        change_etcd(keyspace, request.key, request.if_mod_revision, request.return_previous, delete).await?;
    Ok(v1::DeleteResponse { header, succeeded, existed: previous_version.is_some(), previous })
}
