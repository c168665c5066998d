//! Members that run, but lack links to others.

use crate::processes::relay::{Relay, Speed};
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, QUICK_FLAGS};

#[tokio::test]
async fn an_isolated_endpoint_announces_no_outage_of_the_others() {
    let mut cluster = Cluster::new_zoned(3, &QUICK_FLAGS);
    let mut relays = Vec::new();
    for id in 1..=3 {
        relays.push(Relay::start(&mut cluster, id, Speed::Full).await);
    }
    cluster.start_all().await;
    cluster.place("3").await;
    for other in [2, 3] {
        relays[0].cut_off(cluster.node(other).process().id());
        relays[other as usize - 1].cut_off(cluster.node(1).process().id());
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
