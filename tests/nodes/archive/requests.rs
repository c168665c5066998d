//! The requests of the archiver and of `verify` to a bucket.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLock};

use distribkv_archive::time::Time;

use super::s3_mock::{Action, S3Mock, URL};
use super::source::{QUICK, SNAPSHOT, Source};
use crate::processes::Process;
use crate::processes::wait::WAIT;

pub fn with_bucket(keyspaces: &[&str]) -> (Source, S3Mock) {
    let (mut source, mock) = (Source::start(1, "etcd"), S3Mock::start());
    source.cluster.variables.extend(mock.variables().into_iter().map(|(name, value)| (name.into(), value)));
    for name in keyspaces {
        source.kvctl(&format!("keyspace create {name}"), 0, "");
    }
    (source, mock)
}

pub fn writer(source: &Source, text: &str) -> Process {
    let writer = source.cluster.start_kvctl(&format!("archive run {URL} --all-keyspaces {QUICK}"));
    source.wait_for(&writer, text);
    writer
}

#[test]
fn a_restart_continues_while_all_whole_listings_hang() {
    let (source, mock) = with_bucket(&[]);
    for _ in 0..500 {
        source.put("key", b"", 0).expect("a put");
    }
    source.stop(writer(&source, SNAPSHOT));
    let gate = Arc::new(RwLock::new(()));
    let (closed, for_hook) = (gate.write(), Arc::clone(&gate));
    mock.on_request(move |request| {
        if request.kind == "LIST" && !request.query.contains_key("start-after") {
            drop(for_hook.read());
        }
        Action::Serve
    });
    source.put("key", b"", 0).expect("a put");
    let name = format!("-{:019}-", source.range(&source.keys, 0).0);
    let is_stored = |key: &String| {
        key.contains("/events-")
            && key.rsplit_once('-').is_some_and(|it| format!("{}-", it.0).ends_with(&name))
    };
    let writer = writer(&source, "continues after");
    WAIT.block_until("the new revision is stored", || mock.state().objects.keys().any(is_stored));
    drop(closed);
    source.stop(writer);
    source.kvctl(&format!("archive verify {URL}"), 0, "1 snapshots");
}

#[test]
fn idle_keyspaces_share_one_marker_which_extends_their_spans() {
    let (source, mock) = with_bucket(&["blue", "green", "red"]);
    let mut writer = writer(&source, "stored a backup of the native keys");
    for name in ["etcd", "blue", "green", "red"] {
        source.wait_for(&writer, &format!("keyspace {name}: {SNAPSHOT}"));
    }
    WAIT.block_until("only markers are written", || {
        mock.requests("PUT").iter().rev().take_while(|it| it.key.contains("/markers/")).count() >= 20
    });
    let line = format!("keyspace restore red {URL} --replace --dry-run --to-time {}", Time::now());
    WAIT.block_until("the span reaches this time", || {
        source.exit_of(source.cluster.start_kvctl(&line)).observe(0, "")
    });
    writer.kill();
    source.kvctl(&line, 0, "");
    let count = |part| mock.state().objects.keys().filter(|it| it.contains(part)).count();
    assert!(count("/markers/") <= 2 && count("/events-") == 4, "{:?}", mock.requests("PUT"));
}

#[test]
fn a_listed_object_that_cannot_be_found_fails_the_verification() {
    let (mut source, mock) = with_bucket(&[]);
    let writer = writer(&source, SNAPSHOT);
    source.write(3);
    source.stop(writer);
    for part in ["prod/", "/snapshot-", "/events-", "/record-", "/native-"] {
        mock.on_request(move |request| match request.kind == "GET" && request.key.contains(part) {
            true => Action::Fail(404, "NoSuchKey"),
            false => Action::Serve,
        });
        source.kvctl(&format!("archive verify {URL}"), 1, "the store does not find it");
    }
}

/// The library puts the answers of STS and of the bucket into the same kind of error.
#[test]
fn a_temporary_error_of_sts_is_retried() {
    let (source, mock) = with_bucket(&[]);
    let fail_once = |code| {
        let has_failed = AtomicBool::new(false);
        mock.on_request(move |_| match has_failed.swap(true, Ordering::SeqCst) {
            true => Action::Serve,
            false => Action::Fail(400, code),
        });
    };
    for code in ["IDPCommunicationError", "InvalidIdentityToken", "Throttling", "RequestLimitExceeded"] {
        fail_once(code);
        source.kvctl(&format!("backup {URL}/"), 0, &format!("{code}: refused; retrying"));
    }
    fail_once("MalformedPolicyDocument");
    source.kvctl(&format!("backup {URL}/"), 3, "MalformedPolicyDocument");
}
