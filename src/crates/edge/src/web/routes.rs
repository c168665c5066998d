//! Maps the path of a request to its response.

use std::sync::Arc;

use distribkv_env::Env;
use distribkv_env::metrics::{keyspaces, text};

use super::placement::{self, Placed};
use super::probe_counters::ProbeCounters;
use super::probes::{self, Check};
use super::request::Request;
use super::response::{Code, Response};
use super::{login, page};
use crate::access::{ClientInfo, Origin};
use crate::grpc::Unary;
use crate::keyspace::Store;
use crate::members::archivers::{self, Viewer};
use crate::scope::Scope;
use crate::scope::options::{CLUSTER_VERSION, ETCD_VERSION};
use crate::scope::port::Role;

enum Route {
    StatusPage,
    Metrics,
    KeyspaceMetrics,
    Health,
    Checks(&'static [Check]),
    Version,
}

impl Route {
    fn of(path: &str) -> Option<Self> {
        match path {
            "/" | "/status.json" => Some(Self::StatusPage),
            "/metrics" => Some(Self::Metrics),
            "/metrics/keyspaces" => Some(Self::KeyspaceMetrics),
            "/health" => Some(Self::Health),
            "/version" => Some(Self::Version),
            _ => Check::of_path(path).map(Self::Checks),
        }
    }
}

pub(crate) async fn respond<E: Env, S: Store>(
    scope: &Scope<E, S>,
    counters: &ProbeCounters,
    client: &ClientInfo,
    role: Role,
    request: &Request,
) -> Response {
    let is_served = |route: &Route| role != Role::Metrics || !matches!(route, Route::StatusPage);
    let Some(route) = Route::of(&request.path).filter(is_served) else {
        return Response::text(
            Code::NotFound,
            "not found; try /, /metrics, /health, /livez, /readyz, /version",
        );
    };
    if !matches!(request.method.as_str(), "GET" | "HEAD") {
        return Response::text(Code::MethodNotAllowed, "only GET and HEAD are supported");
    }
    let admit = |method| login::admit(scope, client, request.authorization.as_deref(), method);
    let response = match route {
        Route::StatusPage | Route::Metrics | Route::KeyspaceMetrics if scope.tenant().is_some() => {
            Ok(Response::text(
                Code::NotFound,
                "a keyspace serves only /health, /livez, /readyz, /version and /v3",
            ))
        }
        Route::StatusPage => match admit(Unary::ClusterStatus).await {
            Ok(is_operator) => status_page(scope, request, is_operator).await,
            Err(refusal) => Ok(refusal),
        },
        Route::KeyspaceMetrics if role == Role::Metrics && client.origin == Origin::Local => {
            keyspace_metrics(scope).await
        }
        Route::KeyspaceMetrics => match admit(Unary::ListKeyspaces).await {
            Ok(_) => keyspace_metrics(scope).await,
            Err(refusal) => Ok(refusal),
        },
        Route::Metrics => metrics(scope).await,
        Route::Health => Ok(probes::health(scope, counters, request).await),
        Route::Checks(checks) => Ok(probes::run(scope, counters, checks, request).await),
        Route::Version => Ok(version()),
    };
    response.unwrap_or_else(|reason| Response::text(Code::Unavailable, reason))
}

async fn status_page<E: Env, S: Store>(
    scope: &Scope<E, S>,
    request: &Request,
    is_operator: bool,
) -> Result<Response, String> {
    if request.path == "/" {
        return Ok(page::document());
    }
    let identity = scope.store().identity();
    let nodes = scope.gatherer().source()?.nodes().await?;
    let catalog = scope.store().catalog();
    let has_keyspaces = is_operator && !catalog.keyspaces().all().is_empty();
    let readings = if has_keyspaces { Some(scope.gatherer().source()?.readings().await?) } else { None };
    // The page must also work while the replica of the system group cannot be read.
    let viewer = Viewer { tenant: None, is_root: is_operator };
    let listed = Box::pin(archivers::list(scope.env(), scope.store(), viewer)).await.unwrap_or_default();
    let placed = Placed::read(scope);
    let data = move || {
        let keyspaces = readings.map(|it| page::keyspaces(&catalog, &it)).unwrap_or_default();
        page::data(identity, &nodes, keyspaces, &listed.archivers, placed.as_ref())
    };
    Ok(scope.env().offload(data).await)
}

async fn keyspace_metrics<E: Env, S: Store>(scope: &Scope<E, S>) -> Result<Response, String> {
    let readings = scope.gatherer().source()?.readings().await?;
    let body = scope.env().offload(move || keyspaces::encode(&readings.keyspaces)).await;
    Ok(Response::new(Code::Ok, text::CONTENT_TYPE, body))
}

async fn metrics<E: Env, S: Store>(scope: &Scope<E, S>) -> Result<Response, String> {
    let readings = scope.gatherer().source()?.readings().await?;
    let placed = Placed::read(scope);
    let encode = move || {
        let mut readings = Arc::unwrap_or_clone(readings);
        placement::measure(placed.as_ref(), &mut readings);
        text::encode(Arc::new(readings))
    };
    Ok(Response::new(Code::Ok, text::CONTENT_TYPE, scope.env().offload(encode).await))
}

/// Clients of etcd choose their API by the first two fields.
fn version() -> Response {
    let own = env!("CARGO_PKG_VERSION");
    let body = format!(
        r#"{{"etcdserver":"{ETCD_VERSION}","etcdcluster":"{CLUSTER_VERSION}","storage":"{CLUSTER_VERSION}","#
    ) + &format!(r#""distribkv":"{own}"}}"#);
    Response::new(Code::Ok, "application/json", body)
}
