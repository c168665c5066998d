//! An archive survives a wiped cluster and a careless run, and the loss of its own parts is noticed.

use std::fs;
use std::process::Command;

use distribkv_archive::cluster_objects::RecordName;
use distribkv_archive::events::Events;
use distribkv_archive::name::{EventsName, Mark, Name, TimelineId};
use distribkv_archive::time::Time;

use super::source::{CONTINUES, QUICK, SLOW, SNAPSHOT, Source, assert_exit};
use crate::processes::free_port;
use crate::processes::wait::{WAIT, observe};

fn timeline_of(source: &Source) -> TimelineId {
    let answer = source.runtime.block_on(source.keys.get("key")).expect("a read");
    TimelineId(answer.header.expect("a header").cluster_id)
}

fn wipe(source: &mut Source) {
    source.cluster.wipe(1);
    source.start_nodes();
    source.begin_history();
}

#[test]
fn a_wiped_cluster_begins_a_timeline_and_the_lost_one_stays() {
    let source = &mut Source::start(1, "etcd");
    let writer = source.writer(&format!("{QUICK} --retention 1s --snapshot-interval 1s"), SNAPSHOT);
    let last = source.write(3);
    let (lost, expected) = (timeline_of(source), source.states[&last].clone());
    source.wait_for(&writer, &format!("{SNAPSHOT} of revision {last},"));
    writer.signal("STOP");
    wipe(source);
    source.write(last + 5);
    source.compact();
    writer.signal("CONT");
    source.wait_for(&writer, "a new timeline begins");
    let successor = timeline_of(source);
    source.wait_for(&writer, &format!("expired objects of timeline {successor}"));
    source.stop(writer);
    source.restore("", 2, "pass --timeline");
    assert_exit(
        source.restore_node(&format!("--id 1 --peers 127.0.0.1:{}", free_port())),
        2,
        "pass --timeline",
    );
    source.restore(&format!("--timeline {lost}"), 0, "");
    assert_eq!(source.range(&source.keyspace("copy"), 0).1, expected);
}

/// Leaves the events after the first snapshot without marks, as if the cluster was lost before the next one.
fn remove_marks(source: &mut Source) {
    let (timeline, _) = source.archived();
    let time = timeline.spans()[0].start.time;
    let path_of = |name| source.path("archive").join(timeline.path_of(Name::Events(name)));
    for name in timeline.events.keys().copied() {
        let events = Events::decode(&fs::read(path_of(name)).expect("it is listed")).expect("it is whole");
        fs::remove_file(path_of(name)).expect("it exists");
        if !name.is_empty() {
            let name = EventsName { time, ..name };
            fs::write(path_of(name), Events { name, marks: Vec::new(), ..events }.encode()).expect("a file");
        }
    }
    fs::remove_dir_all(source.path("archive/_archive/markers")).expect("it exists");
}

#[test]
fn the_last_point_before_an_unseen_rollback_outlasts_the_retention() {
    let source = &mut Source::start(1, "etcd");
    roll_back_unseen(source, |_| {});
    let mut files = source.files(&format!("archive/_cluster/etcd/{}", timeline_of(source)));
    files.retain(|it| it.to_string_lossy().contains("/record-"));
    // The second record has the user.
    fs::remove_file(&files[1]).expect("it exists");
    source.kvctl("archive verify archive", 1, "has lost a record");
}

#[test]
fn a_held_revision_without_a_mark_keeps_its_users() {
    roll_back_unseen(&mut Source::start(1, "etcd"), remove_marks);
}

fn roll_back_unseen(source: &mut Source, before_rollback: fn(&mut Source)) {
    let (data_dir, copy) = (source.cluster.node(1).data_dir.clone(), source.path("copy"));
    source.cluster.kill(1);
    assert!(Command::new("cp").arg("-a").args([&data_dir, &copy]).status().expect("cp").success());
    source.start_nodes();
    let writer = source.writer(QUICK, SNAPSHOT);
    source.put("only before the rollback", b"", 0).expect("a put");
    source.kvctl("user add lost:secret", 0, "");
    let last = source.record();
    let expected = source.states[&last].clone();
    source.stop(writer);
    before_rollback(source);

    source.cluster.wipe(1);
    fs::rename(copy, data_dir).expect("the copy exists");
    source.start_nodes();
    source.begin_history();
    source.write(last + 5);
    source.compact();
    let writer = source.writer(&format!("{QUICK} --retention 1s --snapshot-interval 1s"), "gap: ");
    source.wait_for(&writer, SNAPSHOT);
    let records = format!("archive/_cluster/etcd/{}", timeline_of(source));
    let record = source.files(&records).pop().expect("the snapshot has a record");
    WAIT.block_until("a point after the gap has expired", || !record.exists());
    source.stop(writer);

    let (_node, keys, output) = source.restored_node(&format!("--to-revision {last}"));
    assert_eq!(source.range(&keys, 0).1, expected);
    assert!(output.contains("1 users"), "{output}");
    source.kvctl("archive verify archive", 0, "is kept beyond the retention");
}

