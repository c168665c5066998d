//! The etcd v3 API, served from the etcd keyspace. `proto/etcd/README.md` describes it for users.
//!
//! | module | content |
//! |---|---|
//! | `method`, `options` | the methods; the settings, and the limits that follow from them |
//! | `call` | deadlines, headers, the life of a unary call |
//! | `request`, `convert`, `error` | messages to commands and queries; results to messages; statuses |
//! | `kv`, `large_reads` | Range, Put, DeleteRange, Txn; the memory of large answers |
//! | `range_stream`, `pages` | RangeStream; reading a range in bounded memory |
//! | `served_keyspace`, `quota` | a core's state for one keyspace; the optional limit of its size |
//! | `pacing` | the waits for the rate limits of a created keyspace |
//! | `kept_values` | the turns of puts with `ignore_value` under a quota |
//! | `lease`, `keep_alive` | leases |
//! | `watch`, `refused_watch` | watches; their streams without a valid login |
//! | `lock`, `election`, `lock_queue`, `lock_waiter` | locks; elections; their keys; a call that waits |
//! | `auth`, `auth_error`, `auth_leases` | users and roles; errors of access control; access to leases |
//! | `cluster`, `maintenance` | members; status, alarms, hashes, compaction, leadership |
//! | `snapshot` | the keyspace as a snapshot file of etcd |

use distribkv_env::Env;

use crate::call::reply::Reply;
use crate::grpc::etcd_error as error;
use crate::grpc::frame::{Messages, ReadError};
use crate::grpc::status::Status;
use crate::keyspace::Store;

pub(super) mod convert;
pub(super) mod request;
pub(super) mod call;
mod large_reads;
mod pacing;
mod kv;
mod pages;
mod lists;
mod range_stream;
pub(crate) mod quota;
pub(crate) mod kept_values;
pub(super) mod lease;
mod keep_alive;
mod watch;
pub(super) mod refused_watch;
mod lock_queue;
pub(crate) mod lock_waiter;
mod lock;
mod election;
mod cluster;
mod maintenance;
mod snapshot;
mod auth;
mod auth_leases;
pub mod snapshot_files;

use crate::grpc::etcd_method::EtcdMethod;
use call::Call;
use pacing::Admission;

/// Serves a call. All methods but those that name keys are boxed, so that this future stays small.
pub(super) async fn serve<E: Env, S: Store>(
    call: Call<'_, E, S>,
    method: EtcdMethod,
    mut messages: Messages,
    mut reply: Reply,
) {
    let call = &call;
    if call.edge.store().awaits_instance()
        && let Err(status) = Box::pin(call.wait_for_id()).await
    {
        return reply.fail(call.edge, &status);
    }
    let began = reply.began();
    if let Some(meter) = call.limiting_meter() {
        match Box::pin(call.admit(meter, &mut messages, &mut reply)).await {
            Ok(Admission::Admitted) => {}
            Ok(Admission::Refused) => {
                return reply.refuse(call.edge, &error::too_many_requests(), pacing::REFUSED);
            }
            Err(ReadError::Status(status)) => return reply.fail(call.edge, &status),
            Err(ReadError::Gone) => return,
        }
    }
    match method {
        EtcdMethod::Kv(kv) => {
            call.unary(messages, reply, |message| kv::answer(call, kv, message)).await;
            if let Some(tenant) = call.edge.tenant() {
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
