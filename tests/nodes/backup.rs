//! Backup and restore with real processes: a backup is taken under load, a new cluster is restored from it
//! into empty directories, and its contents are compared with the acknowledged writes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::rc::Rc;

use distribkv::kv::backup::{BackupPart, BackupReader, BackupWriter};
use distribkv::route::slot::shard_of_key;
use distribkv::wire::v1;
use tonic::Code;

use crate::processes::wait::{WAIT, observe};
use crate::processes::{Cluster, Exit, KVCTL, Process, SHARDS, WAIT_MAX, assert_refused, get, key_of, put};

/// Keys written before the backup; some of them are then overwritten and some deleted.
const KEYS: usize = 200;

/// A restored shard continues at the backup's revision plus this number.
const AHEAD: u64 = 1 << 40;

/// The highest revision that any response returned, by shard.
#[derive(Default)]
struct Seen(RefCell<BTreeMap<u32, u64>>);

impl Seen {
    /// Records the revision of a response, and asserts that the shard's revision has not decreased.
    fn record(&self, header: Option<v1::ResponseHeader>) {
        let header = header.expect("every response has a header");
        let mut seen = self.0.borrow_mut();
        let before = seen.entry(header.shard).or_default();
        assert!(
            header.revision >= *before,
            "shard {} decreased from revision {before}: {header:?}",
            header.shard
        );
        *before = header.revision;
    }
}

/// Writes the keys that the backup must contain, and returns those that exist afterwards.
async fn fill(cluster: &Cluster, seen: &Seen) -> BTreeMap<String, v1::KeyValue> {
    let mut kv = cluster.node(1).kv();
    for number in 0..KEYS {
        let key = format!("key-{number}");
        seen.record(
            kv.put(put(&key, format!("first {number}")))
                .await
                .expect("the call succeeds")
                .into_inner()
                .header,
        );
        if number % 3 == 0 {
            let value = "x".repeat(number * 40);
            seen.record(kv.put(put(&key, value)).await.expect("the call succeeds").into_inner().header);
        }
        if number % 7 == 0 {
            let delete = v1::DeleteRequest { key: key.into(), ..v1::DeleteRequest::default() };
            seen.record(kv.delete(delete).await.expect("the call succeeds").into_inner().header);
        }
    }
    let mut expected = BTreeMap::new();
    for number in 0..KEYS {
        let key = format!("key-{number}");
        let answer = kv.get(get(&key)).await.expect("the call succeeds").into_inner();
        assert_eq!(answer.kv.is_some(), number % 7 != 0, "{key}");
        expected.extend(answer.kv.map(|kv| (key, kv)));
    }
    expected
}

/// Writes one key after the other while a backup is taken; each is acknowledged before the next.
struct Writer {
    acknowledged: Rc<Cell<usize>>,
    stop: Rc<Cell<bool>>,
    task: tokio::task::JoinHandle<()>,
}

fn live_key(number: usize) -> String {
    format!("live-{number}")
}

impl Writer {
    fn start(cluster: &Cluster, seen: &Rc<Seen>) -> Self {
        let (acknowledged, stop): (Rc<Cell<usize>>, Rc<Cell<bool>>) = Default::default();
        let mut kv = cluster.node(2).kv();
        let (counts, stops, seen) = (Rc::clone(&acknowledged), Rc::clone(&stop), Rc::clone(seen));
        let task = tokio::task::spawn_local(async move {
            while !stops.get() {
                let number = counts.get();
                let answer = kv.put(put(&live_key(number), number.to_string())).await;
                seen.record(answer.expect("no write fails").into_inner().header);
                counts.set(number + 1);
            }
        });
        Self { acknowledged, stop, task }
    }

    /// Waits until this many further writes are acknowledged.
    async fn wait_for_writes(&self, more: usize) {
        let until = self.acknowledged.get() + more;
        let count = async || {
            assert!(!self.task.is_finished(), "the writer panicked");
            observe(self.acknowledged.get(), |count| *count >= until)
        };
        // Each write waits for the one before it.
        WAIT.within(10 * WAIT_MAX).every_ms(1).until("further writes", count).await;
    }

