//! `kvctl archive run`: when it continues and when it stops, its keyspaces, its retention and its metrics.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use distribkv_archive::name::Mark;

use super::source::{CONTINUES, QUICK, SLOW, SNAPSHOT, Source, assert_exit};
use crate::processes::skip::or_skip;
use crate::processes::wait::{WAIT, observe};
use crate::processes::web::{sum, wait_for};
use crate::processes::{Node, free_port};

#[test]
fn sigterm_stores_all_writes_and_a_compaction_up_to_them_is_no_gap() {
    let mut source = Source::start(1, "etcd");
    let mut writer = source.writer(SLOW, SNAPSHOT);
    // A compaction and a merge could drop the events of the last revision, above all its deletes.
    for last_change in ["put x/1 y", "delete --prefix x/"] {
        source.write(5);
        source.put("x/2", b"", 0).expect("a put");
        source.kvctl(&format!("--keyspace etcd {last_change}"), 0, "");
        source.stop(writer);
        source.compact();
        source.kvctl("snapshot", 0, "");
        source.cluster.kill(1);
        source.start_nodes();
        let continues = format!("{CONTINUES} {}", source.record());
        writer = source.writer(SLOW, &continues);
    }
    let revision = source.write(5);
    // Signals that arrive together count as one. The kernel would merge equal ones.
    for signal in ["STOP", "TERM", "INT", "HUP", "CONT"] {
        writer.signal(signal);
    }
    assert_exit(source.exit_of(writer), 0, "stopped");
    source.kvctl("archive verify archive", 0, "1 snapshots");
    source.assert_restores(revision);
    let folder = fs::metadata(source.path("archive/etcd")).expect("it exists");
    assert_eq!(folder.permissions().mode() & 0o777, 0o700);
}

#[test]
fn an_old_copy_of_a_node_stops_the_writer_at_any_revision() {
    let mut source = Source::start(1, "etcd");
    let (data_dir, copy) = (source.cluster.node(1).data_dir.clone(), source.path("copy"));
    source.cluster.kill(1);
    assert!(Command::new("cp").arg("-a").args([&data_dir, &copy]).status().expect("cp").success());
    source.start_nodes();
    let running = source.writer(QUICK, SNAPSHOT);
    source.write(5);
    source.put("only before the rollback", b"", 0).expect("a put");
    let (timeline, Mark { revision: last, .. }) = source.archived();
    let expected = source.states[&last].clone();
    let paused = source.writer(QUICK, CONTINUES);
    paused.signal("STOP");
    source.cluster.wipe(1);
    fs::rename(copy, data_dir).expect("the copy exists");
    source.start_nodes();
    let below = format!("does not continue its archive: its revision 1 is below {last}");
    assert_exit(source.exit_of(running), 2, &below);
    source.kvctl("archive run archive", 2, &below);

    source.begin_history();
    source.write(last + 5);
    paused.signal("CONT");
    let differs = format!("does not continue its archive: its revision {last} has other changes");
    assert_exit(source.exit_of(paused), 2, &differs);
    source.kvctl("archive run archive", 2, &differs);
    source.kvctl("archive run archive --snapshot-now", 2, &differs);

    // After a compaction, only this object shows the other history.
    let conflict = format!("archive/etcd/{}/conflict", timeline.id);
    source.compact();
    for line in ["archive run archive", "archive run archive --snapshot-now"] {
        source.kvctl(line, 2, &format!("{conflict} records an earlier mismatch"));
    }
    source.restore("", 0, &format!("restoring revision {last} "));
    assert_eq!(source.range(&source.keyspace("copy"), 0).1, expected);
    fs::remove_file(source.path(&conflict)).expect("it exists");
    source.stop(source.writer(SLOW, SNAPSHOT));
}

