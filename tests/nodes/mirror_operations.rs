//! Mirrors in the rest of the product: metrics, backups, archives, members and earlier versions.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use distribkv::client::{Clerk, Options, Security};
use distribkv::ids::Revision;
use distribkv::wire::etcdserverpb as pb;
use distribkv::wire::v1::MirrorRequest;
use distribkv::wire::v1::mirror_request::Call;
use distribkv_state::mvcc::{Command, KeyValue, LeaseId, MirrorCommand, Step, decode_outcome};

use crate::archive::site::{Site, assert_has};
use crate::processes::etcd::{kv, leases, put};
use crate::processes::wait::wait_until;
use crate::processes::web::{sum, wait_for};
use crate::processes::{Cluster, Process, WAIT_MAX};
use crate::upgrade::earlier_kvserver;

const LEFT_OUT: &str = "is left out, because it was a mirror whose load was not finished";

fn mirror_line(site: &Site, target: &str, command: &str, source: &str) -> String {
    let address = &site.cluster.node(1).address;
    format!("--keyspace {target} mirror {command} {address} --source-keyspace {source}")
}

/// Repeats a command until it succeeds with this text.
fn eventually(site: &Site, line: &str, text: &str) {
    site.runtime.block_on(wait_until(&format!("`{line}` prints {text:?}"), async || {
        let exit = Process::start(site.command(line)).wait_for_exit().await;
        exit.code == Some(0) && exit.output.contains(text)
    }));
}

/// Returns `kvctl mirror run` once it follows.
fn follow(site: &Site, target: &str, source: &str) -> Process {
    let runner = Process::start(site.command(&mirror_line(site, target, "run", source)));
    site.runtime.block_on(runner.wait_for_line("following the source"));
    runner
}

/// A slow host may make the mirror lag, so the fence is repeated.
fn fence(site: &Site, target: &str, source: &str) {
    eventually(site, &mirror_line(site, target, "fence --yes", source), "");
}

fn promote(site: &Site, target: &str, source: &str, mut runner: Process) {
    site.run(&mirror_line(site, target, "promote", source));
    site.runtime.block_on(runner.wait_for_exit()).assert_prints(&["promoted"]);
}

/// Leaves a keyspace in the middle of a load, with the key `partial`, of revision 5 in a snapshot of 9.
pub fn begin_load(site: &Site, name: &str) {
    let key = KeyValue {
        key: "partial".into(),
        value: "value".into(),
        create_revision: Revision(5),
        mod_revision: Revision(5),
        version: 1,
        lease: LeaseId::NONE,
    };
    let begin = Step::Begin { base: Revision(9), address: "source".into(), complete_ms: 0 };
    site.runtime.block_on(async {
        let options = Options { timeout: WAIT_MAX, ..Options::default() };
        let security = Security::default().with_keyspace(name);
        let clerk = Clerk::connect_secure(site.cluster.addresses(), options, security).expect("endpoints");
        for (epoch, step) in (0..).zip([begin, Step::Load(vec![key])]) {
            let (command, mut bytes) = (MirrorCommand { source: 7, epoch, token: 1, step }, Vec::new());
            Command::Mirror(command.into()).encode(&mut bytes);
            let request = MirrorRequest { cluster_id: 0, call: Some(Call::Command(bytes.into())) };
            let response = clerk.mirror_calls().mirror(request).await.expect(name).expect("it has mirrors");
            decode_outcome(response.result).expect("an outcome").expect("the command is accepted");
        }
    });
}

fn states(site: &Site) -> String {
    let rows = site.json("keyspace list");
    Vec::from_iter(rows.iter().map(|row| format!("{}:{}", row["name"], row["state"])))
        .join(" ")
        .replace('"', "")
}

/// Waits until a metric of a mirror passes a test.
fn wait_for_metric(site: &Site, keyspace: &str, name: &str, holds: impl Fn(f64) -> bool) {
    let (path, selector) = match keyspace {
        "etcd" => ("/metrics", format!("distribkv_mirror_{name}")),
        _ => ("/metrics/keyspaces", format!("distribkv_keyspace_mirror_{name} {keyspace}")),
    };
    site.runtime.block_on(wait_for(site.cluster.node(1), path, 200, |body| holds(sum(body, &selector))));
}

