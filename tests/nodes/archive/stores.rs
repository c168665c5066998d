//! The store against the habits and faults of buckets and of file systems.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read as _, Seek as _};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use distribkv_archive::ArchiveError;
use distribkv_archive::store::Store;
use distribkv_archive::upload::Upload;

use super::s3_mock::{Action, S3Mock, URL};
use crate::processes::{WAIT_MAX, new_dir};

pub type Outcome<T = ()> = Result<T, ArchiveError>;

pub fn run(test: impl Future<Output = Outcome>) {
    let runtime = super::site::new_runtime();
    let limited = async { tokio::time::timeout(4 * WAIT_MAX, Box::pin(test)).await };
    runtime.block_on(limited).expect("the test ends").expect("the store works");
}

/// The period is a prime, so all parts differ.
pub fn content(length: usize) -> Vec<u8> {
    let mut bytes = Vec::from_iter(0..251).repeat(length / 251 + 1);
    bytes.truncate(length);
    bytes
}

pub async fn upload(store: &Store, path: &str, bytes: &[u8]) -> Outcome {
    let mut upload = Upload::new(store, path);
    for chunk in bytes.chunks(1_000_003) {
        upload.write(chunk).await?;
    }
    upload.finish().await
}

pub async fn download(store: &Store, path: &str) -> Outcome<Vec<u8>> {
    let (mut file, mut bytes) = (tempfile::tempfile().expect("a file"), Vec::new());
    store.download(path, store.stat(path).await?.bytes, &file, &mut |_| {}).await?;
    file.rewind().and_then(|()| file.read_to_end(&mut bytes)).expect("it is readable");
    Ok(bytes)
}

#[track_caller]
pub fn assert_error<T>(outcome: Outcome<T>, variant: &str, text: &str) {
    let Err(error) = outcome else { panic!("expected {variant} with {text:?}") };
    assert!(format!("{error:?}").starts_with(variant) && error.to_string().contains(text), "{error:?}");
}

async fn names(store: &Store, folder: &str, after: &str) -> Outcome<Vec<String>> {
    let mut names = Vec::new();
    store.list_after(folder, after, |it| names.push(it.name)).await?;
    names.sort();
    Ok(names)
}

fn with_silence_max(s3: &S3Mock, time: &str) -> Outcome<Store> {
    Store::open_with(Path::new(URL), s3.variables().into_iter().chain([("AWS_READ_TIMEOUT", time.into())]))
}

#[test]
fn a_strict_bucket_and_a_directory_behave_alike() {
    let (s3, dir) = (S3Mock::start(), new_dir());
    s3.state().page_entries = 7;
    run(async {
        for store in [s3.store(), Store::open(dir.path())?] {
            let paths = Vec::from_iter((0..20).map(|it| format!("app/{it:02}")));
            for (length, path) in paths.iter().enumerate() {
                store.put(path, content(length).into()).await?;
                assert_eq!(store.get(path, length as u64).await?, content(length));
            }
            store.put("app/inner/x", "x".into()).await?;
            store.probe("app/probe").await?;
            assert_eq!(names(&store, "app", "").await?.len(), 20);
            assert_eq!(names(&store, "app", "17").await?, ["18", "19"]);
            assert_eq!(store.children("app").await?.0, ["inner"]);
            assert_eq!(store.read("app/09", 7..99).finish().await?, [7, 8][..]);
            assert_error(store.get("app/09", 8).await, "Object", "too long");
            for _ in 0..2 {
                store.delete(&paths).await?;
            }
            assert!(
                names(&store, "app", "").await?.is_empty() && names(&store, "none", "").await?.is_empty()
            );
            assert_error(store.get("app/09", 9).await, "NotFound", "app/09");
            assert_error(store.stat("app/09").await, "NotFound", "app/09");
        }
        let written = s3.state().insert("prod/x", "x").written;
        assert_eq!(s3.store().stat("x").await?.written.0, written.0 / 1000 * 1000);
        Ok(())
    });
    assert!(
        s3.requests("LIST")
            .iter()
            .any(|it| it.query.get("start-after").is_some_and(|it| it == "prod/app/17"))
    );
}

#[test]
fn every_request_survives_a_transient_fault() {
    let bytes = content(9 << 20);
    for fault in [Action::Fail(400, "RequestTimeout"), Action::LoseAnswer] {
        let (s3, seen) = (S3Mock::start(), Mutex::new(BTreeSet::new()));
        s3.state().page_entries = 1;
        s3.on_request(move |it| {
            let request = format!("{:?}", (&it.kind, &it.key, &it.query, it.headers.get("range")));
            if seen.lock().expect("no panic").insert(request) { fault } else { Action::Serve }
        });
        run(async {
            let store = s3.store().with_retries(drop);
            store.put("a", "a".into()).await?;
            upload(&store, "b", &bytes).await?;
            assert_eq!(names(&store, "", "").await?, ["a", "b"]);
            assert!(download(&store, "b").await? == bytes, "{fault:?}");
            store.delete(&["a".into(), "b".into()]).await
        });
        assert!(s3.state().objects.is_empty());
    }
}

