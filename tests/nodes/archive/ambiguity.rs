//! A backup at the URL of an archive.

use super::requests::{with_bucket, writer};
use super::s3_mock::{Action, S3Mock, URL};
use super::source::{QUICK, SNAPSHOT, Source, assert_exit};
use crate::processes::Process;

const BOTH: &str = "both an object and an archive. To use the archive, write s3://bucket/prod/ ";

fn deny(mock: &S3Mock, is_denied: fn(&str, &str) -> bool) {
    mock.on_request(move |it| match is_denied(&it.kind, &it.key) {
        true => Action::Fail(403, "AccessDenied"),
        false => Action::Serve,
    });
}

#[track_caller]
fn assert_readers(source: &Source, url: &str, code: i32, text: &str) {
    source.kvctl(&format!("keyspace restore copy {url} --from-keyspace etcd --dry-run"), code, text);
    let command = source.cluster.restore_command(1, &format!("--from {url} --dry-run"));
    assert_exit(source.exit_of(Process::start(command)), code, text);
    source.kvctl(&format!("archive verify {url}"), code, if code == 0 { "ok " } else { text });
}

#[test]
fn the_archiver_refuses_the_url_of_an_object() {
    let (source, mock) = with_bucket(&[]);
    source.put("key", b"", 0).expect("a put");
    source.kvctl(&format!("backup {URL}"), 0, "ok");
    for url in [URL.into(), format!("{URL}/")] {
        source.kvctl(&format!("archive run {url} {QUICK}"), 2, "s3://bucket/prod is an object");
    }
    assert_eq!(Vec::from_iter(mock.state().objects.keys()), ["prod"]);

    // Neither backups below the object nor credentials for it alone prevent its restore.
    source.kvctl(&format!("backup {URL}/"), 0, "ok");
    assert_readers(&source, URL, 0, "1 keys");
    deny(&mock, |_, key| key != "prod");
    assert_readers(&source, URL, 0, "1 keys");
}

#[test]
fn the_archiver_reports_a_later_object_and_continues() {
    let (mut source, mock) = with_bucket(&[]);
    // Some servers show a folder as an empty object.
    mock.state().insert("prod", "");
    let writer = writer(&source, SNAPSHOT);
    mock.state().insert("prod", "a backup");
    source.wait_for(&writer, "s3://bucket/prod is an object");
    mock.state().objects.remove("prod");
    source.wait_for(&writer, "checking the URL works again");
    mock.state().insert("prod", "a backup");
    let revision = source.write(3);
    source.stop(writer);
    source.kvctl(&format!("archive verify {URL}/"), 0, &format!("up to revision {revision} "));
}

#[test]
fn no_reader_takes_a_backup_in_place_of_the_archive() {
    let (source, mock) = with_bucket(&[]);
    source.put("first", b"", 0).expect("a put");
    source.stop(writer(&source, SNAPSHOT));
    source.kvctl(&format!("backup {URL}"), 0, "writing s3://bucket/prod/");
    assert_readers(&source, URL, 0, "1 keys");

    deny(&mock, |kind, _| kind == "LIST");
    source.kvctl(&format!("backup {URL}"), 0, "ok");
    deny(&mock, |_, _| false);
    let backup = mock.state().objects.remove("prod").expect("it has the URL of the archive");
    source.put("second", b"", 0).expect("a put");
    source.stop(writer(&source, "continues after"));
    mock.state().insert("prod", backup.bytes);
    assert_readers(&source, URL, 2, BOTH);
    source.kvctl(&format!("archive list {URL}"), 2, BOTH);
    assert_readers(&source, &format!("{URL}/"), 0, "2 keys");

    // The header suffices if the server lists nothing. An archive of version 0.2 has only the listing.
    deny(&mock, |kind, _| kind == "LIST");
    assert_readers(&source, URL, 2, BOTH);
    deny(&mock, |_, _| false);
    mock.state().objects.remove("prod/_archive/header").expect("the header");
    assert_readers(&source, URL, 2, BOTH);
}