fn assert_metrics(site: &Site, keyspace: &str, [stage, loads, switching]: [u32; 3]) {
    let wanted = [("stage", stage), ("loads", loads), ("switching", switching), ("lag_revisions", 0)];
    for (name, value) in wanted {
        wait_for_metric(site, keyspace, name, |it| it as u32 == value);
    }
}

fn assert_healthy(site: &Site) {
    for path in ["/livez", "/readyz", "/health", "/health?serializable=true"] {
        site.runtime.block_on(wait_for(site.cluster.node(1), path, 200, |_| true));
    }
    site.kvctl("status", 0, " ok");
}

#[test]
fn nodes_report_the_lag_and_the_switch_and_stay_healthy() {
    let site = Site::start(Cluster::new_quick(1));
    site.run("keyspace create a; keyspace create b; --keyspace a put k v");
    // The source of the second switch is the promoted mirror of the first.
    for (target, source, listed) in
        [("etcd", "a", "etcd:mirror a:fenced b:serving"), ("b", "etcd", "etcd:fenced a:fenced b:mirror")]
    {
        assert_metrics(&site, target, [0, 0, 0]);
        follow(&site, target, source).kill();
        assert_metrics(&site, target, [2, 1, 0]);
        // The upper limit shows that the unit is seconds.
        wait_for_metric(&site, target, "lag_seconds", |lag| (0.5..600.0).contains(&lag));
        assert_healthy(&site);

        let runner = follow(&site, target, source);
        fence(&site, target, source);
        assert_metrics(&site, target, [4, 1, 1]);
        wait_for_metric(&site, source, "stage", |stage| stage as u32 == 5);
        assert_eq!(states(&site), listed);
        assert_healthy(&site);
        promote(&site, target, source, runner);
        assert_metrics(&site, target, [0, 0, 0]);
        wait_for_metric(&site, target, "lag_seconds", |lag| lag == 0.0);
    }
    assert_eq!(states(&site), "etcd:fenced a:fenced b:serving");
}

/// A cluster in which `etcd` and `loading` are loading, and `new` is the sealed mirror of `old`.
fn in_every_stage() -> Site {
    let site = Site::start(Cluster::new_quick(1));
    site.run(
        "keyspace create old; keyspace create new; keyspace create loading; --keyspace old put a loaded",
    );
    let _runner = follow(&site, "new", "old");
    site.run("--keyspace old put b replayed");
    fence(&site, "new", "old");
    begin_load(&site, "etcd");
    begin_load(&site, "loading");
    site
}

/// Asserts that a restored keyspace refuses writes, and promotes it.
fn open_fenced(site: &Site, name: &str) {
    eventually(site, &format!("--keyspace {name} mirror status"), "it was restored");
    let put = site.exit_of(site.command(&format!("--keyspace {name} --timeout 300ms put early v")));
    assert_ne!(put.code, Some(0), "{}", put.output);
    site.run(&format!("--keyspace {name} mirror promote --force"));
    site.kvctl(&format!("--keyspace {name} get early"), 1, "no such key");
}

/// Asserts the result of a restore of [`in_every_stage`].
fn assert_restored(site: &Site, output: &str) {
    assert_has(output, &[&format!("keyspace etcd {LEFT_OUT}"), &format!("keyspace loading {LEFT_OUT}")]);
    assert_has(output, &["keyspace new is fenced", "keyspace old is fenced"]);
    for name in ["new", "old"] {
        open_fenced(site, name);
        site.kvctl(&format!("--keyspace {name} get a"), 0, "loaded");
        site.kvctl(&format!("--keyspace {name} get b"), 0, "replayed");
        site.run(&format!("--keyspace {name} put c written"));
    }
    site.kvctl("--keyspace etcd get partial", 1, "no such key");
    site.kvctl("mirror status", 0, "to start a mirror");
}