#[test]
fn only_a_handle_with_retries_outlasts_a_long_fault() {
    let (s3, reports) = (S3Mock::start(), Arc::new(AtomicUsize::new(0)));
    let seen = Arc::clone(&reports);
    s3.on_request(move |_| {
        if seen.load(Ordering::SeqCst) < 2 { Action::Fail(503, "SlowDown") } else { Action::Serve }
    });
    let patient = s3.store().with_retries(move |line| {
        assert!(line.contains("SlowDown") && line.contains("retrying"), "{line}");
        reports.fetch_add(1, Ordering::SeqCst);
    });
    run(async {
        assert_error(s3.store().put("a", "a".into()).await, "Store", "SlowDown");
        patient.put("a", "a".into()).await
    });
}

#[test]
fn a_refusal_and_a_server_that_never_answered_end_the_retries() {
    let s3 = S3Mock::start();
    let store = s3.store().with_retries(|line| panic!("{line}"));
    run(async {
        s3.on_request(|_| Action::LoseAnswer);
        assert_error(store.children("").await, "Store", "127.0.0.1");
        for (status, code) in [(403, "AccessDenied"), (404, "NoSuchBucket")] {
            s3.on_request(move |_| Action::Fail(status, code));
            assert_error(store.children("").await, "Settings", code);
        }
        Ok(())
    });
}

#[test]
fn a_skewed_clock_is_no_error_of_the_settings() {
    let s3 = S3Mock::start();
    s3.on_request(|_| Action::Fail(403, "RequestTimeTooSkewed"));
    run(async {
        let store = s3.store();
        let (listed, found, probed) = tokio::join!(store.children(""), store.stat("a"), store.probe("a"));
        for outcome in [listed.map(drop), found.map(drop), probed] {
            assert_error(outcome, "Store", "check the clock");
        }
        Ok(())
    });
}

#[test]
fn an_older_object_does_not_pass_for_a_lost_upload() {
    let (s3, bytes) = (S3Mock::start(), content(9 << 20));
    run(async {
        let store = s3.store();
        upload(&store, "a", &bytes).await?;
        s3.on_request(
            |it| if it.kind == "COMPLETE" { Action::Fail(404, "NoSuchUpload") } else { Action::Serve },
        );
        assert_error(upload(&store, "a", &bytes).await, "Store", "NoSuchUpload");
        store.close().await;
        Ok(())
    });
    assert!(s3.state().uploads.is_empty());
}

#[test]
fn a_transfer_may_take_longer_than_the_timeout() {
    let (s3, bytes) = (S3Mock::start(), bytes::Bytes::from(content(32 << 20)));
    s3.state().insert("prod/down", bytes.clone());
    // Each direction takes more than 5 s.
    s3.on_request(|_| Action::Slow(Duration::from_millis(10)));
    run(async {
        let store = with_silence_max(&s3, "4s")?;
        let ((), read) = tokio::try_join!(store.put("up", bytes.clone()), store.get("down", 1 << 30))?;
        assert!(read == bytes && s3.state().objects["prod/up"].bytes == bytes);
        Ok(())
    });
}

#[test]
fn silence_before_or_within_an_answer_times_out() {
    let s3 = S3Mock::start();
    s3.state().insert("prod/a", content(10_000));
    s3.on_request(|it| Action::Stall(if it.kind == "GET" { 50 } else { 0 }));
    run(async {
        let store = with_silence_max(&s3, "500ms")?;
        let (put, read) = tokio::join!(store.put("b", "b".into()), store.get("a", 10_000));
        assert_error(put, "Store", "of silence");
        assert_error(read, "Store", "of silence");
        Ok(())
    });
}

#[test]
fn an_upload_keeps_its_source_alive_while_the_bucket_fails() {
    let (s3, bytes) = (S3Mock::start(), content((24 << 20) + 10_000));
    s3.on_request(|_| Action::Fail(503, "SlowDown"));
    run(async {
        let mut upload = Upload::new(&s3.store().with_retries(drop), "a");
        for chunk in bytes.chunks(1 << 20) {
            upload.write(chunk).await?;
        }
        s3.on_request(|_| Action::Serve);
        upload.finish().await
    });
    assert!(s3.state().objects["prod/a"].bytes == bytes);
}

#[test]
fn a_thousand_parts_hold_the_expected_length() {
    let (s3, expected) = (S3Mock::start(), 9000 << 20);
    run(async {
        let mut upload = Upload::with_length(&s3.store(), "a", expected);
        upload.write(&content(21 << 20)).await?;
        upload.finish().await
    });
    let first = s3.requests("PART").into_iter().find(|it| it.query["partNumber"] == "1").expect("a part");
    let length: u64 = first.headers["content-length"].parse().expect("a number");
    // Encryption adds 16 bytes to 64 KiB.
    assert!(1000 * length > expected + expected / 4096, "{length}");
}

