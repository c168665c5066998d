//! The catalog in the system group, under the key `members/<cluster>/catalog`. A restored cluster has another
//! id, so it starts without this key, on all its founders. With keyspaces, they have stored the same catalog.
//!
//! Invariant: every catalog that is read or written here is committed, and is offered to the node.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, Revision, ShardId};
use distribkv_base::level::Level;
use distribkv_base::planted::PlantedBug;
use distribkv_cluster::members::placement::{PlacementChange, PlacementRefusal};
use distribkv_cluster::members::{CATALOG_BYTES_MAX, Catalog, Change, ChangeError, GroupReport, MemberState};
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::{Body, Consistency, Failure, FailureKind, Request};
use distribkv_state::kv;
use futures_lite::future::or;

use super::described;
use crate::keyspace::Store;
use crate::keyspace::published::Stored;
use crate::keyspace::store::call_system_group;

/// The pause before a change is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The time for which a refusal that may pass is checked again.
const PATIENCE: Duration = Duration::from_secs(1);
/// The longest wait for this node's disk, after a change is committed.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(3);
/// The groups that are asked together: fewer than the lowest limit of calls in flight.
pub(super) const REPORTS_AT_ONCE: usize = 12;

/// Why a change was not made, or is not known to be complete.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    /// Nothing was changed.
    #[error("{0}")]
    Refused(ChangeError),
    #[error("the list of members has a format that this version cannot read")]
    Unreadable,
    #[error("keyspace {0} has no leader; see `kvctl keyspace list`")]
    Leaderless(String),
    #[error(
        "this node accepts no links, because it cannot verify them: first restart it with --peer-cert-file, \
         --peer-key-file and --peer-trusted-ca-file, or with --insecure"
    )]
    NoLinks,
    /// A call to a group failed.
    #[error("{:?}", .0.kind)]
    Failed(Failure),
}

/// Refuses a member that could never link to this node.
pub(crate) fn check_links(change: &Change, refuses_links: bool) -> Result<(), MemberError> {
    if refuses_links && matches!(change, Change::Add(_)) { Err(MemberError::NoLinks) } else { Ok(()) }
}

/// Reads and changes the catalog, until a deadline.
pub struct CatalogStore<'a, E, S> {
    env: &'a E,
    store: &'a S,
    deadline: Instant,
}

impl<'a, E: Env, S: Store> CatalogStore<'a, E, S> {
    /// The deadline applies to all calls together.
    pub fn new(env: &'a E, store: &'a S, deadline: Instant) -> Self {
        Self { env, store, deadline }
    }

    /// The catalog with every change that was acknowledged before this call.
    pub async fn current(&self) -> Result<Arc<Catalog>, MemberError> {
        if self.store.planted().is(PlantedBug::StaleMemberList) {
            return Ok(self.store.catalog());
        }
        Ok(self.read(Consistency::Linearizable).await?.catalog)
    }

    /// Records a change. Returns its member, and the catalog that has the change.
    pub async fn begin(&self, change: &Change) -> Result<(NodeId, Arc<Catalog>), MemberError> {
        // It counts from the first refusal, because the reports may have waited for an election.
        let mut refuse_at = None;
        let mut is_patient = || self.env.now() < *refuse_at.get_or_insert(self.env.now() + PATIENCE);
        // The member of a write whose outcome is unknown.
        let mut attempted = None;
        loop {
            let error = match self.attempt(change, &mut attempted).await {
                Ok(Some(begun)) => return Ok(begun),
                Ok(None) => MemberError::Failed(Failure::of(FailureKind::DeadlineExceeded)),
                Err(MemberError::Refused(why)) if why.may_pass() && is_patient() => MemberError::Refused(why),
                Err(MemberError::Failed(failure)) if attempted.is_some() || !failure.kind.is_disk_full() => {
                    failure.into()
                }
                Err(error @ MemberError::Leaderless(_)) => error,
                Err(error) => return Err(error),
            };
            if self.env.now() + 2 * RETRY_INTERVAL >= self.deadline {
                let unknown = MemberError::Failed(Failure::of(FailureKind::OutcomeUnknown));
                return Err(if attempted.is_some() { unknown } else { error });
            }
            self.env.sleep(RETRY_INTERVAL).await;
        }
    }

