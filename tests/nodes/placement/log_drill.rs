//! Six placed nodes run under load, with moves and kills. Then they lose all disks, and return from an
//! encrypted archive on S3 to three times.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use distribkv::client::{Clerk, Credentials};
use distribkv::tls::Authority;
use distribkv::wire::v1;
use distribkv_archive::time::Time;
use futures_lite::future::zip;
use tokio::time::sleep;

use super::spread::refound;
use crate::archive::encryption::new_key_file;
use crate::archive::native_log::restored_time;
use crate::archive::s3_mock::{S3Mock, URL};
use crate::archive::site::printed_flags;
use crate::processes::loadgen::AuditedLoad;
use crate::processes::wait::wait_until;
use crate::processes::{Cluster, Exit, Process, WAIT_MAX};

const NODES: u32 = 6;
const KEY_FLAG: &str = "--encryption-key-file archive.key";
const HOUR: Duration = Duration::from_secs(3600);
/// How far a restored point may be before its time: a round of marks that waits for an election.
const LAG_MAX: Duration = Duration::from_secs(8);

#[derive(Debug)]
struct Write {
    began: Time,
    acknowledged: Time,
    value: String,
    revision: u64,
}

#[derive(Default)]
struct Model {
    writes: RefCell<BTreeMap<String, Vec<Write>>>,
    is_stopped: Cell<bool>,
}

fn root(cluster: &Cluster) -> Clerk {
    cluster.clerk(2, Some(Credentials::new("root", "secret"))).with_timeout(WAIT_MAX)
}

