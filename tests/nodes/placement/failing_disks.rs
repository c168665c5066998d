//! Members that run on a stalled, small or full disk.

use std::time::Duration;

use distribkv::wire::v1::placement_move::State;

use super::healing::{MIB, SEGMENT_BYTES, assert_filled, assert_still, clerk_of, fill, rows_of, view};
use crate::processes::disk::Disk;
use crate::processes::small_disk::SmallDisk;
use crate::processes::wait::{WAIT, observe, wait_until};
use crate::processes::{Cluster, QUICK_FLAGS, SHARDS, WAIT_MAX, free_port, web};

const DEAD_AFTER: Duration = Duration::from_secs(3);

impl Cluster {
    /// Gives a stopped node an address for its probes and metrics without TLS.
    fn open_probes(&mut self, id: u32) -> String {
        let address = format!("127.0.0.1:{}", free_port());
        self.node_mut(id).flags += &format!(" --listen-metrics-urls http://{address}");
        address
    }

    /// Wipes a node, and starts it on a disk that holds its log, but not its tables.
    async fn recover_without_room(&mut self, id: u32, disk: &SmallDisk) {
        self.wipe(id);
        disk.fill();
        disk.free_until(3 * SEGMENT_BYTES);
        self.node_mut(id).data_dir = disk.path().join("data");
        self.start_with(id, "--recover");
        self.wait_for_status(&format!("member {id} lacks the data, and makes no progress with its copy"))
            .await;
    }

    /// Waits until the sum of the nodes' degraded shards is as expected.
    async fn wait_for_degraded(&self, probes: &[String], expected: u32) {
        wait_until("the metric has its value", async || {
            let mut sum = 0.0;
            for address in probes {
                sum += web::sum(&page(address, "/metrics").await.1, "distribkv_placement_degraded_shards");
            }
            observe(sum as u32, |it| *it == expected)
        })
        .await;
    }
}

async fn page(address: &str, path: &str) -> (u16, String) {
    web::request(address, &format!("GET {path} HTTP/1.0\r\n\r\n")).await
}

async fn wait_for_page(address: &str, path: &str, code: u16, text: &str) {
    let is_expected = |it: &(u16, String)| it.0 == code && it.1.contains(text);
    wait_until(path, async || observe(page(address, path).await, is_expected)).await;
}

#[tokio::test]
#[ignore = "a long form"]
async fn a_stalled_disk_is_reported_and_its_holder_is_replaced() {
    let Some(disk) = Disk::or_skip() else { return };
    let mut cluster = Cluster::new_guarded(6);
    cluster.node_mut(5).data_dir = disk.path().join("data");
    let probes = Vec::from_iter((1..=6).map(|id| cluster.open_probes(id)));
    let clerk = cluster.start_guarded(true).await;
    fill(&clerk, MIB).await;
    let load = cluster.start_guarded_load().await;
    cluster.kvctl("member check-stop 4 --wait").await.assert_prints(&["member 4 may stop"]);

    let frozen = disk.freeze();
    cluster.wait_for_status("member 5 has a stalled disk, so it does not count in shards").await;
    wait_for_page(&probes[4], "/readyz", 503, "[-]disk_writes").await;
    assert_eq!(page(&probes[4], "/livez").await.0, 200);
    cluster.wait_for_degraded(&probes, SHARDS / 2).await;
    let refusal = "would have no quorum: member 5 is down, stalled, full or not caught up";
    cluster.kvctl("member check-stop --zone a").await.observe(1, refusal).expect("member 5 does not count");

    cluster.set_dead_after(DEAD_AFTER).await;
    cluster.wait_for_status("member 5 does not work, and is replaced").await;
    assert!(rows_of(&view(&clerk).await).iter().all(|row| !row.contains(&5)));
    cluster.kvctl("member check-stop 4 --wait").await.assert_prints(&["member 4 may stop"]);
    cluster.kill(4);
    assert_filled(&clerk, MIB).await;
    load.wait_for_operations().await;

    drop(frozen);
    wait_for_page(&probes[4], "/readyz", 200, "").await;
    load.stop_and_check().await;
}

#[tokio::test]
#[ignore = "a long form"]
async fn a_stall_of_all_disks_moves_nothing_and_leaves_the_nodes_ready() {
    let Some(disk) = Disk::or_skip() else { return };
    let mut cluster = Cluster::new_guarded(4);
    for id in 1..=4 {
        cluster.node_mut(id).data_dir = disk.path().join(format!("data-{id}"));
    }
    let probes = cluster.open_probes(1);
    let clerk = cluster.start_guarded(true).await;
    cluster.set_dead_after(DEAD_AFTER).await;
    let (load, rows) = (cluster.start_guarded_load().await, rows_of(&view(&clerk).await));

    let frozen = disk.freeze();
    let path = "/readyz?verbose&exclude=linearizable_read";
    wait_for_page(&probes, path, 200, "[!]disk_writes ignored").await;
    tokio::time::sleep(2 * DEAD_AFTER).await;
    drop(frozen);
    assert_still(&clerk, &rows, 2 * DEAD_AFTER).await;
    load.stop_and_check().await;
}

