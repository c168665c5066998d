//! Reads the table files on a simulated disk, and infers from new files which jobs have run.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;

use bytes::Bytes;
use distribkv_base::ids::{Index, NodeId, ShardId};
use distribkv_log::table_of_name;
use distribkv_state::engine::table::{Footer, PAGE_BYTES};

use crate::cluster::Cluster;
use crate::marks::Mark;

/// The first byte of the trailer of a run with a prefix, and of a value file.
const RUN_PREFIX: u8 = 130;
const VALUE_TRAILER: u8 = 131;

/// A complete file.
#[derive(Clone, Debug)]
pub struct TableFile {
    pub path: PathBuf,
    pub group: ShardId,
    pub kind: FileKind,
    /// A fetched file gets a name that differs from its salt.
    is_fetched: bool,
    precedes_crash: bool,
}

/// The content of a file.
#[derive(Clone, Debug)]
pub enum FileKind {
    Run { index: Index, is_full: bool },
    Values { ids: Range<u64>, bytes: u64 },
}

impl TableFile {
    /// `None` for other files, and for a table that is still being written.
    fn read(cluster: &Cluster, node: NodeId, name: &str) -> Option<Self> {
        let ((group, generation), path) = (table_of_name(name)?, lane_dir(cluster, node).join(name));
        let bytes = Bytes::from(cluster.machine(node).disk().contents(&path)?);
        let last_page = bytes.slice(bytes.len().checked_sub(PAGE_BYTES)?..);
        let footer = Footer::decode(&last_page, bytes.len() as u64).ok()?;
        let trailer = bytes.get(footer.sessions.offset as usize..)?;
        let number = |at: usize| trailer[1 + 8 * at..].first_chunk().map(|it| u64::from_le_bytes(*it));
        let kind = match trailer.first().filter(|_| footer.sessions.length > 0) {
            Some(&VALUE_TRAILER) => FileKind::Values { ids: number(0)?..number(1)?, bytes: number(2)? },
            Some(&RUN_PREFIX) => FileKind::Run { index: footer.meta.applied, is_full: number(0)? == 0 },
            _ => FileKind::Run { index: footer.meta.applied, is_full: true },
        };
        Some(Self { path, group, kind, is_fetched: footer.header.salt != generation, precedes_crash: false })
    }

    /// A merged run has the index of its newest input, and collected values keep their ids.
    fn replaces(&self, older: &Self) -> bool {
        let overlaps = match (&self.kind, &older.kind) {
            (FileKind::Run { index, .. }, FileKind::Run { index: other, .. }) => index == other,
            (FileKind::Values { ids, .. }, FileKind::Values { ids: other, .. }) => ids.contains(&other.start),
            _ => false,
        };
        overlaps && self.group == older.group
    }
}

/// The complete table files of a node with one core.
#[must_use]
pub fn table_files(cluster: &Cluster, node: NodeId) -> Vec<TableFile> {
    names(cluster, node).iter().filter_map(|name| TableFile::read(cluster, node, name)).collect()
}

fn names(cluster: &Cluster, node: NodeId) -> Vec<String> {
    cluster.machine(node).disk().names(&lane_dir(cluster, node)).unwrap_or_default()
}

fn lane_dir(cluster: &Cluster, node: NodeId) -> PathBuf {
    cluster.data_dir(node).join("lane-0")
}

/// The files of a node at the last update.
#[derive(Default)]
pub(super) struct NodeFiles {
    by_name: BTreeMap<String, TableFile>,
    /// The number of the disk's crash points at that time. It changes with every operation.
    points: u64,
}

impl NodeFiles {
    /// Reads and counts the new files.
    pub(super) fn update(&mut self, cluster: &Cluster, node: NodeId) {
        let (points, is_running) = (cluster.machine(node).disk().points(), cluster.is_running(node));
        if std::mem::replace(&mut self.points, points) == points && is_running {
            return;
        }
        let mut names = names(cluster, node);
        names.sort_unstable();
        for name in &names {
            if !self.by_name.contains_key(name)
                && let Some(file) = TableFile::read(cluster, node, name)
            {
                cluster.marks().set(self.mark_of(&file));
                self.by_name.insert(name.clone(), file);
            }
        }
        self.by_name.retain(|name, _| names.binary_search(name).is_ok());
        self.by_name.values_mut().for_each(|file| file.precedes_crash |= !is_running);
    }

    fn mark_of(&self, file: &TableFile) -> Mark {
        let is_rewrite = self.by_name.values().any(|older| file.replaces(older));
        match file.kind {
            FileKind::Run { .. } if file.is_fetched => Mark::RunFetched,
            FileKind::Run { .. } if !is_rewrite => Mark::Flush,
            FileKind::Run { is_full: true, .. } => Mark::FullMerge,
            FileKind::Run { is_full: false, .. } => Mark::PartialMerge,
            FileKind::Values { .. } if file.is_fetched => Mark::ValueFileFetched,
            FileKind::Values { .. } if is_rewrite => Mark::Collection,
            FileKind::Values { .. } => Mark::ValueFileWritten,
        }
    }

    /// The size of the values, if the manifest has `listed` value files. A start keeps unlisted files if the
    /// copies of the manifest differ, so the largest files from before a crash count as the surplus.
    pub(super) fn value_bytes(&self, listed: usize) -> u64 {
        let sizes = self.by_name.values().filter_map(|file| match file.kind {
            FileKind::Values { bytes, .. } => Some((file.precedes_crash, bytes)),
            FileKind::Run { .. } => None,
        });
        let mut sizes: Vec<_> = sizes.collect();
        sizes.sort_unstable();
        let counted = listed.max(sizes.partition_point(|(precedes_crash, _)| !precedes_crash));
        sizes.iter().take(counted).map(|(_, bytes)| bytes).sum()
    }
}
