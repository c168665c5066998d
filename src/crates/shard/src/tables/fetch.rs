//! Fetches a table from another node, in parts.
//!
//! A replica that is behind its leader's log fetches the leader's table. A replica with a damaged state
//! fetches a table from any peer. Each part is requested after the previous one is written.
//!
//! ```text
//!   offer ─► request (generation, offset) ───────► the peer reads and verifies a part of its table
//!        ◄── part: table, offset, bytes ──────────┘
//!        ─► written to table-….part ─► the next … ─► the whole file verified, block by block
//!        ─► renamed to a table, durable ─► manifest ─► installed; raft continues after it
//! ```
//!
//! The requests limit the rate: one part is in flight at a time, with a pause after each; a core fetches one
//! table at a time, and the cores of a node share [`permits`](crate::tables::permits). A part file survives a
//! restart: the next attempt requests the rest of the same table, as long as the peer still has it.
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

use std::io;
use std::path::PathBuf;
use std::rc::Rc;

use distribkv_base::ids::{Index, NodeId, ShardId};
use distribkv_env::{BLOCK_BYTES, Env, File, OpenMode};
use distribkv_log::{Lane, TableRef, table_name};
use distribkv_state::engine::table::PAGE_BYTES;
use distribkv_state::kv;
use distribkv_state::machine::State;

use crate::route::parcel::{PART_BYTES_MAX, TableName, TablePart};
use crate::route::place::GroupKind;
use crate::tables::config::Snapshots;
use crate::tables::file::{OpenTable, TableFile, TableReadError, is_disk_full, open_table, open_table_at};
use crate::tables::progress::{FetchProgress, Milestones, SharedProgress};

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
    /// The configuration of the shard's state machine.
    pub(crate) kv: kv::Config,
    pub(crate) group: GroupKind,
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
    #[error("disk full: {free} bytes are free, the table and two log segments need {needed}")]
    DiskFull { needed: u64, free: u64 },
    /// The received file is not a valid table.
    #[error("{0}")]
    Damaged(TableReadError),
    #[error("the table is no longer needed")]
    Unwanted,
    #[error("the lane has ended")]
    LaneEnded,
}

impl FetchError {
    /// Whether the disk is full, so that the part file should be removed.
    pub(crate) fn is_disk_full(&self) -> bool {
        match self {
            Self::Disk { source, .. } => is_disk_full(source),
            Self::DiskFull { .. } => true,
            Self::Timeout(_)
            | Self::NoTable(_)
            | Self::InvalidPart(_)
            | Self::Damaged(_)
            | Self::Unwanted
            | Self::LaneEnded => false,
        }
    }
}

/// The next part to request: of the table with this generation if the peer still has it, from this offset on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartRequest {
    /// Zero requests any table.
    pub(crate) generation: u64,
    pub(crate) index_min: Index,
    pub(crate) offset: u64,
}

/// Writes the received parts of a table to a part file.
pub(crate) struct TableReceiver<'a, E: Env> {
    env: &'a E,
    fetch: &'a Fetch<E>,
    next: PartRequest,
    partial: Option<PartialTable<E>>,
}

/// A table that is being received.
struct PartialTable<E: Env> {
    named: TableRef,
    file: E::File,
    path: PathBuf,
    /// The bytes written so far.
    bytes: u64,
    milestones: Milestones,
}

/// A complete and verified table, in a file that is not in the manifest. Its generation is its salt.
pub(crate) struct CompleteTable {
    pub(crate) named: TableRef,
    part: PathBuf,
}

/// A fetched table that the manifest lists, with the state that it contains.
pub(crate) struct FetchedTable<E: Env> {
    pub(crate) file: TableFile<E>,
    pub(crate) state: State,
}

impl<'a, E: Env> TableReceiver<'a, E> {
    /// Starts to receive a table, or continues with the part file of an earlier attempt.
    pub(crate) async fn new(env: &'a E, fetch: &'a Fetch<E>) -> Result<Self, FetchError> {
        let (generation, offset) = existing_part(env, fetch).await?;
        let next = PartRequest { generation, index_min: fetch.index_min, offset };
        Ok(Self { env, fetch, next, partial: None })
    }

    /// The next part to request.
    pub(crate) fn next(&self) -> PartRequest {
        self.next
    }

    /// Writes a part. Returns whether the table is complete.
    pub(crate) async fn accept(&mut self, part: TablePart) -> Result<bool, FetchError> {
        let Self { env, fetch, next, partial } = self;
        if part.named.generation != next.generation || partial.is_none() {
            let is_resumed = part.named.generation == next.generation && part.offset == next.offset;
            let from = if is_resumed { next.offset } else { 0 };
            *partial = Some(open_part(*env, fetch, reference(part.named), from).await?);
            next.generation = part.named.generation;
        }
        let Some(table) = partial else { return Ok(false) };
        write_part(*env, fetch, table, part).await?;
        table.report_progress(*env, fetch);
        next.offset = table.bytes;
        Ok(table.bytes == table.named.bytes)
    }

