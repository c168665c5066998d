//! `Cluster/Placement`, `Maintenance/ChangePlacement` and `Maintenance/PreviewMembers`.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, ShardId};
use distribkv_base::level::Level;
use distribkv_client::wire::v1;
use distribkv_client::wire::v1::change_placement_request::Change as Requested;
use distribkv_env::{Env, Instant};
use distribkv_shard::members::placement::{
    Announcements, Placement, PlacementChange, Plan, Replicas, ZONE_BYTES_MAX, is_valid_zone,
};
use distribkv_shard::members::{Catalog, Change};

use super::UnaryCall;
use super::members::{change_of, status_of};
use crate::grpc::{RawMessage, Status};
use crate::keyspace::Store;
use crate::members::described;
use crate::scope::placement_view::PlacementView;

/// The time for which a plan is shown again, unless the catalog changes.
const PLAN_AGE_MAX: Duration = Duration::from_millis(500);

/// The last plan of a core, with the revision of its catalog and its time. Any user may ask for the plan, and
/// one for 1,024 shards takes tens of milliseconds.
#[derive(Default)]
pub(super) struct PlanCache(RefCell<Option<(u64, Instant, Rc<Plan>)>>);

impl PlanCache {
    /// The plan of a committed catalog.
    fn get(&self, catalog: &Catalog, announced: &Announcements, now: Instant) -> Option<Rc<Plan>> {
        if let Some((revision, at, plan)) = &*self.0.borrow()
            && *revision == catalog.revision
            && now.since(*at) < PLAN_AGE_MAX
        {
            return Some(Rc::clone(plan));
        }
        let plan = Rc::new(catalog.plan(announced)?);
        self.0.replace(Some((catalog.revision, now, Rc::clone(&plan))));
        Some(plan)
    }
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
        let catalog = described(store, catalog);
        let describe =
            |view: PlacementView<'_>| PlacementView { nodes: &nodes, ..view }.describe(store.identity().node);
        self.encode(&self.with_view(&catalog, describe))
    }

    pub(super) async fn change_placement(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::ChangePlacementRequest { change, dry_run }, _reserved) = message.decode()?;
        self.require_operator().await?;
        let change = match change.ok_or_else(|| Status::invalid("the request names no change"))? {
            Requested::Set(settings) => PlacementChange::Set(match settings.replicas {
                Some(0) => Replicas::All,
                Some(3) => Replicas::Three,
                Some(5) => Replicas::Five,
                _ => return Err(Status::invalid("the number of replicas is 3, 5, or 0 for all members")),
            }),
            Requested::Paused(true) => PlacementChange::Pause,
            Requested::Paused(false) => PlacementChange::Resume,
        };
        let catalogs = self.catalogs();
        let before = catalogs.current().await.map_err(status_of)?;
        let after = catalogs.change_placement(change, dry_run).await.map_err(status_of)?;
        if !dry_run {
            catalogs.wait_until_adopted(&after).await;
        }
        self.answer_change(&before, &after, None)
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
        let before = catalogs.current().await.map_err(status_of)?;
        let after = catalogs.preview(&change).await.map_err(status_of)?;
        let added = after.members.last().filter(|_| matches!(change, Change::Add(_)));
        if zone.is_empty()
            && let Some(replaced) = added.and_then(|member| member.replaces)
        {
            zone = self.with_view(&before, |view| view.zone(NodeId(replaced)).to_owned());
        }
        self.answer_change(&before, &after, added.map(|member| (member.id, zone.as_str())))
    }

    /// `after` need not be committed.
    fn answer_change(
        &self,
        before: &Catalog,
        after: &Catalog,
        added: Option<(NodeId, &str)>,
    ) -> Result<Bytes, Status> {
        self.with_view(before, |view| {
            let plan = match added {
                Some((id, zone)) => after.plan_with(id, zone, view.announced),
                None => after.plan(view.announced),
            };
            let changed = PlacementView { catalog: after, plan: plan.as_ref(), added, ..view };
            self.encode(&v1::ChangePlacementResponse {
                placement: Some(changed.describe(self.scope.store().identity().node)),
                previous_survival: Some(view.survival()),
            })
        })
    }

    /// Lends the view of a committed catalog.
    fn with_view<T>(&self, catalog: &Catalog, read: impl FnOnce(PlacementView<'_>) -> T) -> T {
        let store = self.scope.store();
        let announced =
            &if store.level() >= Level::PLACEMENT { store.announced() } else { Announcements::new() };
        let plan = self.service.plans.get(catalog, announced, self.scope.env().now());
        let leader_of = &|group: ShardId| Some(store.leader(group)).filter(|it| it.is_serving)?.leader;
        read(PlacementView { catalog, plan: plan.as_deref(), announced, leader_of, nodes: &[], added: None })
    }
}
