//! The tasks of a core that write files: flushes, merges of runs, and collections of values.
//!
//! A turn only starts a task. Its result returns between two turns, through
//! [`CoreTables`](super::core_tables::CoreTables).
//!
//! Until the manifest contains a new file, the next start removes it as unreferenced. Afterwards it is
//! complete, and durable with its directory. Its inputs are removed only then. So a crash is safe at any
//! point.

use std::rc::Rc;

use distribkv_base::ids::ShardId;
use distribkv_env::Env;
use distribkv_log::TableSet;
use distribkv_state::engine::values::Marks;
use distribkv_state::engine::{Merge, Retired};

use super::Runner;
use crate::replica::repair::StateDamage;
use crate::runner_config::Permit;
use crate::storage::files::OpenSnapshot;
use crate::storage::files::is_disk_full;
use crate::storage::files::write::{WriteError, WriteJob, write_files};
use crate::storage::group_work::JobOutput;
use crate::storage::merges::JobKind;
use crate::storage::snapshot_requests::WriteFault;
use crate::storage::transfer::receiver::remove_parts;

const LOG_TARGET: &str = "distribkv::shard::runner::tables";

/// Keys of a replaced memtable that are freed in one step.
const RETIRED_KEYS: usize = 1024;
/// Cached blocks of a replaced run that are freed in one step, and cached values that are checked.
const RETIRED_BLOCKS: usize = 256;
const SWEPT_VALUES: usize = 2048;

/// A job that a replica has begun.
pub(super) struct Job<E: Env> {
    pub(super) kind: JobKind,
    pub(super) write: WriteJob<E>,
    pub(super) input: JobInput,
    /// The permit of a flush.
    pub(super) permit: Option<Permit>,
}

/// What a job merges.
pub(super) enum JobInput {
    Merge(Merge),
    /// Its input runs. The trailer of the newest one has to be read first.
    Runs,
    /// It only removes its inputs.
    Nothing,
}

/// Memory that is no longer needed, and is freed in steps.
pub(super) struct Garbage {
    pub(super) retired: Retired,
    /// The salts of replaced runs.
    pub(super) runs: Vec<u64>,
    /// Cached values are dropped unless these marks have them.
    pub(super) marks: Option<Rc<Marks>>,
}

impl<E: Env> Runner<E> {
    /// Requests tables of all shards of this core, regardless of their changes.
    pub fn ask_snapshots(&self) {
        self.with_tables(|tables| tables.request_snapshots());
    }

    /// Writes the files of a job, adds them to the manifest and installs them. A full disk or a failed write
    /// is not fatal: the job is retried later.
    pub(super) async fn run_job(self, job: Job<E>) {
        let Job { kind, write: job, input, permit } = job;
        let (shard, began) = (job.shard, self.env.now());
        let (files, output) = match self.write_job(&job, kind, input).await {
            Ok(written) => written,
            Err(error) => return self.job_failed(&job, kind, error),
        };
        let (index, bytes) = (files.iter().next().map(|file| file.index), files.bytes());
        let removed = job.inputs.iter().map(|input| input.file.named().generation).collect();
        if job.lane.edit_snapshot(shard, removed, files).await.is_none() {
            return;
        }
        let (group, took) = (self.config().layout.kind_of(shard), self.env.now().since(began));
        if let Some(index) = index {
            let (ms, inputs) = (took.as_millis(), job.inputs.len());
            tracing::info!(
                target: LOG_TARGET, %shard, %group, %index, bytes, ms, ?kind, inputs, "table written"
            );
            self.with_tables(|tables| tables.counters().written(bytes, took));
        }
        let (runs, has_marks) = (output.inputs.clone(), output.marks.is_some());
        let (retired, marks) = self.with_tables(|tables| tables.install(shard, output));
        // Answers the requests for this table, and requests a later one if necessary.
        self.with_tables(|tables| tables.settle_waiters(self.env.now()));
        self.wake.raise();
        self.outgoing.raise();
        let lane = job.lane.clone();
        drop((job, permit));
        // Leftover part files of a fetched snapshot are older than this flush, unless they are in use.
        if kind == JobKind::Flush
            && !self.with_tables(|tables| tables.needs_parts(shard))
            && let Err(source) = remove_parts(&self.env, &lane, shard).await
        {
            tracing::warn!(target: LOG_TARGET, %shard, %group, %source, "cannot remove a leftover part file");
        }
        self.free(shard, Garbage { retired, runs, marks: marks.filter(|_| has_marks) }).await;
    }

