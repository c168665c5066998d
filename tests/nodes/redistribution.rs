//! `kvserver restore --redistribute`: the native keys of a backup move into another number of shards.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use distribkv::client::{Clerk, Error};
use distribkv::ids::ShardId;
use distribkv::route::slot::shard_of_key;
use distribkv::wire::v1;
use distribkv_archive::source::backup::Backup;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Code;

use crate::processes::stored::noise;
use crate::processes::tools::fixture;
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, Exit, Process, WAIT_MAX, assert_refused, put};

const AHEAD: u64 = 1 << 40;

fn clerk(cluster: &Cluster) -> Clerk {
    Clerk::connect(cluster.addresses()).expect("valid addresses").with_timeout(WAIT_MAX)
}

async fn read_rest(mut scan: distribkv::client::Scan) -> Vec<v1::KeyValue> {
    let mut all = Vec::new();
    while let Some(part) = scan.next().await.expect("the cluster serves") {
        all.extend(part);
    }
    all
}

/// Writes keys concurrently. `None` deletes one.
async fn write(clerk: &Clerk, keys: impl Iterator<Item = (String, Option<String>)>) {
    let mut calls = JoinSet::new();
    for (key, value) in keys {
        let clerk = clerk.clone();
        calls.spawn(async move {
            match value {
                Some(value) => clerk.put(key, value).await.map(drop),
                None => clerk.delete(key).await.map(drop),
            }
        });
    }
    calls.join_all().await.into_iter().collect::<Result<(), _>>().expect("the cluster serves");
}

async fn replicas(cluster: &Cluster, id: u32) -> Vec<v1::ReplicaStatus> {
    let status = cluster.node(id).cluster().status(v1::StatusRequest {}).await;
    status.expect("the node answers").into_inner().replicas
}

async fn restore(cluster: &Cluster, id: u32, from: &Path, flags: &str) -> Exit {
    let mut command = cluster.restore_command(id, flags);
    command.arg("--from").arg(from);
    Process::run(command).await
}

fn cluster_id(exit: &Exit) -> String {
    exit.assert_prints(&[]);
    exit.output.split_once("restored: cluster ").expect(&exit.output).1[..16].to_owned()
}

/// Backs a cluster up, destroys it, and restores it with this number of shards. Each node has other cores.
pub async fn redistribute(cluster: &mut Cluster, shards: u32) {
    let (file, nodes) = (format!("for-{shards}.backup"), 1..=cluster.nodes.len() as u32);
    cluster.kvctl(&format!("backup {file}")).await.assert_prints(&[]);
    nodes.clone().for_each(|id| cluster.wipe(id));
    let mut ids = Vec::new();
    for id in nodes {
        cluster.node_mut(id).flags = format!("--shards {shards}");
        let flags = format!("--redistribute --attempt 1 --cores {}", id + 1);
        let exit = restore(cluster, id, Path::new(&file), &flags).await;
        exit.assert_prints(&[&format!(" to {shards} shards"), &format!(", {shards} shards,")]);
        ids.push(cluster_id(&exit));
        cluster.verify(id).assert_prints(&["clean"]);
    }
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    cluster.start_all().await;
}

#[tokio::test]
async fn keys_keep_their_values_and_revisions_in_any_number_of_shards() {
    let mut cluster = Cluster::with_small_files(1, "snapshot_bytes_max = 65536\n", &[]);
    cluster.start_all().await;
    let (writer, name) = (clerk(&cluster), |number| format!("key-{number}"));
    let value = |number: usize| match number % 10 {
        0 => noise(number, 700),
        1 => "compressible ".repeat(100),
        _ => noise(number, 200),
    };
    write(&writer, (0..1200).map(|number| (name(number), Some(value(number))))).await;
    // The shard of this tag has higher revisions than the others.
    write(&writer, (0..300).map(|number| (format!("{{tag}}{}", number % 5), Some(value(number))))).await;
    cluster.kvctl("snapshot").await.assert_prints(&[]);
    write(&writer, (0..1200).step_by(7).map(|number| (name(number), None))).await;
    write(&writer, (0..1200).step_by(11).map(|number| (name(number), Some(value(number + 1))))).await;
    let expected = read_rest(writer.scan(v1::ScanRequest::default())).await;
    let open = v1::OpenSessionRequest { ttl_ms: 600_000, key: "key-0".into() };
    let session = cluster.node(1).sessions().open(open).await.expect("it serves").into_inner().session;

    // The last step has two passes over one old shard.
    for shards in [32, 5, 7, 1, 33] {
        let old = replicas(&cluster, 1).await;
        redistribute(&mut cluster, shards).await;
        assert!(read_rest(writer.scan(v1::ScanRequest::default())).await == expected, "{shards} shards");
        let highest = |of: fn(&v1::ReplicaStatus) -> u64| old.iter().map(of).max().expect("a shard");
        let new = replicas(&cluster, 1).await;
        assert_eq!(new.len(), shards as usize);
        for replica in new {
            let own = expected.iter().filter(|kv| shard_of_key(&kv.key, shards).0 == replica.shard);
            assert_eq!(replica.keys, own.count() as u64, "{replica:?}");
            assert_eq!(replica.revision, highest(|it| it.revision) + AHEAD);
            assert!(replica.applied_index >= highest(|it| it.applied_index) + AHEAD, "{replica:?}");
            assert!(replica.term > highest(|it| it.term), "{replica:?}");
        }
    }
    let id = Some(v1::RequestId { session, sequence: 1, acknowledged: 0 });
    let resent = cluster.node(1).kv().put(v1::PutRequest { id, ..put("key-0", "v") }).await;
    assert_refused(resent, Code::FailedPrecondition, v1::Reason::SessionExpired);

    let file = File::open(cluster.dir().join("for-32.backup")).expect("it exists");
    let backup = Backup::verify(&file, &mut |_| {}).expect("it is intact");
    let is_layered = |shard| {
        let mut part = backup.open(&file, ShardId(shard)).expect("it is intact");
        !part.values().is_empty() && part.take_runs().len() > 1
    };
    assert!((0..8).any(is_layered), "the first source must have value files and several runs");
}