    /// Verifies the complete table.
    pub(crate) async fn finish(self) -> Result<CompleteTable, FetchError> {
        let table = self.partial.ok_or(FetchError::InvalidPart(self.fetch.from))?;
        finish(self.env, self.fetch, table).await
    }
}

fn reference(named: TableName) -> TableRef {
    let TableName { generation, index, term, bytes, footer_checksum } = named;
    TableRef { generation, index, term, bytes, footer_checksum }
}

/// The generation and length of the part file that an earlier attempt left, or zeros.
async fn existing_part<E: Env>(env: &E, fetch: &Fetch<E>) -> Result<(u64, u64), FetchError> {
    let dir = fetch.lane.dir();
    let failed = |path: &std::path::Path, source| FetchError::Disk { path: path.to_path_buf(), source };
    let names = env.list(dir).await.map_err(|source| failed(dir, source))?;
    let mut parts = names.iter().filter_map(|name| Some((name, part_of_name(name, fetch.shard)?)));
    let Some((name, generation)) = parts.next() else { return Ok((0, 0)) };
    let path = dir.join(name);
    let file = env.open(&path, OpenMode::Read).await.map_err(|source| failed(&path, source))?;
    let len = file.len().await.map_err(|source| failed(&path, source))?;
    Ok((generation, len / BLOCK_BYTES as u64 * BLOCK_BYTES as u64))
}

/// The generation in the name of a part file, if it belongs to this shard.
fn part_of_name(name: &str, shard: ShardId) -> Option<u64> {
    let table = name.strip_suffix(PART_SUFFIX)?;
    distribkv_log::table_of_name(table).filter(|(of, _)| *of == shard).map(|(_, generation)| generation)
}

/// Removes the part files of a shard.
pub(crate) async fn remove_parts<E: Env>(env: &E, lane: &Lane<E>, shard: ShardId) -> io::Result<()> {
    for name in env.list(lane.dir()).await? {
        if part_of_name(&name, shard).is_some() {
            env.remove(&lane.dir().join(name)).await?;
        }
    }
    Ok(())
}

/// Creates the part file of a table, or reopens it to continue at offset `from`.
async fn open_part<E: Env>(
    env: &E,
    fetch: &Fetch<E>,
    named: TableRef,
    from: u64,
) -> Result<PartialTable<E>, FetchError> {
    let name = format!("{}{PART_SUFFIX}", table_name(fetch.shard, named.generation));
    let path = fetch.lane.dir().join(name);
    let failed = |source| FetchError::Disk { path: path.clone(), source };
    // Part files of other tables are obsolete.
    if from == 0 {
        remove_parts(env, &fetch.lane, fetch.shard).await.map_err(failed)?;
    }
    let free = env.free_bytes(fetch.lane.dir()).await.map_err(failed)?;
    let wanted = named.bytes.saturating_sub(from);
    let needed = wanted.saturating_add(fetch.lane.segment_bytes().saturating_mul(2));
    if free < needed {
        return Err(FetchError::DiskFull { needed, free });
    }
    let file = if from > 0 {
        env.open(&path, OpenMode::Durable).await.map_err(failed)?
    } else {
        env.open(&path, OpenMode::Create).await.map_err(failed)?
    };
    let (shard, group, index, bytes) = (fetch.shard, fetch.group, named.index, named.bytes);
    tracing::info!(target: LOG_TARGET, %shard, %group, %index, bytes, from, "fetching a table");
    let progress = FetchProgress { bytes_done: from, bytes_total: bytes };
    fetch.progress.set(Some(progress));
    let milestones = Milestones::new(progress, env.now());
    Ok(PartialTable { named, file, path, bytes: from, milestones })
}

impl<E: Env> PartialTable<E> {
    /// Publishes the progress, and logs it from time to time.
    fn report_progress(&mut self, env: &E, fetch: &Fetch<E>) {
        let progress = FetchProgress { bytes_done: self.bytes, bytes_total: self.named.bytes };
        fetch.progress.set(Some(progress));
        if self.milestones.is_due(progress, env.now()) {
            let (shard, group, from) = (fetch.shard, fetch.group, fetch.from);
            let FetchProgress { bytes_done, bytes_total } = progress;
            tracing::info!(
                target: LOG_TARGET, %shard, %group, %from, bytes_done, bytes_total,
                "fetching a table: progress"
            );
        }
    }
}