    async fn stop(self) -> usize {
        self.stop.set(true);
        self.task.await.expect("the writer does not panic");
        self.acknowledged.get()
    }
}

/// Runs kvctl without blocking the tasks of the test.
async fn kvctl(cluster: &Cluster, args: &[&str]) -> Output {
    let mut command = Command::new(KVCTL);
    command.args(args).env("KVCTL_ENDPOINTS", cluster.addresses().join(","));
    let output = tokio::task::spawn_blocking(move || command.output()).await;
    output.expect("the blocking task does not panic").expect("the binary was just built")
}

/// Takes a backup and returns its path.
async fn back_up(cluster: &Cluster, name: &str) -> PathBuf {
    let file = cluster.dir().join(name);
    let output = kvctl(cluster, &["backup", &file.to_string_lossy()]).await;
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(file.exists() && !cluster.dir().join(format!("{name}.partial")).exists());
    file
}

/// Restores a node into a directory.
async fn restore(cluster: &Cluster, id: u32, from: &Path, dir: &Path, more: &[&str]) -> Exit {
    let mut command = cluster.restore_command(id, "--from");
    command.arg(from).arg("--data-dir").arg(dir).args(more);
    Process::run(command).await
}

/// Restores every node of a stopped cluster.
async fn restore_all(cluster: &mut Cluster, from: &Path, name: &str) {
    for id in 1..=3 {
        let dir = cluster.dir().join(format!("{name}-{id}"));
        let exit = restore(cluster, id, from, &dir, &["--cores", &id.to_string()]).await;
        assert_eq!(exit.code, Some(0), "{}", exit.output);
        assert!(exit.output.contains(&format!("node {id} of 3 restored")), "{}", exit.output);
        cluster.nodes[id as usize - 1].data_dir = dir;
    }
}

/// Writes a key in a session and returns the request, to be resent after the restore.
async fn write_in_session(cluster: &Cluster) -> v1::PutRequest {
    let open = v1::OpenSessionRequest { ttl_ms: 60_000, key: key_of(2, "once").into() };
    let session =
        cluster.node(1).sessions().open(open).await.expect("the call succeeds").into_inner().session;
    let id = Some(v1::RequestId { session, sequence: 1, acknowledged: 0 });
    let request = v1::PutRequest { id, ..put(&key_of(2, "once"), "once") };
    let mut kv = cluster.node(1).kv();
    let first = kv.put(request.clone()).await.expect("the call succeeds").into_inner();
    assert_eq!(kv.put(request.clone()).await.expect("a resend gets the first response").into_inner(), first);
    request
}

/// Asserts that the restored cluster holds the keys of the backup and that no revision decreased.
async fn compare(cluster: &Cluster, expected: &BTreeMap<String, v1::KeyValue>, seen: &Seen) {
    let mut kv = cluster.node(3).kv();
    for number in 0..KEYS {
        let key = format!("key-{number}");
        let answer = kv.get(get(&key)).await.expect("the call succeeds").into_inner();
        seen.record(answer.header);
        assert_eq!(answer.kv.as_ref(), expected.get(&key), "{key}");
    }
}

/// Asserts that every live key acknowledged before the backup exists. The live keys written during the backup
/// must be a prefix of the writes of each shard. Returns the number of keys found.
async fn compare_live(cluster: &Cluster, before: usize, all: usize, seen: &Seen) -> usize {
    let mut kv = cluster.node(1).kv();
    let (mut first_missing, mut found) = (BTreeMap::new(), 0);
    for number in 0..all {
        let key = live_key(number);
        let answer = kv.get(get(&key)).await.expect("the call succeeds").into_inner();
        seen.record(answer.header);
        let shard = shard_of_key(key.as_bytes(), SHARDS);
        match answer.kv {
            Some(kv) => {
                assert_eq!(kv.value, number.to_string(), "{key}");
                assert_eq!(
                    first_missing.get(&shard),
                    None,
                    "{key} exists, but an earlier key of its shard is missing"
                );
                found += 1;
            }
            None => {
                assert!(number >= before, "{key} was acknowledged before the backup and is missing");
                first_missing.entry(shard).or_insert(number);
            }
        }
    }
    found
}