    async fn write_job(
        &self,
        job: &WriteJob<E>,
        kind: JobKind,
        input: JobInput,
    ) -> Result<(TableSet, JobOutput<E>), WriteError> {
        let (frozen, mut merge) = match input {
            JobInput::Merge(merge) => (None, Some(merge)),
            JobInput::Nothing => (None, None),
            JobInput::Runs => {
                let newest = &job.inputs[0];
                let trailer =
                    newest.file.section(&newest.index.footer().sessions).await.map_err(WriteError::Read)?;
                let merged = self.with_tables(|tables| tables.merge_runs(job, &trailer));
                merged.map(|(frozen, merge)| (Some(frozen), Some(merge))).map_err(WriteError::Read)?
            }
        };
        let (named, files) = match &mut merge {
            Some(merge) => write_files(&self.env, job, merge).await?,
            None => (TableSet::default(), OpenSnapshot { runs: Vec::new(), values: Vec::new() }),
        };
        let inputs = job.inputs.iter().map(|input| input.file.salt()).collect();
        // The merge is dropped here: the state frees the frozen memtable in steps, from the last reference.
        let marks = merge.and_then(|mut merge| merge.take_marks());
        Ok((named, JobOutput { kind, salt: job.salt, inputs, frozen, files, marks }))
    }

    fn job_failed(&self, job: &WriteJob<E>, kind: JobKind, error: WriteError) {
        let (shard, group) = (job.shard, self.config().layout.kind_of(job.shard));
        let is_disk_full = matches!(&error, WriteError::Write(failure) if is_disk_full(&failure.source));
        self.with_tables(|tables| tables.job_failed(job, kind, is_disk_full, self.env.now()));
        match error {
            WriteError::Cancelled => return,
            WriteError::Write(failure) => {
                tracing::warn!(
                    target: LOG_TARGET, %shard, %group, ?kind, %failure, "snapshot failed, retrying later"
                );
                let fault = WriteFault { is_disk_full, reason: failure.to_string() };
                self.with_tables(|tables| tables.fail_waiters(shard, kind, &fault));
                self.outgoing.raise();
            }
            WriteError::Read(source) => self.mark_damaged(shard, StateDamage::Table(source)),
            WriteError::Merge(source) => self.mark_damaged(shard, StateDamage::Merge(source)),
        }
        self.with_tables(|tables| tables.counters().write_failed());
    }

    /// Frees memory in steps, between which the core does other work.
    pub(super) async fn free(&self, shard: ShardId, garbage: Garbage) {
        let Garbage { mut retired, runs, marks } = garbage;
        let (cache, rest) = (self.cache(), self.config().snapshots.rest);
        while retired.drop_some(RETIRED_KEYS) {
            self.env.sleep(rest).await;
        }
        while runs.iter().any(|salt| cache.borrow_mut().remove_some(*salt, RETIRED_BLOCKS)) {
            self.env.sleep(rest).await;
        }
        let Some(marks) = marks else { return };
        let sweep =
            |first| cache.borrow_mut().sweep_values(shard, first, SWEPT_VALUES, |id| marks.is_live(id));
        let mut next = sweep(0);
        while let Some(first) = next {
            self.env.sleep(rest).await;
            next = sweep(first);
        }
    }
}
