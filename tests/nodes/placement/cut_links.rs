//! Members that run, but lack links to others.

use std::sync::Arc;
use std::time::Duration;

use distribkv::client::Clerk;

use super::healing::{MIB, assert_filled, assert_still, fill, rows_of, view};
use crate::processes::relay::{Relay, Speed};
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, QUICK_FLAGS};

const DEAD_AFTER: Duration = Duration::from_secs(3);

/// A relay in front of each node.
struct Links(Vec<Arc<Relay>>);

impl Links {
    async fn of(stopped: &mut Cluster) -> Self {
        let mut relays = Vec::new();
        for id in 1..=stopped.nodes.len() as u32 {
            relays.push(Relay::start(stopped, id, Speed::Full).await);
        }
        Self(relays)
    }

    fn cut(&self, cluster: &Cluster, one: u32, other: u32) {
        for (from, to) in [(one, other), (other, one)] {
            self.0[to as usize - 1].cut_off(cluster.node(from).process().id());
        }
    }
}

async fn guarded(founders: u32, has_placement: bool) -> (Cluster, Links, Clerk) {
    let mut cluster = Cluster::new_guarded(founders);
    let links = Links::of(&mut cluster).await;
    let clerk = cluster.start_guarded(has_placement).await;
    (cluster, links, clerk)
}

/// The other one of six members in the same zone.
fn neighbour_of(id: u32) -> u32 {
    (id + 2) % 6 + 1
}

#[tokio::test]
async fn an_isolated_endpoint_announces_no_outage_of_the_others() {
    let mut cluster = Cluster::new_zoned(3, &QUICK_FLAGS);
    let links = Links::of(&mut cluster).await;
    cluster.start_all().await;
    cluster.place("3").await;
    for other in [2, 3] {
        links.cut(&cluster, 1, other);
    }
    cluster.kvctl_flags = "--timeout 5s".into();
    let status = async || {
        let exit = cluster.kvctl("status").await.observe(1, "warning: zone a is down")?;
        let is_false = ["no leader in shards", "lost-majority.md"].map(|text| exit.output.contains(text));
        observe(exit, |_| is_false == [false; 2])
    };
    wait_until("status has the view of the majority", status).await;
    cluster.kvctl("put key value").await.assert_prints(&[]);
}

/// Cuts the first member from another one. Returns when the leaderships are at rest.
async fn assert_both_ends_serve(cluster: &Cluster, links: &Links, clerk: &Clerk, other: u32) {
    let load = cluster.start_guarded_load().await;
    let rows = rows_of(&view(clerk).await);
    links.cut(cluster, 1, other);
    cluster.wait_for_status(&format!("the link between members 1 and {other} is cut")).await;
    let leaders = async || {
        let placed = view(clerk).await;
        Vec::from_iter(placed.shards.iter().chain(&placed.shared).map(|row| row.leader))
    };
    let have_links = |leaders: &Vec<u32>| leaders.iter().all(|it| ![0, 1, other].contains(it));
    wait_until("the leaderships move", async || observe(leaders().await, have_links)).await;
    for id in [1, other] {
        cluster.assert_serves_plain_calls(id).await;
    }
    assert_still(clerk, &rows, Duration::ZERO).await;
    observe(leaders().await, have_links).expect("no leadership returns");
    load.stop_and_check().await;
}

#[tokio::test]
async fn both_ends_of_a_cut_link_serve_without_placement() {
    let (cluster, links, clerk) = guarded(3, false).await;
    assert_both_ends_serve(&cluster, &links, &clerk, 2).await;
    let refusal = "the other voters lack links to each other";
    cluster.kvctl("member check-stop 3").await.observe(1, refusal).expect("the others need it");
}

#[tokio::test]
#[ignore = "a long form"]
async fn both_ends_of_a_cut_link_serve_and_keep_their_replicas() {
    for other in [4, 5] {
        let (cluster, links, clerk) = guarded(6, true).await;
        cluster.set_dead_after(DEAD_AFTER).await;
        assert_both_ends_serve(&cluster, &links, &clerk, other).await;
    }
}

#[tokio::test]
#[ignore = "a long form"]
async fn a_destination_without_a_link_to_the_controller_or_a_leader_heals_its_zone() {
    for is_controller in [true, false] {
        let (mut cluster, links, clerk) = guarded(6, true).await;
        fill(&clerk, MIB).await;
        cluster.set_dead_after(DEAD_AFTER).await;
        let load = cluster.start_guarded_load().await;
        let placed = view(&clerk).await;
        let row = if is_controller { placed.shared.as_ref() } else { placed.shards.first() };
        let row = row.expect("the cluster is placed");
        // The client knows only node 1.
        let dead = row.holders.iter().copied().find(|it| ![row.leader, 1].contains(it));
        let dead = dead.expect("it has three holders");
        links.cut(&cluster, row.leader, neighbour_of(dead));
        cluster.kill(dead);
        cluster.wait_until_replaced(dead).await;
        let rows = rows_of(&view(&clerk).await);
        assert!(rows.iter().all(|it| it.len() == 3 && it.contains(&neighbour_of(dead))), "{rows:?}");
        assert_filled(&clerk, MIB).await;
        load.stop_and_check().await;
    }
}

#[tokio::test]
#[ignore = "a long form"]
async fn a_member_that_reaches_only_its_neighbour_is_replaced() {
    let (mut cluster, links, clerk) = guarded(6, true).await;
    fill(&clerk, MIB).await;
    cluster.set_dead_after(DEAD_AFTER).await;
    let load = cluster.start_guarded_load().await;
    for other in [1, 3, 4, 6] {
        links.cut(&cluster, 5, other);
    }
    cluster.wait_for_status("member 5 does not work, and is replaced").await;
    cluster.kill(3);
    assert_filled(&clerk, MIB).await;
    load.stop_and_check().await;
}
