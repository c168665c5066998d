//! Permissions for leases. A lease has no owner: using it needs the permission to write all of its keys.
//!
//! The keys are read before the request is executed, so a key that is attached in between is not checked.

use std::collections::BTreeSet;

use super::call::Call;
use super::error;
use crate::auth::Action;
use crate::edge::keyspace::KeyspaceError;
use crate::edge::status::Status;
use crate::edge::store::Store;
use crate::env::Env;
use crate::mvcc::{Answer, Command, KeyRange, LeaseId, Op, Query, Refusal, Txn};
use crate::route::call::Consistency;

/// Keys that are checked before other tasks run.
const KEYS_PER_TURN_MAX: usize = 4096;

/// Whether the caller may use every lease, so that no keys have to be read.
pub(super) fn permits_all<E: Env, S: Store>(call: &Call<'_, E, S>) -> bool {
    call.edge.access().check(&call.caller, |rights| rights.range(Action::Write, &KeyRange::all())).is_ok()
}

/// Checks the lease that a command revokes, or those that it attaches keys to. A foreign key would take a
/// lease away from its user.
pub(super) async fn check_command<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    command: &Command,
) -> Result<(), Status> {
    let mut leases = BTreeSet::new();
    match command {
        Command::Put(put) => leases.extend(put.lease),
        Command::Txn(txn) => collect(txn, &mut leases),
        Command::Revoke { lease } => leases.extend([lease]),
        Command::Advance { .. } | Command::Limited(_) => {}
        Command::DeleteRange(_) | Command::Grant { .. } | Command::Compact { .. } | Command::Alarm { .. } => {
        }
    }
    for lease in leases {
        check(call, lease, Consistency::Linearizable).await?;
    }
    Ok(())
}

fn collect(txn: &Txn, leases: &mut BTreeSet<LeaseId>) {
    for op in txn.then.iter().chain(&txn.otherwise) {
        match op {
            Op::Put(put) => leases.extend(put.lease),
            Op::Txn(nested) => collect(nested, leases),
            Op::Range(_) | Op::DeleteRange(_) => {}
        }
    }
}

/// Checks that the caller may write the keys of a lease.
pub(super) async fn check<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    lease: LeaseId,
    consistency: Consistency,
) -> Result<(), Status> {
    if lease == LeaseId::NONE || permits_all(call) {
        return Ok(());
    }
    call.authorize(|rights| rights.any_key(Action::Write))?;
    let listed = call.edge.keyspace().read(Query::LeaseKeys(lease), consistency, call.due()).await;
    match listed.map(|served| served.value) {
        Ok(Answer::LeaseKeys(keys)) => check_keys(call, Action::Write, &keys).await,
        Ok(_) => Err(error::mismatch()),
        Err(KeyspaceError::Refused(Refusal::LeaseNotFound)) => Ok(()),
        Err(error) => Err(call.lease_status_of(&error)),
    }
}

/// Checks an action on the keys of a lease.
pub(super) async fn check_keys<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    action: Action,
    keys: &[bytes::Bytes],
) -> Result<(), Status> {
    for keys in keys.chunks(KEYS_PER_TURN_MAX) {
        call.authorize(|rights| keys.iter().try_for_each(|key| rights.key(action, key)))?;
        futures_lite::future::yield_now().await;
    }
    Ok(())
}