#[test]
fn a_backup_fences_its_mirrors_and_names_the_loading_ones() {
    let mut site = in_every_stage();
    assert_healthy(&site);
    let output = site.kvctl("backup saved", 0, "ok bytes=");
    assert_has(&output, &[&format!("keyspace etcd {LEFT_OUT}"), &format!("keyspace loading {LEFT_OUT}")]);
    site.kvctl("archive verify saved", 0, "ok ");
    site.kvctl("keyspace restore none saved --from-keyspace loading", 2, "load was not finished");
    site.kvctl("keyspace restore old saved --replace --yes", 2, "keyspace old is fenced");
    site.run("keyspace restore copy saved --from-keyspace new; --keyspace copy put c written");
    site.kvctl("--keyspace copy get b", 0, "replayed");

    let output = site.restore("--from saved");
    assert_has(&output, &["2 further keyspaces: 4 keys"]);
    assert_restored(&site, &output);
    site.kvctl("keyspace restore old saved --replace --yes", 2, "the source was fenced");
    site.run("keyspace restore old saved --replace --yes --promote; --keyspace old put c again");
}

#[test]
fn a_directory_with_mirrors_is_inspected_and_restored() {
    let mut site = in_every_stage();
    site.run("snapshot");
    site.runtime.block_on(site.cluster.terminate(1)).assert_prints(&[]);
    site.cluster.verify(1).assert_prints(&[]);
    let dump = site.runtime.block_on(site.cluster.dump_group(1, "etcd"));
    dump.assert_prints(&["partial"]);
    let identity = dump.output.lines().find(|line| line.starts_with("identity")).expect(&dump.output);
    assert!(["format=16", "keyspaces", "mirrors"].iter().all(|it| identity.contains(it)), "{identity}");

    fs::rename(&site.cluster.node(1).data_dir, site.cluster.dir().join("survivor")).expect("it is stopped");
    let output = site.restore("--from-data-dir survivor");
    assert_restored(&site, &output);
}

fn stop(site: &Site, mut archiver: Process) -> String {
    archiver.signal("TERM");
    let exit = site.runtime.block_on(archiver.wait_for_exit());
    exit.assert_prints(&["stopped"]);
    assert!(!exit.output.contains("failed"), "{}", exit.output);
    exit.output
}

fn wait_for_line(site: &Site, process: &Process, text: &str) {
    site.runtime.block_on(process.wait_for_line(text));
}

#[test]
fn the_archiver_follows_a_keyspace_to_its_successor_and_back() {
    let site = Site::start(Cluster::new_quick(1));
    site.run("keyspace create a; keyspace create b; --keyspace a put 1 v");
    let runner = follow(&site, "b", "a");
    let archiver = site.archiver("--all-keyspaces");
    wait_for_line(&site, &archiver, "keyspace b: it is a mirror");
    site.run("--keyspace a put 2 v; --keyspace etcd put 1 v");
    site.runtime.block_on(wait_until("the other keyspaces are archived", async || {
        let command = site.restore_command(1, "--from archive --dry-run --without-keyspace b");
        let output = Process::start(command).wait_for_exit().await.output;
        output.contains("keyspace a: 2 keys") && output.contains("keyspace etcd: 1 keys")
    }));
    let refused = site.exit_of(site.restore_command(1, "--from archive --dry-run"));
    refused.assert_error(2, &["may have been a mirror", "--without-keyspace b"]);
    site.kvctl("archive verify archive", 1, "--without-keyspace b");
    site.kvctl("archive verify archive --without-keyspace b", 0, "ok ");

    fence(&site, "b", "a");
    wait_for_line(&site, &archiver, "keyspace a: it is fenced");
    promote(&site, "b", "a", runner);
    let runner = follow(&site, "a", "b");
    site.run("--keyspace b put 3 v");
    site.wait_until_archived(&["keyspace a: 2 keys", "keyspace b: 3 keys"]);

    fence(&site, "a", "b");
    promote(&site, "a", "b", runner);
    site.run("--keyspace a put 4 v");
    site.wait_until_archived(&["keyspace a: 4 keys", "keyspace b: 3 keys"]);
    wait_for_line(&site, &archiver, "keyspace b: it is fenced");
    let log = stop(&site, archiver);
    assert_eq!(log.matches("are not archived until").count(), 3, "{log}");
    assert!(!log.contains("gap"), "{log}");
    site.kvctl("archive verify archive", 0, "ok ");
}

