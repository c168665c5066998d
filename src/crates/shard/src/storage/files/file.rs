//! The file of a shard's table: opened once, checked, and read block by block.
//!
//! ```text
//!   manifest: generation, length, footer checksum ─► footer ─► index, filter (mapped) ─► sessions (once)
//!                                                                  │
//!                                      a key ─► block ─► checked ──┘─► cache
//! ```
//!
//! # What is mapped, and what is read
//!
//! Index and filter (2 bytes a key, beside 256 of its value) are mapped: a start maps them instead of
//! reading them into the heap. Another thread populates the mapping, locks it in memory and verifies the
//! checksums before the table is used, so that requests never wait for a page fault. Sections beyond the
//! limit on locked memory are copied into the heap.
//!
//! Blocks are read through io_uring when they are needed, into the cache of checked blocks; those of a table
//! that is being made are put there before it is installed. Values exceed memory just when there is least
//! time to fetch pages, and a page fault stops the core with all its Raft timers. `benches/page_faults.rs`
//! measures the delays.
//!
//! A locked page can still be lost, if the file is cut short or its memory fails. That is damage of the table
//! like any other: see [`TableIndex::is_lost`].
//!
//! Invariants:
//! - An open table is the one in the manifest: shard, length, index, term and the checksum of its footer
//!   are equal, and the footer's checksums cover salt, index, filter and sessions.
//! - The salt identifies the contents of a table on every node, the generation identifies the file on this
//!   disk. They are equal for a table that was built here, and differ for a fetched one: the replacement of a
//!   damaged table may have the same contents, but never the same name.
//! - Every block is verified after it is read, before it is used.
//! - The file is never written to. Readers hold it open, so that it may be removed at any time.
//!
//! It lives on the core of its lane, and is owned by the shard's replica and the tasks that read it.

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::ShardId;
use distribkv_env::os::disk::is_out_of_file_handles;
use distribkv_env::{Env, File, MapOptions, OpenMode};
use distribkv_log::{TableRef, table_name};
use distribkv_state::engine::table::{
    Block, BlockHandle, Footer, Header, LOST_FILTER_BYTE, PAGE_BYTES, Section, SectionCheck, TableError,
    TableIndex,
};

const LOG_TARGET: &str = "distribkv::tables::file";

/// The pause before a failed read is retried.
pub(crate) const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The bytes of a section that are verified at a time.
const PIECE_BYTES: usize = 256 << 10;

/// The file of a table, open for reading.
pub struct TableFile<E: Env> {
    env: E,
    file: E::File,
    path: PathBuf,
    named: TableRef,
    salt: u64,
}

/// An open table, verified except for its blocks.
pub struct OpenTable<E: Env> {
    pub file: TableFile<E>,
    /// The index and the filter.
    pub index: TableIndex,
    /// The pages of the sessions.
    pub sessions: Bytes,
}

/// A table that a replica shares with the tasks that read it.
#[derive(Clone)]
pub struct SharedTable<E: Env> {
    pub(crate) file: Rc<TableFile<E>>,
    pub(crate) index: Rc<TableIndex>,
}

/// Why a table could not be read.
// `r#source` is no `Error::source`: the message already contains the cause.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TableReadError {
    /// The file could not be opened or read.
    #[error("{path}: {source}")]
    Io { path: PathBuf, r#source: Arc<io::Error> },
    /// The contents are corrupt.
    #[error("{path}: {source}")]
    Damaged { path: PathBuf, r#source: TableError },
    /// An intact table, but not the one in the manifest.
    #[error("{path}: not the table that the manifest names, {named:?}")]
    Another { path: PathBuf, named: TableRef },
    /// An intact table whose state differs from that of the majority.
    #[error("{path}: a majority had another state than the one of this table")]
    Doubted { path: PathBuf },
}

impl TableReadError {
    fn failed(path: &Path, source: io::Error) -> Self {
        Self::Io { path: path.to_path_buf(), source: Arc::new(source) }
    }

    /// Whether the cause is the limit on open files, so that the table may well be intact.
    #[must_use]
    pub fn is_out_of_file_handles(&self) -> bool {
        matches!(self, Self::Io { source, .. } if is_out_of_file_handles(source))
    }

    /// The file that could not be read.
    #[must_use]
    pub fn path(&self) -> &Path {
        match self {
            Self::Io { path, .. }
            | Self::Damaged { path, .. }
            | Self::Another { path, .. }
            | Self::Doubted { path } => path,
        }
    }
}

/// Whether a write failed for lack of space: on the disk, in a quota, or within the process' file size
/// limit. A short write has the same cause.
pub fn is_disk_full(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull, WriteZero};
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge | WriteZero)
}