#[test]
fn histories_with_the_same_last_write_are_not_joined() {
    let source = &mut Source::start(1, "etcd");
    let writer = source.writer(QUICK, SNAPSHOT);
    let begin = |source: &Source, password: &[u8]| {
        source.put("password", password, 0).and(source.put("ready", b"", 0)).expect("two puts");
    };
    begin(source, b"old");
    source.stop(writer);
    wipe(source);
    begin(source, b"new");
    let writer = source.writer(QUICK, "keyspace etcd: timeline");
    source.put("order", b"", 0).expect("a put");
    let revision = source.record();
    source.stop(writer);
    source.assert_restores(revision);
}

#[test]
fn only_a_stored_retention_deletes() {
    let source = &mut Source::start(1, "etcd");
    let run = |source: &mut Source, flags: &str, text: &str| {
        source.write(2);
        let writer = source.writer(&format!("{QUICK} --snapshot-now {flags}"), SNAPSHOT);
        source.wait_for(&writer, text);
        source.stop(writer);
    };
    for _ in 0..3 {
        run(source, "--retention 90d", "");
    }
    let (timeline, _) = source.archived();
    for (mark, days) in timeline.snapshots.keys().zip([100, 95, 30]) {
        let aged = Mark { time: Time(mark.time.0 - days * 86_400_000), ..*mark };
        let [from, to] =
            [*mark, aged].map(|it| source.path("archive").join(timeline.path_of(Name::Snapshot(it))));
        fs::rename(from, to).expect("it is listed");
    }
    run(source, "", "expired objects");
    source.kvctl("archive verify archive", 0, "3 snapshots");
    source.kvctl("archive list archive", 0, " 90d ");

    // Version 0.2 has none of these objects.
    fs::remove_dir_all(source.path("archive/_archive")).expect("it exists");
    run(source, "", "nothing expires");
    source.kvctl("archive verify archive", 0, "4 snapshots");
    run(source, "--retention 7d", "expired objects");
    source.kvctl("archive verify archive", 0, "4 snapshots");
}

#[test]
fn a_writer_notices_that_its_archive_is_moved_or_emptied() {
    let source = &mut Source::start(1, "etcd");
    let writer = source.writer(SLOW, SNAPSHOT);
    let (archive, away) = (source.path("archive"), source.path("away"));
    fs::rename(&archive, &away).expect("it exists");
    source.write(2);
    writer.signal("TERM");
    assert_exit(source.exit_of(writer), 3, "may lack the latest writes");
    assert!(!archive.exists());

    fs::rename(&away, &archive).expect("it exists");
    let writer = source.writer(QUICK, CONTINUES);
    source.archived();
    writer.signal("STOP");
    for folder in source.files("archive") {
        fs::remove_dir_all(folder).expect("it exists");
    }
    writer.signal("CONT");
    source.wait_for(&writer, "gap: the archive was removed");
    source.wait_for(&writer, "stored a backup of the native keys");
    let revision = source.write(2);
    source.stop(writer);
    source.assert_restores(revision);
}

#[test]
fn the_loss_of_the_newest_objects_or_of_a_keyspace_is_noticed() {
    let source = &mut Source::start(1, "etcd");
    source.kvctl("keyspace create blue", 0, "");
    let writer = source.writer(&format!("{SLOW} --all-keyspaces"), "keyspace etcd: stored a snapshot");
    source.write(3);
    source.kvctl("role add late", 0, "");
    source.stop(writer);
    let (timeline, _) = source.archived();
    let events =
        timeline.path_of(Name::Events(*timeline.events.keys().rfind(|it| !it.is_empty()).expect("events")));
    let files = source.files(&format!("archive/_cluster/etcd/{}", timeline.id));
    let [native, _, record] = <[_; 3]>::try_from(files).expect("a backup and two records");
    let node = format!("--id 1 --peers 127.0.0.1:{}", free_port());
    for (path, cause) in [
        (source.path("archive").join(events), "a gap"),
        (native, "--without-native-keys"),
        (source.path("archive/etcd"), "is missing"),
        (record, "has lost a record"),
        (source.path("archive/blue"), "--without-keyspace blue"),
    ] {
        fs::rename(&path, source.path("away")).expect("it exists");
        source.kvctl("archive verify archive", 1, cause);
        assert_exit(source.restore_node(&node), 2, cause);
        fs::rename(source.path("away"), path).expect("it exists");
    }
    source.kvctl("archive verify archive", 0, "");

    // The next timeline has a record, and no snapshot yet.
    let (before, next) =
        (timeline.newest().time, source.path(&format!("archive/_cluster/etcd/{}", TimelineId(7))));
    let name =
        RecordName { time: Time(before.0 + 1), version: 1, previous: Time(0), has_all_keyspaces: true };
    fs::create_dir(&next).and_then(|()| fs::write(next.join(name.to_string()), "")).expect("it is writable");
    source.restore("", 2, "try again");
    source.restore(&format!("--to-time {}", name.time), 2, "is missing");
    source.restore(&format!("--to-time {before}"), 0, "");
}