/// Writes a part to the file. An out-of-order part is a duplicate and is ignored.
async fn write_part<E: Env>(
    env: &E,
    fetch: &Fetch<E>,
    table: &mut PartialTable<E>,
    part: TablePart,
) -> Result<(), FetchError> {
    let bytes = part.data.len();
    let is_whole = bytes.is_multiple_of(BLOCK_BYTES) && bytes <= PART_BYTES_MAX;
    let fits = part.offset.saturating_add(bytes as u64) <= table.named.bytes;
    if !is_whole || !fits || reference(part.named) != table.named {
        return Err(FetchError::InvalidPart(fetch.from));
    }
    if part.offset != table.bytes || bytes == 0 {
        return Ok(());
    }
    let mut buf = env.buf(bytes);
    buf.as_mut().copy_from_slice(&part.data);
    let written = table.file.write_at(Rc::new(buf), part.offset).await;
    written.map_err(|source| FetchError::Disk { path: table.path.clone(), source })?;
    table.bytes += bytes as u64;
    Ok(())
}

/// Verifies a fully received table. It keeps the name of a part file until its installation is reserved.
async fn finish<E: Env>(
    env: &E,
    fetch: &Fetch<E>,
    table: PartialTable<E>,
) -> Result<CompleteTable, FetchError> {
    let PartialTable { named, file, path, .. } = table;
    let failed = |source| FetchError::Disk { path: path.clone(), source };
    file.sync().await.map_err(failed)?;
    file.close().await.map_err(failed)?;
    if let Err(source) = verify(env, fetch, &path, &named).await {
        // The next attempt starts from the beginning.
        return Err(discard(env, path, FetchError::Damaged(source)).await);
    }
    Ok(CompleteTable { named, part: path })
}

async fn verify<E: Env>(
    env: &E,
    fetch: &Fetch<E>,
    path: &std::path::Path,
    named: &TableRef,
) -> Result<(), TableReadError> {
    let table = open_table_at(env, path.to_path_buf(), fetch.shard, named).await?;
    // A later attempt requests the rest of this table by the salt in the file name, so both must match.
    if table.file.salt() != named.generation {
        return Err(table.file.another());
    }
    table.file.check_header(&table.index, &table.file.part(0, PAGE_BYTES).await?)?;
    for at in 0..table.index.blocks() {
        table.file.block(table.index.handle(at)).await?;
        if at % 16 == 15 {
            env.sleep(fetch.settings.rest).await;
        }
    }
    Ok(())
}

impl CompleteTable {
    /// Renames the file to a table with a name that is new on this node, opens it, and adds it to the
    /// manifest. The replica must have reserved the installation.
    pub(crate) async fn install<E: Env>(
        self,
        env: &E,
        fetch: &Fetch<E>,
    ) -> Result<FetchedTable<E>, FetchError> {
        let named = TableRef { generation: env.random().max(1), ..self.named };
        let path = fetch.lane.dir().join(table_name(fetch.shard, named.generation));
        let failed = |source| FetchError::Disk { path: path.clone(), source };
        env.rename(&self.part, &path).await.map_err(failed)?;
        let opened = match env.sync_dir(fetch.lane.dir()).await {
            Ok(()) => open(env, fetch, &named).await,
            Err(source) => Err(failed(source)),
        };
        let table = match opened {
            Ok(table) => table,
            Err(failure) => return Err(discard(env, path, failure).await),
        };
        fetch.lane.switch_table(fetch.shard, named).await.ok_or(FetchError::LaneEnded)?;
        Ok(table)
    }

    /// Removes the file, because the replica no longer needs the table.
    pub(crate) async fn discard<E: Env>(self, env: &E) -> FetchError {
        discard(env, self.part, FetchError::Unwanted).await
    }
}

async fn open<E: Env>(env: &E, fetch: &Fetch<E>, named: &TableRef) -> Result<FetchedTable<E>, FetchError> {
    let opened = open_table(env, fetch.lane.dir(), fetch.shard, named).await;
    let OpenTable { file, index, sessions } = opened.map_err(FetchError::Damaged)?;
    let state = State::from_table(fetch.group.machine(), fetch.kv, index, &sessions);
    let state = state.map_err(|source| FetchError::Damaged(file.damaged(source)))?;
    Ok(FetchedTable { file, state })
}

/// Removes a file that is not in the manifest. Returns `why`, or the error of the removal.
async fn discard<E: Env>(env: &E, path: PathBuf, why: FetchError) -> FetchError {
    match env.remove(&path).await {
        Ok(()) => why,
        Err(source) => FetchError::Disk { path, source },
    }
}
