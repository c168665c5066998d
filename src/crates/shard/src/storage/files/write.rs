//! Runs a merge: a flush, a merge of runs, or a collection of values.
//!
//! ```text
//!   merge, in steps ─► files synced ─► directory synced ─► opened and verified ─► returned to the caller
//! ```
//!
//! Other work of the core runs between two steps: see [`pace`](crate::storage::files::pace).
//!
//! A crash is safe at any point: the caller adds the finished files to the manifest, and the next start
//! removes files that no manifest lists.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, ShardId};
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_env::Env;
use distribkv_log::{Lane, TableSet};
use distribkv_state::engine::{Merge, MergeError, MergeStep};

use crate::storage::files::cache::SharedCache;
use crate::storage::files::cache_fill::CacheFill;
use crate::storage::files::file::{SharedTable, TableReadError};
use crate::storage::files::group_files::OpenSnapshot;
use crate::storage::files::pace::{Pace, TimeSlice};
use crate::storage::files::read_ahead::ReadAhead;
use crate::storage::files::sink::{FileSink, SinkError};

/// Bytes merged between two clock checks.
const SLICE_BYTES: usize = 32 << 10;

/// The surroundings of a merge.
pub(crate) struct WriteJob<E: Env> {
    pub(crate) shard: ShardId,
    /// Identifies the job, and the run or the value file that it writes. Not zero.
    pub(crate) salt: u64,
    /// The files that it reads and replaces.
    pub(crate) inputs: Vec<SharedTable<E>>,
    /// Caches the blocks of a new run. `None`: the job writes no run.
    pub(crate) cache_fill: Option<CacheFill>,
    pub(crate) lane: Lane<E>,
    pub(crate) cache: SharedCache,
    pub(crate) pace: Rc<Pace>,
    pub(crate) progress: Rc<JobProgress>,
    pub(crate) planted: Planted,
}

/// The state of a job that its replica shares.
#[derive(Default)]
pub(crate) struct JobProgress {
    pub(crate) written_bytes: Cell<u64>,
    pub(crate) is_cancelled: Cell<bool>,
}

/// Encodes the voters for a table: their ids, four bytes each.
pub fn membership_of(voters: &[NodeId]) -> Bytes {
    voters.iter().flat_map(|voter| voter.0.to_le_bytes()).collect()
}

/// Why a merge produced no files.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WriteError {
    #[error("{0}")]
    Write(SinkError),
    /// An input could not be read.
    #[error("{0}")]
    Read(TableReadError),
    /// The merged data differ from the frozen state.
    #[error("{0}")]
    Merge(MergeError),
    #[error("the files are no longer needed")]
    Cancelled,
}

/// Writes the files of a merge and opens them. If either fails, they are removed. The manifest does not list
/// them yet.
pub(crate) async fn write_files<E: Env>(
    env: &E,
    job: &WriteJob<E>,
    merge: &mut Merge,
) -> Result<(TableSet, OpenSnapshot<E>), WriteError> {
    let mut slice = TimeSlice::new(env, &job.pace);
    let mut sink = FileSink::new(env, job.lane.dir(), job.shard);
    sink.skips_sync = job.planted.is(PlantedBug::FileNamedBeforeDurable);
    let made = async {
        write(job, merge, &mut sink, &mut slice).await?;
        let written = sink.finish().await.map_err(WriteError::Write)?.into_iter();
        let (runs, values) =
            written.partition(|file| file.generation == job.salt && job.cache_fill.is_some());
        let files = TableSet { runs, values };
        // The inputs are intact even if a new file cannot be opened, so the job is retried.
        let unusable = |error: TableReadError| {
            WriteError::Write(SinkError {
                path: error.path().to_owned(),
                source: std::io::Error::other(error),
            })
        };
        let opened = OpenSnapshot::open(env, job.lane.dir(), job.shard, &files).await.map_err(unusable)?;
        if job.progress.is_cancelled.get() { Err(WriteError::Cancelled) } else { Ok((files, opened)) }
    };
    let made = made.await;
    if made.is_err() {
        job.cache.borrow_mut().remove_table(job.salt);
        sink.discard().await;
    }
    made
}

async fn write<E: Env>(
    job: &WriteJob<E>,
    merge: &mut Merge,
    sink: &mut FileSink<'_, E>,
    slice: &mut TimeSlice<'_, E>,
) -> Result<(), WriteError> {
    let mut readers: Vec<_> = job.inputs.iter().map(ReadAhead::new).collect();
    while !job.progress.is_cancelled.get() {
        match merge.step(SLICE_BYTES).map_err(WriteError::Merge)? {
            MergeStep::Again => slice.worked(SLICE_BYTES).await,
            MergeStep::Block(handle) => {
                let reader = readers.iter_mut().find(|reader| reader.salt() == handle.table);
                let reader = reader.expect("a merge reads blocks only of its inputs");
                let cached = job.cache.borrow().peek(&handle);
                let block = match cached.map(Ok).or_else(|| reader.buffered(handle)) {
                    Some(block) => block,
                    None => slice.wait_for(reader.read(handle)).await,
                };
                merge.feed(block.map_err(WriteError::Read)?);
                // A step that ends for a block does not report its work.
                slice.worked(handle.length as usize).await;
            }
            MergeStep::Output => write_output(job, merge, sink).await?,
            MergeStep::Done => return Ok(()),
        }
    }
    Err(WriteError::Cancelled)
}

/// Writes and caches the output that a merge has ready.
async fn write_output<E: Env>(
    job: &WriteJob<E>,
    merge: &mut Merge,
    sink: &mut FileSink<'_, E>,
) -> Result<(), WriteError> {
    let values = merge.take_separated();
    if job.cache_fill.as_ref().is_none_or(CacheFill::takes_values) {
        for value in values {
            job.cache.borrow_mut().insert(job.shard, value);
        }
    }
    while let Some(output) = merge.take_chunk() {
        job.progress.written_bytes.update(|bytes| bytes + output.chunk.bytes.len() as u64);
        if let Some(cache_fill) = &job.cache_fill {
            cache_fill.take(&output.chunk);
        }
        sink.write(&output).await.map_err(WriteError::Write)?;
    }
    Ok(())
}
