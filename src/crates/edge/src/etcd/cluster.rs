//! `etcdserverpb.Cluster/MemberList`. The id of a member is that of its node.

use distribkv_base::ids::Revision;
use distribkv_client::wire::etcdserverpb as pb;
use distribkv_env::Env;
use distribkv_shard::route::call::Consistency;
use distribkv_state::mvcc::Query;

use super::call::{Call, Response};
use crate::grpc::message::RawMessage;
use crate::grpc::status::Status;
use crate::members::Member;
use crate::store::{NodeAddress, Store};

pub(super) async fn member_list<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    message: RawMessage,
) -> Result<Response, Status> {
    let (pb::MemberListRequest { linearizable }, _) = message.decode()?;
    // The members never change, but clients use this call to test for a quorum.
    if linearizable {
        call.read(Query::Summary, Consistency::Linearizable).await?;
    }
    let store = call.edge.store();
    let (members, identity, nodes) = (store.members(), store.identity(), store.routing().nodes);
    let is_unpublished = |node: &NodeAddress| {
        members.get(node.node, identity.node).is_some_and(|it| it.client_urls.is_empty())
    };
    if nodes.iter().any(is_unpublished) && store.leader(identity.system_group()).is_serving {
        // The member may have started since the last poll. If the read fails, the list has no URL for it.
        let due = call.due().min(call.edge.env().now() + call.options().election_timeout);
        let _ = members.refresh(store, Consistency::Linearizable, due).await;
    }
    // Clients replace their endpoints by these URLs, so they get the scheme that they use.
    let scheme = if call.caller.client().is_tls { "https" } else { "http" };
    let member = |NodeAddress { node, address }| {
        let Member { name, peer_urls, client_urls } = members.get(node, identity.node).unwrap_or_else(|| {
            let urls = vec![format!("{scheme}://{address}")];
            Member { name: format!("node-{node}"), peer_urls: urls.clone(), client_urls: urls }
        });
        pb::Member {
            id: node.0.into(),
            name,
            peer_ur_ls: peer_urls,
            client_ur_ls: client_urls,
            is_learner: false,
        }
    };
    Response::of(&pb::MemberListResponse {
        header: call.header_at(Revision(0), call.edge.keyspace().leader().term),
        members: nodes.into_iter().map(member).collect(),
    })
}
