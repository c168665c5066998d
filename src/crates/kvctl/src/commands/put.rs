//! `kvctl put`.

use std::ffi::OsString;
use std::time::Duration;

use distribkv_client::Error;
use distribkv_client::keyspace::Keyspace;
use distribkv_client::wire::etcdserverpb::request_op::Request;
use distribkv_client::wire::{etcdserverpb as pb, v1};
use serde_json::json;

use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::input::WriteArgs;
use crate::shared::json::json_of_kv;
use crate::shared::keys::{Changed, change_etcd, comparison_failed, previous_line};
use crate::shared::values;

/// Sets the value of a key
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    write: WriteArgs,
    /// The value; - reads it from standard input
    value: OsString,
    /// The time after which a native key expires: 500ms, 30s, 1h30m, 7d, or a number of seconds. A put
    /// without it removes the key's time to live
    #[arg(long, value_parser = values::ttl, value_name = "TIME", allow_hyphen_values = true)]
    pub ttl: Option<Duration>,
    /// Also prints the previous value
    #[arg(long, alias = "prev-kv")]
    previous: bool,
}

pub async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let return_previous = args.previous;
    let if_mod_revision = args.write.if_mod_revision;
    let (key, value) = args.write.key_and_value(args.value)?;
    let request = v1::PutRequest { id: None, key: key.clone(), value, if_mod_revision, return_previous };
    let v1::PutResponse { header, succeeded, version, previous } = match (&context.etcd, args.ttl) {
        (Some(etcd), _) => put_etcd(etcd, request).await?,
        (None, Some(ttl)) => context.clerk.expiring_put(request, ttl).await?,
        (None, None) => context.clerk.put_with(request).await?,
    };
    let revision = header.unwrap_or_default().revision;
    let json = json!({"succeeded": succeeded, "revision": revision, "version": version,
                      "previous": previous.as_ref().map(json_of_kv)});
    if !succeeded {
        let found = previous.map_or(0, |kv| kv.mod_revision);
        return context.report_failure(comparison_failed(&key, Some(found)), &json);
    }
    let previous = previous_line(return_previous, previous.as_ref());
    context.report(&format!("ok revision={revision} version={version}{previous}"), &json)
}

async fn put_etcd(keyspace: &Keyspace, request: v1::PutRequest) -> Result<v1::PutResponse, Error> {
    let put = pb::PutRequest { key: request.key.clone(), value: request.value, ..Default::default() };
    let put = Request::RequestPut(put);
    let Changed { header, succeeded, previous_version, previous } =
        change_etcd(keyspace, request.key, request.if_mod_revision, request.return_previous, put).await?;
    let version = previous_version.unwrap_or(0) + u64::from(succeeded);
    Ok(v1::PutResponse { header, succeeded, version, previous })
}
