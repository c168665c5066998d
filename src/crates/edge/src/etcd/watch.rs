//! `etcdserverpb.Watch`: connects a gRPC stream to a stream of the core's [`Hub`](crate::watch::Hub).
//!
//! A client may stop reading for any time: its stream then holds one response, and reads no requests. Only if
//! the core is short of memory for events does a stalled stream end, with UNAVAILABLE, so that it resumes.
//!
//! A watcher that loses its permission is cancelled alone. If the credentials of the stream become invalid,
//! it ends with UNAVAILABLE.
//!
//! The watchers continue after the client has ended its requests. Such a half-closed stream ends once it has
//! no watcher, or if its client needs the memory (see [`long_calls`](crate::call::long_calls)).

use std::cell::Cell;
use std::future::{Future, pending};
use std::pin::{Pin, pin};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use distribkv_base::ids::Revision;
use distribkv_client::wire::etcdserverpb as pb;
use distribkv_client::wire::etcdserverpb::watch_create_request::FilterType;
use distribkv_client::wire::etcdserverpb::watch_request::RequestUnion;
use distribkv_env::Env;
use distribkv_shard::fair_queue;
use distribkv_shard::route::call::Failure;
use distribkv_state::auth::{Action, Rights};
use distribkv_state::mvcc::KeyRange;
use futures_lite::future::or;
use futures_lite::{Stream, StreamExt, stream};
use prost::Message;

use super::call::Call;
use super::convert::signed;
use crate::access::etcd_error::{login_needed, of_stream};
use crate::access::{AccessError, Freshness};
use crate::call::{Answers, Messages, Reply};
use crate::grpc::frame::PREFIX_BYTES;
use crate::grpc::{CallError, Code, Guarded, RawMessage, Status, etcd_error as error, guard};
use crate::keyspace::{Keyspace, Store};
use crate::limits::rate_limit::Cost;
use crate::watch::{Body, Create, EncodedEvents, Response, TOO_MANY, WatchId, WatchStream};

/// A client counts as stalled if it does not accept a chunk within this time.
const STALL: Duration = Duration::from_secs(1);
/// The size of a chunk.
const CHUNK_BYTES_MAX: usize = 256 << 10;
/// Events up to this size are copied behind their header, so that the response takes one DATA frame.
const JOINED_BYTES_MAX: usize = 4 << 10;
/// The reason for a watcher without permission. Clients compare it with etcd's.
const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
/// The reason for a watcher with a negative revision.
const NEGATIVE: &str = "etcdserver: mvcc: required revision has been compacted";
const EVICTED: &str = "too many half-closed watch streams of this client: the oldest ones end";

enum Step {
    PolicyChanged,
    Interrupted(Status),
    Request(Result<RawMessage, CallError>),
    HalfClosed,
    Hub(Result<Option<Response>, Failure>),
}

pub(super) async fn serve<E: Env, S: Store>(call: &Call<'_, E, S>, messages: Messages, reply: Reply) {
    let Ok(mut answers) = reply.start(call.scope, call.deadline) else { return };
    answers.disable_stall_timeout();
    if let Some(status) = relay(call, messages, &mut answers).await {
        call.scope.log_if_overloaded(&status);
        answers.finish(Err(status));
    }
}

/// Returns the status for the end of the stream, or `None` if the client is gone or gets a reset.
async fn relay<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    messages: Messages,
    answers: &mut Answers<E>,
) -> Option<Status> {
    let mut watches = call.open_watches();
    let mut interrupted = pin!(call.interrupted());
    let mut policy_changed = pin!(policy_change(call));
    let mut had_user = has_user(call);
    let mut requests = pin!(requests(call, messages));
    let (mut is_half_closed, mut was_denied, unpaid) = (false, false, Cell::new(None));
    loop {
        if is_half_closed && watches.is_exhausted() {
            if answers.is_for_c_client() {
                break;
            }
            if was_denied {
                answers.hide_end_from_jetcd();
            }
            // After OK, jetcd would report the end of the watcher a second time.
            return Some(error::etcd(Code::Cancelled, "watch canceled"));
        }
        let (has_room, _queued) = (watches.has_room(), call.budget.force_reserve(watches.queued_bytes()));
        let request = async {
            if has_room && let Some(step) = requests.next().await {
                return step;
            }
            pending().await
        };
        let work = async {
            pay(call, &unpaid).await;
            or(request, async { Step::Hub(watches.step().await) }).await
        };
        let work = or(policy_changed.as_mut(), work);
        let work = or(async { Step::Interrupted(interrupted.as_mut().await) }, work);
        let step = match guard(call.scope.env(), call.deadline, |cx| answers.poll_gone(cx), work).await {
            Guarded::Done(step) => step,
            Guarded::TimedOut => return Some(error::deadline_exceeded()),
            Guarded::Gone => return None,
        };
        match step {
            Step::PolicyChanged => {
                policy_changed.set(policy_change(call));
                if let Err(status) = reauthorize(call, &mut watches, &mut had_user) {
                    return Some(status);
                }
            }
            Step::Interrupted(status) | Step::Request(Err(CallError::Failed(status))) => return Some(status),
            Step::Request(Err(CallError::Gone)) => return None,
            Step::HalfClosed => is_half_closed = true,
            Step::Request(Ok(message)) => match submit(call, &mut watches, message).await {
                Ok(cost) => unpaid.set(Some(cost)),
                Err(status) => return Some(status),
            },
            Step::Hub(Err(failure)) => return Some(error::of_failure(&failure)),
            Step::Hub(Ok(None)) => {}
            Step::Hub(Ok(Some(response))) => {
                was_denied = is_denial(&response);
                match send(call, answers, response, interrupted.as_mut()).await {
                    Ok(()) => unpaid.set(Some(Cost::default())),
                    Err(CallError::Failed(status)) => return Some(status),
                    Err(CallError::Gone) => return None,
                }
            }
        }
    }
    drop(watches);
    Box::pin(wait_for_reset(call, answers, requests.next())).await
}

