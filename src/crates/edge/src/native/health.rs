//! `grpc.health.v1.Health`: the health of the node, a service or a shard.
//!
//! Check of an unknown service fails with NOT_FOUND. Watch reports SERVICE_UNKNOWN and continues, because
//! the service may be added later, as the standard requires. Watch sends each new status, and ends when the
//! core shuts down.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;

use bytes::Bytes;
use distribkv_client::wire::health as wire;
use distribkv_client::wire::health::health_check_response::ServingStatus;
use distribkv_client::wire::v1::Reason;
use distribkv_env::{Env, Instant};

use super::{Scope, encode};
use crate::call::{Answers, Messages, Reply};
use crate::grpc::method::is_etcd_service;
use crate::grpc::status::quoted;
use crate::grpc::{CallError, Code, Guarded, RawMessage, Status, guard};
use crate::keyspace::{Serving, Store};

/// The service name for liveness probes. It is healthy as long as the process responds: a restart would not
/// restore a missing quorum.
const LIVENESS: &str = "liveness";
/// More than the length of any service name.
const NAME_CHARS_MAX: usize = 128;

pub(crate) fn check<E: Env, S: Store>(scope: &Scope<E, S>, message: RawMessage) -> Result<Bytes, Status> {
    let (wire::HealthCheckRequest { service }, _reserved) = message.decode()?;
    match serving(scope, &service) {
        Some(serving) => encode(scope, &response(status_of(serving))),
        None => Err(Status::new(
            Code::NotFound,
            Reason::Unspecified,
            format!("unknown service {}", quoted(&service)),
        )),
    }
}

pub(crate) fn list<E: Env, S: Store>(scope: &Scope<E, S>, message: RawMessage) -> Result<Bytes, Status> {
    let (wire::HealthListRequest {}, _reserved) = message.decode()?;
    let names = scope.store().health_names().into_iter().chain([LIVENESS.to_owned()]);
    let statuses = names.filter_map(|name| {
        let status = status_of(serving(scope, &name)?);
        Some((name, response(status)))
    });
    encode(scope, &wire::HealthListResponse { statuses: statuses.collect() })
}

pub(crate) async fn watch<E: Env, S: Store>(
    scope: &Scope<E, S>,
    mut messages: Messages,
    mut reply: Reply,
    deadline: Option<Instant>,
) {
    // Without a deadline from the client, the default still applies to receiving the request.
    let request_due = scope.deadline(deadline);
    let first =
        guard(scope.env(), Some(request_due), |context| reply.poll_gone(context), messages.single()).await;
    let service = match first.flatten().and_then(|message| Ok(message.decode::<wire::HealthCheckRequest>()?))
    {
        // No service has a longer name, so the stream need not keep it.
        Ok((request, _reserved)) => request.service.chars().take(NAME_CHARS_MAX).collect::<String>(),
        Err(error) => return reply.abort(scope, error),
    };
    let Ok(mut answers) = reply.start(scope, deadline) else { return };
    let outcome = follow(scope, &service, &mut answers, deadline).await;
    answers.end(outcome);
}

/// Sends each new status of a service, until the stream has to end.
async fn follow<E: Env, S: Store>(
    scope: &Scope<E, S>,
    service: &str,
    answers: &mut Answers<E>,
    deadline: Option<Instant>,
) -> Result<(), CallError> {
    let mut sent = None;
    loop {
        // Read the version first: a later change then ends the wait below.
        let version = scope.store().health_version();
        let status = serving(scope, service).map_or(ServingStatus::ServiceUnknown, status_of);
        if sent != Some(status) {
            sent = Some(status);
            answers.send(encode(scope, &response(status))?).await?;
        }
        let changed = changed_or_draining(scope, version);
        match guard(scope.env(), deadline, |context| answers.poll_gone(context), changed).await {
            Guarded::Done(true) => {}
            Guarded::Done(false) => return Err(Status::shutting_down().into()),
            Guarded::TimedOut => return Err(Status::deadline_exceeded().into()),
            Guarded::Gone => return Err(CallError::Gone),
        }
    }
}

/// Waits until the health of the store changes (true) or the core shuts down (false).
async fn changed_or_draining<E: Env, S: Store>(scope: &Scope<E, S>, seen: u64) -> bool {
    let mut changed = pin!(scope.store().health_changed(seen));
    let mut begun = pin!(scope.closing().begun());
    poll_fn(|context| {
        // If both happen, the change is sent before the stream ends.
        if changed.as_mut().poll(context).is_ready() {
            return Poll::Ready(true);
        }
        begun.as_mut().poll(context).map(|_| false)
    })
    .await
}

/// The health of a service, or `None` if it is unknown.
fn serving<E: Env, S: Store>(scope: &Scope<E, S>, service: &str) -> Option<Serving> {
    if service == LIVENESS {
        Some(Serving::Yes)
    } else if scope.tenant().is_some() {
        let serves = scope.store().serves(scope.keyspace().group());
        (service.is_empty() || is_etcd_service(service)).then_some(if serves {
            Serving::Yes
        } else {
            Serving::No
        })
    } else {
        scope.store().health(service)
    }
}

fn status_of(serving: Serving) -> ServingStatus {
    match serving {
        Serving::Yes => ServingStatus::Serving,
        Serving::No => ServingStatus::NotServing,
    }
}

fn response(status: ServingStatus) -> wire::HealthCheckResponse {
    wire::HealthCheckResponse { status: status as i32 }
}
