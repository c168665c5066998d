//! Receives a snapshot from another node, in parts.
//!
//! A replica that is behind its leader's log fetches the leader's snapshot. A replica with a damaged state
//! fetches that of any peer. A snapshot arrives as one table, or as a
//! [listing](crate::storage::transfer::listing) and its files.
//!
//! ```text
//!   request (salt, offset) ───────► the peer reads and verifies a part of the file
//!        ◄── part ──────────────────┘
//!        ─► written to table-….part, read back and verified ─► the next … ─► the next file …
//!        ─► the rest of each file verified with its index
//!        ─► all renamed to tables, durable ─► manifest ─► installed; raft continues after it
//! ```
//!
//! Part files survive a restart. The next attempt requests only the files, and the rest of a file, that it
//! lacks. A salt and a checksum identify the content of a file, so the files of two snapshots cannot be
//! mixed.
//!
//! Why a crash is safe at any point: no manifest lists a part file. It becomes a table only after all its
//! blocks are verified and its installation is reserved. Its new file name is unique on this node, like that
//! of a table written here: the replacement of a damaged table may have the same contents, and exists beside
//! it until the manifest lists the new one. From then on the new table is in use, and the damaged one is
//! removed. If the log does not continue from the table, raft restarts the log after the table, also at a
//! start after a crash in between.
//!
//! Invariants:
//! - No byte of a table is used before all its checksums are verified.
//! - A table is installed only if raft or a repair needs it.
//! - No file in the manifest is overwritten, replaced by a rename, or removed here.
//! - A fetch leaves free space for the two segments that the log may need, and removes its part file if the
//!   disk is full.
//!
//! A fetch runs on the core of its shard.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;

use distribkv_base::ids::{Index, NodeId, ShardId};
use distribkv_env::{BLOCK_BYTES, Env, File, OpenMode};
use distribkv_log::{Lane, TableRef, TableSet, table_name};
use distribkv_state::engine::table::PAGE_BYTES;

use distribkv_state::machine::{self, GroupState, Kind};

use crate::route::parcel::{PART_BYTES_MAX, TableAsk, TableName, TablePart};
use crate::runner_config::Snapshots;
use crate::storage::files::file::{OpenTable, SharedTable, TableReadError, is_disk_full, open_table_at};
use crate::storage::files::group_files::{GroupFiles, OpenSnapshot};
use crate::storage::files::read_ahead::check_blocks;
use crate::storage::transfer::join_pace::JoinPace;
use crate::storage::transfer::progress::{FetchProgress, Milestones, SharedProgress};
use crate::storage::transfer::read_back::ReadBack;

const LOG_TARGET: &str = "distribkv::tables::fetch";

/// The suffix of the file name of an incomplete table.
pub(crate) const PART_SUFFIX: &str = ".part";

/// A table to fetch.
pub(crate) struct Fetch<E: Env> {
    pub(crate) shard: ShardId,
    /// The node that has the table.
    pub(crate) from: NodeId,
    /// The least index that the table must cover.
    pub(crate) index_min: Index,
    pub(crate) lane: Lane<E>,
    pub(crate) settings: Snapshots,
    /// Only for the first snapshot of a new member.
    pub(crate) pace: Cell<Option<JoinPace>>,
    /// The configuration of the shard's state machine.
    pub(crate) kv: machine::Config,
    pub(crate) kind: Kind,
    pub(crate) group: Arc<str>,
    /// The progress, shared with the status report.
    pub(crate) progress: SharedProgress,
}

/// Why an attempt to fetch a table failed.
// `r#source` is no `Error::source`: the message already contains the cause.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error("node {0} does not answer")]
    Timeout(NodeId),
    #[error("node {0} has no table that is recent enough")]
    NoTable(NodeId),
    #[error("node {0} sent an invalid part")]
    InvalidPart(NodeId),
    /// The disk failed.
    #[error("{path}: {source}")]
    Disk { path: PathBuf, r#source: io::Error },
    #[error(
        "disk full: {free} bytes are free, the table and two log segments need {needed}; free space, or \
         recover this node with an empty directory (tuning/recovery/lost-node.md)"
    )]
    DiskFull { needed: u64, free: u64 },
    #[error("no room for the shard: {free} bytes are free, its rest and the disk reserve need {needed}")]
    NoRoom { needed: u64, free: u64 },
    /// The received file is not a valid table.
    #[error("{0}")]
    Damaged(TableReadError),
    #[error("the table is no longer needed")]
    Unwanted,
    #[error("own files that the snapshot shares were merged meanwhile")]
    OwnFilesReplaced,
    #[error("the lane has ended")]
    LaneEnded,
}