#[test]
fn foreign_keys_never_disturb_a_listing() {
    let s3 = S3Mock::start();
    s3.state().page_entries = 20;
    let pieces = ["", "/", ".", "..", "x", " ", "\n", "\u{1}", "&#1;", "</Contents>"];
    for folder in ["", "prod/", "prod/app/"] {
        for number in 0..1000 {
            let name = [1, 10, 100].map(|it| pieces[number / it % 10]).concat();
            s3.state().insert(&format!("{folder}{name}"), "foreign");
        }
    }
    s3.state().insert("prod/app/own", "own");
    s3.state().insert("prod/app//own", "foreign");
    run(async {
        let bucket = Store::open_with(Path::new("s3://bucket"), s3.variables())?;
        assert!(bucket.children("").await?.0.contains(&"prod".into()));
        assert!(s3.store().children("").await?.0.contains(&"app".into()));
        assert_eq!(names(&s3.store(), "app", "").await?.iter().filter(|it| *it == "own").count(), 1);
        s3.on_request(|_| Action::Fail(200, "AnotherService"));
        assert_error(bucket.children("").await, "Store", "no listing");
        Ok(())
    });
}

#[test]
fn a_server_may_answer_ranges_with_200() {
    let bytes = content(17 << 20);
    for (habit, requests) in [(Action::RangeWith200, 3), (Action::IgnoreRange, 2)] {
        let s3 = S3Mock::start();
        s3.state().insert("prod/a", bytes.clone());
        s3.on_request(move |_| habit);
        run(async {
            assert!(download(&s3.store(), "a").await? == bytes, "{habit:?}");
            assert_eq!(s3.requests("GET").len(), requests);
            s3.store().probe("probe").await
        });
    }
}

#[test]
fn the_probe_needs_reads_but_no_delete_or_listing() {
    let s3 = S3Mock::start();
    let fail = |kind: &'static str, status| {
        s3.on_request(move |it| if it.kind == kind { Action::Fail(status, "Code") } else { Action::Serve });
    };
    run(async {
        for status in [200, 403, 404, 501] {
            fail("GET", status);
            assert_error(s3.store().probe("probe").await, "Settings", "no restore would work");
        }
        fail("DELETE", 403);
        s3.store().probe("probe").await
    });
    assert!(s3.requests("LIST").is_empty());
}

#[test]
fn a_missing_or_replaced_directory_fails_until_it_returns() {
    let dir = new_dir();
    let (root, away) = (dir.path().join("archive"), dir.path().join("away"));
    run(async {
        let store = Store::create(&root)?;
        store.put("app/a", "a".into()).await?;
        fs::rename(&root, &away).expect("it moves");
        for cause in ["is missing", "was replaced"] {
            assert_error(store.put("_archive/b", "b".into()).await, "Store", cause);
            assert_error(upload(&store, "app/b", &content(9 << 20)).await, "Store", cause);
            assert_error(names(&store, "app", "").await, "Store", cause);
            assert_error(store.get("app/a", 1).await, "Store", cause);
            assert_error(store.delete(&["app/a".into()]).await, "Store", cause);
            assert_eq!(fs::create_dir(&root).is_ok(), cause == "is missing");
        }
        fs::rename(&away, &root).expect("the replacement is empty");
        assert_eq!(names(&store, "app", "").await?, ["a"]);
        // A file system that is mounted again has another id.
        fs::rename(&root, &away).and_then(|()| fs::create_dir_all(root.join("_archive"))).expect("it moves");
        store.put("_cluster/app/1/a", "a".into()).await
    });
    assert_eq!(root.join("_cluster").metadata().expect("a folder").permissions().mode() & 0o777, 0o700);
}

#[test]
fn an_unreadable_entry_fails_the_listing() {
    let name = "snapshot-0000000000000000007-20260301T143000.000Z.db";
    // A link to itself fails like EIO or ESTALE: the entry is listed, but has no metadata.
    for target in [name, "unmounted"] {
        let dir = new_dir();
        run(async {
            let store = Store::open(dir.path())?;
            symlink("nothing", dir.path().join("latest")).expect("a link");
            assert!(names(&store, "", "").await?.is_empty());
            symlink(target, dir.path().join(name)).expect("a link");
            assert_error(names(&store, "", "").await, "Store", name);
            assert_error(store.children("").await, "Store", name);
            Ok(())
        });
    }
}

#[test]
fn unfinished_files_are_hidden_and_old_ones_are_removed() {
    let dir = new_dir();
    for name in (0..1500).map(|it| it.to_string()).chain(["old#1".into(), "notes#a".into()]) {
        File::create(dir.path().join(name))
            .and_then(|it| it.set_modified(SystemTime::UNIX_EPOCH))
            .expect("a file");
    }
    File::create(dir.path().join("new#1")).expect("a file");
    run(async {
        let store = Store::open(dir.path())?;
        store.remove_abandoned("").await;
        assert_eq!(names(&store, "", "").await?.len(), 1501);
        Ok(())
    });
    assert_eq!(["old#1", "new#1"].map(|it| dir.path().join(it).exists()), [false, true]);
}
