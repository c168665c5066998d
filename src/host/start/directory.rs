//! Finds the store of a data directory, locks it, and reads all that a plan needs.
//!
//! With etcd's settings, the *store* of a new node is the folder `member` of its data directory. The setting
//! `data_dir` of a running node is the store. All functions block.
//!
//! Invariant: an existing store stays where it is, whichever settings a later start has.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use distribkv_archive::source::BackupFile as _;
use distribkv_cluster::members::Catalog;
use distribkv_edge::etcd_snapshot::{LOG_START_BYTES, RestoredLog};
use distribkv_log::LANE_DIR_PREFIX;
use distribkv_log::metadata::etcd_guard::{self, MEMBER_DIR, data_dir_of};
use distribkv_log::metadata::two_copy_file::TwoCopyKind;
use rustix::fs::{Access, AtFlags, CWD, accessat};
use rustix::io::Errno;

use super::replacement::{self, FORCED, is_state};
use super::setup::Setup;
use super::stored::{Refusal, Stored, failure};
use crate::host::exit::Exit;
use crate::inspect::{DirFiles, Files};

pub const LOCK_FILE: &str = "LOCK";

/// Any of these marks a data directory of etcd, or its subdirectory `member`.
const ETCD_PATHS: [&str; 3] = ["member/snap", "member/wal", "snap/db"];

/// A store at one moment.
#[derive(Clone, Debug)]
pub struct Directory {
    pub store: PathBuf,
    pub content: Content,
    /// Whether the last start had `--force-new-cluster`.
    pub is_forced: bool,
}

#[derive(Clone, Debug)]
pub enum Content {
    Empty,
    Node(Box<Stored>),
    /// The files of etcd: the refusal of a start, unless that converts them.
    Etcd(Refusal, Option<Convertible>),
    /// A [`replacement`] has to be completed before the store can be read.
    Interrupted,
    /// It is damaged, cannot be read, or has two stores.
    Unusable(Refusal),
}

/// A database of etcd whose log holds nothing more.
#[derive(Clone, Debug)]
pub enum Convertible {
    RestoredByEtcdutl(RestoredLog),
    /// A saved snapshot, which ends with its SHA-256, in a directory without a log.
    Snapshot,
}

impl Directory {
    /// The store of a data directory. An existing one stays where it is, also if it is damaged.
    #[must_use]
    pub fn store_in(data_dir: &Path, prefers_member: bool) -> PathBuf {
        let has_store = |dir: &Path| {
            let mut entries = fs::read_dir(dir).into_iter().flatten().flatten();
            entries.any(|entry| is_state(&entry.file_name().to_string_lossy()))
                || replacement::is_interrupted(dir)
        };
        let member = data_dir.join(MEMBER_DIR);
        if !has_store(data_dir) && (prefers_member || has_store(&member)) { member } else { data_dir.into() }
    }

    /// The store of a node with these settings.
    #[must_use]
    pub fn store_of(setup: &Setup) -> PathBuf {
        Self::store_in(&setup.settings.data_dir(), setup.has_member_dir)
    }

    /// Reads a store. Without its [`Lock`], a running node may change it meanwhile.
    #[must_use]
    pub fn peek(store: &Path, wal_dir: Option<&Path>) -> Self {
        let content = if replacement::is_interrupted(store) {
            Content::Interrupted
        } else if let Err(refusal) = refuse_etcd(store) {
            Content::Etcd(refusal, convertible(store, wal_dir.unwrap_or(&store.join("wal"))))
        } else if let Err(refusal) = refuse_two_stores(store) {
            Content::Unusable(refusal)
        } else {
            Self::of_files(store, &DirFiles::new(store)).content
        };
        Self { store: store.into(), content, is_forced: store.join(FORCED).exists() }
    }

    /// Reads a store that has no files of etcd, such as a simulated one.
    #[must_use]
    pub fn of_files(store: &Path, files: &impl Files) -> Self {
        let content = match Stored::read(store, files) {
            Ok(None) => Content::Empty,
            Ok(Some(node)) => Content::Node(Box::new(node)),
            Err(refusal) => Content::Unusable(refusal),
        };
        Self { store: store.into(), content, is_forced: false }
    }

    /// The warning for a `--force-new-cluster` without an effect.
    #[must_use]
    pub fn forced_notice(&self, setup: &Setup) -> Option<String> {
        let text = "ignoring --force-new-cluster, which the last start had too; to repeat it, remove";
        let is_repeated = setup.is_forced && self.is_forced && self.node().is_some();
        is_repeated.then(|| format!("{text} {}", self.store.join(FORCED).display()))
    }

    #[must_use]
    pub fn catalog(&self) -> Option<&Catalog> {
        self.node()?.catalog.as_ref()
    }

    #[must_use]
    pub fn node(&self) -> Option<&Stored> {
        if let Content::Node(node) = &self.content { Some(node) } else { None }
    }
}

/// Keeps other processes out of a store until it is dropped.
pub struct Lock {
    store: PathBuf,
    file: Option<File>,
}

