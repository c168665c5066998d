//! `kvctl append`.

use std::ffi::OsString;

use distribkv_client::wire::v1;
use serde_json::json;

use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::input::{bytes_of, value_of};
use crate::shared::keys::comparison_failed;

/// Appends to the value of a key, and creates the key if it does not exist
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The key
    key: OsString,
    /// The bytes to append; - reads them from standard input
    value: OsString,
    /// Only if the key has this mod revision; 0: only if the key does not exist
    #[arg(long, value_name = "REVISION")]
    if_mod_revision: Option<u64>,
    /// KEY and VALUE are escaped as in the output of `kvctl scan`; - as VALUE still reads standard input
    #[arg(long)]
    escaped: bool,
}

pub async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let Args { key, value, if_mod_revision, escaped } = args;
    let key = bytes_of(key, escaped)?;
    let value = value_of(value, escaped)?;
    let request = v1::AppendRequest { id: None, key: key.clone(), value, if_mod_revision };
    let v1::AppendResponse { header, succeeded, version, length } =
        context.clerk.append_with(request).await?;
    let revision = header.unwrap_or_default().revision;
    let json = json!({"succeeded": succeeded, "revision": revision, "version": version, "length": length});
    if !succeeded {
        return context.report_failure(comparison_failed(&key, None), &json);
    }
    context.report(&format!("ok revision={revision} version={version} length={length}"), &json)
}
