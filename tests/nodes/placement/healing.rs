//! Dead holders are replaced if there is room. Short outages and the loss of a zone move nothing.

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

use distribkv::client::Clerk;
use distribkv::wire::v1;
use distribkv_log::table_of_name;

use crate::processes::loadgen::AuditedLoad;
use crate::processes::small_disk::SmallDisk;
use crate::processes::stored::noise;
use crate::processes::wait::{WAIT, observe, wait_until};
use crate::processes::{Cluster, QUICK_FLAGS, SHARDS, SMALL_FILES, WAIT_MAX, key_of, web};

pub const MIB: u64 = 1 << 20;
/// The least size of a full log segment.
pub const SEGMENT_BYTES: u64 = 12 * MIB;
const VALUE_BYTES: usize = 64 << 10;

/// Incompressible values of at least this total size, in equal parts for each shard.
fn pairs(bytes: u64) -> impl Iterator<Item = (String, String)> {
    let numbers = 0..(bytes as usize).div_ceil(VALUE_BYTES);
    numbers.map(|it| (key_of(it as u32 % SHARDS, &format!("filled/{it}/")), noise(it, VALUE_BYTES)))
}

pub async fn fill(clerk: &Clerk, bytes: u64) {
    for (key, value) in pairs(bytes) {
        clerk.put(key, value).await.expect("the cluster has room");
    }
}

pub async fn assert_filled(clerk: &Clerk, bytes: u64) {
    for (key, value) in pairs(bytes) {
        let found = clerk.get(key.clone()).await.expect("the cluster serves").kv;
        assert!(found.is_some_and(|it| it.value == value), "{key} is lost");
    }
}

pub fn clerk_of(cluster: &Cluster) -> Clerk {
    Clerk::connect(cluster.endpoints()).expect("the addresses are valid").with_timeout(WAIT_MAX)
}

pub async fn view(clerk: &Clerk) -> v1::PlacementResponse {
    let request = v1::PlacementRequest { linearizable: true, progress: false };
    clerk.members().placement(request).await.expect("the system group has a quorum")
}

/// The listed holders of each shard, and then the voters of the shared groups.
pub fn rows_of(view: &v1::PlacementResponse) -> Vec<BTreeSet<u32>> {
    let rows = view.shards.iter().chain(&view.shared);
    rows.map(|row| row.holders.iter().chain(&row.leaving).copied().collect()).collect()
}

/// Asserts for some time that the rows stay as they are.
pub async fn assert_still(clerk: &Clerk, rows: &[BTreeSet<u32>], time: Duration) {
    let started = Instant::now();
    let has_passed = async || {
        assert_eq!(rows_of(&view(clerk).await), rows, "after {:?}", started.elapsed());
        started.elapsed() >= time
    };
    WAIT.within(time + WAIT_MAX).every_ms(100).until("the time passes", has_passed).await;
}

impl Cluster {
    /// Gives later starts the smallest log, and a reserve of little more than two segments.
    pub(super) fn use_small_reserve(&mut self) {
        let settings = format!(
            "{SMALL_FILES}segment_bytes_min = {SEGMENT_BYTES}\nlog_segments_max = 2\nspin_us = 0\n\
             snapshot_keep_entries = 0\nsnapshot_bytes_max = {MIB}\nsnapshot_bytes_min = 131072\n"
        );
        fs::write(self.dir().join("small.toml"), settings).expect("the test directory is writable");
        self.flags.extend(["--profile".into(), "small.toml".into()]);
    }

    /// Asserts that no running node has found less free space than its reserve.
    pub(super) fn assert_reserves_kept(&self) {
        for id in self.running() {
            let log = self.node(id).process().output();
            assert!(!log.contains("below the watermark") && !log.contains("disk full"), "node {id}: {log}");
        }
    }

    pub(super) async fn set_dead_after(&self, time: Duration) {
        self.kvctl(&format!("placement set --dead-after {time:?}")).await.assert_prints(&[]);
    }

    /// Waits until `kvctl status` prints a text, with any exit status.
    pub(super) async fn wait_for_status(&self, text: &str) -> String {
        let status = async || observe(self.kvctl("status").await.output, |output| output.contains(text));
        WAIT.within(2 * WAIT_MAX).every_ms(250).until(text, status).await
    }

