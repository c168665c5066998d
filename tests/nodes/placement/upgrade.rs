//! The upgrade of a cluster that already uses placement. `.ci/long placement` runs it.

use std::path::Path;
use std::time::Duration;

use tokio::task::LocalSet;

use crate::processes::load::Load;
use crate::processes::{Cluster, KVSERVER, QUICK_FLAGS};
use crate::upgrade::{earlier_kvserver, restart, upgrade};

#[tokio::test]
#[ignore = "needs the programs of 0.6.0 or later in EARLIER_KVSERVER"]
async fn a_placed_cluster_grows_during_its_upgrade_and_goes_back() {
    let journey = async {
        let mut cluster = Cluster::new_zoned(4, &QUICK_FLAGS);
        cluster.kvserver = earlier_kvserver();
        cluster.start_all().await;
        cluster.place("3").await;
        let load = Load::start(cluster.addresses(), 2);
        for id in 1..=2 {
            upgrade(&mut cluster, id, &load).await;
        }
        // The new node runs the earlier version, and takes shards from the upgraded node 2.
        cluster.join().await;
        cluster.settle().await;
        for id in 3..=5 {
            cluster.kvctl(&format!("member check-stop {id} --wait")).await.assert_prints(&["may stop"]);
            upgrade(&mut cluster, id, &load).await;
        }
        for id in 1..=5 {
            restart(&mut cluster, id, &earlier_kvserver(), &load).await;
        }
        cluster.settle().await;
        load.stop_and_check().await;
    };
    LocalSet::new().run_until(journey).await;
}

#[tokio::test]
#[ignore = "needs the programs of 0.6.0 or later in EARLIER_KVSERVER"]
async fn a_mixed_cluster_keeps_a_member_and_heals_before_and_after_its_finalization() {
    let journey = async {
        let mut cluster = Cluster::new_zoned(6, &QUICK_FLAGS);
        cluster.kvserver = earlier_kvserver();
        cluster.start_all().await;
        cluster.place("3").await;
        let load = Load::start(cluster.addresses(), 2);
        for id in [2, 4, 6] {
            upgrade(&mut cluster, id, &load).await;
        }
        cluster.kvctl("placement pause").await.assert_prints(&[]);
        let removal = cluster.start_kvctl("member remove 1");
        removal.wait_for_line("paused").await;
        cluster.kvctl("member cancel-removal 1").await.assert_prints(&["kept member 1"]);
        cluster.settle().await;

        cluster.kill(5);
        cluster.kvctl("member check-stop --zone a").await.observe(1, "member 5 is down").expect("a refusal");
        cluster.set_dead_after(Duration::from_secs(3)).await;
        cluster.wait_until_replaced(5).await;
        cluster.start_program(5, Path::new(KVSERVER), &[]);
        for id in [1, 3] {
            cluster.kvctl(&format!("member check-stop {id} --wait")).await.assert_prints(&["may stop"]);
            upgrade(&mut cluster, id, &load).await;
        }
        cluster.kvctl("cluster finalize").await.assert_prints(&["replica-verdicts"]);
        cluster.settle().await;
        cluster.kill(4);
        cluster.wait_until_replaced(4).await;
        load.stop_and_check().await;
    };
    LocalSet::new().run_until(journey).await;
}
