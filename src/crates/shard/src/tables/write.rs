//! Writes a table: merges the frozen changes of a shard with the table below them.
//!
//! ```text
//!   merge, in steps ─► file synced ─► directory synced ─► opened and verified ─► returned to the caller
//! ```
//!
//! Other work of the core runs between two steps of the merge.
//!
//! A crash is safe at any point: the caller adds the finished file to the manifest, and the next start
//! removes a file that no manifest lists.
//!
//! Invariant: if the sums of a merge differ from those of the frozen state, the merge produces no table.

use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, ShardId};
use distribkv_env::{Env, File, Instant, OpenMode};
use distribkv_log::{Lane, TableRef, table_name};
use distribkv_state::engine::table::{Chunk, PAGE_BYTES};
use distribkv_state::engine::{Frozen, Merge, MergeError, MergeStep};

use crate::route::place::GroupKind;
use crate::tables::cache::SharedCache;
use crate::tables::cache_fill::CacheFill;
use crate::tables::config::Snapshots;
use crate::tables::file::{OpenTable, SharedTable, TableReadError, footer_checksum, open_table};
use crate::tables::read_ahead::ReadAhead;

/// Bytes merged between two clock checks.
const SLICE_BYTES: usize = 8 << 10;

/// The etcd keyspace takes the writes that hashed shards share, and keeps their history. To keep up, its
/// merges read more at a time, and their steps are longer by these factors.
const ORDERED_READ_BYTES: u64 = 1 << 20;
const ORDERED_CALM_STEPS: u32 = 4;
const ORDERED_URGENT_STEPS: u32 = 16;

/// The input of a table.
pub(crate) struct WriteJob<E: Env> {
    pub(crate) shard: ShardId,
    pub(crate) frozen: Frozen,
    /// The tables below the changes, newest first.
    pub(crate) below: Vec<SharedTable<E>>,
    pub(crate) group: GroupKind,
    /// The new table is a recent one: the last table below is not merged, and stays.
    pub(crate) is_recent: bool,
    pub(crate) lane: Lane<E>,
    pub(crate) cache: SharedCache,
    pub(crate) settings: Snapshots,
    /// Identifies the new table. Not zero.
    pub(crate) salt: u64,
    /// Bytes written so far.
    pub(crate) written: Rc<Cell<u64>>,
    /// The current pause between two steps of the merge.
    pub(crate) rest: Rc<Cell<Duration>>,
}

impl<E: Env> WriteJob<E> {
    /// The salts of the tables that the new one replaces.
    pub(crate) fn replaced_salts(&self) -> Vec<u64> {
        self.below.iter().rev().skip(usize::from(self.is_recent)).map(|table| table.file.salt()).collect()
    }
}

/// Encodes the voters for a table: their ids, four bytes each.
pub fn membership_of(voters: &[NodeId]) -> Bytes {
    voters.iter().flat_map(|voter| voter.0.to_le_bytes()).collect()
}

/// Why a table could not be written.
// `r#source` is no `Error::source`: the message already contains the cause.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteError {
    /// The file could not be written.
    #[error("{path}: {source}")]
    Write { path: PathBuf, r#source: io::Error },
    /// The table below or the new table could not be read.
    #[error("{0}")]
    Read(TableReadError),
    /// The merged data differ from the frozen state.
    #[error("{0}")]
    Merge(MergeError),
}

/// Writes a table and opens it. If either fails, the file is removed. The manifest does not list it yet.
pub(crate) async fn write_table<E: Env>(
    env: &E,
    job: &WriteJob<E>,
) -> Result<(TableRef, OpenTable<E>), WriteError> {
    let path = job.lane.dir().join(table_name(job.shard, job.salt));
    let written = write(env, job, &path).await;
    let made = match written {
        Ok(named) => {
            let opened = open_table(env, job.lane.dir(), job.shard, &named).await;
            opened.map(|table| (named, table)).map_err(WriteError::Read)
        }
        Err(failure) => Err(failure),
    };
    if made.is_err() {
        job.cache.borrow_mut().remove_table(job.salt);
        // The file may not exist. If the removal fails, the next start removes it, as no manifest contains
        // it.
        let _ = env.remove(&path).await;
    }
    made
}