impl FetchError {
    /// Whether the disk is full, so that the part file should be removed.
    pub(crate) fn is_disk_full(&self) -> bool {
        match self {
            Self::Disk { source, .. } => is_disk_full(source),
            Self::DiskFull { .. } | Self::NoRoom { .. } => true,
            Self::Timeout(_)
            | Self::NoTable(_)
            | Self::InvalidPart(_)
            | Self::Damaged(_)
            | Self::Unwanted
            | Self::OwnFilesReplaced
            | Self::LaneEnded => false,
        }
    }
}

/// The file of which a part is requested.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Requested {
    /// The listing or the only table of a snapshot that includes an index: the one with this salt, if the
    /// peer still has it.
    Snapshot { index_min: Index, salt: Option<u64> },
    /// A file of the snapshot that the peer has listed last.
    File { salt: u64 },
}

impl Requested {
    pub(crate) fn of(&TableAsk { generation: salt, index_min, .. }: &TableAsk) -> Self {
        match index_min {
            Index(0) => Self::File { salt },
            _ => Self::Snapshot { index_min, salt: (salt != 0).then_some(salt) },
        }
    }

    /// The salt and the least index in a [`TableAsk`].
    pub(crate) fn encode(self) -> (u64, Index) {
        match self {
            Self::Snapshot { index_min, salt } => (salt.unwrap_or(0), index_min.max(Index(1))),
            Self::File { salt } => (salt, Index(0)),
        }
    }
}

/// Writes the received parts of a snapshot to part files.
pub(crate) struct Receiver<'a, E: Env> {
    env: &'a E,
    fetch: &'a Fetch<E>,
    /// The lengths of the part files, by salt.
    parts: BTreeMap<u64, u64>,
    /// The snapshot, named by salts. It is empty until the peer has named one.
    files: TableSet,
    /// The files of the snapshot that the replica has already, by salt.
    own: BTreeMap<u64, TableRef>,
    /// The open part file and its salt.
    open: Option<(u64, E::File)>,
    /// The verified start of each part file, by salt.
    read_backs: BTreeMap<u64, ReadBack>,
    /// The bytes of the snapshot that this node has, and those of them that are verified.
    received: u64,
    verified: u64,
    bytes_total: u64,
    milestones: Milestones,
}

/// A fetched snapshot that the manifest lists, with the state that it contains.
pub(crate) struct FetchedSnapshot<E: Env> {
    /// The newest run.
    pub(crate) named: TableRef,
    pub(crate) files: GroupFiles<E>,
    pub(crate) state: GroupState,
}

impl From<TableName> for TableRef {
    fn from(named: TableName) -> Self {
        let TableName { generation, index, term, bytes, footer_checksum } = named;
        Self { generation, index, term, bytes, footer_checksum }
    }
}

impl From<TableRef> for TableName {
    fn from(named: TableRef) -> Self {
        let TableRef { generation, index, term, bytes, footer_checksum } = named;
        Self { generation, index, term, bytes, footer_checksum }
    }
}

impl<'a, E: Env> Receiver<'a, E> {
    /// Finds the part files of earlier attempts.
    pub(crate) async fn new(env: &'a E, fetch: &'a Fetch<E>) -> Result<Self, FetchError> {
        let (dir, mut parts) = (fetch.lane.dir(), BTreeMap::new());
        for name in env.list(dir).await.map_err(failed(dir))? {
            let Some(salt) = part_of_name(&name, fetch.shard) else { continue };
            let path = dir.join(name);
            let file = env.open(&path, OpenMode::Read).await.map_err(failed(&path))?;
            let length = file.len().await.map_err(failed(&path))?;
            parts.insert(salt, length / BLOCK_BYTES as u64 * BLOCK_BYTES as u64);
        }
        let milestones = Milestones::new(FetchProgress { bytes_done: 0, bytes_total: 0 }, env.now());
        Ok(Self {
            env,
            fetch,
            parts,
            files: TableSet::default(),
            own: BTreeMap::new(),
            open: None,
            read_backs: BTreeMap::new(),
            received: 0,
            verified: 0,
            bytes_total: 0,
            milestones,
        })
    }

