//! Keeps puts with `ignore_value` near the quota. Such a put has a few bytes, but adds the whole stored value
//! to the history. No limit of bytes in flight bounds that, so these commands take turns.
//!
//! Invariant: a core's running commands keep at most a quarter of the quota, or they are a single one. Each
//! value is assumed to fill a request.

use std::rc::Rc;
use std::sync::Arc;

use distribkv_env::{Env, Instant, signal};
use distribkv_shard::route::call::{Failure, FailureKind};
use distribkv_state::mvcc::{Answer, Command, KeySet, Op, Txn};
use futures_lite::future::or;
use tokio::sync::Semaphore;

use super::Service;
use crate::keyspace::{KeyspaceError, Served, Store};
use crate::scope::Scope;

/// The permits of a keyspace on one core. Together they stand for a quarter of its quota.
const PERMITS_MAX: u32 = 1024;

pub(crate) struct Turns(Arc<Semaphore>);

impl Default for Turns {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(PERMITS_MAX as usize)))
    }
}

/// The most puts of a command that keep their value.
pub(super) fn count(command: &Command) -> u64 {
    match command {
        Command::Put(put) => put.value.is_none().into(),
        Command::Txn(txn) => count_in(txn),
        _ => 0,
    }
}

fn count_in(txn: &Txn) -> u64 {
    let of_op = |op: &Op| match op {
        Op::Put(put) => put.value.is_none().into(),
        Op::Txn(nested) => count_in(nested),
        Op::Range(_) | Op::DeleteRange(_) => 0,
    };
    let of_branch = |ops: &[Op]| ops.iter().map(of_op).sum::<u64>();
    of_branch(&txn.then).max(of_branch(&txn.otherwise))
}

/// Runs an authorized command that keeps values in its turn, unless the quota refuses it.
pub(super) async fn change<E: Env, S: Store>(
    scope: &Scope<E, S>,
    service: &Rc<Service<E, S>>,
    quota: u64,
    command: Command,
    writable: Option<KeySet>,
    deadline: Instant,
) -> Result<Served<Answer>, KeyspaceError> {
    let (env, options) = (scope.env(), &scope.options().etcd);
    let failed = |kind| KeyspaceError::Failed(Failure::of(kind));
    let timeout = async |kind| {
        env.sleep(deadline.since(env.now())).await;
        failed(kind)
    };
    let bytes = count(&command) * options.request_bytes_max as u64;
    let permit_bytes = (quota / 4 / u64::from(PERMITS_MAX)).max(1);
    let permits = bytes.div_ceil(permit_bytes).min(PERMITS_MAX.into()) as u32;
    let turns = Arc::clone(&service.kept_values.0);
    let waiting = async { Ok(turns.acquire_many_owned(permits).await.expect("it is never closed")) };
    let turn = or(waiting, async { Err(timeout(FailureKind::NoLeader).await) }).await?;
    service.usage.admit(scope, quota, &command, deadline).await?;

    // The log keeps the command of a cancelled or late call, so a task holds the turn until it is applied.
    let (sender, receiver) = signal::answer();
    let (keyspace, service) = (scope.keyspace().clone(), Rc::clone(service));
    let task_deadline = env.now() + options.request_timeout();
    env.spawn(async move {
        sender.send(keyspace.change_within(command, writable, task_deadline).await);
        service.usage.add(bytes);
        drop(turn);
    });
    let answered = async { receiver.await.unwrap_or(Err(failed(FailureKind::OutcomeUnknown))) };
    or(answered, async { Err(timeout(FailureKind::DeadlineExceeded).await) }).await
}
