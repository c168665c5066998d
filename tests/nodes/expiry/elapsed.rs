//! `kvserver restore --elapsed`, and the notes about restored keys that expire.

use std::fs;

use distribkv::wire::etcdserverpb::LeaseTimeToLiveRequest;
use distribkv::wire::etcdserverpb::lease_client::LeaseClient;

use super::support::{HOUR, Lifetime, ttl_of, wait_for_stored};
use crate::archive::site::{Site, assert_has, cluster_id, printed_flags};
use crate::clerk_calls::connect;
use crate::processes::{Cluster, Process, sample};

const COUNTS: [&str; 2] = ["4 native keys have a time to live", "1 leases start their full time"];

fn granted_ttl(site: &Site) -> i64 {
    site.runtime.block_on(async {
        let request = LeaseTimeToLiveRequest { id: sample::LEASE, keys: false };
        let response = LeaseClient::new(site.cluster.node(1).channel()).lease_time_to_live(request).await;
        response.expect("the node serves").into_inner().granted_ttl
    })
}

#[test]
fn the_elapsed_time_is_subtracted_from_every_source() {
    let mut site = Site::start(Cluster::new_quick(1));
    let remaining = Lifetime::start(HOUR);
    site.runtime.block_on(sample::grant(site.cluster.node(1), sample::LEASE));
    let granted = granted_ttl(&site);
    for line in ["put plain v", "put ended v --ttl 1h", "put renewed v --ttl 1h", "snapshot"] {
        site.run(line);
    }
    // The survivor has these only in its log.
    for line in ["ttl renewed 3h", "put logged v --ttl 3h", "put logged-ended v --ttl 1h"] {
        site.run(line);
    }
    site.cluster.kill(1);
    fs::rename(&site.cluster.node(1).data_dir, site.cluster.dir().join("survivor")).expect("it is stopped");
    let output = site.restore("--from-data-dir survivor");
    assert_has(&output, &[COUNTS[0], COUNTS[1], "--elapsed DURATION"]);
    site.run("backup saved");
    site.archive("--native-interval 50ms", &COUNTS);

    for (source, shards) in [
        ("--from-data-dir survivor", 2),
        ("--from saved", 2),
        ("--from archive", 2),
        ("--from saved --redistribute", 3),
        ("--from archive --redistribute", 1),
    ] {
        site.shards = shards;
        let output = site.restore(&format!("{source} --elapsed 2h"));
        assert_has(&output, &[COUNTS[0], COUNTS[1], "Each loses 7200s"]);
        assert_eq!(granted_ttl(&site), granted, "{source}");
        site.runtime.block_on(async {
            let clerk = &connect(&site.cluster, None);
            for key in ["ended", "logged-ended"] {
                assert_eq!(clerk.get(key).await.expect(key).kv, None, "{source}");
            }
            for key in ["renewed", "logged"] {
                remaining.assert_kept(clerk, key).await;
            }
            assert_eq!(ttl_of(clerk, "plain").await, None);
            Lifetime::put(clerk, "new", HOUR).await.assert_kept(clerk, "new").await;
            wait_for_stored(site.cluster.node(1), 4, 3).await;
        });
        site.cluster.kill(1);
        site.cluster.verify(1).assert_prints(&["0 damaged"]);
    }
}

#[tokio::test]
async fn the_printed_flags_refuse_another_figure_and_another_survivor() {
    let mut cluster = Cluster::quick(3).await;
    let remaining = Lifetime::start(HOUR);
    cluster.kvctl("put key v --ttl 3h").await.assert_prints(&[]);
    cluster.kvctl("backup saved").await.assert_prints(&[]);
    cluster.wait_until_converged().await;
    for id in 1..=3 {
        cluster.kill(id);
        fs::rename(&cluster.node(id).data_dir, cluster.dir().join(format!("old-{id}")))
            .expect("it is stopped");
    }
    for source in ["--from saved", "--from-data-dir old-1"] {
        let restore = async |id, flags: &str| Process::run(cluster.restore_command(id, flags)).await;
        let too_large = restore(1, &format!("{source} --elapsed 3651d")).await;
        too_large.observe(2, "at most 3650d").expect("it is refused");
        let first = restore(1, &format!("{source} --attempt 1 --elapsed 2h")).await.output;
        let flags = format!("{source} {}", printed_flags(&first));
        for (right, wrong) in [("7200s", "7201s"), ("--elapsed 7200s", ""), (source, "--from-data-dir old-2")]
        {
            let exit = restore(2, &flags.replace(right, wrong)).await;
            exit.observe(2, &format!("instead of {}", cluster_id(&first))).expect(wrong);
        }
        // The refusals have left the directory empty.
        for id in 2..=3 {
            restore(id, &flags).await.assert_prints(&[cluster_id(&first)]);
        }
        cluster.start_all().await;
        remaining.assert_kept(&connect(&cluster, None), "key").await;
        for id in 1..=3 {
            cluster.wipe(id);
        }
    }
}
