//! The source of `kvctl keyspace restore`: a snapshot in a file or an object, or a point of an archive.

use std::path::Path;

use distribkv_archive::replay::fetch;
use distribkv_archive::store::{Store, is_url};
use distribkv_edge::etcd_snapshot::{Contents, HashCheck};

use super::args::RestoreArgs;
use super::snapshot_file::SnapshotFile;
use crate::failure::Failure;
use crate::output::note;
use crate::progress::Progress;
use crate::spool;

/// Downloads and verifies the source.
pub async fn load(path: &Path, args: &RestoreArgs) -> Result<(SnapshotFile, Contents), Failure> {
    let file = if is_url(path) || path.is_dir() {
        let store = Store::open(path)?;
        let Some(length) = store.length_as_object().await? else {
            return of_archive(&store, path, args).await;
        };
        args.point.refuse_for_file()?;
        SnapshotFile::of(path, spool::download(&store, "", length).await?)?
    } else {
        let file = SnapshotFile::open(path)?;
        args.point.refuse_for_file()?;
        file
    };
    let check = if args.skip_hash_check { HashCheck::Optional } else { HashCheck::Required };
    let contents = file.verify(check).map_err(|error| file.fault(error))?;
    Ok((file, contents))
}

async fn of_archive(
    store: &Store,
    path: &Path,
    args: &RestoreArgs,
) -> Result<(SnapshotFile, Contents), Failure> {
    // A keyspace is replaced with another one's keys only if the command names both.
    let point = args.point.find(store, &args.target.name, !args.replace).await?;
    note(format_args!("restoring {point}"));
    if let Some(warning) = &point.warning {
        note(format_args!("warning: {warning}"));
    }
    let (file, mut progress) = (spool::create()?, Progress::start());
    let contents = fetch(store, &point, point.newest, &file, &mut |line| progress.show(line)).await?;
    Ok((SnapshotFile::of(path, file)?, contents))
}