impl Model {
    async fn write(&self, clerk: &Clerk) {
        for number in (0_u64..).take_while(|_| !self.is_stopped.get()) {
            let kind = ["plain", "lasting", "counter", "brief"][number as usize % 4];
            let (key, began) = (format!("model/{kind}/{}", number / 4 % 40), Time::now());
            let mut value = format!("{number:x>0$}", if number % 11 == 0 { 5000 } else { 20 });
            let put =
                v1::PutRequest { key: key.clone().into(), value: value.clone().into(), ..Default::default() };
            let header = match kind {
                "plain" => clerk.put(&*key, &*value).await.expect("a put").header,
                "lasting" => clerk.expiring_put(put, HOUR).await.expect("a put").header,
                "brief" => {
                    clerk.expiring_put(put, Duration::from_millis(300)).await.expect("a put");
                    continue;
                }
                _ => {
                    let counted = clerk.increment(&*key, 3).await.expect("an increment");
                    value = counted.value.to_string();
                    counted.header
                }
            };
            let write = Write {
                began,
                acknowledged: Time::now(),
                value,
                revision: header.expect("a header").revision,
            };
            self.writes.borrow_mut().entry(key).or_default().push(write);
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Each key has its last write from before `covered`, or a later one that began before `time`.
    async fn assert_restored(&self, clerk: &Clerk, covered: Time, time: Time) {
        for (key, writes) in self.writes.take() {
            let found = clerk.get(&*key).await.expect("a read").kv;
            let needed = writes.iter().rposition(|it| it.acknowledged < covered);
            let mut allowed = writes[needed.unwrap_or(0)..].iter().filter(|it| it.began <= time);
            let is_found = |kv: &v1::KeyValue| {
                allowed.any(|it| (it.value.as_bytes(), it.revision) == (&kv.value[..], kv.mod_revision))
            };
            assert!(
                found.as_ref().map_or(needed.is_none(), is_found),
                "{key} at {time}: {found:?}, {writes:?}"
            );
            if found.is_some() && key.contains("lasting") {
                let left = clerk.get_ttl(&*key).await.expect("a read").ttl_ms.expect("it expires");
                assert!((2_400_000..3_000_000).contains(&left), "{key} has {left} ms");
            }
            self.writes.borrow_mut().insert(key, writes);
        }
    }
}

async fn restore(cluster: &Cluster, mock: &S3Mock, id: u32, flags: &str) -> Exit {
    let mut command = cluster.restore_command(id, &format!("--from {URL} {KEY_FLAG} {flags}"));
    command.envs(mock.variables());
    Process::run(command).await
}

/// Kills a node, and moves shards. Returns three times.
async fn disturb(cluster: &mut Cluster) -> [Time; 3] {
    let pause = async || {
        sleep(Duration::from_secs(3)).await;
        Time::now()
    };
    let calm = pause().await;
    cluster.kill(3);
    let after_kill = pause().await;
    cluster.start_ready(&[3]).await;
    cluster.set_replicas("5").await;
    cluster.wait_for_moves().await;
    cluster.kill(4);
    pause().await;
    cluster.start_ready(&[4]).await;
    cluster.set_replicas("3").await;
    let in_move = Time::now();
    cluster.wait_for_moves().await;
    [calm, after_kill, in_move]
}

#[tokio::test]
#[ignore = "takes minutes; `.ci/long drill` runs it"]
async fn six_nodes_return_to_three_times() {
    let (mut cluster, mock, model) = (Cluster::new_elastic(0, &[]), S3Mock::start(), Model::default());
    cluster.ca = Some(Authority::new("ca").expect("a CA"));
    cluster.kvctl_flags += " --cacert ca.crt --user root:secret";
    refound(&mut cluster, NODES, "first");
    cluster.start_all().await;
    cluster.kvctl("user add root:secret").await.assert_prints(&[]);
    cluster.kvctl("auth enable").await.assert_prints(&[]);
    cluster.set_replicas("3").await;
    cluster.wait_for_moves().await;
    fs::write(cluster.dir().join("archive.key"), new_key_file().0).expect("the test directory is writable");

    let (clerk, ca) = (root(&cluster), cluster.dir().join("ca.crt").display().to_string());
    let flags = "--target clerk --user root:secret --workload mixed:50 --keys 1000 --rate 200 --cacert";
    let load = AuditedLoad::start(&cluster.endpoints(), flags.split(' ').chain([ca.as_str()])).await;
    let mut command = cluster.kvctl_command(&format!("archive run {URL} --interval 2s {KEY_FLAG}"));
    command.envs(mock.variables());
    let archiver = Process::start(command);
    let faults = async {
        archiver.wait_for_line("stored a backup of the native keys").await;
        let times = disturb(&mut cluster).await;
        model.is_stopped.set(true);
        times
    };
    let ((), times) = zip(model.write(&clerk), faults).await;
    load.stop_and_check().await;
    let has_last = async || {
        let exit = restore(&cluster, &mock, 1, "--dry-run").await.observe(0, "with all writes").ok();
        exit.is_some_and(|it| restored_time(&it.output) > times[2])
    };
    wait_until("the last time is archived", has_last).await;
    let output = archiver.output();
    assert_eq!(output.matches(" backup of the native keys, ").count(), 1, "no gap: {output}");
    drop(archiver);

    for (round, time) in times.into_iter().enumerate() {
        cluster.running().into_iter().for_each(|id| cluster.wipe(id));
        let zones = refound(&mut cluster, NODES, &format!("round-{round}"));
        let shards = if round == 1 { "--shards 5 --redistribute" } else { "" };
        let first = restore(
            &cluster,
            &mock,
            1,
            &format!("--to-time {time} --elapsed 10m --replicas 3 {zones} {shards}"),
        )
        .await;
        first.assert_prints(&["with all writes"]);
        for id in 2..=NODES {
            restore(&cluster, &mock, id, printed_flags(&first.output)).await.assert_prints(&[]);
        }
        cluster.start_all().await;
        let covered = restored_time(&first.output);
        println!("{time}: the point is {:?} earlier", time.since(covered));
        assert!(time.since(covered) <= LAG_MAX, "{}", first.output);
        model.assert_restored(&root(&cluster), covered, time).await;
    }
}