/// Waits for the rate limits after a request or a response. A step without either keeps the stream's turn.
async fn pay<E: Env, S: Store>(call: &Call<'_, E, S>, unpaid: &Cell<Option<Cost>>) {
    if let Some(cost) = unpaid.get() {
        call.pace(cost).await;
        unpaid.set(None);
    }
}

/// Whether a new watcher lacks the permission. jetcd then logs in, and tries again.
fn is_denial(response: &Response) -> bool {
    response.watch == WatchId::NONE && matches!(&response.body, Body::Rejected(reason) if reason == DENIED)
}

/// Keeps an exhausted stream of gRPC's C library open until it is reset. Returns like [`relay`].
///
/// That library counts an ended stream towards the limit of concurrent streams until the program has read
/// all responses. After trailers, abandoned streams would therefore block the connection. A reset frees the
/// stream, but discards the unread responses, so the program gets time to read them.
async fn wait_for_reset<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    answers: &mut Answers<E>,
    evicted: impl Future,
) -> Option<Status> {
    let env = call.scope.env();
    let due = env.now() + call.scope.limits().stall_timeout;
    let evicted = async {
        evicted.await;
        None
    };
    let ended = or(evicted, async { Some(call.interrupted().await) });
    match guard(env, Some(due), |context| answers.poll_gone(context), ended).await {
        Guarded::Done(status) => status,
        Guarded::TimedOut | Guarded::Gone => None,
    }
}

/// The steps that the client causes: its requests, their end, and then the eviction of the stream.
fn requests<'a, E: Env, S: Store>(
    call: &'a Call<'_, E, S>,
    messages: Messages,
) -> impl Stream<Item = Step> + 'a {
    let scope = call.scope;
    stream::unfold(Some(messages), move |messages| async move {
        let Some(mut messages) = messages else {
            call.service.half_closed.evicted(call.budget).await;
            scope.log_refusal(EVICTED);
            return Some((Step::Interrupted(error::etcd(Code::Unavailable, EVICTED)), None));
        };
        Some(match messages.next_within(scope.env(), scope.limits().stall_timeout).await.transpose() {
            Some(request) => (Step::Request(request), Some(messages)),
            None => (Step::HalfClosed, None),
        })
    })
}

impl<E: Env, S: Store> Call<'_, E, S> {
    /// Opens a stream whose watchers count towards the memory of the caller.
    pub(super) fn open_watches(&self) -> WatchStream<E, Keyspace<E, S>> {
        self.service.watches.open_with(self.scope.long_call_memory(self.budget, &self.caller))
    }
}

/// Waits for the first change of users or roles after this call.
fn policy_change<'a, E: Env, S: Store>(call: &Call<'a, E, S>) -> impl Future<Output = Step> + use<'a, E, S> {
    let changed = call.scope.access().changed();
    async {
        changed.await;
        Step::PolicyChanged
    }
}

/// Whether the permissions of a user apply to the call.
fn has_user<E: Env, S: Store>(call: &Call<'_, E, S>) -> bool {
    let mut has_user = false;
    let checked = call.authorize(|_| {
        has_user = true;
        Ok(())
    });
    checked.is_ok() && has_user
}

/// Cancels the watchers whose keys the caller may not read any more. An error ends the stream.
fn reauthorize<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    watches: &mut WatchStream<E, Keyspace<E, S>>,
    had_user: &mut bool,
) -> Result<(), Status> {
    let had_user = std::mem::replace(had_user, has_user(call));
    let checked = call.scope.access().check(&call.caller, |rights| {
        if !had_user {
            return watches.ranges().try_for_each(|keys| rights.range(Action::Read, &keys));
        }
        watches.retain(|keys| rights.range(Action::Read, keys).is_ok(), DENIED);
        Ok(())
    });
    checked.map_err(|error| match error {
        // Access control was just enabled. The client may have a password besides its certificate.
        AccessError::Denied(..) => login_needed(),
        error => of_stream(error),
    })
}