    pub(super) async fn wait_until_replaced(&self, id: u32) {
        self.wait_for_status(&format!("replaced; start it, or run `kvctl member remove {id}`")).await;
    }

    /// The size of a node's tables and value files, without those of the shared groups.
    pub(super) fn stored_bytes(&self, id: u32) -> u64 {
        let dir = &self.node(id).data_dir;
        let lane = fs::read_dir(dir.join("lane-0")).or_else(|_| fs::read_dir(dir.join("member/lane-0")));
        let files = lane.expect("the node has run").flatten();
        let is_of_shard = |name: &str| table_of_name(name).is_some_and(|(group, _)| group.0 < SHARDS);
        let stored = files.filter(|file| is_of_shard(&file.file_name().to_string_lossy()));
        stored.flat_map(|file| file.metadata()).map(|it| it.len()).sum()
    }
}

#[tokio::test]
async fn a_dead_holder_is_replaced_and_gets_its_share_when_it_returns() {
    let mut cluster = Cluster::placed(4).await;
    let clerk = clerk_of(&cluster);
    fill(&clerk, MIB).await;
    // A follower may not have applied the last puts yet.
    wait_until("node 1 stores its half", async || {
        cluster.kvctl("snapshot").await.assert_prints(&[]);
        observe(cluster.stored_bytes(1), |bytes| *bytes >= MIB / 2)
    })
    .await;
    cluster.set_dead_after(Duration::from_secs(2)).await;

    cluster.kill(1);
    cluster.wait_until_replaced(1).await;
    assert_eq!(rows_of(&view(&clerk).await), vec![BTreeSet::from([2, 3, 4]); SHARDS as usize + 1]);

    cluster.kvctl("placement pause").await.assert_prints(&[]);
    cluster.set_dead_after(WAIT_MAX).await;
    cluster.start_ready(&[1]).await;
    wait_until("node 1 drops its replicas", async || {
        let held = (cluster.local_shards(1).await, cluster.stored_bytes(1));
        observe(held, |(shards, bytes)| shards.is_empty() && *bytes == 0)
    })
    .await;
    wait_until("node 1 is alive", async || !view(&clerk).await.members[0].dead).await;
    cluster.settle().await;
    assert_eq!(cluster.local_shards(1).await.len(), SHARDS as usize / 2);
    // Now each quorum needs a copy in zone a.
    cluster.kill(2);
    assert_filled(&clerk, MIB).await;
}

#[tokio::test]
#[ignore = "a long form"]
async fn short_outages_and_the_loss_of_a_zone_move_nothing() {
    let dead_after = Duration::from_secs(8);
    let mut cluster = Cluster::placed(6).await;
    cluster.set_dead_after(dead_after).await;
    let clerk = clerk_of(&cluster);
    let flags = "--target clerk --workload mixed:50 --keys 100 --rate 100";
    let load = AuditedLoad::start(&cluster.endpoints(), flags.split(' ')).await;
    let placed = view(&clerk).await;
    let (rows, controller) = (rows_of(&placed), placed.shared.expect("a row").leader);

    // The outages of each node add up to more than `dead_after`.
    for id in [5, controller] {
        for _ in 0..2 {
            cluster.kill(id);
            assert_still(&clerk, &rows, dead_after / 3).await;
            cluster.start_ready(&[id]).await;
            assert_still(&clerk, &rows, dead_after / 4).await;
        }
        cluster.node(id).process().signal("STOP");
        tokio::time::sleep(dead_after / 2).await;
        cluster.node(id).process().signal("CONT");
        assert_still(&clerk, &rows, dead_after / 4).await;
    }

    cluster.kill(3);
    cluster.kill(6);
    assert_still(&clerk, &rows, 2 * dead_after).await;
    load.wait_for_operations().await;
    cluster.start(3);
    assert_still(&clerk, &rows, dead_after / 2).await;
    cluster.start_ready(&[6]).await;
    assert_still(&clerk, &rows, dead_after).await;
    load.stop_and_check().await;
}