#[test]
fn the_settings_are_archived_while_etcd_is_fenced() {
    let mut site = Site::start(Cluster::new_quick(1));
    site.run("keyspace create b; --keyspace etcd put k v");
    let runner = follow(&site, "b", "etcd");
    let archiver = site.archiver("--all-keyspaces");
    wait_for_line(&site, &archiver, "keyspace etcd: stored a snapshot");
    fence(&site, "b", "etcd");
    promote(&site, "b", "etcd", runner);
    wait_for_line(&site, &archiver, "keyspace etcd: it is fenced");
    site.run("keyspace create c; --keyspace c put k v");
    site.wait_until_archived(&["keyspace etcd: 1 keys", "keyspace b: 1 keys", "keyspace c: 1 keys"]);
    // The archive of `b` began at the revision of its load, which has no events.
    site.run("--keyspace b put later v");
    site.wait_until_archived(&["keyspace b: 2 keys"]);
    let log = stop(&site, archiver);
    assert!(!log.contains("gap"), "{log}");

    // A run that has nothing but a fenced keyspace starts, and stops without an error.
    let archiver = site.archiver("--snapshot-now");
    wait_for_line(&site, &archiver, "stored a backup of the native keys");
    site.run("put native v");
    assert_has(&stop(&site, archiver), &["keyspace etcd: it is fenced"]);
    site.wait_until_archived(&["native keys: 1 "]);
    site.kvctl("archive verify archive", 0, "ok ");

    assert_has(&site.restore("--from archive --without-keyspace c"), &["keyspace etcd is fenced"]);
    site.run("--keyspace b put open v");
    open_fenced(&site, "etcd");
    site.kvctl("--keyspace etcd get k", 0, "v");
}

#[test]
fn an_archiver_that_starts_after_a_fence_stores_the_last_writes_or_fails() {
    let site = Site::start(Cluster::new_quick(1));
    site.run("keyspace create b; --keyspace etcd put 1 v");
    site.archive("", &["keyspace etcd: 1 keys"]);
    site.runtime.block_on(async {
        let node = site.cluster.node(1);
        leases(node).lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 600 }).await.expect("a grant");
        kv(node).put(pb::PutRequest { lease: 7, ..put("2", "v") }).await.expect("a put");
    });
    let _runner = follow(&site, "b", "etcd");
    fence(&site, "b", "etcd");

    let archiver = site.archiver("");
    wait_for_line(&site, &archiver, "keyspace etcd: it is fenced");
    assert!(!stop(&site, archiver).contains("lacks"));
    site.wait_until_archived(&["keyspace etcd: 2 keys"]);

    fs::remove_dir_all(site.cluster.dir().join("archive")).expect("the archiver has stopped");
    let mut archiver = site.archiver("");
    wait_for_line(&site, &archiver, "the archive lacks writes from before the fence");
    archiver.signal("TERM");
    assert_ne!(site.runtime.block_on(archiver.wait_for_exit()).code, Some(0));
}

