//! The methods that store, list and remove the [reports of archivers](crate::members::archivers).

use bytes::Bytes;
use distribkv_client::wire::v1;
use distribkv_env::{Env, Instant};
use distribkv_shard::members::KEYSPACES_MAX;
use tokio::sync::MutexGuard;

use super::keyspaces::require_operator;
use super::{Scope, Service, encode};
use crate::access::Caller;
use crate::grpc::{RawMessage, Status};
use crate::keyspace::Store;
use crate::members::archivers::{self, ReportStore, Viewer};

const URL_BYTES_MAX: usize = 256;
/// The created keyspaces, `etcd` and `native`.
const POINTS_MAX: usize = KEYSPACES_MAX as usize + 2;

pub(super) async fn list<E: Env, S: Store>(
    scope: &Scope<E, S>,
    caller: &Caller,
    message: RawMessage,
) -> Result<Bytes, Status> {
    let (v1::ArchiversRequest {}, _reserved) = message.decode()?;
    let is_root = scope.access().check(caller, |rights| rights.root()).is_ok();
    let viewer = Viewer { tenant: scope.access().keyspace(), is_root };
    encode(scope, &archivers::list(scope.env(), scope.store(), viewer).await?)
}

pub(super) async fn report<E: Env, S: Store>(
    scope: &Scope<E, S>,
    service: &Service,
    caller: &Caller,
    message: RawMessage,
    deadline: Instant,
) -> Result<Bytes, Status> {
    let (request, _reserved) = message.decode::<v1::ReportArchiverRequest>()?;
    require_operator(scope, caller, deadline).await?;
    if !(1..=URL_BYTES_MAX).contains(&request.url.len()) || request.url.contains(char::is_control) {
        return Err(Status::invalid(format!(
            "the URL must have 1 to {URL_BYTES_MAX} bytes, and no control character"
        )));
    }
    if request.points.len() > POINTS_MAX {
        return Err(Status::invalid("the request names too many keyspaces"));
    }
    if scope.tenant().is_some_and(|own| request.points.iter().any(|point| point.keyspace != own.name)) {
        return Err(Status::invalid("a report may name only the keyspace of its connection"));
    }
    let _turn = take_turn(service)?;
    reports(scope, deadline).add(request).await?;
    encode(scope, &v1::ReportArchiverResponse {})
}

pub(super) async fn forget<E: Env, S: Store>(
    scope: &Scope<E, S>,
    service: &Service,
    caller: &Caller,
    message: RawMessage,
    deadline: Instant,
) -> Result<Bytes, Status> {
    let (v1::ForgetArchiverRequest { url }, _reserved) = message.decode()?;
    require_operator(scope, caller, deadline).await?;
    let _turn = take_turn(service)?;
    encode(scope, &v1::ForgetArchiverResponse { found: reports(scope, deadline).remove(&url).await? })
}

/// All keyspaces need the system group, so none may fill its queue.
fn take_turn(service: &Service) -> Result<MutexGuard<'_, ()>, Status> {
    let turn = service.archiver_turn.try_lock();
    turn.map_err(|_| Status::overloaded("another report of this keyspace is being stored; try again"))
}

fn reports<E: Env, S: Store>(scope: &Scope<E, S>, deadline: Instant) -> ReportStore<'_, E, S> {
    ReportStore { env: scope.env(), store: scope.store(), tenant: scope.access().keyspace(), deadline }
}
