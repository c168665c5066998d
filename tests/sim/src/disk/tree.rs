//! The directory tree: which names are durable, and which changes wait for a sync of their directory.
//!
//! ```text
//! directory  durable { name → inode }      survives a power cut if the directory itself does
//!            current { name → inode }      the visible names
//!            pending [ link | unlink | rename ]   a power cut keeps or loses each; kept ones stay in order
//! ```
//!
//! Invariants:
//! - Applying all pending changes of a directory to `durable` gives `current`.
//! - An inode is freed when no durable, current or pending name refers to it, and no handle is open on it.
//! - Syncing a directory does not make its own name durable in its parent.
//!
//! Links, permissions and renames across directories are not supported.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Component, Path};

use super::contents::Contents;
use super::crash_outcome::CrashOutcomes;
use super::{EEXIST, EISDIR, ENOENT, ENOTDIR, EXDEV, os_error};

/// Identifies a file or directory, independent of its names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct InodeId(pub(super) u64);

/// The root directory. It always exists and is durable.
const ROOT: InodeId = InodeId(0);

/// A file or a directory.
enum Inode {
    File(Contents),
    Directory(Directory),
}

/// A directory: its durable names, its visible names, and the changes between the two.
#[derive(Default)]
struct Directory {
    durable: BTreeMap<String, InodeId>,
    current: BTreeMap<String, InodeId>,
    pending: Vec<(u64, Change)>,
}

/// A change of a directory.
#[derive(Clone)]
enum Change {
    Link { name: String, inode: InodeId },
    Unlink { name: String },
    Rename { from: String, to: String, inode: InodeId },
}

impl Change {
    /// Applies the change to a map of names. Removing a missing name has no effect.
    fn apply(&self, names: &mut BTreeMap<String, InodeId>) {
        match self {
            Self::Link { name, inode } => {
                names.insert(name.clone(), *inode);
            }
            Self::Unlink { name } => {
                names.remove(name);
            }
            Self::Rename { from, to, inode } => {
                names.remove(from);
                names.insert(to.clone(), *inode);
            }
        }
    }
}

impl Directory {
    /// Makes a change. It is visible at once and durable after a sync.
    fn change(&mut self, sequence: u64, change: Change) {
        change.apply(&mut self.current);
        self.pending.push((sequence, change));
    }

    /// Makes all changes up to a sequence number durable.
    fn sync(&mut self, through: u64) {
        let covered = self.pending.partition_point(|&(sequence, _)| sequence <= through);
        for (_, change) in self.pending.drain(..covered) {
            change.apply(&mut self.durable);
        }
    }

    /// Keeps or loses each unsynced change independently. A journaling file system would lose only the last
    /// ones.
    fn power_cut(&mut self, outcomes: &CrashOutcomes) {
        for (_, change) in std::mem::take(&mut self.pending) {
            if outcomes.choose(2) == 1 {
                change.apply(&mut self.durable);
            }
        }
        self.current = self.durable.clone();
    }
}

/// The directory tree of a disk.
pub(super) struct Tree {
    inodes: BTreeMap<InodeId, Inode>,
    last: u64,
}

impl Tree {
    /// A tree with an empty root directory.
    pub(super) fn new() -> Self {
        Self { inodes: BTreeMap::from([(ROOT, Inode::Directory(Directory::default()))]), last: 0 }
    }

    /// Adds an inode without a name.
    fn add(&mut self, inode: Inode) -> InodeId {
        self.last += 1;
        self.inodes.insert(InodeId(self.last), inode);
        InodeId(self.last)
    }

    /// The contents of a file. Panics if the inode is not a file.
    pub(super) fn file(&self, id: InodeId) -> &Contents {
        match self.inodes.get(&id) {
            Some(Inode::File(contents)) => contents,
            Some(Inode::Directory(_)) | None => panic!("{id:?} is not a file"),
        }
    }

    /// The mutable variant.
    pub(super) fn file_mut(&mut self, id: InodeId) -> &mut Contents {
        match self.inodes.get_mut(&id) {
            Some(Inode::File(contents)) => contents,
            Some(Inode::Directory(_)) | None => panic!("{id:?} is not a file"),
        }
    }

    /// A directory. Fails with `ENOTDIR` if the inode is a file.
    fn directory(&self, id: InodeId) -> io::Result<&Directory> {
        match self.inodes.get(&id) {
            Some(Inode::Directory(directory)) => Ok(directory),
            Some(Inode::File(_)) | None => Err(os_error(ENOTDIR)),
        }
    }

    /// The mutable variant.
    fn directory_mut(&mut self, id: InodeId) -> io::Result<&mut Directory> {
        match self.inodes.get_mut(&id) {
            Some(Inode::Directory(directory)) => Ok(directory),
            Some(Inode::File(_)) | None => Err(os_error(ENOTDIR)),
        }
    }

    /// Resolves a path.
    fn find(&self, path: &Path) -> io::Result<InodeId> {
        let mut at = ROOT;
        for name in components(path) {
            at = *self.directory(at)?.current.get(&name).ok_or_else(|| os_error(ENOENT))?;
        }
        Ok(at)
    }

    /// Resolves the parent directory of a path, and returns it with the last component.
    fn parent(&self, path: &Path) -> io::Result<(InodeId, String)> {
        let mut names = components(path);
        let name = names.pop().ok_or_else(|| os_error(EISDIR))?;
        let mut at = ROOT;
        for name in names {
            at = *self.directory(at)?.current.get(&name).ok_or_else(|| os_error(ENOENT))?;
        }
        self.directory(at)?;
        Ok((at, name))
    }