#[test]
fn root_archives_all_keyspaces_also_later_and_deleted_ones() {
    let source = Source::start(1, "etcd");
    for line in ["keyspace create old", "user add root:secret", "user add guest:secret", "auth enable"] {
        source.kvctl(line, 0, "");
    }
    source.kvctl("archive run archive --all-keyspaces", 2, "user name is empty");
    source.kvctl("archive run archive --all-keyspaces --user guest:secret", 2, "permission denied");
    let as_root = |line: &str, text| source.kvctl(&format!("--user root:secret {line}"), 0, text);
    as_root("--keyspace old put key of-old", "");
    let writer = source.writer(&format!("{QUICK} --all-keyspaces --user root:secret"), SNAPSHOT);
    as_root("keyspace create new", "");
    for name in ["etcd", "old", "new"] {
        source.wait_for(&writer, &format!("keyspace {name}: {SNAPSHOT}"));
    }
    as_root("keyspace delete old --yes", "");
    source.wait_for(&writer, "keyspace old: it is deleted");
    as_root("--keyspace new put key of-new", "");
    let log = source.stop(writer);
    assert!(!log.contains("secret"), "{log}");
    as_root("keyspace restore old archive", "");
    as_root("--keyspace old get key", "of-old");
    source.kvctl("--user root:secret keyspace restore copy archive", 2, "one of etcd, new, old");
    as_root("keyspace restore copy archive --from-keyspace new", "");
    as_root("--keyspace copy get key", "of-new");
    let exit = source.restore_node(&format!("--id 1 --peers 127.0.0.1:{}", free_port()));
    exit.assert_prints(&["2 users", "access control on"]);
}

#[test]
fn retention_keeps_the_last_snapshot_and_all_after_it() {
    let mut source = Source::start(1, "etcd");
    let writer = source.writer(QUICK, SNAPSHOT);
    let expired = source.write(5);
    source.archived();
    let kept = source.write(5);
    source.stop(writer);
    let writer = source.writer(&format!("{QUICK} --retention 1s --snapshot-now"), SNAPSHOT);
    let newest = source.write(5);
    WAIT.block_until("old events expire", || {
        observe(writer.output(), |_| source.archived().0.events.keys().all(|it| it.last > expired))
    });
    source.stop(writer);
    source.kvctl("archive verify archive", 0, "1 snapshots");
    source.restore(&format!("--to-revision {expired}"), 2, "before the oldest point");
    source.assert_restores(kept);
    source.assert_restores(newest);
}

#[test]
fn the_metrics_show_a_gap_and_the_age_during_an_outage() {
    let mut source = Source::start(1, "etcd");
    source.stop(source.writer(SLOW, SNAPSHOT));
    source.write(5);
    source.compact();
    let address = format!("127.0.0.1:{}", free_port());
    let process = Some(source.writer(&format!("{QUICK} --listen-metrics {address}"), SNAPSHOT));
    let writer = Node { address, process, ..Node::default() };
    let expect = |source: &Source, name: &str, holds: fn(f64) -> bool| {
        let is_expected = |scrape: &str| holds(sum(scrape, &format!("distribkv_archive_{name}")));
        source.runtime.block_on(wait_for(&writer, "/metrics", 200, is_expected));
    };
    for name in ["keyspaces", "gaps_total", "snapshots_total"] {
        expect(&source, name, |it| it == 1.0);
    }
    expect(&source, "uploaded_bytes_total", |it| it > 0.0);
    source.cluster.kill(1);
    expect(&source, "restorable_age_seconds", |it| it > 1.0);
    source.start_nodes();
    // It falls without a write.
    expect(&source, "restorable_age_seconds", |it| it < 1.0);
}

#[test]
fn the_wildcard_address_of_the_metrics_includes_ipv6() {
    let Some(_) = or_skip("IPv6", TcpListener::bind("[::1]:0").map_err(|it| it.to_string())) else { return };
    let source = Source::start(1, "etcd");
    for wildcard in ["0.0.0.0", ""] {
        let port = free_port();
        let process =
            Some(source.writer(&format!("{QUICK} --listen-metrics={wildcard}:{port}"), "archiving to"));
        let mut writer = Node { process, ..Node::default() };
        for host in ["127.0.0.1", "[::1]"] {
            writer.address = format!("{host}:{port}");
            source
                .runtime
                .block_on(wait_for(&writer, "/metrics", 200, |it| it.contains("distribkv_archive_")));
        }
    }
}