#[tokio::test]
#[ignore = "a long form"]
async fn a_holder_that_cannot_regain_its_vote_does_not_count_and_is_replaced() {
    let bytes = 32 * MIB;
    let Some(disk) = SmallDisk::or_skip(100 * MIB) else { return };
    let mut cluster = Cluster::new_guarded(6);
    let probes = Vec::from_iter((1..=6).map(|id| cluster.open_probes(id)));
    let clerk = cluster.start_guarded(true).await;
    fill(&clerk, bytes).await;
    cluster.kvctl("snapshot").await.assert_prints(&[]);
    let load = cluster.start_guarded_load().await;

    cluster.recover_without_room(5, &disk).await;
    cluster.wait_for_degraded(&probes, SHARDS / 2).await;
    cluster.kvctl("placement").await.assert_prints(&["The cluster needs all its voters."]);
    cluster.kvctl("member check-stop --zone a").await.observe(1, "member 5").expect("it has no vote");
    let hasty = cluster.kvctl_flags.replace("20s", "5s");
    let patient = std::mem::replace(&mut cluster.kvctl_flags, hasty);
    let waited = cluster.kvctl("placement --wait").await;
    assert!(waited.code == Some(4) && waited.output.contains("member 5 lacks the data"), "{}", waited.output);
    cluster.kvctl_flags = patient;

    cluster.set_dead_after(DEAD_AFTER).await;
    cluster.wait_for_status("member 5 does not work, and is replaced").await;
    cluster.wait_for_degraded(&probes, 0).await;
    cluster.kvctl("placement").await.assert_prints(&["survives the loss of 1 member"]);
    cluster.kill(4);
    assert_filled(&clerk, bytes).await;
    load.stop_and_check().await;
}

#[tokio::test]
#[ignore = "a long form"]
async fn a_removal_without_room_is_refused_or_can_be_cancelled() {
    let Some(disk) = SmallDisk::or_skip(100 * MIB) else { return };
    let mut cluster = Cluster::new_zoned(6, &QUICK_FLAGS);
    cluster.use_small_reserve();
    cluster.node_mut(4).data_dir = disk.path().join("data");
    cluster.start_all().await;
    cluster.place("3").await;
    let clerk = clerk_of(&cluster);
    fill(&clerk, MIB).await;
    cluster.kvctl("snapshot").await.assert_prints(&[]);
    cluster.kvctl("placement pause").await.assert_prints(&[]);
    let mut removal = cluster.start_kvctl("member remove 1");
    removal.wait_for_line("paused").await;

    disk.fill();
    cluster.wait_for_status("zone a could not take over the replicas of member").await;
    cluster.kvctl("placement resume").await.assert_prints(&[]);
    cluster.wait_for_status("member 1 cannot leave; `kvctl member cancel-removal 1` keeps it").await;
    cluster.kvctl("member cancel-removal 1").await.assert_prints(&["kept member 1"]);
    removal.wait_for_exit().await.observe(2, "the removal was cancelled").expect("it has waited");
    let refusal = "free space on member 4, or add a member in its zone";
    cluster.kvctl("member remove 1").await.observe(2, refusal).expect("member 4 is full");

    cluster.set_dead_after(DEAD_AFTER).await;
    cluster.kill(4);
    cluster.wait_until_replaced(4).await;
    cluster.kill(2);
    assert_filled(&clerk, MIB).await;
}

#[tokio::test]
#[ignore = "a long form"]
async fn a_move_beside_a_holder_without_its_vote_is_stuck_until_that_is_removed() {
    let bytes = 32 * MIB;
    let Some(disk) = SmallDisk::or_skip(100 * MIB) else { return };
    let mut cluster = Cluster::new_zoned(6, &QUICK_FLAGS);
    cluster.use_small_reserve();
    cluster.start_all().await;
    cluster.place("3").await;
    let clerk = clerk_of(&cluster);
    fill(&clerk, bytes).await;
    cluster.kvctl("snapshot").await.assert_prints(&[]);
    cluster.recover_without_room(5, &disk).await;

    // Together, the members of zone a share each shard of member 5.
    let rows = rows_of(&view(&clerk).await);
    let other = [4, 1]
        .into_iter()
        .find(|id| rows[..SHARDS as usize].iter().any(|it| it.contains(id) && it.contains(&5)));
    let other = other.expect("each shard has a holder in zone a");
    let _removal = cluster.start_kvctl(&format!("member remove {other}"));
    let is_stuck = async || {
        observe(view(&clerk).await.moves, |moves| {
            moves.iter().any(|it| it.state() == State::Stuck && it.reason.contains("member 5 lacks the data"))
        })
    };
    WAIT.within(2 * WAIT_MAX).every_ms(250).until("a move is stuck", is_stuck).await;

    let _removal = cluster.start_kvctl("member remove 5");
    let are_removed = async || observe(cluster.members("").await, |members| members.len() == 4);
    WAIT.within(4 * WAIT_MAX).every_ms(250).until("both are removed", are_removed).await;
    cluster.kill(3);
    assert_filled(&clerk, bytes).await;
}