    /// Makes a change. Waits until a promoted member votes in every group, or no group needs a removed one.
    /// After the deadline the change continues.
    pub async fn complete(&self, change: &Change) -> Result<(NodeId, Arc<Catalog>), MemberError> {
        let (id, mut catalog) = self.begin(change).await?;
        loop {
            let seen = self.store.health_version();
            catalog = std::cmp::max_by_key(catalog, self.store.catalog(), |catalog| catalog.revision);
            match (change, catalog.member(id).map(|member| member.state)) {
                (Change::Remove(_), Some(MemberState::Promoting | MemberState::Voter)) => {
                    return Err(MemberError::Refused(ChangeError::NotLeaving));
                }
                (Change::Promote(_), Some(MemberState::Promoting)) | (Change::Remove(_), Some(_)) => {}
                (Change::Promote(_), Some(MemberState::Leaving) | None) => {
                    return Err(MemberError::Refused(ChangeError::NotFound));
                }
                _ => return Ok((id, catalog)),
            }
            if self.env.now() >= self.deadline {
                return Err(MemberError::Failed(Failure::of(FailureKind::DeadlineExceeded)));
            }
            let changed = async { _ = self.store.health_changed(seen).await };
            or(changed, self.env.sleep(self.deadline.since(self.env.now()))).await;
        }
    }

    /// The catalog as it would be after a change. Nothing is written.
    pub async fn preview(&self, change: &Change) -> Result<Catalog, MemberError> {
        // It is as patient as the change itself, which would otherwise pass after a refused dry run.
        let mut refuse_at = None;
        loop {
            let stored = self.read(Consistency::Linearizable).await?;
            let outcome = self.changed(&*self.activated(&stored).await?, change).await;
            let until = self.deadline.min(*refuse_at.get_or_insert(self.env.now() + PATIENCE));
            let may_pass = matches!(&outcome, Err(MemberError::Refused(why)) if why.may_pass());
            if !may_pass || self.env.now() + 2 * RETRY_INTERVAL >= until {
                return outcome;
            }
            self.env.sleep(RETRY_INTERVAL).await;
        }
    }

    /// Changes the placement, and returns the new catalog. A dry run writes nothing.
    pub async fn change_placement(
        &self,
        change: PlacementChange,
        is_dry_run: bool,
    ) -> Result<Arc<Catalog>, MemberError> {
        // A node that has just started, or has just been finalized, has not heard of the others yet.
        let refuse_at = self.deadline.min(self.env.now() + 2 * PATIENCE);
        loop {
            let stored = self.read(Consistency::Linearizable).await?;
            let catalog = self.activated(&stored).await?;
            let next = match self.store.level() >= Level::PLACEMENT {
                true => catalog.changed_placement(change, &self.store.announced()),
                false => Err(PlacementRefusal::Unfinalized),
            };
            match next {
                Err(PlacementRefusal::UnknownZone(_) | PlacementRefusal::Unfinalized)
                    if self.env.now() + 2 * RETRY_INTERVAL < refuse_at => {}
                Err(why) => return Err(MemberError::Refused(why.into())),
                Ok(next) if is_dry_run || next.revision == catalog.revision => return Ok(Arc::new(next)),
                Ok(next) => match self.write(&stored, next).await {
                    Ok(Some(written)) => return Ok(written),
                    // A repeated change has no further effect.
                    Ok(None)
                    | Err(MemberError::Failed(Failure { kind: FailureKind::OutcomeUnknown, .. })) => {}
                    Err(error) => return Err(error),
                },
            }
            self.env.sleep(RETRY_INTERVAL).await;
        }
    }