async fn write<E: Env>(env: &E, job: &WriteJob<E>, path: &Path) -> Result<TableRef, WriteError> {
    let failed = |source| WriteError::Write { path: path.to_path_buf(), source };
    let file = env.open(path, OpenMode::Create).await.map_err(failed)?;
    let is_etcd = job.group == GroupKind::Etcd;
    let read_bytes = if is_etcd { ORDERED_READ_BYTES } else { 0 };
    let mut readers: Vec<_> = job.below.iter().map(|table| ReadAhead::new(table, read_bytes)).collect();
    let mut indexes = job.below.iter().map(|table| Rc::clone(&table.index));
    let cache_fill = CacheFill::new(Rc::clone(&job.cache), indexes.clone()).with_history(is_etcd);
    let mut merge = Merge::new(job.frozen.clone(), indexes.next(), job.salt);
    let mut slice = TimeSlice::new(env, job);
    let (mut checksum, mut buf) = (0, None);
    loop {
        match merge.step(SLICE_BYTES).map_err(WriteError::Merge)? {
            MergeStep::Again => slice.merged(SLICE_BYTES).await,
            MergeStep::Block(handle) => {
                let reader = readers.iter_mut().find(|reader| reader.salt() == handle.table);
                let reader = reader.expect("a merge reads blocks only of the tables below");
                let block = match cache_fill.cached(&handle).map(Ok).or_else(|| reader.buffered(handle)) {
                    Some(block) => block,
                    None => slice.wait_for(reader.read(handle)).await,
                };
                merge.feed(block.map_err(WriteError::Read)?);
                if is_etcd {
                    // A step that ends for a block does not report its work.
                    slice.merged(SLICE_BYTES / 2).await;
                }
            }
            MergeStep::Output => {
                while let Some(chunk) = merge.take_output() {
                    checksum = last_page_checksum(&chunk);
                    job.written.set(job.written.get() + chunk.bytes.len() as u64);
                    cache_fill.take(&chunk);
                    slice.wait_for(write_chunk(env, &file, chunk, &mut buf)).await.map_err(failed)?;
                }
            }
            MergeStep::Done => break,
        }
    }
    file.sync().await.map_err(failed)?;
    file.close().await.map_err(failed)?;
    env.sync_dir(job.lane.dir()).await.map_err(failed)?;
    let footer = merge.footer().expect("a finished merge has a footer");
    Ok(TableRef {
        generation: job.salt,
        index: footer.meta.applied,
        term: footer.meta.applied_term,
        bytes: footer.file_length,
        footer_checksum: checksum,
    })
}

/// The time slice of a merge on its core, with the bytes merged in it.
struct TimeSlice<'a, E: Env> {
    env: &'a E,
    job: &'a WriteJob<E>,
    began: Instant,
    bytes: usize,
}

impl<'a, E: Env> TimeSlice<'a, E> {
    fn new(env: &'a E, job: &'a WriteJob<E>) -> Self {
        Self { env, job, began: env.now(), bytes: 0 }
    }

    /// Records merged bytes. Pauses if the slice has used up its time, or its bytes, as a clock may stand
    /// still.
    async fn merged(&mut self, bytes: usize) {
        self.bytes += bytes;
        let settings = &self.job.settings;
        let steps = match self.job.group == GroupKind::Etcd {
            false => 1,
            true if self.job.rest.get() > settings.rest => ORDERED_CALM_STEPS,
            true => ORDERED_URGENT_STEPS,
        };
        let is_over = self.bytes >= settings.step_bytes * steps as usize
            || self.env.now().since(self.began) >= settings.step_time * steps;
        if is_over {
            let rest = self.env.sleep(self.job.rest.get());
            self.wait_for(rest).await;
        }
    }

    /// Waits for a future. Other tasks run meanwhile, so a new slice begins afterwards.
    async fn wait_for<T>(&mut self, waited: impl Future<Output = T>) -> T {
        let outcome = waited.await;
        (self.began, self.bytes) = (self.env.now(), 0);
        outcome
    }
}

/// Returns the footer's checksum if this is the last chunk.
fn last_page_checksum(chunk: &Chunk<'_>) -> u64 {
    let page = chunk.bytes.len().saturating_sub(PAGE_BYTES);
    footer_checksum(&chunk.bytes[page..])
}

/// Writes a chunk. Reuses the previous buffer if the length is the same, because page faults of new memory
/// cost more than the copy.
async fn write_chunk<E: Env>(
    env: &E,
    file: &E::File,
    chunk: Chunk<'_>,
    buf: &mut Option<Rc<E::Buf>>,
) -> io::Result<()> {
    let before = buf.take().and_then(Rc::into_inner);
    let before = before.filter(|before| before.as_ref().len() == chunk.bytes.len());
    let mut filled = before.unwrap_or_else(|| env.buf(chunk.bytes.len()));
    filled.as_mut().copy_from_slice(chunk.bytes);
    file.write_at(Rc::clone(buf.insert(Rc::new(filled))), chunk.offset).await
}