    /// The salt and the length of a part file, to continue with if the snapshot is that one table.
    pub(crate) fn first_part(&self) -> (Option<u64>, u64) {
        self.parts.first_key_value().map_or((None, 0), |(salt, length)| (Some(*salt), *length))
    }

    /// The snapshot that is being received.
    pub(crate) fn files(&self) -> &TableSet {
        &self.files
    }

    /// Whether the replica's files `own` still include all that were not received.
    pub(crate) fn has_all_with(&self, own: &BTreeMap<u64, TableRef>) -> bool {
        self.own.iter().all(|(salt, file)| own.get(salt) == Some(file))
    }

    /// The received bytes of a file; `None` if the replica has the file already.
    pub(crate) fn received(&self, salt: u64) -> Option<u64> {
        (!self.own.contains_key(&salt)).then(|| self.parts.get(&salt).copied().unwrap_or(0))
    }

    /// Begins to receive a snapshot, of which the replica has the files `own`. Removes all other part files.
    pub(crate) async fn begin(
        &mut self,
        files: TableSet,
        own: BTreeMap<u64, TableRef>,
    ) -> Result<(), FetchError> {
        let Self { env, fetch, .. } = *self;
        let wanted = files.iter().filter(|file| !own.contains_key(&file.generation));
        let wanted: BTreeMap<u64, u64> = wanted.map(|file| (file.generation, file.bytes)).collect();
        self.open = None;
        let obsolete: Vec<_> =
            self.parts.extract_if(.., |salt, length| wanted.get(salt) < Some(length)).collect();
        for path in obsolete.into_iter().map(|(salt, _)| self.part_path(salt)) {
            env.remove(&path).await.map_err(failed(&path))?;
        }
        let bytes = files.bytes();
        let own_bytes: u64 = own.values().map(|file| file.bytes).sum();
        let from = own_bytes + self.parts.values().sum::<u64>();
        let free = env.free_bytes(fetch.lane.dir()).await.map_err(failed(fetch.lane.dir()))?;
        let needed = bytes.saturating_sub(from).saturating_add(fetch.lane.segment_bytes().saturating_mul(2));
        if free < needed {
            return Err(FetchError::DiskFull { needed, free });
        }
        let (shard, group, index) = (fetch.shard, &fetch.group, files.runs[0].index);
        tracing::info!(target: LOG_TARGET, %shard, %group, %index, bytes, from, "fetching a table");
        (self.files, self.own) = (files, own);
        (self.received, self.verified) = (from, own_bytes);
        self.bytes_total = bytes;
        self.read_backs.clear();
        self.milestones = Milestones::new(self.progress(), env.now());
        fetch.progress.set(Some(self.progress()));
        Ok(())
    }

    /// Fails unless the rest of the snapshot leaves this much space.
    pub(crate) async fn check_room(&self, reserve_bytes: u64) -> Result<(), FetchError> {
        let dir = self.fetch.lane.dir();
        let free = self.env.free_bytes(dir).await.map_err(failed(dir))?;
        let needed = self.bytes_total.saturating_sub(self.received).saturating_add(reserve_bytes);
        if free < needed { Err(FetchError::NoRoom { needed, free }) } else { Ok(()) }
    }

