//! `kvctl export`: writes the lines of a scan to a file or to standard output.
//!
//! Invariant: a file gets its name only when it is complete and durable, and only its owner can read it.

use std::fs;
use std::io;
use std::path::Path;

use distribkv_base::size::Size;
use distribkv_client::range_of_prefix;
use distribkv_client::wire::v1;
use serde_json::json;

use crate::shared::context::Context;
use crate::shared::failure::{Failure, last_attempt};
use crate::shared::input::BulkArgs;
use crate::shared::partial::Partial;
use crate::shared::print::{Format, print, start_progress};
use crate::shared::scan::{Scan, Totals};

/// Writes keys and values to a file or to standard output, as JSON lines for `kvctl import`
///
/// The lines are those of `kvctl scan --output json`. A native key that expires also has its remaining
/// time, in `ttl_ms`. The lines are a consistent snapshot only in an etcd keyspace. Progress goes to
/// standard error, and so does the summary if the lines go to standard output.
///
/// The lines are written to FILE.partial. FILE is created or replaced when the export is complete and
/// durable, with permissions for the owner only. An error or Ctrl-C leaves FILE unchanged.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    bulk: BulkArgs,
}

pub async fn run(context: &Context, Args { bulk }: Args) -> Result<(), Failure> {
    let (start, end) = range_of_prefix(&bulk.prefix()?);
    let request = v1::ScanRequest { start, end, ..Default::default() };
    let scan = Scan { context, request, revision: 0, format: Format::Json, with_times: true };
    let Totals { keys, bytes } = export(&scan, bulk.path()).await?;
    let text = format!("ok keys={keys} bytes={bytes}\n");
    context.format.print_summary(&bulk.file, text, &json!({"keys": keys, "bytes": bytes}))
}

async fn export(scan: &Scan<'_>, file: Option<&Path>) -> Result<Totals, Failure> {
    let Some(file) = file else { return with_progress(scan, print).await };
    // The rename would replace a link such as /dev/stdout, instead of writing to its target.
    if fs::symlink_metadata(file).is_ok_and(|found| !found.is_file()) {
        let reason = "it exists and is no regular file; `-` writes to standard output";
        return Err(Failure::Create(file.to_owned(), io::Error::other(reason)));
    }
    let partial = Partial::create(file)?;
    partial.clear()?;
    let write = |lines: &str| partial.write(lines.as_bytes());
    let totals = with_progress(scan, write).await.map_err(|failure| match failure {
        Failure::Scan(_, error) => {
            let text = format!("the export failed, and {} is unchanged", file.display());
            Failure::Scan(format!("{text}: {}", last_attempt(&error)), error)
        }
        other => other,
    })?;
    partial.rename_to(file)?;
    Ok(totals)
}

async fn with_progress(
    scan: &Scan<'_>,
    mut write: impl FnMut(&str) -> Result<(), Failure>,
) -> Result<Totals, Failure> {
    let progress = start_progress();
    scan.run(|lines, totals| {
        write(lines)?;
        progress.show(|| format!("exported {} keys, {}", totals.keys, Size(totals.bytes as u64)));
        Ok(())
    })
    .await
}
