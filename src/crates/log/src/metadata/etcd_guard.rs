//! The folder `member` of a data directory, which keeps etcd from founding an empty cluster there.
//!
//! ```text
//! member/wal/      empty
//! member/snap/db   a short text; etcd 3.4 to 3.7 open it first, and fail with "invalid database"
//! ```
//!
//! The *store* of a node, its identity and its lanes, is in the data directory itself or in that folder.
//!
//! Invariants:
//! - `db` is never empty, because etcd would initialize it.
//! - A file that may be etcd's is never replaced.
//!
//! All functions block.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

/// The name of the folder.
pub const MEMBER_DIR: &str = "member";

const DATABASE: &str = "member/snap/db";
const WAL: &str = "member/wal";
const TEXT: &str = "This is a data directory of distribKV. This file keeps etcd from starting in it.\n";
/// A database of etcd has several pages.
const DATABASE_BYTES_MIN: u64 = 1024;

/// The data directory that has this store.
#[must_use]
pub fn data_dir_of(store: &Path) -> &Path {
    let parent = store.parent().filter(|parent| !parent.as_os_str().is_empty());
    if store.ends_with(MEMBER_DIR) { parent.unwrap_or(store) } else { store }
}

/// The path of a store of etcd in a directory. `mv` nests its folder if the target exists.
#[must_use]
pub fn etcd_store(dir: &Path) -> Option<&'static str> {
    let is_database =
        |path: &&str| fs::metadata(dir.join(path)).is_ok_and(|it| it.len() >= DATABASE_BYTES_MIN);
    let database =
        [DATABASE, "member/member/snap/db", "member/snap/snap/db", "snap/db"].into_iter().find(is_database);
    let mut logs = fs::read_dir(dir.join(WAL)).into_iter().flatten().flatten();
    database.or_else(|| logs.any(|file| file.path().extension().is_some_and(|it| it == "wal")).then_some(WAL))
}

/// Whether a directory has the guard, and no store of etcd.
#[must_use]
pub fn is_written(dir: &Path) -> bool {
    etcd_store(dir).is_none() && fs::read(dir.join(DATABASE)).is_ok_and(|found| found == TEXT.as_bytes())
}

/// Durably writes the guard, if it is missing or damaged.
///
/// # Errors
/// It cannot be written, or the directory has a store of etcd.
pub fn write(dir: &Path) -> io::Result<()> {
    if let Some(found) = etcd_store(dir) {
        return Err(io::Error::other(format!("{found} belongs to etcd")));
    }
    fs::create_dir_all(dir.join(WAL))?;
    if is_written(dir) {
        return Ok(());
    }
    let path = dir.join(DATABASE);
    let fresh = path.with_extension("new");
    fs::create_dir_all(path.with_file_name(""))?;
    let mut file = File::create(&fresh)?;
    file.write_all(TEXT.as_bytes())?;
    file.sync_all()?;
    fs::rename(&fresh, &path)?;
    for parent in path.ancestors().skip(1).take(3) {
        File::open(parent)?.sync_all()?;
    }
    Ok(())
}