#[tokio::test]
async fn a_running_clerk_finds_the_new_shards() {
    let mut cluster = Cluster::quick(3).await;
    let clerk = clerk(&cluster);
    // A scan returns these in two parts.
    write(&clerk, (0..7).map(|number| (format!("large-{number}"), Some("x".repeat(1_000_000))))).await;
    let (round, mut load) = (watch::Sender::new(0), JoinSet::new());
    for number in 0..64 {
        let (clerk, round) = (clerk.clone(), round.subscribe());
        load.spawn(async move {
            while round.has_changed().is_ok() {
                let value = round.borrow().to_string();
                // A write may be in flight when its cluster is destroyed.
                let written = clerk.put(format!("load-{number}"), value).await;
                assert!(matches!(written, Ok(_) | Err(Error::CheckOutcome { .. })), "{written:?}");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
    }
    let range = |start: &'static str, end: &'static str| {
        clerk.scan(v1::ScanRequest { start: start.into(), end: end.into(), ..Default::default() })
    };
    for shards in [12, 3] {
        let mut scan = range("large-", "large.");
        let first = scan.next().await.expect("the cluster serves").expect("a part").len();
        redistribute(&mut cluster, shards).await;
        let rest = read_rest(scan).await.len();
        assert!(rest > 0 && first + rest == 7, "{first} and {rest} keys");
        round.send_replace(shards);
        wait_until("every writer continues", async || {
            let keys = read_rest(range("load-", "load.")).await;
            observe(keys.iter().filter(|kv| kv.value == shards.to_string()).count(), |count| *count == 64)
        })
        .await;
    }
    drop(round);
    load.join_all().await;
    wait_until("the replicas have equal states", async || {
        let mut states = Vec::new();
        for id in 1..=3 {
            let replicas = [replicas(&cluster, id).await, cluster.groups(id).await].concat();
            states.push(Vec::from_iter(replicas.iter().map(|it| (it.applied_index, it.state_digest))));
        }
        observe(states, |states| states.iter().all(|it| *it == states[0]))
    })
    .await;
    cluster.kvctl("status").await.assert_prints(&["ok"]);
}

#[tokio::test]
async fn only_the_flag_changes_the_shards_of_a_backup_of_any_format() {
    let cluster = Cluster::new_quick(1);
    let data_dir = &cluster.node(1).data_dir;
    for name in ["backup-1", "backup-2", "backup-3"] {
        let file = cluster.dir().join(name);
        fs::copy(fixture(name), &file).expect("the fixture exists");
        let opened = File::open(&file).expect("it was copied");
        let old = Backup::verify(&opened, &mut |_| {}).expect("it is intact").summary.header.shards;
        let run = async |flags: &str| restore(&cluster, 1, &file, &format!("--attempt 1 {flags}")).await;
        run("--shards 11").await.assert_error(2, &[&format!("--shards {old}"), "--redistribute"]);
        let ordinary = cluster_id(&run(&format!("--shards {old} --dry-run")).await);
        assert_eq!(cluster_id(&run(&format!("--shards {old} --dry-run --redistribute")).await), ordinary);
        let planned = cluster_id(&run("--shards 11 --dry-run --redistribute").await);
        assert!(planned != ordinary && !data_dir.exists());
        assert_eq!(cluster_id(&run("--shards 11 --redistribute").await), planned);
        cluster.verify(1).assert_prints(&["clean"]);
        fs::remove_dir_all(data_dir).expect("it was restored");
    }
    let of_survivor = Process::run(cluster.restore_command(1, "--from-data-dir old --redistribute")).await;
    of_survivor.assert_error(2, &["kvctl backup", "Nothing was changed"]);
}
