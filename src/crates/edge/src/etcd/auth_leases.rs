//! Permissions for leases. A lease has no owner: using it needs the permission for all of its keys.
//!
//! The keys stay in the state machine, which compares them with the caller's ranges. A command carries these
//! ranges in its entry, so no key can be attached between the check and the command.

use distribkv_env::Env;
use distribkv_shard::route::call::Consistency;
use distribkv_state::auth::Action;
use distribkv_state::mvcc::{Command, KeySet, LeaseId, Query};

use super::call::Call;
use crate::grpc::{Status, etcd_error as error};
use crate::keyspace::Store;
use crate::limits::budget::Reservation;

/// The keys on which the caller is permitted an action. `None`: all.
pub(super) fn permitted<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    action: Action,
) -> Result<Option<KeySet>, Status> {
    let mut keys = None;
    call.authorize(|rights| {
        keys = rights.keys(action);
        Ok(())
    })?;
    Ok(keys)
}

/// Checks the permissions for a command. Returns the set that must contain the keys of its leases, if it
/// needs one. A foreign key would take a lease away from its user.
///
/// The set is bounded by the size of the policy, so the entry stays within the limit of the log.
pub(super) fn authorize<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    command: &Command,
) -> Result<Option<KeySet>, Status> {
    let mut writable = None;
    call.authorize(|rights| {
        rights.command(command)?;
        if !command.leases().is_empty() {
            writable = rights.keys(Action::Write);
        }
        Ok(())
    })?;
    Ok(writable)
}

/// Reserves the memory for a large set and its copies, while its command is under way.
pub(super) fn reserve<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    writable: Option<&KeySet>,
) -> Result<Option<Reservation>, Status> {
    /// The memory of a span in the set, in its copy for a retry, and in the entry.
    const SPAN_BYTES: usize = 256;
    /// The memory of every call covers this many spans.
    const SPANS_FREE: usize = 16;
    let spans = writable.map(|keys| keys.spans().len()).filter(|spans| *spans > SPANS_FREE);
    let reserve = |spans| call.budget.try_reserve(spans * SPAN_BYTES).ok_or_else(error::too_many_requests);
    spans.map(reserve).transpose()
}

/// Checks an action on the keys that some leases have on this node's replica.
pub(super) async fn check<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    action: Action,
    leases: &[LeaseId],
) -> Result<(), Status> {
    let Some(permitted) = permitted(call, action)? else { return Ok(()) };
    if leases.is_empty() {
        return Ok(());
    }
    let query = Query::CheckLeases { leases: leases.to_vec(), permitted };
    let outcome = call.scope.keyspace().read(query, Consistency::Stale, call.due()).await;
    outcome.map(drop).map_err(|error| call.lease_status_of(&error))
}

/// Checks the permission to read the keys of an answer.
pub(super) async fn check_listed<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    keys: &[bytes::Bytes],
) -> Result<(), Status> {
    /// Keys that are checked before other tasks run.
    const KEYS_PER_TURN_MAX: usize = 4096;
    for keys in keys.chunks(KEYS_PER_TURN_MAX) {
        call.authorize(|rights| keys.iter().try_for_each(|key| rights.key(Action::Read, key)))?;
        futures_lite::future::yield_now().await;
    }
    Ok(())
}
