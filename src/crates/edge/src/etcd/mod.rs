//! The etcd v3 API, served from the etcd keyspace. `proto/etcd/README.md` describes it for users.
//!
//! | module | content |
//! |---|---|
//! | `call` | deadlines, headers, the life of a unary call |
//! | `request`, `convert` | messages to commands and queries; results to messages |
//! | `kv`, `large_reads` | Range, Put, DeleteRange, Txn; the memory of large answers |
//! | `range_stream`, `pages` | RangeStream; reading a range in bounded memory |
//! | `quota` | the optional limit of a keyspace's size |
//! | `pacing` | the waits for the rate limits of a created keyspace |
//! | `kept_values` | the turns of puts with `ignore_value` under a quota |
//! | `lease`, `keep_alive` | leases |
//! | `watch`, `refused_watch` | watches; their streams without a valid login |
//! | `lock`, `election`, `lock_queue`, `lock_waiter` | locks; elections; their keys; a call that waits |
//! | `auth`, `auth_leases` | users and roles; access to leases |
//! | `cluster`, `maintenance` | members; status, alarms, hashes, compaction, leadership |
//! | `snapshot`, `snapshot_files` | the keyspace as a snapshot of etcd; the parts of such files |

use std::sync::Arc;

use distribkv_env::Env;
use tokio::sync::{Mutex, Semaphore};

use crate::call::long_calls::HalfClosed;
use crate::call::{Messages, Reply};
use crate::grpc::{EtcdMethod, Status, etcd_error as error};
use crate::keyspace::{Keyspace, Store};
use crate::limits::budget::CoreBudget;
use crate::watch::Hub;

mod convert;
pub(super) mod request;
pub(super) mod call;
mod large_reads;
mod pacing;
mod kv;
mod pages;
mod lists;
mod range_stream;
mod quota;
mod kept_values;
mod lease;
mod keep_alive;
mod watch;
pub(super) mod refused_watch;
mod lock_queue;
mod lock_waiter;
mod lock;
mod election;
mod cluster;
mod maintenance;
mod snapshot;
mod auth;
mod auth_leases;
pub mod snapshot_files;

use call::Call;
use pacing::Admission;

/// The state of the etcd API for one keyspace on one core.
pub(crate) struct Service<E: Env, S: Store> {
    pub(crate) watches: Hub<E, Keyspace<E, S>>,
    pub(crate) half_closed: HalfClosed,
    /// A created keyspace has one place in the node's queues for hashes and changes of users.
    auth_turn: Mutex<()>,
    /// One list of leases or of their keys is built at a time, because its size is unknown in advance.
    list_turn: Mutex<()>,
    /// One request for a merge waits at the replica, whose queue also serves backups.
    merge_turn: Arc<Mutex<()>>,
    /// A created keyspace's running reads of ranges, and of single keys. Their first attempts reserve no
    /// memory, so each kind is limited to answers of a quarter of the core's bytes in flight.
    read_turns: [Semaphore; 2],
    usage: quota::Usage,
    kept_values: kept_values::Turns,
    recent_grants: lock_waiter::RecentGrants,
}

impl<E: Env, S: Store> Service<E, S> {
    pub(crate) fn new(watches: Hub<E, Keyspace<E, S>>, budget: &CoreBudget) -> Self {
        let (auth_turn, list_turn, merge_turn) = Default::default();
        let (half_closed, usage, kept_values, recent_grants) = Default::default();
        let read_turns =
            [budget.bytes_max().div_ceil(4 * request::SHORT_ANSWER_BYTES); 2].map(Semaphore::new);
        Self {
            watches,
            half_closed,
            auth_turn,
            list_turn,
            merge_turn,
            read_turns,
            usage,
            kept_values,
            recent_grants,
        }
    }
}

/// Serves a call. All methods but those that name keys are boxed, so that this future stays small.
pub(super) async fn serve<E: Env, S: Store>(call: Call<'_, E, S>, mut messages: Messages, mut reply: Reply) {
    let call = &call;
    if call.scope.store().awaits_instance()
        && let Err(status) = Box::pin(call.wait_for_id()).await
    {
        return reply.fail(call.scope, &status);
    }
    let began = reply.began();
    if let Some(meter) = call.limiting_meter() {
        match Box::pin(call.admit(meter, &mut messages, &mut reply)).await {
            Ok(Admission::Admitted) => {}
            Ok(Admission::Refused) => {
                return reply.refuse(call.scope, &error::too_many_requests(), pacing::REFUSED);
            }
            Err(error) => return reply.abort(call.scope, error),
        }
    }
    match call.method {
        EtcdMethod::Kv(kv) => {
            call.unary(messages, reply, |message| kv::answer(call, kv, message)).await;
            if let Some(tenant) = call.scope.tenant() {
                tenant.meter.record_latency(began);
            }
        }
        EtcdMethod::RangeStream => {
            let send = async |message, answers: &mut _| range_stream::send(call, message, answers).await;
            Box::pin(call.server_stream(messages, reply, send)).await;
        }
        EtcdMethod::Compact => {
            Box::pin(call.unary(messages, reply, |message| maintenance::compact(call, message))).await;
        }
        EtcdMethod::Watch => Box::pin(watch::serve(call, messages, reply)).await,
        EtcdMethod::Lock(method) => Box::pin(lock::serve(call, method, messages, reply)).await,
        EtcdMethod::Election(method) => Box::pin(election::serve(call, method, messages, reply)).await,
        EtcdMethod::Lease(method) => {
            Box::pin(call.unary(messages, reply, |message| lease::answer(call, method, message))).await;
        }
        EtcdMethod::LeaseKeepAlive => Box::pin(keep_alive::serve(call, messages, reply)).await,
        EtcdMethod::MemberList => {
            Box::pin(call.unary(messages, reply, |message| cluster::member_list(call, message))).await;
        }
        EtcdMethod::Member(method) => {
            Box::pin(call.unary(messages, reply, |message| cluster::change(call, method, message))).await;
        }
        EtcdMethod::Auth(method) => {
            Box::pin(call.unary(messages, reply, |message| auth::answer(call, method, message))).await;
        }
        EtcdMethod::Maintenance(method) => {
            Box::pin(call.unary(messages, reply, |message| maintenance::answer(call, method, message))).await;
        }
        EtcdMethod::Snapshot => {
            let send = async |message, answers: &mut _| snapshot::send(call, message, answers).await;
            Box::pin(call.server_stream(messages, reply, send)).await;
        }
        EtcdMethod::Downgrade => {
            let advice = "distribKV has no downgrade: run `kvserver restore` of the older version on a \
                          backup that this older version made";
            let refuse = |_| std::future::ready(Err::<call::Response, _>(Status::unimplemented(advice)));
            Box::pin(call.unary(messages, reply, refuse)).await;
        }
    }
}