#[tokio::test]
async fn a_cluster_is_restored_from_a_backup_made_under_load() {
    let local = tokio::task::LocalSet::new();
    local.run_until(restore_from_a_backup_under_load()).await;
}

async fn restore_from_a_backup_under_load() {
    let mut cluster = Cluster::quick(3).await;
    let seen = Rc::new(Seen::default());
    let expected = fill(&cluster, &seen).await;
    // With tables in place before the load starts, the backup must still contain the later writes.
    assert_eq!(kvctl(&cluster, &["snapshot"]).await.status.code(), Some(0));
    let once = write_in_session(&cluster).await;
    let writer = Writer::start(&cluster, &seen);
    writer.wait_for_writes(100).await;
    let before = writer.acknowledged.get();
    let file = back_up(&cluster, "one.backup").await;
    writer.wait_for_writes(100).await;
    let all = writer.stop().await;
    let old_terms = terms(&cluster).await;
    (1..=3).for_each(|id| cluster.kill(id));

    restore_all(&mut cluster, &file, "restored").await;
    cluster.start_all().await;
    compare(&cluster, &expected, &seen).await;
    let found = compare_live(&cluster, before, all, &seen).await;
    assert!(found >= before && found < all, "{found} of {all}, {before} before the backup");
    cluster.wait_until_converged().await;
    for (shard, term) in terms(&cluster).await {
        assert!(
            term > old_terms[&shard],
            "shard {shard} is in term {term}, which must be above {}",
            old_terms[&shard]
        );
    }
    for shard in 0..SHARDS {
        let answer =
            cluster.node(1).kv().put(put(&key_of(shard, "new"), "v")).await.expect("the call succeeds");
        let revision = answer.get_ref().header.expect("every response has a header").revision;
        assert!(
            revision > AHEAD,
            "shard {shard} continues at revision {revision}, which must be above {AHEAD}"
        );
        seen.record(answer.into_inner().header);
    }
    let resent = cluster.node(1).kv().put(once).await;
    assert_refused(resent, Code::FailedPrecondition, v1::Reason::SessionExpired);

    // A restored cluster can be restarted and backed up like any other.
    let second = back_up(&cluster, "two.backup").await;
    for id in 1..=3 {
        assert_eq!(cluster.terminate(id).await.code, Some(0));
    }
    cluster.start_all().await;
    compare(&cluster, &expected, &seen).await;
    only_its_own_nodes_are_admitted(&mut cluster, &second).await;
}

/// The term of each shard.
async fn terms(cluster: &Cluster) -> BTreeMap<u32, u64> {
    let status = cluster.node(1).cluster().status(v1::StatusRequest {}).await.expect("the call succeeds");
    status.into_inner().replicas.iter().map(|replica| (replica.shard, replica.term)).collect()
}

/// Asserts that neither an empty node nor one restored from another backup is admitted as node 3.
async fn only_its_own_nodes_are_admitted(cluster: &mut Cluster, other_backup: &Path) {
    assert_eq!(cluster.terminate(3).await.code, Some(0));
    let start_in = |cluster: &Cluster, dir: &Path| {
        let mut command = cluster.bare_command(3);
        command.arg("--data-dir").arg(dir);
        Process::start(command)
    };
    let empty = cluster.dir().join("empty");
    start_in(cluster, &empty)
        .wait_for_exit()
        .await
        .assert_error(19, &["belongs to cluster", "restored", "same file"]);
    let other = cluster.dir().join("other");
    assert_eq!(restore(cluster, 3, other_backup, &other, &[]).await.code, Some(0));
    start_in(cluster, &other).wait_for_exit().await.assert_error(19, &["belongs to cluster"]);
    // A node that has lost its directory rejoins with the `--recover=<id>` flag that the refusal names.
    let refused = start_in(cluster, &empty).wait_for_exit().await;
    let flag = refused.output.split_whitespace().find(|word| word.starts_with("--recover="));
    cluster.nodes[2].data_dir = empty;
    let flag = flag.expect("the refusal names the flag").trim_end_matches(|c: char| !c.is_ascii_hexdigit());
    let mut of_another = cluster.bare_command(3);
    of_another.arg("--data-dir").arg(other).arg(flag);
    Process::run(of_another).await.assert_error(15, &["not"]);
    let mut command = cluster.command(3);
    command.arg(flag);
    let recovering = Process::start(command);
    recovering.wait_for_line("kvserver ready").await;
    cluster.wait_until_converged().await;
    drop(recovering);
    cluster.start_all().await;
    cluster.wait_until_converged().await;
}

