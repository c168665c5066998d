//! A restore equals the Range of its revision, or fails and changes nothing.
//!
//! `ARCHIVE_POINTS` is the number of random points. `SEED` repeats the random numbers, but not the timing.

use std::fs;

use distribkv_archive::name::{Mark, Name};
use distribkv_archive::time::Time;
use distribkv_archive::timeline::Span;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::source::{CONTINUES, QUICK, SLOW, SNAPSHOT, Source, assert_exit, word_after};
use crate::processes::free_port;
use crate::processes::wait::{observe, wait_until};

const EXPIRING: &str = "expiring";

/// Writes further revisions, and adds all that can be restored since the previous phase.
fn end_phase(source: &mut Source, phases: &mut Vec<Span>) {
    source.write(15);
    let (timeline, end) = source.archived();
    let start = timeline.spans().pop().expect("a span").start;
    phases.push(Span { start: phases.last().map_or(start, |it| it.end.max(start)), end });
}

/// The faults that leave no gap.
fn suffer_outages(source: &mut Source, phases: &mut Vec<Span>) {
    source.write(30);
    let mut writer = source.writer(QUICK, SNAPSHOT);
    end_phase(source, phases);

    assert!((0..10).any(|_| source.put_leased(EXPIRING, 1).is_ok()), "no lease was granted");
    source.write(10);
    writer.kill();
    source.write(10);
    writer = source.writer(QUICK, CONTINUES);
    end_phase(source, phases);

    source.write(10);
    let status = async || observe(source.keys.status().await.map_or(0, |it| it.leader as u32), |it| *it > 0);
    let leader = source.runtime.block_on(wait_until("the keyspace has a leader", status));
    source.cluster.kill(leader);
    end_phase(source, phases);
    source.start_nodes();

    // Permissions would not stop root.
    let (folder, file) = (source.path("archive/app"), source.path("file"));
    fs::write(&file, "").expect("a file");
    let exchange = || renameat_with(CWD, &folder, CWD, &file, RenameFlags::EXCHANGE).expect("both exist");
    exchange();
    source.write(10);
    source.wait_for(&writer, "uploading events failed");
    source.write(10);
    exchange();
    end_phase(source, phases);

    let second = source.writer("--interval 33ms --snapshot-now", CONTINUES);
    source.write(40);
    source.wait_for(&second, SNAPSHOT);
    let has_expired = async || source.keys.get(EXPIRING).await.is_ok_and(|it| it.count == 0);
    source.runtime.block_on(wait_until("the lease expires", has_expired));
    source.stop(writer);
    end_phase(source, phases);
    source.stop(second);
    source.kvctl("archive verify archive", 0, "2 snapshots");
}

fn suffer_gap_and_restore(source: &mut Source, phases: &mut Vec<Span>) {
    let first = source.record() + 1;
    let last = source.write(10) - 1;
    let within = Time::now();
    source.compact();
    let writer = source.writer(QUICK, "the cluster has compacted them");
    source.wait_for(&writer, SNAPSHOT);
    end_phase(source, phases);
    source.kvctl("archive verify archive", 1, &format!("a gap from revision {first} to {last}"));
    source.restore(&format!("--to-revision {first}"), 2, "is in a gap");
    source.restore(&format!("--to-revision {last}"), 2, "is in a gap");
    source.restore(&format!("--to-time {within}"), 2, "is in a gap");

    let past = phases[0].end.revision;
    source.kvctl(&format!("keyspace restore app archive --replace --yes --to-revision {past}"), 0, "");
    source.begin_history();
    let (_, start) = source.archived();
    assert_eq!(source.states[&start.revision], source.states[&past]);
    end_phase(source, phases);
    source.stop(writer);
    let list = source.kvctl("--output json archive list archive", 0, "");
    let kinds = Vec::from_iter(list.lines().map(|it| word_after(it, "\"kind\":").trim_matches('"')));
    assert_eq!(kinds, ["span", "gap", "span", "span"], "{list}");
}

#[test]
fn random_points_equal_their_range_after_faults() {
    let (source, mut phases) = (&mut Source::start(3, "app"), Vec::new());
    suffer_outages(source, &mut phases);
    suffer_gap_and_restore(source, &mut phases);
    let newest = source.record();
    let points = std::env::var("ARCHIVE_POINTS").map_or(14, |it| it.parse().expect("a number"));
    for (point, Span { start, end }) in (0..points).zip(phases.iter().cycle()) {
        let (flag, allowed) = if point % 2 == 0 {
            let revision = source.between(start.revision, end.revision);
            (format!("--to-revision {revision}"), revision..=revision)
        } else {
            let time = Time(source.between(start.time.0, end.time.0));
            let later = source.readings.iter().find(|it| it.time > time).expect("the last reading");
            (format!("--to-time {time}"), start.revision..=later.revision)
        };
        let is_node = point % 5 == 1;
        let (_node, keys, output);
        if is_node {
            (_node, keys, output) = source.restored_node(&flag);
        } else {
            (output, keys) = (source.restore(&flag, 0, ""), source.keyspace("copy"));
        }
        let revision = word_after(&output, "restoring revision ").parse().expect("a number");
        assert!(allowed.contains(&revision), "{flag} must select one of {allowed:?}: {output}");
        let expected = &source.states[&revision];
        let (current, mut found) = source.range(&keys, 0);
        // The short lease may have expired again.
        if found.len() + 1 == expected.len() && expected.iter().any(|it| it.key == EXPIRING) {
            found = source.range(&keys, current - 1).1;
        }
        assert_eq!(&found, expected, "{flag}: {output}");
        let step = if is_node { 1 << 40 } else { 1 << 34 };
        assert!(current >= newest + step, "{flag}: revision {current} follows {newest}");
    }
}