    /// Waits a moment for this node to store a catalog, so that its own lists and invitations have the
    /// change.
    pub async fn wait_until_adopted(&self, catalog: &Catalog) {
        let until = self.deadline.min(self.env.now() + ADOPTION_TIMEOUT);
        loop {
            let seen = self.store.health_version();
            if self.store.catalog().revision >= catalog.revision || self.env.now() >= until {
                return;
            }
            let changed = async { _ = self.store.health_changed(seen).await };
            or(changed, self.env.sleep(until.since(self.env.now()))).await;
        }
    }

    /// `None`: another change came first.
    async fn attempt(
        &self,
        change: &Change,
        attempted: &mut Option<NodeId>,
    ) -> Result<Option<(NodeId, Arc<Catalog>)>, MemberError> {
        let stored = self.read(Consistency::Linearizable).await?;
        if let Some(id) = attempted.filter(|id| has_change(&stored.catalog, change, *id)) {
            return Ok(Some((id, stored.catalog)));
        }
        let catalog = self.activated(&stored).await?;
        let next = self.changed(&catalog, change).await?;
        let id = match *change {
            Change::Add(_) => next.members.last().expect("a member was added").id,
            Change::Promote(id) | Change::Remove(id) | Change::CancelRemoval(id) | Change::Update(id, _) => {
                id
            }
        };
        if next.revision == catalog.revision {
            return Ok(Some((id, catalog)));
        }
        let written = self.write(&stored, next).await;
        if let Err(MemberError::Failed(failure)) = &written
            && matches!(failure.kind, FailureKind::DeadlineExceeded | FailureKind::OutcomeUnknown)
        {
            *attempted = Some(id);
        }
        Ok(written?.map(|catalog| (id, catalog)))
    }

    async fn changed(&self, catalog: &Catalog, change: &Change) -> Result<Catalog, MemberError> {
        // A request that is refused in any case does not wait for all groups.
        let next = catalog.changed(change, &[]).map_err(MemberError::Refused)?;
        if !catalog.needs_reports(change) {
            return Ok(next);
        }
        if let Change::Remove(id) = change {
            next.check_room(*id, &self.store.announced()).map_err(|why| MemberError::Refused(why.into()))?;
        }
        let mut reports = self.reports(catalog).await?;
        let shards = next.shards_losing_a_holder(change);
        for (shard, report) in shards.iter().zip(self.reports_of(catalog, &shards).await?) {
            reports.push(catalog.about_all_members(*shard, report));
        }
        catalog.changed(change, &reports).map_err(MemberError::Refused)
    }

    /// The catalog that a change is applied to. Before the first one, it gets what the founders have
    /// published.
    pub(super) async fn activated(&self, stored: &Stored) -> Result<Arc<Catalog>, MemberError> {
        let mut catalog = Arc::clone(&stored.catalog);
        if !catalog.is_activated() {
            self.store.members().refresh(self.store, Consistency::Linearizable, self.deadline).await?;
            catalog = described(self.store, catalog);
            Arc::make_mut(&mut catalog).instance =
                self.store.instance().map_or_else(|| self.env.random(), |instance| instance.id);
        }
        Ok(catalog)
    }

    /// Reads the catalog. It is transferred and decoded only if the node has not read this one before.
    pub(super) async fn read(&self, consistency: Consistency) -> Result<Stored, MemberError> {
        let known = self.store.members().last_read().clone();
        let target = kv::Target::ModRevision(known.as_ref().map_or(Revision(0), |known| known.written_at));
        let conditions = vec![kv::Condition { key: self.key(), comparison: kv::Comparison::Greater, target }];
        let query = kv::Query::Txn(kv::ReadTxn { conditions, then: vec![self.key()], otherwise: Vec::new() });
        let Body::Query(kv::QueryAnswer::Txn { mut results, .. }) =
            self.call(Request::Query { query, consistency }).await?
        else {
            return Err(MemberError::Unreadable);
        };
        let stored = match (results.pop().flatten(), known) {
            (Some(found), _) => {
                let catalog = Arc::new(Catalog::decode(&found.value).ok_or(MemberError::Unreadable)?);
                self.store
                    .members()
                    .last_read()
                    .insert(Stored { catalog, written_at: found.mod_revision })
                    .clone()
            }
            (None, Some(known)) => known,
            // If the node has adopted a catalog since the read, a write that is based on this one fails.
            (None, None) => return Ok(Stored { catalog: self.store.catalog(), written_at: Revision(0) }),
        };
        self.store.offer_catalog(Arc::clone(&stored.catalog));
        Ok(stored)
    }

