//! `Cluster/Placement`, `Maintenance/ChangePlacement` and `Maintenance/PreviewMembers`.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, ShardId};
use distribkv_client::wire::v1;
use distribkv_client::wire::v1::change_placement_request::Change as Requested;
use distribkv_cluster::members::placement::{
    Placement, PlacementChange, Replicas, ZONE_BYTES_MAX, is_valid_zone,
};
use distribkv_cluster::members::{Catalog, Change};
use distribkv_env::Env;

use super::UnaryCall;
use super::members::{change_of, status_of};
use crate::grpc::{RawMessage, Status};
use crate::keyspace::Store;
use crate::members::described;
use crate::scope::placement_view::PlacementView;
use crate::scope::recent_plan::LazyPlan;

/// From 2 s to 365 days.
const DEAD_AFTER_MS: RangeInclusive<u64> = 2000..=365 * 86_400_000;

fn change_to(
    v1::PlacementSettings { replicas, dead_after_ms }: v1::PlacementSettings,
) -> Result<PlacementChange, Status> {
    let replicas = match replicas {
        None if dead_after_ms.is_some() => None,
        Some(0) => Some(Replicas::All),
        Some(3) => Some(Replicas::Three),
        Some(5) => Some(Replicas::Five),
        _ => return Err(Status::invalid("the number of replicas is 3, 5, or 0 for all members")),
    };
    if dead_after_ms.is_some_and(|ms| !DEAD_AFTER_MS.contains(&ms)) {
        return Err(Status::invalid("dead-after is at least 2 s, and at most 365 days"));
    }
    Ok(PlacementChange::Set { replicas, dead_after_ms })
}

impl<E: Env, S: Store> UnaryCall<'_, E, S> {
    pub(super) async fn placement(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::PlacementRequest { linearizable, progress }, _reserved) = message.decode()?;
        let store = self.scope.store();
        let has_progress = progress && store.catalog().placement().is_some_and(Placement::is_moving);
        let nodes = if has_progress { self.scope.gatherer().nodes().await } else { Vec::new() };
        let catalog = match linearizable {
            true => self.catalogs().current().await.map_err(status_of)?,
            false => store.catalog(),
        };
        let recent = self.scope.plan_of(described(store, catalog)).await;
        let describe =
            |view: PlacementView<'_>| PlacementView { nodes: &nodes, ..view }.describe(store.identity().node);
        self.encode(&self.with_view(&recent, describe))
    }

    pub(super) async fn change_placement(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::ChangePlacementRequest { change, dry_run }, _reserved) = message.decode()?;
        self.require_operator().await?;
        let change = match change.ok_or_else(|| Status::invalid("the request names no change"))? {
            Requested::Set(settings) => change_to(settings)?,
            Requested::Paused(true) => PlacementChange::Pause,
            Requested::Paused(false) => PlacementChange::Resume,
        };
        let catalogs = self.catalogs();
        let before = self.scope.plan_of(catalogs.current().await.map_err(status_of)?).await;
        let after = catalogs.change_placement(change, dry_run).await.map_err(status_of)?;
        if !dry_run {
            catalogs.wait_until_adopted(&after).await;
        }
        self.answer_change(&before, &after, None).await
    }

    pub(super) async fn preview_members(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::PreviewMembersRequest { change, mut zone }, _reserved) = message.decode()?;
        self.require_operator().await?;
        let change = change_of(change.unwrap_or_default())?;
        if !is_valid_zone(&zone) {
            let rule = format!("a zone has at most {ZONE_BYTES_MAX} letters, digits, '-', '_' and '.'");
            return Err(Status::invalid(rule));
        }
        let catalogs = self.catalogs();
        let before = self.scope.plan_of(catalogs.current().await.map_err(status_of)?).await;
        let after = Arc::new(catalogs.preview(&change).await.map_err(status_of)?);
        let added = after.members.last().filter(|_| matches!(change, Change::Add(_)));
        if zone.is_empty()
            && let Some(replaced) = added.and_then(|member| member.replaces)
        {
            zone = self.with_view(&before, |view| view.zone(NodeId(replaced)).to_owned());
        }
        self.answer_change(&before, &after, added.map(|member| (member.id, zone.as_str()))).await
    }

    /// `after` need not be committed.
    async fn answer_change(
        &self,
        before: &LazyPlan,
        after: &Arc<Catalog>,
        added: Option<(NodeId, &str)>,
    ) -> Result<Bytes, Status> {
        let (catalog, announced) = (Arc::clone(after), self.scope.store().announced());
        let member = added.map(|(id, zone)| (id, zone.to_owned()));
        let plan = move || match member {
            Some((id, zone)) => catalog.plan_with(id, &zone, &announced),
            None => catalog.plan(&announced),
        };
        let plan = self.scope.env().offload(plan).await;
        self.with_view(before, |view| {
            let changed = PlacementView { catalog: after, plan: plan.as_ref(), added, ..view };
            self.encode(&v1::ChangePlacementResponse {
                placement: Some(changed.describe(self.scope.store().identity().node)),
                previous_survival: Some(view.survival()),
            })
        })
    }

    /// Lends the view of a committed catalog.
    fn with_view<T>(&self, recent: &LazyPlan, read: impl FnOnce(PlacementView<'_>) -> T) -> T {
        let store = self.scope.store();
        let LazyPlan { catalog, announced, .. } = recent;
        let leader_of = &|group: ShardId| Some(store.leader(group)).filter(|it| it.is_serving)?.leader;
        read(PlacementView { catalog, plan: recent.plan(), announced, leader_of, nodes: &[], added: None })
    }
}
