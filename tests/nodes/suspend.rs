//! A host that is suspended. Its node is stopped by a signal, and `suspend.c` hides that time from
//! `CLOCK_MONOTONIC`, as the kernel does after a suspend.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::processes::{Cluster, get, key_of, put, within};

const ELECTION_TIMEOUT: Duration = Duration::from_millis(1000);

/// Starts the nodes with lease reads. Their monotonic clock lags by the number in the returned file.
async fn start_suspendable(cluster: &mut Cluster) -> fs::File {
    let [library, lag, config] =
        ["suspend.so", "suspended", "lease.toml"].map(|name| cluster.dir().join(name));
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/nodes/suspend.c");
    let built = Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(source).status();
    assert!(built.expect("the build needs cc as well").success());
    let file = fs::File::create(&lag).expect("the test directory is writable");
    file.set_len(8).expect("the disk has room");
    let timeout = ELECTION_TIMEOUT.as_millis();
    fs::write(&config, format!("[cluster]\nlease_reads = true\nelection_timeout_ms = {timeout}\n"))
        .expect("the test directory is writable");
    cluster
        .start_all_with(|_, command| {
            command.arg("--config").arg(&config).env("LD_PRELOAD", &library).env("SUSPENDED_FILE", &lag);
        })
        .await;
    file
}

#[tokio::test]
async fn a_lease_ends_while_the_host_is_suspended() {
    let mut cluster = Cluster::new(3, &[]);
    let lag = start_suspendable(&mut cluster).await;
    let key = key_of(cluster.shard_led_by(1).await, "key");
    let mut client = cluster.node(1).kv();
    client.put(put(&key, "old")).await.expect("the cluster works");
    client.get(get(&key)).await.expect("the cluster works");

    // The others are stopped as well, so that no message ends the leadership before the read arrives. The
    // leader cannot tell this from a partition, behind which they elect another one and overwrite the value.
    (1..=3).for_each(|id| cluster.node(id).process().signal("STOP"));
    let stopped = Instant::now();
    tokio::time::sleep(ELECTION_TIMEOUT).await;
    let nanos = i64::try_from(stopped.elapsed().as_nanos()).expect("a few seconds");
    lag.write_all_at(&nanos.to_ne_bytes(), 0).expect("the file is writable");
    cluster.node(1).process().signal("CONT");
    let read = client.get(within(ELECTION_TIMEOUT / 2, get(&key))).await;
    assert!(read.is_err(), "a read was served under an expired lease: {read:?}");

    (2..=3).for_each(|id| cluster.node(id).process().signal("CONT"));
    let clerk = distribkv::client::Clerk::connect(vec![cluster.node(1).address.clone()]).expect("an address");
    clerk.put(key, "new").await.expect("the node serves again");
    cluster.node(1).process().wait_for_line("paused virtual machine").await;
}
