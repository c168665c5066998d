//! Creates and locks a data directory, and recognizes one of etcd.

use std::fs::{DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use distribkv::host::cluster_file::has_identity;
use distribkv::host::exit::Exit;
use distribkv_log::metadata::etcd_guard;

/// The lock file of a data directory.
pub const LOCK_FILE: &str = "LOCK";

/// The exit code for a directory of another node or cluster.
const FOREIGN: i32 = 15;

/// Any of these marks a data directory of etcd, or its subdirectory `member`.
const ETCD_PATHS: [&str; 3] = ["member/snap", "member/wal", "snap/db"];

/// Creates a directory and its missing parents for the owner only. An existing directory keeps its mode.
pub fn create(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Creates the directory if it is missing, and locks it for this process. Closing the file unlocks it.
pub fn lock(dir: &Path) -> Result<File, Exit> {
    refuse_etcd(dir)?;
    refuse_two_stores(dir)?;
    let failed = |source| Exit::Io { what: format!("data directory {}", dir.display()), source };
    create(dir).map_err(failed)?;
    let file = File::create(dir.join(LOCK_FILE)).map_err(failed)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(Exit::DirectoryInUse(dir.to_owned())),
        Err(TryLockError::Error(source)) => Err(failed(source)),
    }
}

/// Refuses the directory of a node if it also has a store of etcd: either may be the one that is meant.
fn refuse_two_stores(dir: &Path) -> Result<(), Exit> {
    let Some(found) = etcd_guard::etcd_store(dir) else { return Ok(()) };
    let folder = found.split('/').next().unwrap_or(found);
    let text = format!(
        "{} has two stores: that of this node, and one of etcd ({found}). To keep the data of this node, move \
         {} out of the directory. To continue with the data of etcd, stop all nodes, move their data \
         directories away, and run `kvserver restore --from SNAPSHOT` with the flags of each node. Nothing \
         was changed",
        dir.display(),
        dir.join(folder).display()
    );
    Err(Exit::Message { code: FOREIGN, text })
}

/// Refuses a directory that has the files of etcd, and no node.
pub fn refuse_etcd(dir: &Path) -> Result<(), Exit> {
    let has = |path: &&str| dir.join(path).exists();
    match ETCD_PATHS.into_iter().find(has) {
        Some(found) if !has_identity(dir) && !etcd_guard::is_written(dir) => Err(Exit::Message {
            code: FOREIGN,
            text: format!(
                "{} is a data directory of etcd (it contains {found}), which distribKV cannot read. To \
                 migrate, run `etcdctl snapshot save FILE`, move this directory away, and run `kvserver \
                 restore --from FILE` with the flags of this node and all members in --initial-cluster; or \
                 copy the keys into a running cluster with `kvctl import-etcd ETCD_HOST:PORT`. Nothing was \
                 changed",
                dir.display()
            ),
        }),
        _ => Ok(()),
    }
}