#[tokio::test]
async fn an_unsuitable_backup_or_directory_is_refused_and_nothing_is_written() {
    let mut cluster = Cluster::quick(1).await;
    cluster.node(1).kv().put(put("k", "v")).await.expect("the call succeeds");
    let file = back_up(&cluster, "good.backup").await;
    let used = cluster.node(1).data_dir.clone();
    assert_eq!(cluster.terminate(1).await.code, Some(0));
    let fresh = cluster.dir().join("fresh");
    restore(&cluster, 1, &file, &used, &[]).await.assert_error(2, &["not empty", "Nothing was changed"]);
    restore(&cluster, 1, &file, &fresh, &["--shards", "4"]).await.assert_error(2, &["--shards 8"]);
    let nowhere = cluster.dir().join("nowhere");
    restore(&cluster, 1, &nowhere, &fresh, &[]).await.assert_error(1, &["nowhere"]);

    let bytes = fs::read(&file).expect("it is there");
    let bad = cluster.dir().join("bad.backup");
    let middle = bytes.len() / 2;
    let mut flipped = bytes.clone();
    flipped[middle] ^= 1;
    let longer = [&bytes[..], &[0]].concat();
    for (content, word) in [
        (&flipped[..], "checksum"),
        (&bytes[..middle], "is truncated at byte"),
        (&bytes[..bytes.len() - 1], "is truncated at byte"),
        (&longer, "trailing bytes"),
        (b"--------kvbackup, but no more than its name: as long as a header is, and a bit", "checksum"),
        (&[0; 4096], "not a backup"),
        (&[], "is truncated at byte 0"),
    ] {
        fs::write(&bad, content).expect("the test directory is writable");
        restore(&cluster, 1, &bad, &fresh, &[])
            .await
            .assert_error(17, &["bad.backup", word, "Nothing was restored"]);
        assert!(!fresh.exists(), "{word}");
    }
    for (content, word) in whole_but_wrong(&bytes) {
        fs::write(&bad, content).expect("the test directory is writable");
        restore(&cluster, 1, &bad, &fresh, &[])
            .await
            .assert_error(17, &["bad.backup", word, "Nothing was restored"]);
    }
    // A refused restore leaves nothing that prevents the next one.
    assert_eq!(restore(&cluster, 1, &file, &fresh, &[]).await.code, Some(0));
    cluster.nodes[0].data_dir = fresh.clone();
    cluster.start_all().await;
    let answer = cluster.node(1).kv().get(get("k")).await.expect("the call succeeds").into_inner();
    assert_eq!(answer.kv.expect("the key was restored").value, "v");
    cluster.kill(1);
    an_interrupted_restore_cannot_be_started(&mut cluster, &fresh).await;
}