#[tokio::test]
#[ignore = "a long form"]
async fn a_wiped_node_and_a_replacement_copy_only_their_own_shards() {
    let bytes = 8 * MIB;
    let mut cluster = Cluster::new_zoned(6, &QUICK_FLAGS);
    cluster.use_small_reserve();
    cluster.start_all().await;
    cluster.place("3").await;
    let clerk = clerk_of(&cluster);
    fill(&clerk, bytes).await;
    cluster.kvctl("snapshot").await.assert_prints(&[]);
    let (mut rows, held) = (rows_of(&view(&clerk).await), cluster.local_shards(1).await);
    let assert_copied = async |cluster: &Cluster, id: u32| {
        assert_eq!(cluster.local_shards(id).await, held);
        let scrape = web::wait_for(cluster.node(id), "/metrics", 200, |_| true).await;
        let received = web::sum(&scrape, "etcd_network_peer_received_bytes_total") as u64;
        // Half of the data, and less than one further shard.
        assert!((bytes / 2..bytes * 5 / 8).contains(&received), "node {id} has received {received} bytes");
    };

    cluster.wipe(1);
    cluster.start_with(1, "--recover");
    cluster.wait_until_ready(1).await;
    assert_copied(&cluster, 1).await;
    assert_eq!(rows_of(&view(&clerk).await), rows);

    cluster.kill(1);
    let new = cluster.prepare();
    cluster.give_zone(new);
    let line = format!("member replace 1 n{new} --peer-urls {}", cluster.address(new));
    cluster.kvctl(&line).await.assert_prints(&[]);
    cluster.start_ready(&[new]).await;
    cluster.settle().await;
    assert_copied(&cluster, new).await;
    for row in &mut rows {
        if row.remove(&1) {
            row.insert(new);
        }
    }
    let shards = ..SHARDS as usize;
    assert_eq!(rows_of(&view(&clerk).await)[shards], rows[shards]);
    cluster.kill(2);
    cluster.kill(5);
    assert_filled(&clerk, bytes).await;
}

#[tokio::test]
#[ignore = "a long form"]
async fn healing_without_room_is_blocked_and_keeps_the_reserve() {
    let shard_bytes = 2 * MIB;
    let bytes = shard_bytes * u64::from(SHARDS);
    let Some(disk) = SmallDisk::or_skip(100 * MIB) else { return };
    let mut cluster = Cluster::new_zoned(6, &QUICK_FLAGS);
    cluster.use_small_reserve();
    cluster.node_mut(1).data_dir = disk.path().join("data");
    cluster.start_all().await;
    cluster.place("3").await;
    let clerk = clerk_of(&cluster);
    fill(&clerk, bytes).await;
    cluster.kvctl("snapshot").await.assert_prints(&[]);
    assert_eq!(view(&clerk).await.warnings, Vec::<String>::new());

    // A move needs twice the size of its shard, beside 9/8 of the reserve. So only some of the four fit.
    let scrape = web::wait_for(cluster.node(1), "/metrics", 200, |_| true).await;
    let reserve = web::sum(&scrape, "distribkv_disk_watermark_bytes") as u64;
    let filler = disk.path().join("filler");
    let excess = disk.free_bytes() - reserve * 9 / 8 - 3 * shard_bytes;
    fs::write(&filler, vec![0; excess as usize]).expect("it fits");
    cluster.wait_for_status("warning: zone a could not take over the replicas of member 4").await;

    cluster.set_dead_after(Duration::from_secs(3)).await;
    cluster.kill(4);
    let is_blocked = |step: &v1::PlacementMove| step.state() == v1::placement_move::State::Blocked;
    let blocked = wait_until("all moves are blocked", async || {
        observe(view(&clerk).await, |it| !it.moves.is_empty() && it.moves.iter().all(is_blocked))
    })
    .await;
    assert!(blocked.moves.len() < 4 && blocked.moves.iter().all(|it| it.purpose == "heal"), "{blocked:?}");
    let status = cluster.wait_for_status("blocked: member 1 has no room on its disk").await;
    assert!(status.contains("member 4 is dead, and not all") && !status.contains("remove 4"), "{status}");
    assert_still(&clerk, &rows_of(&blocked), Duration::from_secs(5)).await;
    assert!(disk.free_bytes() >= reserve, "{} of {reserve} bytes are free", disk.free_bytes());
    fill(&clerk, MIB / 2).await;

    fs::remove_file(filler).expect("it exists");
    cluster.wait_until_replaced(4).await;
    cluster.assert_reserves_kept();
    cluster.kill(2);
    cluster.kill(5);
    assert_filled(&clerk, bytes).await;
}
