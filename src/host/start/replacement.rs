//! Discards the content of a store, or replaces it by a restored one. A replacement keeps the old content in
//! [`ORIGINAL`].
//!
//! The name of the folder with the new content is the phase:
//!
//! ```text
//! restore-writing   incomplete; the old content is untouched, and the next start begins again
//! restore-complete  durable; the old content moves to restore-original/member
//! restore-moving    the old content is gone; the new one moves up
//! ```
//!
//! Why a crash is safe: each phase is durable before the next begins, and can be repeated. A start completes
//! the last two before it reads anything else. Everything stays inside the store, so that may be a mount
//! point, and removing it leaves nothing behind.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use distribkv_log::metadata::etcd_guard::{self, MEMBER_DIR};
use distribkv_log::metadata::two_copy_file::TwoCopyKind::{
    self, Founding, Identity, Instance, Members, Starts,
};
use distribkv_log::{CLUSTER_FILE, LANE_DIR_PREFIX};

use super::founding::has_foreign_file;

const WRITING: &str = "restore-writing";
const COMPLETE: &str = "restore-complete";
const MOVING: &str = "restore-moving";
/// A data directory with the content before the last replacement.
pub const ORIGINAL: &str = "restore-original";
/// An empty file that exists while the last start had `--force-new-cluster`.
pub const FORCED: &str = "forced";

/// The files beside the lanes, in the order in which [`discard`] removes them.
const STATE_FILES: [TwoCopyKind; 5] = [Instance, Starts, Identity, Members, Founding];

/// Whether an entry of a store holds state of its node.
pub(super) fn is_state(name: &str) -> bool {
    name.starts_with(LANE_DIR_PREFIX) || STATE_FILES.into_iter().any(|kind| kind.names().contains(&name))
}

/// Removes the files of an unused store. Lanes without an identity are damage, and so is an identity without
/// its members, which gives the order.
pub fn discard(store: &Path) -> io::Result<()> {
    for entry in fs::read_dir(store)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(LANE_DIR_PREFIX) {
            fs::remove_dir_all(entry.path())?;
        }
    }
    let readable = (!has_foreign_file(store)).then_some(CLUSTER_FILE);
    for name in STATE_FILES.into_iter().flat_map(TwoCopyKind::names).chain(readable) {
        sync(store)?;
        if store.join(name).exists() {
            fs::remove_file(store.join(name))?;
        }
    }
    Ok(())
}

/// Durably creates or removes the file [`FORCED`].
pub fn set_forced(store: &Path, is_forced: bool) -> io::Result<()> {
    let marker = store.join(FORCED);
    if is_forced { fs::write(marker, "") } else { fs::remove_file(marker) }.and_then(|()| sync(store))
}

pub(super) fn is_interrupted(store: &Path) -> bool {
    [COMPLETE, MOVING].iter().any(|phase| store.join(phase).exists())
}

/// Returns an empty folder for the new content.
pub fn begin(store: &Path) -> io::Result<PathBuf> {
    abandon(store)?;
    create(&store.join(WRITING)).map(|()| store.join(WRITING))
}

/// Removes an incomplete new content.
pub fn abandon(store: &Path) -> io::Result<()> {
    remove(&store.join(WRITING))
}

/// Installs the new content, which must be durable.
pub fn commit(store: &Path) -> io::Result<()> {
    remove(&store.join(WRITING).join(MEMBER_DIR))?;
    sync(&store.join(WRITING))?;
    remove(&store.join(ORIGINAL))?;
    sync(store)?;
    fs::rename(store.join(WRITING), store.join(COMPLETE))?;
    finish(store)
}

/// Runs the phases that remain after [`commit`] was interrupted.
pub fn finish(store: &Path) -> io::Result<()> {
    let has_foreign_file = has_foreign_file(store);
    if store.join(COMPLETE).exists() {
        let original = store.join(ORIGINAL).join(MEMBER_DIR);
        create(&original)?;
        sync(&store.join(ORIGINAL))?;
        sync(store)?;
        move_entries(store, &original, |name| {
            is_state(name) || ["snap", "wal"].contains(&name) || (name == CLUSTER_FILE && !has_foreign_file)
        })?;
        fs::rename(store.join(COMPLETE), store.join(MOVING))?;
    }
    sync(store)?;
    move_entries(&store.join(MOVING), store, |name| name != CLUSTER_FILE || !has_foreign_file)?;
    etcd_guard::write(etcd_guard::data_dir_of(store))?;
    fs::remove_dir_all(store.join(MOVING))?;
    sync(store)
}

fn move_entries(from: &Path, to: &Path, is_moved: impl Fn(&str) -> bool) -> io::Result<()> {
    for entry in fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()? {
        if is_moved(&entry.file_name().to_string_lossy()) {
            fs::rename(entry.path(), to.join(entry.file_name()))?;
        }
    }
    sync(to).and_then(|()| sync(from))
}

/// Creates a directory and its missing parents for the owner only. An existing directory keeps its mode.
pub fn create(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

fn remove(dir: &Path) -> io::Result<()> {
    if dir.exists() { fs::remove_dir_all(dir) } else { Ok(()) }
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replacement_is_completed_from_every_phase() {
        let kept = "restore-original/member";
        for (old, new) in [
            (["", ""], [COMPLETE, COMPLETE]),
            ([kept, ""], [COMPLETE, COMPLETE]),
            ([kept, kept], [MOVING, MOVING]),
            ([kept, kept], ["", MOVING]),
        ] {
            let dir = tempfile::tempdir().expect("a temporary directory");
            let (store, names) = (dir.path().join(MEMBER_DIR), ["identity-a", "lane-0"]);
            for (folders, text) in [(old, "old"), (new, "new")] {
                for (folder, name) in folders.into_iter().zip(names) {
                    create(&store.join(folder)).expect("writable");
                    fs::write(store.join(folder).join(name), text).expect("writable");
                }
            }
            assert!(is_interrupted(&store));
            finish(&store).expect("writable");
            let read =
                |folder| names.map(|name| fs::read_to_string(store.join(folder).join(name)).expect(name));
            assert_eq!([read(""), read(kept)], [["new"; 2], ["old"; 2]]);
            assert!(!is_interrupted(&store) && etcd_guard::is_written(dir.path()));
        }
    }
}
