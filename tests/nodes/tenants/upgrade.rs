//! Clusters get keyspaces during and after an upgrade. `.ci/long upgrade` runs these tests.

use distribkv::client::keyspace::Keyspace;
use distribkv::client::{Clerk, Options, Security};
use distribkv::wire::etcdserverpb::kv_client::KvClient;
use tokio::task::LocalSet;

use crate::members::keyspace_load::KeyspaceLoad;
use crate::processes::etcd::{self};
use crate::processes::load::Load;
use crate::processes::wait::wait_until;
use crate::processes::{Cluster, WAIT_MAX, web};
use crate::upgrade::{earlier_cluster, earlier_kvserver, restart, upgrade};

fn keyspace(cluster: &Cluster, security: Security) -> Keyspace {
    Clerk::connect_secure(cluster.addresses(), Options::default(), security).expect("endpoints").keyspace()
}

async fn create_with_load(cluster: &Cluster, name: &str) -> KeyspaceLoad {
    cluster.kvctl(&format!("keyspace create {name}")).await.assert_prints(&[]);
    KeyspaceLoad::start(keyspace(cluster, Security::default().with_keyspace(name))).await
}

/// Waits until one node reads further writes of the load.
async fn wait_for_writes(cluster: &Cluster, id: u32, name: &str) {
    let channel = Security::default().with_keyspace(name).channel(&cluster.node(id).address, WAIT_MAX);
    let (mut client, mut first) = (KvClient::new(channel.expect("an address")), None);
    wait_until(&format!("node {id} reads new keys of {name}"), async || {
        let count = client.range(etcd::prefix("load/")).await.map(|answer| answer.into_inner().count);
        count.is_ok_and(|count| count > *first.get_or_insert(count) + 30)
    })
    .await;
}

#[tokio::test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
async fn keyspaces_pass_between_versions() {
    let journey = async {
        let mut cluster = earlier_cluster().await;
        let native = Load::start(cluster.addresses(), 2);
        let default = KeyspaceLoad::start(keyspace(&cluster, Security::default())).await;
        upgrade(&mut cluster, 1, &native).await;
        let red = create_with_load(&cluster, "red").await;
        upgrade(&mut cluster, 2, &native).await;
        let blue = create_with_load(&cluster, "blue").await;
        wait_for_writes(&cluster, 3, "blue").await;
        upgrade(&mut cluster, 3, &native).await;
        restart(&mut cluster, 1, &earlier_kvserver(), &native).await;
        for name in ["red", "blue"] {
            wait_for_writes(&cluster, 1, name).await;
        }
        for load in [default, red, blue] {
            load.stop_and_check().await;
        }
        native.stop_and_check().await;
    };
    LocalSet::new().run_until(journey).await;
}

#[tokio::test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
async fn an_older_member_that_missed_the_first_keyspace_is_upgraded_later() {
    let journey = async {
        let mut cluster = earlier_cluster().await;
        let native = Load::start(cluster.addresses(), 2);
        native.wait_for_writes(100).await;
        for id in 1..=3 {
            cluster.terminate(id).await.assert_prints(&[]);
        }
        cluster.start_ready(&[1, 2]).await;
        let red = create_with_load(&cluster, "red").await;
        wait_for_writes(&cluster, 2, "red").await;
        cluster.start_program(3, earlier_kvserver(), &[]);
        cluster.node(3).process().wait_for_line("link format").await;
        wait_for_writes(&cluster, 1, "red").await;
        cluster.kill(3);
        cluster.start_all().await;
        wait_for_writes(&cluster, 3, "red").await;
        web::wait_for(cluster.node(3), "/readyz", 200, |_| true).await;
        // From here on, each write needs the vote of the late member.
        cluster.terminate(1).await.assert_prints(&[]);
        wait_for_writes(&cluster, 3, "red").await;
        red.stop_and_check().await;
        native.stop_and_check().await;
    };
    LocalSet::new().run_until(journey).await;
}