/// Returns the cost of the request. A new watcher counts as a call.
async fn submit<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    watches: &mut WatchStream<E, Keyspace<E, S>>,
    message: RawMessage,
) -> Result<Cost, Status> {
    let request_bytes = PREFIX_BYTES + message.bytes.len();
    let (request, _reserved) = message.decode::<pb::WatchRequest>()?;
    let is_call = matches!(request.request_union, Some(RequestUnion::CreateRequest(_)));
    match request.request_union {
        Some(RequestUnion::CreateRequest(create)) if create.start_revision < 0 => watches.reject(NEGATIVE),
        Some(RequestUnion::CreateRequest(create)) => {
            let create = create_of(create);
            let access = call.scope.access();
            let reads = |rights: Rights<'_>| rights.range(Action::Read, &create.keys);
            access.renew(&call.caller);
            if access.check(&call.caller, reads).is_err() {
                // The permission may be new. Without a leader, the node's policy decides.
                let _ = call.wait_for_policy(Freshness::Preferred).await;
            }
            match access.check(&call.caller, reads) {
                Ok(()) => watches.create(create),
                Err(AccessError::Denied(..)) => watches.reject(DENIED),
                Err(error) => return Err(of_stream(error)),
            }
        }
        Some(RequestUnion::CancelRequest(cancel)) => watches.cancel(WatchId(cancel.watch_id)),
        Some(RequestUnion::ProgressRequest(_)) => watches.request_progress(),
        // A request of a later version of the API.
        None => {}
    }
    Ok(Cost { is_call, request_bytes, ..Cost::default() })
}

fn create_of(request: pb::WatchCreateRequest) -> Create {
    Create {
        keys: KeyRange { key: request.key, end: request.range_end },
        start: (request.start_revision > 0).then_some(Revision(request.start_revision.cast_unsigned())),
        id: (request.watch_id != 0).then_some(WatchId(request.watch_id)),
        wants_previous: request.prev_kv,
        wants_progress: request.progress_notify,
        allows_fragments: request.fragment,
        omits_puts: request.filters.contains(&(FilterType::Noput as i32)),
        omits_deletes: request.filters.contains(&(FilterType::Nodelete as i32)),
    }
}

/// Sends a response. Only the response of a stalled client is ever cut off.
async fn send<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    answers: &mut Answers<E>,
    response: Response,
    mut interrupted: Pin<&mut impl Future<Output = Status>>,
) -> Result<(), CallError> {
    if matches!(&response.body, Body::Rejected(reason) if reason == TOO_MANY) {
        call.scope.log_refusal(TOO_MANY);
    }
    for mut part in encode(call, response)? {
        while !part.is_empty() {
            let chunk = part.split_to(part.len().min(CHUNK_BYTES_MAX));
            call.scope.keyspace().wait_for_share(fair_queue::Cost::of_sending(chunk.len())).await;
            let stalled = async {
                call.scope.env().sleep(STALL).await;
                Err(CallError::Failed(or(interrupted.as_mut(), short_of_memory(call)).await))
            };
            or(answers.send(chunk), stalled).await?;
        }
    }
    Ok(())
}

async fn short_of_memory<E: Env, S: Store>(call: &Call<'_, E, S>) -> Status {
    while !call.service.watches.is_short_of_memory() {
        call.scope.env().sleep(STALL).await;
    }
    call.scope.log_refusal("too many unread watch responses: the streams of stalled clients end");
    error::etcd(Code::Unavailable, "too many unread watch responses on this node: resume the watch")
}

/// Returns the parts of a message with its prefix.
fn encode<E: Env, S: Store>(call: &Call<'_, E, S>, response: Response) -> Result<Vec<Bytes>, Status> {
    let header = call.header_at(response.revision, response.term);
    let mut head = pb::WatchResponse { header, watch_id: response.watch.0, ..Default::default() };
    let mut events = EncodedEvents::default();
    match response.body {
        Body::Created => head.created = true,
        Body::Rejected(reason) => {
            (head.created, head.canceled, head.cancel_reason) =
                (response.watch == WatchId::NONE, true, reason);
        }
        Body::Canceled => head.canceled = true,
        Body::Compacted(revision) => (head.canceled, head.compact_revision) = (true, signed(revision.0)),
        Body::Progress => {}
        Body::Events(all) => events = all,
        Body::Fragment(some) => (head.fragment, events) = (true, some),
    }
    let length = i32::try_from(head.encoded_len() + events.bytes())
        .map_err(|_| error::etcd(Code::ResourceExhausted, "a revision exceeds 2 GiB: watch with fragment"))?;
    call.scope.counters().add_events(events.count(), call.scope.tenant().is_none());
    let joined = if events.bytes() <= JOINED_BYTES_MAX { events.bytes() } else { 0 };
    let mut first = BytesMut::with_capacity(1 + size_of_val(&length) + head.encoded_len() + joined);
    first.put_u8(0);
    first.put_i32(length);
    head.encode(&mut first).expect("a BytesMut grows as needed");
    let mut parts = events.into_parts();
    if joined > 0 {
        for part in parts.drain(..) {
            first.put_slice(&part);
        }
    }
    parts.insert(0, first.freeze());
    Ok(parts)
}