#[tokio::test]
async fn a_standby_is_promoted_after_a_restart_without_one_member() {
    let mut cluster = Cluster::elastic(3).await;
    let source = format!("{} --source-keyspace a", cluster.address(1));
    for line in ["keyspace create a", "--keyspace a put k v"] {
        cluster.kvctl(line).await.assert_prints(&[]);
    }
    let mut runner = cluster.start_kvctl(&format!("mirror run {source}"));
    runner.wait_for_line("following the source").await;
    let is_loaded = async || cluster.kvctl_at(1, "--keyspace etcd get k --stale").await.code == Some(0);
    wait_until("node 1 has the key", is_loaded).await;
    runner.kill();
    for id in 2..=3 {
        cluster.kill(id);
    }
    // A mirror gives a snapshot only when its node has no leader.
    let flags = std::mem::replace(&mut cluster.kvctl_flags, "--timeout 8s".into());
    let is_saved = async || cluster.kvctl_at(1, "keyspace backup etcd saved.db").await.code == Some(0);
    wait_until("a snapshot without a leader", is_saved).await;
    cluster.kvctl_flags = flags;
    cluster.kill(1);
    cluster.start_ready(&[1, 2]).await;
    let refused = cluster.kvctl_at(2, "keyspace restore copy saved.db").await;
    assert!(refused.code == Some(2) && refused.output.contains("the source was fenced"), "{refused:?}");
    let is_promoted = async || cluster.kvctl_at(1, "mirror promote --force").await.code == Some(0);
    wait_until("the promotion", is_promoted).await;
    cluster.kvctl_at(2, "--keyspace etcd get k").await.assert_prints(&["v"]);
}

#[tokio::test]
async fn a_mirror_survives_a_recovery_and_a_change_of_members() {
    let mut cluster = Cluster::elastic(3).await;
    let source = format!("{} --source-keyspace a", cluster.address(1));
    for line in ["keyspace create a", "--keyspace a put before v"] {
        cluster.kvctl(line).await.assert_prints(&[]);
    }
    let mut runner = cluster.start_kvctl(&format!("mirror run {source}"));
    runner.wait_for_line("following the source").await;
    // The new replicas get the record of the mirror in tables.
    cluster.kvctl("snapshot").await.assert_prints(&[]);

    cluster.wipe(3);
    cluster.start_with(3, "--recover");
    cluster.wait_until_ready(3).await;
    cluster.kvctl("--keyspace a put between v").await.assert_prints(&[]);
    cluster.add("").await;
    cluster.kvctl("member remove 2").await.assert_prints(&[]);
    cluster.exit_of(2).await;
    cluster.kvctl("--keyspace a put after v").await.assert_prints(&[]);
    for id in [3, 4] {
        wait_for(cluster.node(id), "/metrics", 200, |body| {
            let values =
                ["distribkv_mirror_stage", "distribkv_mirror_loads", "distribkv_mvcc_current_revision"];
            values.map(|name| sum(body, name) as u64) == [2, 1, 4]
        })
        .await;
    }
    cluster.kvctl(&format!("mirror verify {source}")).await.assert_prints(&[]);
    let fence = format!("mirror fence --yes {source}");
    wait_until("the fence", async || cluster.kvctl(&fence).await.code == Some(0)).await;
    cluster.kvctl(&format!("mirror promote {source}")).await.assert_prints(&["promoted"]);
    runner.wait_for_exit().await.assert_prints(&[]);
    cluster.kvctl_at(4, "--keyspace etcd get between").await.assert_prints(&["v"]);
}

fn files_below(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let read = |path: PathBuf| match path.is_dir() {
        true => files_below(&path),
        false => [(path.clone(), fs::read(path).expect("a file"))].into(),
    };
    fs::read_dir(dir).expect("a directory").flatten().flat_map(|entry| read(entry.path())).collect()
}

#[test]
#[ignore = "needs the programs of an earlier version in EARLIER_KVSERVER"]
fn an_earlier_version_refuses_a_directory_with_a_mirror() {
    let mut site = Site::start(Cluster::new_quick(1));
    begin_load(&site, "etcd");
    site.run("snapshot");
    let Site { cluster, runtime, .. } = &mut site;
    runtime.block_on(cluster.terminate(1)).assert_prints(&[]);
    let before = files_below(&cluster.node(1).data_dir);
    cluster.start_program(1, earlier_kvserver(), &["--shards=2"]);
    runtime.block_on(cluster.exit_of(1)).assert_error(16, &["identity"]);
    assert!(before == files_below(&cluster.node(1).data_dir), "the directory has changed");
}