/// Backups with valid checksums and hashes but invalid tables, each with a word of the expected error.
fn whole_but_wrong(bytes: &[u8]) -> Vec<(Vec<u8>, &'static str)> {
    let mut reader = BackupReader::default();
    reader.feed(bytes).expect("the backup is valid");
    let summary = reader.finish().expect("the backup is complete");
    let table = |(part, at): &(BackupPart, u64)| {
        let at = usize::try_from(*at).expect("small");
        (*part, bytes[at..at + usize::try_from(part.length).expect("small")].to_vec())
    };
    let parts: Vec<(BackupPart, Vec<u8>)> = summary.parts.iter().map(table).collect();
    type Parts = Vec<(BackupPart, Vec<u8>)>;
    let changed = |change: &dyn Fn(&mut Parts)| {
        let mut parts = parts.clone();
        change(&mut parts);
        let (mut writer, mut file) = BackupWriter::with_features(&summary.header, 0, Vec::new(), true);
        for (part, table) in parts {
            file.extend(writer.begin_part(&BackupPart { length: table.len() as u64, ..part }));
            file.extend_from_slice(&table);
            file.extend(writer.pass_table(&table).expect("the whole table was passed"));
        }
        file.extend(writer.finish());
        file
    };
    assert_eq!(changed(&|_| {}), bytes, "reassembling the unchanged parts gives the same file");
    let filled = parts.iter().position(|(part, _)| part.keys > 0).expect("a key was put");
    let pages = parts[filled].1.len() / 4096;
    // One page each for the header, the data block, sessions, filter, index and footer.
    assert_eq!(pages, 6, "{:?}", parts[filled].0);
    let flipped = |page: usize| {
        changed(&|parts: &mut Vec<(BackupPart, Vec<u8>)>| parts[filled].1[page * 4096 + 100] ^= 4)
    };
    let mut wrong: Vec<_> = (0..pages).map(|page| (flipped(page), "checksum")).collect();
    let swapped = |parts: &mut Vec<(BackupPart, Vec<u8>)>| {
        let other = parts[1].1.clone();
        parts[1].1 = std::mem::replace(&mut parts[2].1, other);
    };
    wrong.push((changed(&swapped), "does not match the header"));
    wrong.push((changed(&|parts| parts[3].0.revision.0 += 1), "does not match the header"));
    wrong.push((changed(&|parts| parts[3].1.truncate(4096)), "the table of shard 3"));
    wrong
}

/// The identity is written last. Without it, the lanes in the directory are neither started nor overwritten.
async fn an_interrupted_restore_cannot_be_started(cluster: &mut Cluster, dir: &Path) {
    for name in ["identity-a", "identity-b"] {
        fs::remove_file(dir.join(name)).expect("the restore wrote it");
    }
    let exit = Process::run(cluster.command(1)).await;
    exit.assert_error(17, &["identity"]);
    let file = cluster.dir().join("good.backup");
    restore(cluster, 1, &file, dir, &[]).await.assert_error(2, &["not empty"]);
}

#[tokio::test]
async fn a_node_writes_tables_on_request() {
    let cluster = Cluster::quick(3).await;
    for shard in 0..SHARDS {
        cluster.node(1).kv().put(put(&key_of(shard, "k"), "v")).await.expect("the call succeeds");
    }
    let replicas = async |id: u32| {
        let status =
            cluster.node(id).cluster().status(v1::StatusRequest {}).await.expect("the call succeeds");
        status.into_inner().replicas
    };
    cluster.wait_until_converged().await;
    let before = replicas(2).await;
    assert!(
        before.iter().all(|replica| replica.snapshot_index == 0),
        "no snapshot was requested: {before:?}"
    );
    let only = v1::SnapshotRequest { shards: vec![3] };
    cluster.node(2).maintenance().snapshot(only).await.expect("the snapshot is written");
    for (replica, before) in replicas(2).await.iter().zip(&before) {
        let wanted = if replica.shard == 3 { before.applied_index } else { 0 };
        assert!(
            replica.snapshot_index >= wanted && (wanted > 0) == (replica.snapshot_index > 0),
            "{replica:?}"
        );
    }
    let (on_2, on_3) = (replicas(2).await, replicas(3).await);
    cluster
        .node(2)
        .maintenance()
        .snapshot(v1::SnapshotRequest::default())
        .await
        .expect("the snapshots are written");
    for (replica, before) in replicas(2).await.iter().zip(&on_2) {
        assert!(replica.snapshot_index >= before.applied_index, "{replica:?} after {before:?}");
    }
    assert!(
        replicas(3).await.iter().all(|replica| replica.snapshot_index == 0),
        "no snapshot of node 3 was requested"
    );

    let output = kvctl(&cluster, &["snapshot"]).await;
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
    for (replica, before) in replicas(3).await.iter().zip(&on_3) {
        assert!(replica.snapshot_index >= before.applied_index, "{replica:?} after {before:?}");
    }
}
