//! The methods that store, list and remove the [reports of archivers](crate::members::archivers).

use bytes::Bytes;
use distribkv_client::wire::v1;
use distribkv_cluster::members::KEYSPACES_MAX;
use distribkv_env::Env;
use tokio::sync::MutexGuard;

use super::{Service, UnaryCall};
use crate::grpc::{RawMessage, Status};
use crate::keyspace::Store;
use crate::members::archivers::{self, Details, ReportStore, Viewer};

const URL_BYTES_MAX: usize = 256;
/// The created keyspaces, `etcd` and `native`.
const POINTS_MAX: usize = KEYSPACES_MAX as usize + 2;

impl<E: Env, S: Store> UnaryCall<'_, E, S> {
    pub(super) async fn list_archivers(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::ArchiversRequest {}, _reserved) = message.decode()?;
        self.encode(&archivers::list(self.scope.env(), self.scope.store(), self.viewer()).await?)
    }

    pub(super) async fn list_archiver_details(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::ArchiversRequest {}, _reserved) = message.decode()?;
        self.encode(&archivers::list_details(self.scope.env(), self.scope.store(), self.viewer()).await?)
    }

    fn viewer(&self) -> Viewer {
        Viewer { tenant: self.scope.access().keyspace(), is_root: self.require_root().is_ok() }
    }

    pub(super) async fn report_archiver(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (request, _reserved) = message.decode()?;
        self.store_report(request, Details::default()).await
    }

    pub(super) async fn report_archiver_details(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::ReportArchiverDetailsRequest { report, backup_format, native_interval_ms }, _reserved) =
            message.decode()?;
        self.store_report(report.unwrap_or_default(), Details { backup_format, native_interval_ms }).await
    }

    async fn store_report(
        &self,
        request: v1::ReportArchiverRequest,
        details: Details,
    ) -> Result<Bytes, Status> {
        self.require_operator().await?;
        check_url(&request.url)?;
        if request.points.len() > POINTS_MAX {
            return Err(Status::invalid("the request names too many keyspaces"));
        }
        let tenant = self.scope.tenant();
        if tenant.is_some_and(|own| request.points.iter().any(|point| point.keyspace != own.name)) {
            return Err(Status::invalid("a report may name only the keyspace of its connection"));
        }
        let _turn = take_turn(self.service)?;
        self.reports().add(request, details).await?;
        self.encode(&v1::ReportArchiverResponse {})
    }

    pub(super) async fn forget_archiver(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::ForgetArchiverRequest { url }, _reserved) = message.decode()?;
        self.require_operator().await?;
        let _turn = take_turn(self.service)?;
        let had_hold = self.scope.tenant().is_none() && self.log_archive(self.deadline).release(&url).await?;
        self.encode(&v1::ForgetArchiverResponse { found: self.reports().remove(&url).await? || had_hold })
    }

    fn reports(&self) -> ReportStore<'_, E, S> {
        let Self { scope, deadline, .. } = *self;
        ReportStore { env: scope.env(), store: scope.store(), tenant: scope.access().keyspace(), deadline }
    }
}

pub(super) fn check_url(url: &str) -> Result<(), Status> {
    if (1..=URL_BYTES_MAX).contains(&url.len()) && !url.contains(char::is_control) {
        return Ok(());
    }
    Err(Status::invalid(format!("the URL must have 1 to {URL_BYTES_MAX} bytes, and no control character")))
}

/// All keyspaces need the system group, so none may fill its queue.
fn take_turn(service: &Service) -> Result<MutexGuard<'_, ()>, Status> {
    let turn = service.archiver_turn.try_lock();
    turn.map_err(|_| Status::overloaded("another report of this keyspace is being stored; try again"))
}