    /// Writes a part of a file of the snapshot. A part that does not continue the file is ignored.
    pub(crate) async fn accept(&mut self, named: &TableRef, part: &TablePart) -> Result<(), FetchError> {
        let (env, bytes, salt) = (self.env, part.data.len(), named.generation);
        let is_whole = bytes.is_multiple_of(BLOCK_BYTES) && bytes <= PART_BYTES_MAX;
        let fits = part.offset.saturating_add(bytes as u64) <= named.bytes;
        if !is_whole || !fits || TableRef::from(part.named) != *named {
            return Err(FetchError::InvalidPart(self.fetch.from));
        }
        if Some(part.offset) != self.received(salt) || bytes == 0 {
            return Ok(());
        }
        let path = self.part_path(salt);
        let file = match self.open.take().filter(|(open, _)| *open == salt) {
            Some((_, file)) => file,
            None => {
                let mode = if self.parts.contains_key(&salt) { OpenMode::Durable } else { OpenMode::Create };
                env.open(&path, mode).await.map_err(failed(&path))?
            }
        };
        let mut buf = env.dirty_buf(bytes);
        buf.as_mut().copy_from_slice(&part.data);
        file.write_at(Rc::new(buf), part.offset).await.map_err(failed(&path))?;
        let length = part.offset + bytes as u64;
        self.parts.insert(salt, length);
        self.received += bytes as u64;
        if length < named.bytes {
            self.read_back(&file, salt, length).await;
        }
        self.open = Some((salt, file));
        self.report_progress();
        Ok(())
    }

    /// Verifies further blocks of a part file of this length. [`Self::finish`] reports a failure.
    async fn read_back(&mut self, file: &E::File, salt: u64, length: u64) {
        let is_packed = || self.files.runs.iter().all(|run| run.generation != salt);
        let walk = self.read_backs.entry(salt).or_insert_with(|| {
            self.verified += PAGE_BYTES as u64;
            ReadBack::new(salt, is_packed())
        });
        let (offset, Some(wanted)) = (walk.verified(), walk.wanted(length)) else { return };
        if let Ok(bytes) = file.read_at(offset, wanted).await {
            walk.take(bytes.into());
            self.verified += walk.verified() - offset;
        }
    }

    fn progress(&self) -> FetchProgress {
        let bytes_done = self.received - (self.received - self.verified).div_ceil(8);
        FetchProgress { bytes_done, bytes_total: self.bytes_total }
    }

    /// Publishes the progress, and logs it from time to time.
    fn report_progress(&mut self) {
        let progress = self.progress();
        self.fetch.progress.set(Some(progress));
        if self.milestones.is_due(progress, self.env.now()) {
            let Fetch { shard, group, from, .. } = self.fetch;
            let FetchProgress { bytes_done, bytes_total } = progress;
            tracing::info!(
                target: LOG_TARGET,
                %shard, %group, %from, bytes_done, bytes_total, "fetching a table: progress"
            );
        }
    }

    /// Syncs all received files, and verifies their rest. The next attempt receives the damaged ones again.
    pub(crate) async fn finish(&mut self) -> Result<(), FetchError> {
        if let Some((salt, file)) = self.open.take() {
            file.close().await.map_err(failed(&self.part_path(salt)))?;
        }
        let mut result = Ok(());
        let received = self.files.iter().filter(|named| !self.own.contains_key(&named.generation));
        for named in &received.copied().collect::<Vec<_>>() {
            let path = self.part_path(named.generation);
            let file = self.env.open(&path, OpenMode::Durable).await.map_err(failed(&path))?;
            file.sync().await.map_err(failed(&path))?;
            file.close().await.map_err(failed(&path))?;
            if let Err(source) = self.verify(path.clone(), named).await {
                if !source.is_out_of_file_handles() {
                    self.env.remove(&path).await.map_err(failed(&path))?;
                }
                result = result.and(Err(FetchError::Damaged(source)));
            }
        }
        result
    }

    async fn verify(&mut self, path: PathBuf, named: &TableRef) -> Result<(), TableReadError> {
        let OpenTable { file, index, .. } = open_table_at(self.env, path, self.fetch.shard, named).await?;
        // A later attempt requests the rest of this table by the salt in the file name, so both must match.
        if file.salt() != named.generation {
            return Err(file.another());
        }
        file.check_header(&index, &file.part(0, PAGE_BYTES).await?)?;
        let table = SharedTable { file: Rc::new(file), index: Rc::new(index) };
        // A read has two parts, and costs the peer nothing.
        let pause = self
            .fetch
            .pace
            .get()
            .map(|pace| pace.part_time())
            .map_or(self.fetch.settings.rest, |time| time / 2);
        let from = self.read_backs.get(&named.generation).map_or(0, ReadBack::verified);
        let of_other_files = self.verified - from;
        let on_read = async |offset: u64| {
            self.verified = of_other_files + offset.max(from);
            self.report_progress();
            self.env.sleep(pause).await;
        };
        check_blocks(&table, from, on_read).await?;
        self.verified = of_other_files + named.bytes;
        self.report_progress();
        Ok(())
    }

