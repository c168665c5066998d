//! `etcdserverpb.Cluster`. The id of a member is that of its node.
//!
//! - URLs are returned verbatim, because kubeadm compares them as strings.
//! - MemberList is linearizable on request, because kubeadm lists the members only once, on any node.
//! - MemberRemove answers only when no group needs the member. Tools stop it right after the answer, so an
//!   early one would be fatal in a change from two voters to one. With placement, the drain may outlast the
//!   call. It continues, and a repeated call waits again.

use distribkv_base::ids::{NodeId, Revision};
use distribkv_client::wire::etcdserverpb as pb;
use distribkv_cluster::members::{Add, Catalog, Change, ChangeError, Member, MemberState};
use distribkv_env::Env;
use distribkv_shard::route::call::Consistency;
use distribkv_state::mvcc::Query;

use super::call::{Call, Response};
use crate::access::Freshness;
use crate::grpc::{Code, MemberCall, RawMessage, Status, etcd_error as error};
use crate::keyspace::{KeyspaceError, Store};
use crate::members::{CatalogStore, MemberError, check_links, described, read_missing_urls, urls_of};
use crate::scope::selection::selecting_urls;

pub(super) async fn member_list<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    message: RawMessage,
) -> Result<Response, Status> {
    let (pb::MemberListRequest { linearizable }, _) = message.decode()?;
    let store = call.scope.store();
    let mut catalog = store.catalog();
    if linearizable {
        // Clients also use this call to test the keyspace for a quorum. A learner may not have it yet.
        if is_learning(&catalog, store.identity().node) {
            call.wait_for_policy(Freshness::Confirmed).await?;
        } else {
            call.read(Query::Summary, Consistency::Linearizable).await?;
        }
        let current = CatalogStore::new(call.scope.env(), store, call.due()).current().await;
        catalog = current.map_err(|error| status_of(call, error))?;
    }
    let due = call.due().min(call.scope.env().now() + call.options().election_timeout);
    read_missing_urls(store, due).await;
    let members = members_of(call, &described(store, catalog));
    Response::of(&pb::MemberListResponse { header: header(call), members })
}

fn is_learning(catalog: &Catalog, own: NodeId) -> bool {
    catalog.member(own).is_some_and(|own| !own.state.may_vote())
}

pub(super) async fn change<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    method: MemberCall,
    message: RawMessage,
) -> Result<Response, Status> {
    // No member has the id 0.
    let node = |id: u64| NodeId(id.try_into().unwrap_or(0));
    let change = match method {
        MemberCall::Add => {
            let (pb::MemberAddRequest { peer_ur_ls, is_learner }, _) = message.decode()?;
            Change::Add(Add { peer_urls: with_schemes(peer_ur_ls)?, is_learner, ..Add::default() })
        }
        MemberCall::Promote => Change::Promote(node(message.decode::<pb::MemberPromoteRequest>()?.0.id)),
        MemberCall::Remove => Change::Remove(node(message.decode::<pb::MemberRemoveRequest>()?.0.id)),
        MemberCall::Update => {
            let (pb::MemberUpdateRequest { id, peer_ur_ls }, _) = message.decode()?;
            Change::Update(node(id), with_schemes(peer_ur_ls)?)
        }
    };
    check_links(&change, call.scope.access().node().exposure().refuses_links)
        .map_err(|error| status_of(call, error))?;
    let catalogs = CatalogStore::new(call.scope.env(), call.scope.store(), call.due_late());
    let (id, catalog) = catalogs.complete(&change).await.map_err(|error| status_of(call, error))?;
    catalogs.wait_until_adopted(&catalog).await;
    let (header, members) = (header(call), members_of(call, &catalog));
    match method {
        MemberCall::Add => {
            let member = members.iter().find(|member| member.id == u64::from(id.0)).cloned();
            Response::of(&pb::MemberAddResponse { header, member, members })
        }
        MemberCall::Promote => Response::of(&pb::MemberPromoteResponse { header, members }),
        MemberCall::Remove => Response::of(&pb::MemberRemoveResponse { header, members }),
        MemberCall::Update => Response::of(&pb::MemberUpdateResponse { header, members }),
    }
}

fn with_schemes(urls: Vec<String>) -> Result<Vec<String>, Status> {
    if urls.iter().all(|url| url.contains("://")) { Ok(urls) } else { Err(invalid_urls()) }
}

fn invalid_urls() -> Status {
    error::etcd(Code::InvalidArgument, "given member URLs are invalid")
}

fn header<E: Env, S: Store>(call: &Call<'_, E, S>) -> Option<pb::ResponseHeader> {
    call.header_at(Revision(0), call.scope.keyspace().leader().term)
}

fn members_of<E: Env, S: Store>(call: &Call<'_, E, S>, catalog: &Catalog) -> Vec<pb::Member> {
    let member = |member: &Member| {
        let (peer_ur_ls, client_ur_ls) = urls_of(member, call.caller.client().is_tls);
        let client_ur_ls = selecting_urls(call.scope, catalog, member, client_ur_ls);
        let peer_ur_ls = if call.scope.tenant().is_some() { Vec::new() } else { peer_ur_ls };
        // As in etcd, a member has neither name nor client URLs until it has caught up, so that clients do
        // not use it. They skip a learner anyway, and kubeadm waits for its name.
        let is_published = catalog.has_started(member) && member.state != MemberState::Joining;
        let (name, client_ur_ls) =
            if is_published { (member.name.clone(), client_ur_ls) } else { Default::default() };
        pb::Member { id: member.id.0.into(), name, peer_ur_ls, client_ur_ls, is_learner: member.is_learner }
    };
    catalog.listed().map(member).collect()
}

fn status_of<E: Env, S: Store>(call: &Call<'_, E, S>, error: MemberError) -> Status {
    let (code, text) = match error {
        MemberError::Failed(failure) => return call.status_of(&KeyspaceError::Failed(failure)),
        MemberError::Refused(ChangeError::InvalidUrls(_)) => return invalid_urls(),
        MemberError::Refused(ChangeError::NotFound) => (Code::NotFound, "member not found"),
        MemberError::Refused(ChangeError::UrlInUse { .. }) => {
            (Code::FailedPrecondition, "Peer URLs already exists")
        }
        MemberError::Refused(ChangeError::NotLearner) => {
            (Code::FailedPrecondition, "can only promote a learner member")
        }
        MemberError::Refused(ChangeError::NotInSync) => {
            (Code::FailedPrecondition, "can only promote a learner member which is in sync with leader")
        }
        MemberError::Refused(ChangeError::NoQuorum { .. }) => (Code::Unavailable, "unhealthy cluster"),
        MemberError::Refused(ChangeError::LastVoter) => {
            (Code::Unknown, "re-configuration failed due to not enough started members")
        }
        MemberError::Leaderless(_) => return error::etcd(Code::Unavailable, &error.to_string()),
        other => return error::etcd(Code::FailedPrecondition, &other.to_string()),
    };
    error::etcd(code, text)
}
