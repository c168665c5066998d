//! `kvctl append`.

use std::ffi::OsString;

use distribkv_client::wire::v1;
use serde_json::json;

use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::input::WriteArgs;
use crate::shared::keys::comparison_failed;

/// Appends to the value of a key, and creates the key if it does not exist
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    write: WriteArgs,
    /// The bytes to append; - reads them from standard input
    value: OsString,
}

pub async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let if_mod_revision = args.write.if_mod_revision;
    let (key, value) = args.write.key_and_value(args.value)?;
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