    /// Renames the part files to tables with names that are new on this node, opens the snapshot, and puts it
    /// in the manifest. The replica must have reserved the installation.
    pub(crate) async fn install(self) -> Result<FetchedSnapshot<E>, FetchError> {
        let Self { env, fetch, .. } = self;
        let (mut files, mut renamed) = (self.files.clone(), Vec::new());
        let opened = self.rename_and_open(&mut files, &mut renamed).await;
        if let Err(error) = &opened {
            let is_intact = matches!(error, FetchError::Damaged(source) if source.is_out_of_file_handles());
            for (part, path) in renamed {
                let undone = if is_intact { env.rename(&path, &part).await } else { env.remove(&path).await };
                undone.map_err(failed(&path))?;
            }
        }
        let (named, (state, opened)) = (files.runs[0], opened?);
        fetch.lane.switch_snapshot(fetch.shard, files).await.ok_or(FetchError::LaneEnded)?;
        Ok(FetchedSnapshot { named, files: opened, state })
    }

    async fn rename_and_open(
        &self,
        files: &mut TableSet,
        renamed: &mut Vec<(PathBuf, PathBuf)>,
    ) -> Result<(GroupState, GroupFiles<E>), FetchError> {
        let (Self { env, fetch, .. }, dir) = (self, self.fetch.lane.dir());
        for file in files.runs.iter_mut().chain(&mut files.values) {
            if let Some(own) = self.own.get(&file.generation) {
                *file = *own;
                continue;
            }
            let part = self.part_path(std::mem::replace(&mut file.generation, env.random().max(1)));
            let path = dir.join(table_name(fetch.shard, file.generation));
            env.rename(&part, &path).await.map_err(failed(&path))?;
            renamed.push((part, path));
        }
        env.sync_dir(dir).await.map_err(failed(dir))?;
        let opened = OpenSnapshot::open_as(fetch.kind, *env, dir, fetch.shard, files).await;
        opened.and_then(|opened| opened.into_state(fetch.kind, fetch.kv)).map_err(FetchError::Damaged)
    }

    fn part_path(&self, salt: u64) -> PathBuf {
        self.fetch.lane.dir().join(format!("{}{PART_SUFFIX}", table_name(self.fetch.shard, salt)))
    }
}

fn failed(path: &std::path::Path) -> impl FnOnce(io::Error) -> FetchError {
    move |source| FetchError::Disk { path: path.to_path_buf(), source }
}

/// The salt in the name of a part file, if it belongs to this shard.
fn part_of_name(name: &str, shard: ShardId) -> Option<u64> {
    let table = name.strip_suffix(PART_SUFFIX)?;
    distribkv_log::table_of_name(table).filter(|(of, _)| *of == shard).map(|(_, salt)| salt)
}

/// Removes the part files of a shard.
pub(crate) async fn remove_parts<E: Env>(env: &E, lane: &Lane<E>, shard: ShardId) -> io::Result<()> {
    remove_parts_where(env, lane, |other| other == shard).await
}

/// Removes the part files of some shards.
pub(crate) async fn remove_parts_where<E: Env>(
    env: &E,
    lane: &Lane<E>,
    is_wanted: impl Fn(ShardId) -> bool,
) -> io::Result<()> {
    for name in env.list(lane.dir()).await? {
        let table = name.strip_suffix(PART_SUFFIX).and_then(distribkv_log::table_of_name);
        if table.is_some_and(|(shard, _)| is_wanted(shard)) {
            env.remove(&lane.dir().join(name)).await?;
        }
    }
    Ok(())
}
