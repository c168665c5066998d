//! The tasks of a core that write files: flushes, merges of runs, and collections of values.
//!
//! Until the manifest contains a new file, the next start removes it as unreferenced. Afterwards it is
//! complete, and durable with its directory. Its inputs are removed only then. So a crash is safe at any
//! point. No manifest contains a spill: it is unlinked at once, and lasts as long as it is open.

use std::rc::Rc;

use distribkv_env::Env;
use distribkv_log::TableSet;
use distribkv_state::engine::{Frozen, Merge};

use crate::runner_config::Permit;
use crate::storage::files::write::{WriteError, WriteJob, write_files};
use crate::storage::files::{OpenSnapshot, is_disk_full};
use crate::storage::group_work::JobOutput;
use crate::storage::merges::JobKind;
use crate::storage::shared::LOG_TARGET;
use crate::storage::shared::{DeadValues, Shared, StateDamage};
use crate::storage::snapshot_requests::WriteFault;
use crate::storage::transfer::receiver::remove_parts;

/// A job that a replica has begun.
pub(super) struct Job<E: Env> {
    pub(super) kind: JobKind,
    pub(super) write: WriteJob<E>,
    pub(super) input: JobInput,
    /// The permit of a round of flushes.
    pub(super) permit: Option<Rc<Permit>>,
}

/// What a job merges.
pub(super) enum JobInput {
    Merge(Merge),
    /// Its input runs. The trailer of the newest one has to be read first.
    Runs,
    /// It only removes its inputs.
    Nothing,
}

/// Writes the files of a job, adds them to the manifest and installs them. A full disk or a failed write
/// is not fatal: the job is retried later.
pub(super) async fn run<E: Env>(shared: Rc<Shared<E>>, job: Job<E>) {
    let Job { kind, write: job, input, permit } = job;
    let (shard, began) = (job.shard, shared.env.now());
    let _guard = shared.with(shard, |group| group.storage.guard.clone());
    let (files, output) = match write(&shared, &job, kind, input).await {
        Ok(written) => written,
        Err(error) => return failed(&shared, &job, kind, error),
    };
    let index = files.iter().next().map(|file| file.index);
    let bytes = files.bytes();
    let is_spill =
        kind == JobKind::Flush && shared.with(shard, |it| it.state.frozen().is_some_and(Frozen::is_spill));
    if is_spill {
        // If this fails, the next start removes the file.
        drop(shared.env.remove(output.files.runs[0].file.path()).await);
    } else {
        let is_named = |salt| shared.with(shard, |it| it.stored().spills().all(|it| it.file.salt() != salt));
        let named = job.inputs.iter().filter(|input| is_named(input.file.salt()));
        let removed = named.map(|input| input.file.named().generation).collect();
        if job.lane.edit_snapshot(shard, removed, files).await.is_none() {
            return;
        }
    }
    let (group, took) = (shared.name(shard), shared.env.now().since(began));
    if !is_spill && let Some(index) = index {
        let (ms, inputs) = (took.as_millis(), job.inputs.len());
        tracing::info!(
            target: LOG_TARGET, %shard, %group, %index, bytes, ms, ?kind, inputs, "table written"
        );
        shared.counters.borrow_mut().written(bytes, took);
    }
    let (runs, has_live_values) = (output.inputs.clone(), output.live_values.is_some());
    let retired = shared.with(shard, |group| group.install(output, shared.config.snapshots.keep_entries));
    let dead = match shared.with(shard, |group| group.storage.merges.live_values().cloned()) {
        Some(live_values) if has_live_values => DeadValues::Unmarked(live_values),
        _ => DeadValues::None,
    };
    shared.check_at.set(None);
    shared.replicas.borrow_mut().files_changed(shard);

    let lane = job.lane.clone();
    drop((job, permit));
    // Leftover part files of a fetched snapshot are older than this flush, unless they are in use.
    if kind == JobKind::Flush
        && shared.fetching.get() != Some(shard)
        && shared.with(shard, |it| !it.may_need_snapshot && std::mem::take(&mut it.storage.may_have_parts))
        && let Err(source) = remove_parts(&shared.env, &lane, shard).await
    {
        tracing::warn!(target: LOG_TARGET, %shard, %group, %source, "cannot remove a leftover part file");
    }
    shared.free(shard, retired, &runs, dead).await;
}

async fn write<E: Env>(
    shared: &Shared<E>,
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
            let context = shared.job_context(job.salt);
            let merged = shared.with(job.shard, |group| group.merge_runs(job, &trailer, &context));
            let (frozen, merge) = merged.map_err(|source| WriteError::Read(newest.file.damaged(source)))?;
            (Some(frozen), Some(merge))
        }
    };
    let (named, files) = match &mut merge {
        Some(merge) => write_files(&shared.env, job, merge).await?,
        None => (TableSet::default(), OpenSnapshot::of_runs(Vec::new())),
    };
    let inputs = job.inputs.iter().map(|input| input.file.salt()).collect();
    // The merge is dropped here: the state frees the frozen memtable in steps, from the last reference.
    let live_values = merge.and_then(|mut merge| merge.take_live_values());
    Ok((named, JobOutput { kind, salt: job.salt, inputs, frozen, files, live_values }))
}

fn failed<E: Env>(shared: &Shared<E>, job: &WriteJob<E>, kind: JobKind, error: WriteError) {
    let (shard, group) = (job.shard, shared.name(job.shard));
    let is_disk_full = matches!(&error, WriteError::Write(failure) if is_disk_full(&failure.source));
    shared.with(shard, |group| group.job_failed(kind, job.salt, is_disk_full, shared.env.now()));
    let damaged = |why| shared.replicas.borrow_mut().state_damaged(shard, why);
    match error {
        WriteError::Cancelled => return,
        WriteError::Write(failure) => {
            tracing::warn!(
                target: LOG_TARGET, %shard, %group, ?kind, %failure, "snapshot failed, retrying later"
            );
            let fault = WriteFault { is_disk_full, reason: failure.to_string() };
            let replies = shared.with(shard, |group| group.fail_requests(kind, &fault));
            shared.replicas.borrow_mut().answer(replies);
        }
        WriteError::Read(source) => damaged(StateDamage::Table(source)),
        WriteError::Merge(source) => damaged(StateDamage::Merge(source)),
    }
    shared.counters.borrow_mut().write_failed();
}
