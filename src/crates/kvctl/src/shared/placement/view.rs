//! The placement as the best-informed member knows it. A member that is cut off takes all others for down.

use std::cmp::Reverse;

use distribkv_client::NodeStatus;
use distribkv_client::wire::v1::{PlacementResponse, PlacementRow};
use tokio::task::JoinSet;

use crate::shared::context::Context;

/// Asks the nodes in the cluster of the first one with a status. `None`: none of them reports a placement.
pub async fn best_view(context: &Context, nodes: &[NodeStatus]) -> Option<PlacementResponse> {
    let answered = || nodes.iter().filter_map(|node| Some((node.status.as_ref().ok()?, &node.address)));
    let cluster_id = answered().next()?.0.cluster_id;
    let ask = |address: &String| {
        let (client, address) =
            (context.clerk.with_timeout(context.timeout * 2 / 5).members(), address.clone());
        async move { client.placement_at(&address).await.ok() }
    };
    let calls: JoinSet<_> =
        answered().filter(|(status, _)| status.cluster_id == cluster_id).map(|it| ask(it.1)).collect();
    merge(calls.join_all().await.into_iter().flatten().collect())
}

/// The newest view that hears the most members. Each leader that has answered fills in its own groups.
fn merge(mut views: Vec<PlacementResponse>) -> Option<PlacementResponse> {
    views.sort_by_key(|view| {
        let heard = view.members.iter().filter(|member| !member.down).count();
        let led = rows_of(view).filter(|row| row.leader != 0).count();
        (view.revision, heard, led, Reverse(view.node_id))
    });
    let mut best = views.pop()?;
    for view in &views {
        for (row, known) in best.shards.iter_mut().chain(&mut best.shared).zip(rows_of(view)) {
            if row.leader == 0 && known.leader == view.node_id {
                row.leader = known.leader;
            }
        }
    }
    Some(best)
}

/// The shards, and then the shared groups.
pub fn rows_of(view: &PlacementResponse) -> impl Iterator<Item = &PlacementRow> {
    view.shards.iter().chain(&view.shared)
}

#[cfg(test)]
mod tests {
    use distribkv_client::wire::v1::PlacementMember;

    use super::*;

    /// The view of one of four members, with the leaders of two shards.
    fn view(node_id: u32, down: &[u32], leaders: [u32; 2]) -> PlacementResponse {
        let member =
            |node_id| PlacementMember { node_id, down: down.contains(&node_id), ..Default::default() };
        let shards = leaders.map(|leader| PlacementRow { leader, ..Default::default() }).into();
        PlacementResponse { node_id, members: (1..=4).map(member).collect(), shards, ..Default::default() }
    }

    fn merged(views: Vec<PlacementResponse>) -> (u32, Vec<u32>) {
        let best = merge(views).expect("a view");
        (best.node_id, best.shards.iter().map(|row| row.leader).collect())
    }

    #[test]
    fn the_leaders_come_from_the_members_that_know_them() {
        let isolated = || view(1, &[2, 3, 4], [0, 0]);
        assert_eq!(merged(vec![isolated(), view(2, &[1], [2, 3])]), (2, vec![2, 3]));
        assert_eq!(merged(vec![isolated()]), (1, vec![0, 0]));
        // No member reaches both leaders.
        assert_eq!(merged(vec![view(1, &[4], [1, 0]), view(4, &[1], [0, 4])]), (1, vec![1, 4]));
        // Member 3 has not yet noticed that its leader is gone.
        assert_eq!(merged(vec![view(2, &[4], [2, 0]), view(3, &[1, 4], [2, 4])]), (2, vec![2, 0]));
    }
}
