//! `kvctl export`: writes the lines of a scan to a file or to standard output.
//!
//! Invariant: a file gets its name only when it is complete and durable, and only its owner can read it.

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

use crate::backup::{Partial, partial_of};
use crate::failure::Failure;
use crate::output::print;
use crate::progress::Progress;
use crate::scan::{Scan, Totals};

pub async fn export(scan: &Scan<'_>, file: Option<&Path>) -> Result<Totals, Failure> {
    let Some(file) = file else { return with_progress(scan, print).await };
    // The rename would replace a link such as /dev/stdout, instead of writing to its target.
    if fs::symlink_metadata(file).is_ok_and(|found| !found.is_file()) {
        let reason = "it exists and is no regular file; `-` writes to standard output";
        return Err(Failure::Create(file.to_owned(), io::Error::other(reason)));
    }
    let partial = Partial::create(partial_of(file))?;
    let mut out = &partial.out;
    // A killed export may have left a longer file.
    out.set_len(0).map_err(|error| partial.failure(error))?;
    let write = |lines: &str| out.write_all(lines.as_bytes()).map_err(|error| partial.failure(error));
    let totals = with_progress(scan, write).await.map_err(|failure| match failure {
        Failure::Scan(_, error) => Failure::NotExported(file.to_owned(), error),
        other => other,
    })?;
    partial.rename_to(file)?;
    Ok(totals)
}

async fn with_progress(
    scan: &Scan<'_>,
    mut write: impl FnMut(&str) -> Result<(), Failure>,
) -> Result<Totals, Failure> {
    let mut progress = Progress::start();
    scan.run(|lines, totals| {
        write(lines)?;
        progress.show(|| format!("exported {} keys, {} MiB", totals.keys, totals.bytes >> 20));
        Ok(())
    })
    .await
}