/// The checksum of a footer's page, which covers all of it.
#[must_use]
pub fn footer_checksum(page: &[u8]) -> u64 {
    let first = page.first_chunk().expect("a footer is a page");
    u64::from_le_bytes(*first)
}

/// Retries an operation that the disk fails: at once, and after a pause. A failure marks the replica as
/// damaged, so transient errors on two nodes would otherwise leave their group without a leader.
async fn with_retries<E: Env, T>(
    env: &E,
    path: &Path,
    operation: impl AsyncFn() -> io::Result<T>,
) -> Result<T, TableReadError> {
    let mut pauses = [Duration::ZERO, RETRY_AFTER].into_iter();
    loop {
        let source = match operation().await {
            Ok(result) => return Ok(result),
            Err(source) => source,
        };
        let is_missing = matches!(source.kind(), io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof);
        match pauses.next() {
            Some(pause) if !is_missing && !is_out_of_file_handles(&source) => {
                tracing::warn!(target: LOG_TARGET, ?path, %source, ?pause, "cannot read a table, retrying");
                env.sleep(pause).await;
            }
            _ => return Err(TableReadError::failed(path, source)),
        }
    }
}

/// Verifies an open table except for its blocks, piece by piece; `read` returns bytes of the file.
///
/// # Errors
/// The file has changed since it was opened, or `read` fails.
pub(crate) async fn check_frame<E: Env, F: From<TableReadError>>(
    file: &TableFile<E>,
    index: &TableIndex,
    mut read: impl AsyncFnMut(u64, usize) -> Result<Bytes, F>,
) -> Result<(), F> {
    let bytes = index.footer().file_length;
    file.check_header(index, &read(0, PAGE_BYTES).await?)?;
    let page = read(Footer::offset(bytes), PAGE_BYTES).await?;
    let footer = Footer::decode(&page, bytes).map_err(|source| file.damaged(source))?;
    if footer != *index.footer() {
        return Err(file.another().into());
    }
    for mut check in SectionCheck::all_of(&footer) {
        while let Some((offset, wanted)) = check.next_piece(PIECE_BYTES) {
            let piece = read(offset, wanted).await?;
            check.take(wanted, &piece).map_err(|source| file.damaged(source))?;
        }
        check.finish().map_err(|source| file.damaged(source))?;
    }
    Ok(())
}

/// Opens the table in a lane's manifest.
///
/// # Errors
/// It cannot be read, or differs from the manifest.
pub async fn open_table<E: Env>(
    env: &E,
    dir: &Path,
    shard: ShardId,
    named: &TableRef,
) -> Result<OpenTable<E>, TableReadError> {
    open_table_at(env, dir.join(table_name(shard, named.generation)), shard, named).await
}

/// Opens a table under another name.
pub(crate) async fn open_table_at<E: Env>(
    env: &E,
    path: PathBuf,
    shard: ShardId,
    named: &TableRef,
) -> Result<OpenTable<E>, TableReadError> {
    let file = with_retries(env, &path, async || env.open(&path, OpenMode::Read).await).await?;
    let file = TableFile { env: env.clone(), file, path, named: *named, salt: 0 };
    let page = file.read(Footer::offset(named.bytes), PAGE_BYTES as u64).await?;
    let footer = Footer::decode(&page, named.bytes).map_err(|source| file.damaged(source))?;
    let file = TableFile { salt: footer.header.salt, ..file };
    let meta = &footer.meta;
    let is_it = footer.header.shard == shard
        && (meta.applied, meta.applied_term) == (named.index, named.term)
        && footer_checksum(&page) == named.footer_checksum;
    if !is_it {
        return Err(TableReadError::Another { path: file.path, named: *named });
    }
    let sessions = file.section(&footer.sessions).await?;
    if footer.is_packed() {
        // A group may have thousands of value files, and their indexes are small.
        let index = file.section(&footer.index).await?;
        let index = TableIndex::open(footer, &index, &Bytes::new()).map_err(|source| file.damaged(source))?;
        return Ok(OpenTable { file, index, sessions });
    }
    let lost = Arc::new(AtomicBool::new(false));
    let filter = file.map(&footer.filter, LOST_FILTER_BYTE, &lost).await?;
    let index = file.map(&footer.index, 0, &lost).await?;
    let checked = env.offload(move || TableIndex::open_mapped(footer, &index, &filter, lost)).await;
    let index = checked.map_err(|source| file.damaged(source))?;
    if index.is_lost() {
        return Err(file.lost());
    }
    Ok(OpenTable { file, index, sessions })
}