impl Lock {
    /// Locks a store in which a node has run. It creates nothing.
    pub fn open(store: &Path) -> Result<Self, Exit> {
        check_writable(store)?;
        let file = match File::options().write(true).open(store.join(LOCK_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            opened => Some(lock(store, opened)?),
        };
        Ok(Self { store: store.into(), file })
    }

    /// Creates and locks any other store. Call it before the first change.
    ///
    /// # Errors
    /// Another process has used the store since [`Self::open`].
    pub fn claim(&mut self) -> Result<(), Exit> {
        if self.file.is_none() {
            replacement::create(&self.store).map_err(failure(&self.store))?;
            self.file = Some(lock(&self.store, File::create_new(self.store.join(LOCK_FILE)))?);
        }
        Ok(())
    }
}

fn lock(store: &Path, opened: io::Result<File>) -> Result<File, Exit> {
    let locked = opened.and_then(|file| Ok(file.try_lock().map(|()| file)?));
    locked.map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists | io::ErrorKind::WouldBlock => Exit::DirectoryInUse(store.into()),
        _ => failure(store)(error),
    })
}

/// Checks that this process may create a store, or write to it, its lock and its lanes.
pub fn check_writable(store: &Path) -> Result<(), Exit> {
    let existing = store.ancestors().find(|dir| dir.exists()).unwrap_or(".".as_ref());
    let entries = fs::read_dir(store).into_iter().flatten().flatten();
    let lanes = entries.filter(|it| it.file_name().to_string_lossy().starts_with(LANE_DIR_PREFIX));
    for path in lanes.map(|lane| lane.path()).chain([existing.into(), store.join(LOCK_FILE)]) {
        // Other errors prove nothing: a seccomp filter may deny the question itself.
        if let Err(errno @ (Errno::ACCESS | Errno::ROFS)) =
            accessat(CWD, &path, Access::WRITE_OK, AtFlags::EACCESS)
        {
            let what = format!("data directory {}: writing to {}", store.display(), path.display());
            return Err(Exit::Io { what, source: errno.into() });
        }
    }
    Ok(())
}

/// Whether a node was created in a store.
#[must_use]
pub fn has_identity(store: &Path) -> bool {
    TwoCopyKind::Identity.names().into_iter().any(|name| store.join(name).exists())
}

/// Refuses a directory that has the files of etcd, and no node.
pub fn refuse_etcd(store: &Path) -> Result<(), Refusal> {
    let dir = data_dir_of(store);
    let Some(found) = ETCD_PATHS.into_iter().find(|path| dir.join(path).exists()) else { return Ok(()) };
    if has_identity(store) || etcd_guard::is_written(dir) {
        return Ok(());
    }
    Err(Refusal::foreign(format!(
        "{} is a data directory of etcd (it contains {found}), whose log distribKV cannot read. To migrate, \
         run `etcdctl snapshot save FILE`, move this directory away, and run `kvserver restore --from FILE` \
         with the flags of this node and all members in --initial-cluster, or `etcdutl snapshot restore \
         FILE` if the node has etcd's settings; or copy the keys into a running cluster with `kvctl \
         import-etcd ETCD_HOST:PORT`",
        dir.display()
    )))
}

/// Refuses the directory of a node if it has a second store: either may be the one that is meant.
pub fn refuse_two_stores(store: &Path) -> Result<(), Refusal> {
    // `mv` nests a folder if its target exists.
    let (inner, dir) = (store.join(MEMBER_DIR), data_dir_of(store));
    if has_identity(&inner) {
        let (store, inner) = (store.display(), inner.display());
        return Err(Refusal::foreign(format!("{store} has another store in {inner}: move one away")));
    }
    let Some(found) = etcd_guard::etcd_store(dir) else { return Ok(()) };
    let folder = match dir != store {
        true if found.starts_with("member/member") => "member/member",
        true => "member/{snap,wal}",
        false => found.split('/').next().unwrap_or(found),
    };
    Err(Refusal::foreign(format!(
        "{} has two stores: that of this node, and one of etcd ({found}). To keep the data of this node, \
         move {} out of the directory. To continue with the data of etcd, stop all nodes, move their data \
         directories away, and run `kvserver restore --from SNAPSHOT` with the flags of each node",
        dir.display(),
        dir.join(folder).display()
    )))
}

fn convertible(store: &Path, wal_dir: &Path) -> Option<Convertible> {
    etcd_guard::etcd_store(store).filter(|found| *found == "snap/db")?;
    if matches!(wal_dir.try_exists(), Ok(false)) {
        let bytes = fs::metadata(store.join("snap/db")).ok()?.len();
        return (bytes % 512 == 32).then_some(Convertible::Snapshot);
    }
    let mut files =
        fs::read_dir(wal_dir).ok()?.map(|it| Some(it.ok()?.path())).collect::<Option<Vec<_>>>()?;
    files.retain(|file| file.extension().is_some_and(|it| it == "wal"));
    let [file] = &files[..] else { return None };
    RestoredLog::parse(&File::open(file).ok()?.read_at(0, LOG_START_BYTES).ok()?)
        .map(Convertible::RestoredByEtcdutl)
}
