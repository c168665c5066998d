//! `etcdserverpb.Cluster/MemberList`. The id of a member is that of its node.

use distribkv_base::ids::Revision;
use distribkv_client::wire::etcdserverpb as pb;
use distribkv_env::Env;
use distribkv_shard::route::call::Consistency;
use distribkv_state::mvcc::Query;

use super::call::{Call, Response};
use crate::grpc::message::RawMessage;
use crate::grpc::status::Status;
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
    // Clients replace their endpoints by these URLs, so they get the scheme that they use.
    let scheme = if call.caller.client().is_tls { "https" } else { "http" };
    let member = |NodeAddress { node, address }| {
        let urls = vec![format!("{scheme}://{address}")];
        pb::Member {
            id: node.0.into(),
            name: format!("node-{node}"),
            peer_ur_ls: urls.clone(),
            client_ur_ls: urls,
            is_learner: false,
        }
    };
    Response::of(&pb::MemberListResponse {
        header: call.header_at(Revision(0), call.edge.keyspace().leader().term),
        members: call.edge.store().routing().nodes.into_iter().map(member).collect(),
    })
}