#[test]
fn no_restore_crosses_a_damaged_or_missing_object() {
    let mut source = Source::start(1, "etcd");
    let base = source.write(10);
    // The last run stores only marks, without which the loss of the newest events leaves no trace.
    for text in [SNAPSHOT, CONTINUES] {
        let writer = source.writer(SLOW, text);
        source.write(5);
        source.stop(writer);
    }
    source.stop(source.writer(SLOW, CONTINUES));
    let (timeline, Mark { revision, .. }) = source.archived();
    source.assert_restores(base);
    let snapshots = timeline.snapshots.keys().map(|it| (Name::Snapshot(*it), true));
    let events = timeline.events.keys().map(|it| (Name::Events(*it), !it.is_empty() && it.last > base));
    let node = format!("--id 1 --peers 127.0.0.1:{}", free_port());
    for (name, is_needed) in snapshots.chain(events) {
        println!("{name}");
        let path = source.path("archive").join(timeline.path_of(name));
        let intact = fs::read(&path).expect("it is listed");
        let (mut flipped, at) = (intact.clone(), source.between(0, intact.len() as u64 - 1) as usize);
        flipped[at] ^= 1;
        let before = source.range(&source.keyspace("copy"), 0);
        let assert_refused = |code, cause: &str| {
            source.restore("", 2, cause);
            assert_exit(source.restore_node(&node), code, cause);
            assert_eq!(source.range(&source.keyspace("copy"), 0), before);
            assert!(!source.path("restored").exists());
        };
        for damaged in [&flipped, &intact[..at]] {
            fs::write(&path, damaged).expect("it exists");
            source.kvctl("archive verify archive", 1, &name.to_string());
            if is_needed {
                assert_refused(17, &name.to_string());
            }
        }
        fs::remove_file(&path).expect("it exists");
        if is_needed {
            source.kvctl("archive verify archive", 1, "a gap");
            assert_refused(2, if matches!(name, Name::Snapshot(_)) { "no snapshot" } else { "is in a gap" });
        } else {
            source.assert_restores(revision);
        }
        fs::write(&path, intact).expect("its folder exists");
    }
    source.kvctl("archive verify archive", 0, "1 snapshots");
}

#[test]
fn leases_keep_their_ttl_and_one_that_has_ended_gets_a_minute() {
    let mut source = Source::start(1, "etcd");
    let in_snapshot = source.put_leased("a", 500).expect("a lease");
    source.stop(source.writer(SLOW, SNAPSHOT));
    let [in_events, ended] = ["b", "c"].map(|key| source.put_leased(key, 700).expect("a lease"));
    let revision = source.record();
    source.revoke(ended).expect("it exists");
    source.stop(source.writer(SLOW, CONTINUES));
    source.assert_restores(revision);
    let (_node, restored, _) = source.restored_node(&format!("--to-revision {revision}"));
    for keys in [source.keyspace("copy"), restored] {
        let ttl_of = |id| Some(source.runtime.block_on(keys.time_to_live(id)).ok()??.granted_ttl);
        assert_eq!([in_snapshot, in_events, ended].map(ttl_of), [500, 700, 60].map(Some));
    }
}

#[test]
fn only_nodes_of_the_same_point_have_the_same_cluster_id() {
    let mut source = Source::start(1, "etcd");
    source.write(5);
    let _writer = source.writer(QUICK, SNAPSHOT);
    let revision = source.write(5);
    let peers = [(); 3].map(|()| format!("127.0.0.1:{}", free_port())).join(",");
    let ids = [(1, revision), (2, revision), (3, revision - 1)].map(|(id, revision)| {
        // The archive grows between the restores.
        source.write(2);
        source.archived();
        let exit = source.restore_node(&format!("--id {id} --peers {peers} --to-revision {revision}"));
        word_after(&exit.output, "restored: cluster ").to_owned()
    });
    assert!(ids[0] == ids[1] && ids[1] != ids[2], "{ids:?}");

    source.restore("--to-revision 2", 2, "before the oldest point");
    source.restore("--to-time 2999-01-01T00:00:00Z", 2, "after the newest point");
    let (flag, advice) = ("--to-time 2026-03-01T14:30:00", "no time zone: write a time such as");
    source.restore(flag, 2, advice);
    assert_exit(source.restore_node(&format!("--id 1 --peers {peers} {flag}")), 2, advice);
}

#[test]
fn backups_and_snapshots_in_a_directory_are_verified_without_a_cluster() {
    let mut source = Source::start(1, "etcd");
    let snapshot = format!("snapshot of revision {}", source.write(5));
    fs::create_dir(source.path("saved")).expect("a directory");
    let outputs = ["backup saved", "keyspace backup etcd saved"].map(|line| source.kvctl(line, 0, ""));
    source.cluster.kill(1);
    source.kvctl("archive verify saved", 0, &snapshot);
    for (output, summary) in outputs.iter().zip(["of cluster", &snapshot]) {
        let file = word_after(output, "writing ");
        source.kvctl("archive list saved", 0, file);
        source.kvctl(&format!("archive verify {file}"), 0, summary);
        let mut bytes = fs::read(source.path(file)).expect("it was written");
        let at = source.between(0, bytes.len() as u64 - 1) as usize;
        bytes[at] ^= 1;
        fs::write(source.path(file), bytes).expect("it exists");
        for url in [file, "saved"] {
            source.kvctl(&format!("archive verify {url}"), 1, &format!("damaged {file}"));
        }
    }
}
