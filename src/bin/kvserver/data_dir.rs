//! Creates, locks and empties a data directory, and recognizes one of etcd.
//!
//! With etcd's settings, the *store* of a new node is the folder `member` of its data directory. The setting
//! `data_dir` of a running node, and `dir` in this module, are the store.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use distribkv::host::cluster_file::has_identity;
use distribkv::host::exit::Exit;
use distribkv_log::metadata::etcd_guard;
use distribkv_log::metadata::identity::{self, Identity};
use distribkv_log::metadata::mirrored_file::{self, MirroredKind};
use distribkv_log::{CLUSTER_FILE, LANE_DIR_PREFIX};

/// The lock file of a data directory.
pub const LOCK_FILE: &str = "LOCK";

/// The exit code for a directory of another node or cluster.
const FOREIGN: i32 = 15;

/// Any of these marks a data directory of etcd, or its subdirectory `member`.
const ETCD_PATHS: [&str; 3] = ["member/snap", "member/wal", "snap/db"];

/// The files beside the lanes, in the order in which [`discard`] removes them.
const STATE_FILES: [MirroredKind; 4] =
    [MirroredKind::Instance, MirroredKind::Starts, MirroredKind::Identity, MirroredKind::Members];

/// The store of a data directory. An existing one stays where it is, also if it is damaged.
pub fn store_in(data_dir: &Path, prefers_member: bool) -> PathBuf {
    let has_store = |dir: &Path| {
        let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
        entries.any(|entry| is_state(&entry.file_name().to_string_lossy()))
            || crate::replacement::is_interrupted(dir)
    };
    let member = data_dir.join(etcd_guard::MEMBER_DIR);
    if !has_store(data_dir) && (prefers_member || has_store(&member)) { member } else { data_dir.into() }
}

/// Whether an entry of a store holds state of its node.
pub fn is_state(name: &str) -> bool {
    name.starts_with(LANE_DIR_PREFIX) || STATE_FILES.into_iter().any(|kind| kind.names().contains(&name))
}

/// Creates a directory and its missing parents for the owner only. An existing directory keeps its mode.
pub fn create(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Creates the directory if it is missing, and locks it for this process. Closing the file unlocks it.
pub fn lock(dir: &Path) -> Result<File, Exit> {
    refuse_etcd(dir)?;
    refuse_two_stores(dir)?;
    lock_unchecked(dir)
}

/// Like [`lock`], whatever the directory contains.
pub fn lock_unchecked(dir: &Path) -> Result<File, Exit> {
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
    // `mv` nests a folder if its target exists.
    let inner = dir.join(etcd_guard::MEMBER_DIR);
    if has_identity(&inner) {
        let text = format!(
            "{} has another store in {}: move one away. Nothing was changed",
            dir.display(),
            inner.display()
        );
        return Err(Exit::Message { code: FOREIGN, text });
    }
    let (is_nested, dir) = (etcd_guard::data_dir_of(dir) != dir, etcd_guard::data_dir_of(dir));
    let Some(found) = etcd_guard::etcd_store(dir) else { return Ok(()) };
    let folder = if is_nested && !found.starts_with("member/member") {
        "member/{snap,wal}"
    } else if is_nested {
        "member/member"
    } else {
        found.split('/').next().unwrap_or(found)
    };
    let text = format!(
        "{} has two stores: that of this node, and one of etcd ({found}). To keep the data of this node, \
         move {} out of the directory. To continue with the data of etcd, stop all nodes, move their data \
         directories away, and run `kvserver restore --from SNAPSHOT` with the flags of each node. Nothing \
         was changed",
        dir.display(),
        dir.join(folder).display()
    );
    Err(Exit::Message { code: FOREIGN, text })
}

/// Refuses a directory that has the files of etcd, and no node.
pub fn refuse_etcd(dir: &Path) -> Result<(), Exit> {
    let (is_node, dir) = (has_identity(dir), etcd_guard::data_dir_of(dir));
    let has = |path: &&str| dir.join(path).exists();
    match ETCD_PATHS.into_iter().find(has) {
        Some(found) if !is_node && !etcd_guard::is_written(dir) => Err(Exit::Message {
            code: FOREIGN,
            text: format!(
                "{} is a data directory of etcd (it contains {found}), whose log distribKV cannot read. To \
                 migrate, run `etcdctl snapshot save FILE`, move this directory away, and run `kvserver \
                 restore --from FILE` with the flags of this node and all members in --initial-cluster, or \
                 `etcdutl snapshot restore FILE` if the node has etcd's settings; or copy the keys into a \
                 running cluster with `kvctl import-etcd ETCD_HOST:PORT`. Nothing was changed",
                dir.display()
            ),
        }),
        _ => Ok(()),
    }
}

/// Whether a directory has a node that holds no data: it never could vote or acknowledge, and was not
/// restored.
pub fn is_unused(dir: &Path) -> bool {
    let is_unused =
        |it: Identity| !it.entitled && (it.cluster == it.origin || it.is_recovered() || it.node.0 > it.nodes);
    match identities(dir).map(|copy| copy.map(is_unused)) {
        [Some(one), Some(other)] => one && other,
        // An interrupted `discard` leaves the second copy.
        [None, Some(other)] => other && !dir.join(format!("{LANE_DIR_PREFIX}0")).exists(),
        [_, None] => false,
    }
}

/// Both copies of the identity.
pub fn identities(dir: &Path) -> [Option<Identity>; 2] {
    MirroredKind::Identity.names().map(|name| {
        let path = dir.join(name);
        let bytes = fs::read(&path).ok()?;
        identity::decode(mirrored_file::decode(&bytes, MirroredKind::Identity)?.payload, &path).ok()?
    })
}

/// Removes the files of an unused directory. Lanes without an identity are damage, and so is an identity
/// without its members, which gives the order.
pub fn discard(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(LANE_DIR_PREFIX) {
            fs::remove_dir_all(entry.path())?;
        }
    }
    for name in STATE_FILES.into_iter().flat_map(MirroredKind::names).chain([CLUSTER_FILE]) {
        File::open(dir)?.sync_all()?;
        if dir.join(name).exists() {
            fs::remove_file(dir.join(name))?;
        }
    }
    Ok(())
}
