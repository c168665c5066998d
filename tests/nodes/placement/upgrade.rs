//! The upgrade of a cluster that already uses placement. `.ci/long placement` runs it.

use tokio::task::LocalSet;

use crate::processes::load::Load;
use crate::processes::{Cluster, QUICK_FLAGS};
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