    /// Replaces a catalog. `None`: it was replaced meanwhile.
    pub(super) async fn write(
        &self,
        old: &Stored,
        new: Catalog,
    ) -> Result<Option<Arc<Catalog>>, MemberError> {
        let value = Bytes::from(new.encode());
        if value.len() > CATALOG_BYTES_MAX {
            return Err(MemberError::Refused(ChangeError::TooLarge));
        }
        for purged in old.catalog.members.iter().filter(|member| new.node(member.id).is_none()) {
            let (key, return_previous) = (confirmation_key(purged.id), kv::Previous::Omit);
            let write = kv::Write::Delete { key, if_mod_revision: None, return_previous };
            self.call(Request::Command(kv::Command::Write { id: None, write })).await?;
        }
        let (key, if_mod_revision) = (self.key(), Some(old.written_at));
        let write = kv::Write::Put { key, value, if_mod_revision, return_previous: kv::Previous::Omit };
        let answer = self.call(Request::Command(kv::Command::Write { id: None, write })).await?;
        let is_written = matches!(answer, Body::Command(kv::Answer::Put { succeeded: true, .. }));
        if !is_written {
            return Ok(None);
        }
        let written = Arc::new(new);
        self.store.offer_catalog(Arc::clone(&written));
        if written.keyspaces().are_enabled() || written.placement().is_some() {
            self.store.send_catalog(&written);
        }
        Ok(Some(written))
    }

    /// The reports of the leaders of the groups that are on all nodes.
    pub(super) async fn reports(&self, catalog: &Catalog) -> Result<Vec<GroupReport>, MemberError> {
        self.reports_of(catalog, &catalog.groups_on_all_nodes().collect::<Vec<_>>()).await
    }

    async fn reports_of(
        &self,
        catalog: &Catalog,
        groups: &[ShardId],
    ) -> Result<Vec<GroupReport>, MemberError> {
        let mut reports = Vec::new();
        for some in groups.chunks(REPORTS_AT_ONCE) {
            let ask = |group: &ShardId| self.store.call(*group, Request::Members, self.deadline);
            for (group, answering) in some.iter().zip(some.iter().map(ask).collect::<Vec<_>>()) {
                let named =
                    |failure: Failure| match catalog.keyspaces().groups().find(|it| it.1.id() == *group) {
                        Some((keyspace, _)) if failure.kind == FailureKind::NoLeader => {
                            MemberError::Leaderless(keyspace.name.clone())
                        }
                        _ => failure.into(),
                    };
                let Body::Members(report) = answering.await.map_err(named)?.body else {
                    return Err(MemberError::Unreadable);
                };
                reports.push(report);
            }
        }
        Ok(reports)
    }

    async fn call(&self, request: Request) -> Result<Body, MemberError> {
        Ok(call_system_group(self.store, request, self.deadline).await?.body)
    }

    fn key(&self) -> Bytes {
        Catalog::key(self.store.identity().cluster).into()
    }
}

impl From<Failure> for MemberError {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

/// Whether a catalog has a change of the member `id`.
fn has_change(catalog: &Catalog, change: &Change, id: NodeId) -> bool {
    let member = catalog.member(id);
    match change {
        Change::Add(add) => member.is_some_and(|member| member.peer_urls == add.peer_urls),
        Change::Promote(_) | Change::CancelRemoval(_) => {
            member.is_some_and(|member| member.state.is_wanted_voter())
        }
        Change::Remove(_) => member.is_none(),
        Change::Update(..) => false,
    }
}

/// The key under which a node confirms the access policy. It is deleted with its member.
pub(crate) fn confirmation_key(node: NodeId) -> Bytes {
    format!("auth/confirmed/{node}").into()
}