#[test]
fn a_writer_replaces_its_lost_settings_and_native_keys() {
    const NATIVE: &str = "stored a backup of the native keys";
    let node = format!("--id 1 --peers 127.0.0.1:{}", free_port());
    for flags in [QUICK, SLOW] {
        let source = Source::start(1, "etcd");
        source.kvctl("put native value", 0, "");
        let writer = source.writer(flags, SNAPSHOT);
        source.wait_for(&writer, NATIVE);
        let folder = format!("archive/_cluster/etcd/{}", timeline_of(&source));
        fs::rename(source.path(&folder), source.path("away")).expect("it exists");
        if flags == QUICK {
            WAIT.block_until("both objects are stored again", || {
                observe(source.files(&folder), |it| it.len() >= 2)
            });
        }
        assert!(source.stop(writer).contains("gap: the users and settings were removed"));
        assert_exit(source.restore_node(&node), 0, "native keys: 1 ");
    }
}

#[test]
fn the_loss_of_the_first_record_or_of_two_in_a_row_is_noticed() {
    let source = Source::start(1, "etcd");
    let writer = source.writer(QUICK, SNAPSHOT);
    let folder = format!("archive/_cluster/etcd/{}", timeline_of(&source));
    let records = || {
        let named = |path: std::path::PathBuf| Some((RecordName::parse(path.file_name()?.to_str()?)?, path));
        Vec::from_iter(source.files(&folder).into_iter().filter_map(named))
    };
    for count in 2..=4 {
        source.kvctl(&format!("role add role-{count}"), 0, "");
        WAIT.block_until("the role is archived", || observe(records(), |it| it.len() == count));
    }
    source.stop(writer);
    let [(_, first), (name, second), (_, third), _] = <[_; 4]>::try_from(records()).expect("four records");

    fs::rename(&first, source.path("away")).expect("it exists");
    source.kvctl("archive verify archive", 1, "has lost a record");
    fs::rename(source.path("away"), first).expect("it exists");

    let flags = format!("--id 1 --peers 127.0.0.1:{} --to-time {}", free_port(), name.time);
    assert!(!assert_exit(source.restore_node(&flags), 0, "1 roles").contains("has lost"));
    for path in [second, third] {
        fs::remove_file(path).expect("it exists");
    }
    assert_exit(source.restore_node(&flags), 2, "may have turned on access control");
    let public = source.restore_node(&format!("{flags} --allow-public"));
    assert_exit(public, 0, "warning: the archive has lost the users and settings");
    source.restore(&format!("--to-time {}", name.time), 2, "may have turned on access control");
    source.restore(&format!("--to-time {} --allow-public", name.time), 0, "");
}

#[test]
fn a_writer_that_is_locked_out_leaves_no_open_cluster() {
    let node = format!("--id 1 --peers 127.0.0.1:{}", free_port());
    for (knows_root, code, text) in [(true, 0, "access control on"), (false, 2, "had no login")] {
        let source = Source::start(1, "etcd");
        let add_root =
            || ["user add root:secret", "user grant-role root root"].map(|it| source.kvctl(it, 0, ""));
        if knows_root {
            add_root();
        }
        let writer = source.writer(QUICK, SNAPSHOT);
        writer.signal("STOP");
        if !knows_root {
            add_root();
        }
        source.kvctl("auth enable", 0, "");
        writer.signal("CONT");
        source.wait_for(&writer, "access control is on now");
        writer.signal("TERM");
        assert_exit(source.exit_of(writer), 3, "may lack");
        assert_exit(source.restore_node(&node), code, text);
    }
}
