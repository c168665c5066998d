//! `Cluster/Members`, `Maintenance/ChangeMembers` and `Maintenance/CancelRemoval`.

use std::collections::BTreeMap;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, ShardId};
use distribkv_client::wire::v1::change_members_request::Change as Requested;
use distribkv_client::wire::v1::{self, Reason, member_info};
use distribkv_cluster::members::placement::shard_bytes;
use distribkv_cluster::members::{Add, Catalog, Change, ChangeError, Member, MemberState};
use distribkv_env::Env;
use distribkv_env::metrics::Metric;

use super::UnaryCall;
use crate::access::Caller;
use crate::grpc::{Code, RawMessage, Status};
use crate::keyspace::Store;
use crate::members::{MemberError, check_links, described, urls_of};
use crate::scope::source::NodeView;

impl<E: Env, S: Store> UnaryCall<'_, E, S> {
    pub(super) async fn list_members(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::MembersRequest { linearizable, progress }, _reserved) = message.decode()?;
        let store = self.scope.store();
        let nodes = if progress { self.scope.gatherer().nodes().await } else { Vec::new() };
        let catalog = match linearizable {
            true => self.catalogs().current().await.map_err(status_of)?,
            false => store.catalog(),
        };
        self.complete_urls().await;
        let members =
            members_of(&described(store, catalog), self.caller, &nodes, &shard_bytes(&store.announced()));
        self.encode(&v1::MembersResponse { members, node_id: store.identity().node.0 })
    }

    pub(super) async fn change_members(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (request, _reserved) = message.decode()?;
        self.require_operator().await?;
        self.begin_change(&change_of(request)?).await
    }

    pub(super) async fn cancel_removal(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::CancelRemovalRequest { node_id }, _reserved) = message.decode()?;
        self.require_operator().await?;
        self.begin_change(&Change::CancelRemoval(NodeId(node_id))).await
    }

    async fn begin_change(&self, change: &Change) -> Result<Bytes, Status> {
        check_links(change, self.scope.access().node().exposure().refuses_links).map_err(status_of)?;
        let catalogs = self.catalogs();
        let (id, catalog) = catalogs.begin(change).await.map_err(status_of)?;
        catalogs.wait_until_adopted(&catalog).await;
        let members = members_of(&catalog, self.caller, &[], &BTreeMap::new());
        self.encode(&v1::ChangeMembersResponse { node_id: id.0, members })
    }
}

pub(super) fn change_of(request: v1::ChangeMembersRequest) -> Result<Change, Status> {
    Ok(match request.change.ok_or_else(|| Status::invalid("the request names no change"))? {
        Requested::Add(add) => Change::Add(Add {
            name: add.name,
            peer_urls: add.peer_urls,
            is_learner: add.learner,
            replaces: (add.replaces != 0).then_some(NodeId(add.replaces)),
        }),
        Requested::Promote(id) => Change::Promote(NodeId(id)),
        Requested::Remove(id) => Change::Remove(NodeId(id)),
        Requested::Update(update) => Change::Update(NodeId(update.node_id), update.peer_urls),
    })
}

/// `sizes` has the table bytes of the shards.
fn members_of(
    catalog: &Catalog,
    caller: &Caller,
    nodes: &[NodeView],
    sizes: &BTreeMap<ShardId, u64>,
) -> Vec<v1::MemberInfo> {
    let view = |id: NodeId| nodes.iter().find(|node| node.id == id.0);
    let total = |id, metric: Metric| view(id)?.summary.as_ref()?.totals.get(metric.name()).copied();
    let voters = catalog.listed().filter(|member| member.state.may_vote());
    let remote_bytes = |id| {
        let remote = sizes.iter().filter(|(shard, _)| !catalog.holds(**shard, id));
        remote.map(|(_, bytes)| *bytes).fold(0, u64::saturating_add)
    };
    let with_remote = |id| Some(total(id, Metric::TableBytes)?.saturating_add(remote_bytes(id)));
    let all_bytes = voters.filter_map(|voter| with_remote(voter.id)).max().unwrap_or(0);
    let info = |member: &Member| {
        let (peer_urls, client_urls) = urls_of(member, caller.client().is_tls);
        // Version 0.1 reports these too, unlike its problems.
        let counts = [Metric::ReplicasLearning, Metric::ReplicasRecovering].map(|it| total(member.id, it));
        let lost_votes = counts.into_iter().flatten().max().unwrap_or(0);
        let is_recovering = member.state == MemberState::Voter && lost_votes > 0;
        let has_data = member.state.may_vote() && !is_recovering;
        let held = [Metric::TableBytes, Metric::FetchedBytes].map(|metric| total(member.id, metric));
        let bytes_done = if has_data { 0 } else { held.into_iter().flatten().sum() };
        let bytes_total = all_bytes.saturating_sub(remote_bytes(member.id));
        // Merges may shrink the files of the voters during a copy. Its progress must still show.
        let bytes_total = if has_data { 0 } else { bytes_total.max(bytes_done) };
        let behind =
            if is_recovering { lost_votes } else { total(member.id, Metric::ReplicasFilling).unwrap_or(1) };
        let state = match member.state {
            MemberState::Learner => member_info::State::Learner,
            MemberState::Joining => member_info::State::Joining,
            MemberState::Promoting => member_info::State::Promoting,
            MemberState::Voter if is_recovering => member_info::State::Promoting,
            MemberState::Voter => member_info::State::Voter,
            MemberState::Leaving | MemberState::Removed => member_info::State::Leaving,
        };
        v1::MemberInfo {
            node_id: member.id.0,
            name: member.name.clone(),
            peer_urls,
            client_urls,
            previous_urls: member.previous_urls.clone(),
            state: state.into(),
            started: catalog.has_started(member),
            replaces: member.replaces.unwrap_or(0),
            link_error: view(member.id).and_then(link_error_of).unwrap_or_default(),
            bytes_done,
            bytes_total,
            replicas_behind: if has_data || nodes.is_empty() {
                0
            } else {
                behind.try_into().unwrap_or(u32::MAX)
            },
        }
    };
    catalog.listed().map(info).collect()
}

/// Without a report, nothing shows whether a voter has its votes.
fn link_error_of(node: &NodeView) -> Option<String> {
    node.link_error.clone().or_else(|| node.summary.is_none().then(|| "it did not answer in time".to_owned()))
}

pub(super) fn status_of(error: MemberError) -> Status {
    let code = match &error {
        MemberError::Failed(failure) => return Status::of_failure(failure),
        MemberError::Refused(ChangeError::NotFound) => Code::NotFound,
        MemberError::Refused(ChangeError::InvalidUrls(_) | ChangeError::InvalidName) => {
            return Status::invalid(error.to_string());
        }
        MemberError::Leaderless(_) => {
            return Status::new(Code::Unavailable, Reason::NoLeader, error.to_string());
        }
        _ => Code::FailedPrecondition,
    };
    Status::new(code, Reason::Unspecified, error.to_string())
}
