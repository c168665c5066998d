//! etcd's calls for members, in the order in which kubeadm makes them, with etcd's flags.

use distribkv::wire::etcdserverpb as pb;
use pb::cluster_client::ClusterClient;
use tonic::Code;
use tonic::transport::Channel;

use crate::processes::etcd::{self, assert_fails};
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, free_port};

async fn list(client: &mut ClusterClient<Channel>) -> Vec<pb::Member> {
    client
        .member_list(pb::MemberListRequest { linearizable: true })
        .await
        .expect("listed")
        .into_inner()
        .members
}

fn add(url: &str, is_learner: bool) -> pb::MemberAddRequest {
    pb::MemberAddRequest { peer_ur_ls: vec![url.to_owned()], is_learner }
}

#[tokio::test]
async fn kubeadm_joins_a_node_and_resets_the_first_one() {
    let mut cluster = Cluster::elastic(1).await;
    let mut first = ClusterClient::new(cluster.node(1).channel());
    etcd::kv(cluster.node(1)).put(etcd::put("key", "value")).await.expect("written");
    let id = cluster.prepare();
    let (client_url, peer_url) =
        (format!("http://{}", cluster.address(id)), format!("http://127.0.0.2:{}", free_port()));
    let added = first.member_add(add(&peer_url, true)).await.expect("added").into_inner();
    let unstarted =
        pb::Member { id: 2, peer_ur_ls: vec![peer_url.clone()], is_learner: true, ..Default::default() };
    assert_eq!((added.member.as_ref(), added.members.last()), (Some(&unstarted), Some(&unstarted)));
    assert_fails(
        first.member_add(add(&peer_url, true)).await,
        Code::FailedPrecondition,
        "Peer URLs already exists",
    );
    let (promote, remove) = (|id| pb::MemberPromoteRequest { id }, |id| pb::MemberRemoveRequest { id });
    let not_learner = "can only promote a learner member";
    let early = format!("{not_learner} which is in sync with leader");
    assert_fails(first.member_promote(promote(2)).await, Code::FailedPrecondition, &early);
    assert_fails(first.member_promote(promote(1)).await, Code::FailedPrecondition, not_learner);
    assert_fails(first.member_remove(remove(9)).await, Code::NotFound, "member not found");
    let last = "re-configuration failed due to not enough started members";
    assert_fails(first.member_remove(remove(1)).await, Code::Unknown, last);

    let urls = format!(
        "--name second --listen-client-urls {client_url} --advertise-client-urls {client_url} \
         --listen-peer-urls {peer_url} --initial-advertise-peer-urls {peer_url} --initial-cluster \
         second={peer_url}"
    );
    cluster.set_membership(
        id,
        format!("{urls},node-1=http://{} --initial-cluster-state existing", cluster.address(1)),
    );
    cluster.start(id);
    wait_until("the member has a name", async || {
        observe(list(&mut first).await, |it| it[1].name == "second")
    })
    .await;
    cluster.wait_until_ready(id).await;
    cluster.members("--wait").await;
    assert!(etcd::status(cluster.node(id)).await.is_learner);
    wait_until("the promotion", async || first.member_promote(promote(2)).await).await;
    let mut second = ClusterClient::new(cluster.node(id).channel());
    let voter =
        pb::Member { name: "second".into(), client_ur_ls: vec![client_url], is_learner: false, ..unstarted };
    assert_eq!(list(&mut second).await[1], voter);

    // kubeadm asks the node itself, and destroys it at once.
    assert_eq!(
        first.member_remove(remove(1)).await.expect("removed").get_ref().members,
        std::slice::from_ref(&voter)
    );
    cluster.wipe(1);
    // After an upgrade, the manifest lists only the node itself.
    cluster.kill(id);
    cluster.set_membership(id, urls);
    cluster.start_ready(&[id]).await;
    let mut second = ClusterClient::new(cluster.node(id).channel());
    assert_eq!(list(&mut second).await, [voter]);
    assert_eq!(etcd::kv(cluster.node(id)).range(etcd::get("key")).await.expect("read").get_ref().count, 1);
    assert_fails(second.member_remove(remove(1)).await, Code::NotFound, "member not found");
    let update = pb::MemberUpdateRequest { id: 2, peer_ur_ls: vec!["http://127.0.0.9:1".into()] };
    let updated = second.member_update(update.clone()).await.expect("updated").into_inner();
    assert_eq!(updated.members[0].peer_ur_ls, update.peer_ur_ls);
}