impl<E: Env> TableFile<E> {
    /// Identifies the contents of the table.
    #[must_use]
    pub fn salt(&self) -> u64 {
        self.salt
    }

    /// The path of the file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The manifest's entry.
    #[must_use]
    pub fn named(&self) -> TableRef {
        self.named
    }

    /// The manifest's entry as other nodes know the file: with the salt in place of the generation.
    #[must_use]
    pub fn named_by_salt(&self) -> TableRef {
        TableRef { generation: self.salt, ..self.named }
    }

    /// Reads and checks a block.
    ///
    /// # Errors
    /// It cannot be read, or is damaged.
    pub async fn block(&self, handle: BlockHandle) -> Result<Block, TableReadError> {
        assert_eq!(
            handle.table,
            self.salt(),
            "a block of another table is read from {}",
            self.path.display()
        );
        let bytes = self.read(handle.offset, u64::from(handle.length)).await?;
        Block::decode(handle, bytes).map_err(|source| self.damaged(source))
    }

    /// Reads a part of the file unverified, for another node or a backup. A short read is an error.
    pub async fn part(&self, offset: u64, len: usize) -> Result<Bytes, TableReadError> {
        let part = self.read(offset, len as u64).await?;
        if part.len() == len {
            return Ok(part);
        }
        Err(TableReadError::failed(&self.path, io::ErrorKind::UnexpectedEof.into()))
    }

    /// The error for an index with a lost page.
    pub fn lost(&self) -> TableReadError {
        let text = "a mapped page of its index or filter cannot be read any more";
        TableReadError::failed(&self.path, io::Error::other(text))
    }

    /// Maps a section. A lost page reads as `fill`.
    async fn map(
        &self,
        section: &Section,
        fill: u8,
        lost: &Arc<AtomicBool>,
    ) -> Result<Bytes, TableReadError> {
        if section.length == 0 {
            return Ok(Bytes::new());
        }
        let len = usize::try_from(section.padded_length()).expect("a footer was checked against its file");
        let options = || MapOptions { pos: section.offset, len, fill, lost: Arc::clone(lost) };
        with_retries(&self.env, &self.path, async || self.file.map(options()).await).await
    }

    /// Reads a section unverified.
    pub(crate) async fn section(&self, section: &Section) -> Result<Bytes, TableReadError> {
        self.read(section.offset, section.padded_length()).await
    }

    /// Reads unverified. The result is shorter at the end of the file.
    pub(crate) async fn read(&self, offset: u64, len: u64) -> Result<Bytes, TableReadError> {
        let len =
            usize::try_from(len).expect("a part of a file that a footer or an index was checked to have");
        let read = async || self.file.read_at(offset, len).await;
        with_retries(&self.env, &self.path, read).await.map(Bytes::from)
    }

    /// Whether a page is the header of this table.
    pub(crate) fn check_header(&self, index: &TableIndex, page: &Bytes) -> Result<(), TableReadError> {
        let header = Header::decode(page).map_err(|source| self.damaged(source))?;
        if header == index.footer().header { Ok(()) } else { Err(self.another()) }
    }

    /// The error for an intact table that is not the opened one.
    pub(crate) fn another(&self) -> TableReadError {
        TableReadError::Another { path: self.path.clone(), named: self.named }
    }

    pub fn damaged(&self, source: TableError) -> TableReadError {
        TableReadError::Damaged { path: self.path.clone(), source }
    }
}
