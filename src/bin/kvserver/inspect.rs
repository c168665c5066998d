//! `kvserver verify` and `kvserver dump`: inspect the data directory of a stopped node.
//!
//! Invariants:
//! - No file is created or opened for writing.
//! - The directory of a running node is refused, and no node can start in the directory during the
//!   inspection.

use std::fs::{File, TryLockError};
use std::io::{self, BufWriter, Write as _};
use std::path::Path;

use distribkv::host::exit::Exit;
use distribkv::host::start::directory::{Directory, LOCK_FILE, refuse_etcd};
use distribkv::host::start::stored::failure;
use distribkv::inspect::{self, DirFiles, Selection};
use distribkv_base::ids::ShardId;
use distribkv_log::format::batch::SegmentId;

use crate::args::{DumpArgs, VerifyArgs};

/// Checks a data directory, prints the findings, and returns the exit code.
pub fn verify(args: &VerifyArgs) -> Result<i32, Exit> {
    let _lock = lock(&args.data_dir)?;
    let files = DirFiles::new(&Directory::store_in(&args.data_dir, false));
    let report = inspect::verify(&files).map_err(failure(&args.data_dir))?;
    let mut out = BufWriter::new(io::stdout().lock());
    let mut lines = report.findings.iter().map(ToString::to_string).chain(report.legend(&files));
    let printed = lines.try_for_each(|line| writeln!(out, "{line}"));
    printed.and_then(|()| writeln!(out, "{report}")).and_then(|()| out.flush()).or_else(ignore_closed)?;
    Ok(report.code())
}

/// Prints the contents of a data directory.
pub fn dump(args: &DumpArgs) -> Result<(), Exit> {
    let _lock = lock(&args.data_dir)?;
    let files = DirFiles::new(&Directory::store_in(&args.data_dir, false));
    let shard = args.shard.as_ref().map(|shard| id_of(shard, &files, &args.data_dir)).transpose()?;
    let selection = Selection { shard, segment: args.segment.map(SegmentId), values: args.values };
    let mut out = BufWriter::new(io::stdout().lock());
    let mut is_unwritten = false;
    // Fails only if the directory cannot be listed or the output cannot be written.
    let dumped = inspect::dump(&files, selection, &mut |fact| {
        let written = if args.json { writeln!(out, "{}", fact.json()) } else { writeln!(out, "{fact}") };
        is_unwritten |= written.is_err();
        written
    });
    match dumped {
        Err(source) if !is_unwritten => Err(failure(&args.data_dir)(source)),
        dumped => dumped.and_then(|()| out.flush()).or_else(ignore_closed),
    }
}

fn id_of(name: &str, files: &DirFiles, dir: &Path) -> Result<ShardId, Exit> {
    if let Ok(number) = name.parse() {
        return Ok(ShardId(number));
    }
    inspect::group_named(files, name).map_err(failure(dir))?.ok_or_else(|| {
        let dir = dir.display();
        Exit::Usage(format!(
            "--shard {name}: {dir} has no such keyspace, or no readable identity; give the number of a \
             shard, etcd or system"
        ))
    })
}

/// Locks the directory, so that no node starts in it, until the returned file is closed. A directory in which
/// no node has run has no lock file.
pub fn lock(dir: &Path) -> Result<Option<File>, Exit> {
    let dir = &Directory::store_in(dir, false);
    refuse_etcd(dir)?;
    let file = match File::open(dir.join(LOCK_FILE)) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(failure(dir)(source)),
    };
    match file.try_lock_shared() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Err(Exit::DirectoryInUse(dir.to_path_buf())),
        Err(TryLockError::Error(source)) => Err(failure(dir)(source)),
    }
}

/// A reader may close the pipe early, as `head` does. The exit code still reports the findings.
fn ignore_closed(source: io::Error) -> Result<(), Exit> {
    match source.kind() {
        io::ErrorKind::BrokenPipe => Ok(()),
        _ => Err(Exit::Io { what: "output".into(), source }),
    }
}