    /// Resolves a path to a file.
    pub(super) fn find_file(&self, path: &Path) -> io::Result<InodeId> {
        let id = self.find(path)?;
        match self.inodes.get(&id) {
            Some(Inode::File(_)) => Ok(id),
            Some(Inode::Directory(_)) | None => Err(os_error(EISDIR)),
        }
    }

    /// Creates an empty file.
    pub(super) fn create_file(&mut self, sequence: u64, path: &Path) -> io::Result<InodeId> {
        let (parent, name) = self.parent(path)?;
        if self.directory(parent)?.current.contains_key(&name) {
            return Err(os_error(EEXIST));
        }
        let inode = self.add(Inode::File(Contents::default()));
        self.directory_mut(parent)?.change(sequence, Change::Link { name, inode });
        Ok(inode)
    }

    /// Creates a directory and its missing parents.
    pub(super) fn create_directories(&mut self, sequence: u64, path: &Path) -> io::Result<()> {
        let mut at = ROOT;
        for name in components(path) {
            let found = self.directory(at)?.current.get(&name).copied();
            at = match found {
                Some(inode) => inode,
                None => {
                    let inode = self.add(Inode::Directory(Directory::default()));
                    self.directory_mut(at)?.change(sequence, Change::Link { name, inode });
                    inode
                }
            };
        }
        self.directory(at).map(|_| ())
    }

    /// Renames a file within its directory and replaces an existing file of that name. A crash keeps or loses
    /// the rename as a whole.
    pub(super) fn rename(&mut self, sequence: u64, from: &Path, to: &Path) -> io::Result<()> {
        let inode = self.find_file(from)?;
        let (parent, from) = self.parent(from)?;
        let (target, to_name) = self.parent(to)?;
        if parent != target {
            return Err(os_error(EXDEV));
        }
        match self.find_file(to) {
            Err(error) if error.raw_os_error() == Some(EISDIR) => return Err(error),
            // The replaced file loses its name. Its inode stays while it is in use.
            Ok(_) | Err(_) => {}
        }
        let change = Change::Rename { from, to: to_name, inode };
        self.directory_mut(parent)?.change(sequence, change);
        Ok(())
    }

    /// Removes a file's name.
    pub(super) fn remove(&mut self, sequence: u64, path: &Path) -> io::Result<()> {
        self.find_file(path)?;
        let (parent, name) = self.parent(path)?;
        self.directory_mut(parent)?.change(sequence, Change::Unlink { name });
        Ok(())
    }

    /// Lists the names in a directory, sorted.
    pub(super) fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let id = self.find(path)?;
        Ok(self.directory(id)?.current.keys().cloned().collect())
    }

    /// Makes the changes of one directory durable, but not its own name in its parent.
    pub(super) fn sync_directory(&mut self, path: &Path, through: u64) -> io::Result<()> {
        let id = self.find(path)?;
        self.directory_mut(id)?.sync(through);
        Ok(())
    }

    /// Makes all names durable. For the setup of a test.
    pub(super) fn sync_all(&mut self) {
        for inode in self.inodes.values_mut() {
            match inode {
                Inode::Directory(directory) => directory.sync(u64::MAX),
                Inode::File(_) => {}
            }
        }
    }

    /// Applies a power cut. Files and directories without a remaining name are freed without a choice, which
    /// keeps the enumeration small.
    pub(super) fn power_cut(&mut self, outcomes: &mut CrashOutcomes) {
        let mut reached = BTreeSet::new();
        let mut next = vec![ROOT];
        while let Some(id) = next.pop() {
            if !reached.insert(id) {
                continue;
            }
            match self.inodes.get_mut(&id) {
                Some(Inode::Directory(directory)) => {
                    directory.power_cut(outcomes);
                    next.extend(directory.durable.values());
                }
                Some(Inode::File(contents)) => contents.power_cut(outcomes),
                None => panic!("a name refers to the missing {id:?}"),
            }
        }
        self.inodes.retain(|id, _| reached.contains(id));
    }

    /// Frees the inodes that no name refers to, except those that are `held`.
    pub(super) fn remove_unreachable(&mut self, held: impl Fn(InodeId) -> bool) {
        let mut reached: BTreeSet<InodeId> = BTreeSet::from([ROOT]);
        for inode in self.inodes.values() {
            match inode {
                Inode::Directory(directory) => {
                    reached.extend(directory.durable.values());
                    reached.extend(directory.current.values());
                    reached.extend(directory.pending.iter().filter_map(|(_, change)| change.linked_inode()));
                }
                Inode::File(_) => {}
            }
        }
        self.inodes.retain(|&id, _| reached.contains(&id) || held(id));
    }

    /// The size of all files, each rounded up to blocks of `block` bytes.
    pub(super) fn bytes_used(&self, block: u64) -> u64 {
        let files = self.inodes.values().map(|inode| match inode {
            Inode::File(contents) => contents.allocated().next_multiple_of(block),
            Inode::Directory(_) => 0,
        });
        files.sum()
    }

    /// The number of cached bytes that are not durable.
    pub(super) fn cached_bytes(&self) -> u64 {
        let files = self.inodes.values().map(|inode| match inode {
            Inode::File(contents) => contents.cached_bytes(),
            Inode::Directory(_) => 0,
        });
        files.sum()
    }
}

impl Change {
    /// The inode that this change links to a name.
    fn linked_inode(&self) -> Option<InodeId> {
        match self {
            Self::Link { inode, .. } | Self::Rename { inode, .. } => Some(*inode),
            Self::Unlink { .. } => None,
        }
    }
}

/// The components of a path, which is always taken from the root.
fn components(path: &Path) -> Vec<String> {
    let normal = path.components().filter_map(|component| match component {
        Component::Normal(name) => Some(name.to_string_lossy().into_owned()),
        Component::RootDir | Component::CurDir | Component::Prefix(_) | Component::ParentDir => None,
    });
    normal.collect()
}
