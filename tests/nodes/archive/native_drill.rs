//! All nodes are destroyed under a native load, and return from an encrypted archive with other shards.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use distribkv::client::{Clerk, Credentials, Options, Security};
use distribkv::tls::{Authority, ClientTls, Files};
use distribkv::wire::v1;
use distribkv_archive::time::Time;
use tokio::task::JoinSet;

use super::encryption::new_key_file;
use super::native_log::restored_time;
use super::site::{Site, new_runtime};
use crate::processes::wait::{WAIT, observe};
use crate::processes::{Cluster, Process, QUICK_FLAGS};

const WRITERS: u64 = 8;
const WRITER_PAUSE: Duration = Duration::from_millis(5);

/// A put, or a delete without a value.
#[derive(Debug)]
struct Write {
    value: Option<String>,
    /// The time of the acknowledgement, and the revision and the version of a put.
    acknowledged: Option<(Instant, u64, u64)>,
}

/// Each key has one writer, so its writes are in order. Each phase has its own keys.
#[derive(Default)]
struct Model {
    phase: &'static str,
    writes: BTreeMap<String, Vec<Write>>,
}

#[derive(Clone, Default)]
struct Load(Arc<Mutex<Model>>);

impl Load {
    fn model(&self) -> MutexGuard<'_, Model> {
        self.0.lock().expect("no writer panics")
    }

    fn wait_for_writes(&self, phase: &str, count: usize) {
        WAIT.block_until(&format!("{count} writes {phase}"), || {
            let model = self.model();
            let writes = model.writes.iter().filter(|(key, _)| key.starts_with(phase)).flat_map(|(_, it)| it);
            observe(writes.filter(|it| it.acknowledged.is_some()).count(), |found| *found >= count)
        });
    }

    /// Writes until the phase is empty. The keys grow in number, and some have values for a value file.
    async fn write(self, clerk: Clerk, writer: u64) {
        for number in 0_u64.. {
            let phase = self.model().phase;
            if phase.is_empty() {
                return;
            }
            let key = format!("{phase}/{writer}/{}", number * 7919 % (number / 2 + 1));
            let length = if number % 50 == 0 { 5000 } else { 200 };
            let value = (number % 7 != 6).then(|| format!("{number:x>length$}"));
            let outcome = match &value {
                Some(value) => clerk.put(&*key, &**value).await.map(|it| (it.header, it.version)),
                None => clerk.delete(&*key).await.map(|it| (it.header, 0)),
            };
            let acknowledged = outcome
                .ok()
                .map(|(header, version)| (Instant::now(), header.unwrap_or_default().revision, version));
            self.model().writes.entry(key).or_default().push(Write { value, acknowledged });
            tokio::time::sleep(WRITER_PAUSE).await;
        }
    }
}

/// Whether a key has its last write that was acknowledged before a time, or a later one.
fn is_recent(found: Option<&v1::KeyValue>, writes: &[Write], time: Instant) -> bool {
    let needed = writes.iter().rposition(|it| it.acknowledged.is_some_and(|(at, ..)| at < time));
    let is_found = |write: &Write| match (found, &write.value) {
        (Some(kv), Some(value)) => {
            let has_numbers = |(_, revision, version)| (kv.mod_revision, kv.version) == (revision, version);
            kv.value == value.as_bytes() && write.acknowledged.is_none_or(has_numbers)
        }
        (found, value) => found.is_none() && value.is_none(),
    };
    (needed.is_none() && found.is_none()) || writes[needed.unwrap_or(0)..].iter().any(is_found)
}

async fn all_keys(clerk: &Clerk) -> BTreeMap<String, v1::KeyValue> {
    let (mut scan, mut keys) = (clerk.scan(v1::ScanRequest::default()), BTreeMap::new());
    while let Some(page) = scan.next().await.expect("the cluster serves") {
        keys.extend(page.into_iter().map(|kv| (String::from_utf8_lossy(&kv.key).into_owned(), kv)));
    }
    keys
}

fn protected_site() -> Site {
    let mut cluster = Cluster::new_elastic(0, &QUICK_FLAGS);
    cluster.ca = Some(Authority::new("ca").expect("a CA"));
    cluster.kvctl_flags += " --cacert ca.crt --user root:secret";
    cluster.found(3);
    std::fs::write(cluster.dir().join("archive.key"), new_key_file().0).expect("writable");
    let site = Site { key: "archive.key", ..Site::start(cluster) };
    site.run("user add root:secret; auth enable; keyspace create blue; --keyspace blue put k tenant");
    site
}

/// `wait` runs under the load, and returns the time before which no write may be lost.
fn drill(archiver_flags: &str, wait: impl FnOnce(&Site) -> Instant) {
    let (mut site, load) = (protected_site(), Load::default());
    let files = Files { ca: Some(site.cluster.dir().join("ca.crt")), ..Files::default() };
    let security = Security::default()
        .with_tls(ClientTls::load(files).expect("a valid CA"))
        .with_credentials(Credentials::new("root", "secret"));
    let (endpoints, writers) = (site.cluster.addresses(), load.clone());
    load.model().phase = "before";
    let client = thread::spawn(move || {
        new_runtime().block_on(async {
            let clerk = Clerk::connect_secure(endpoints, Options::default(), security).expect("valid");
            let tasks = (0..WRITERS).map(|writer| writers.clone().write(clerk.clone(), writer));
            tasks.collect::<JoinSet<_>>().join_all().await;
            all_keys(&clerk).await
        })
    });
    let command = site.command(&format!("archive run archive --all-keyspaces {archiver_flags}"));
    let mut archiver = Process::start(command);
    load.wait_for_writes("before", 500);
    let complete_until = wait(&site);
    archiver.kill();
    site.destroy();
    load.model().phase = "during";

    site.shards = 5;
    site.restore("--from archive --redistribute");
    load.model().phase = "after";
    load.wait_for_writes("after", 500);
    load.model().phase = "";
    let (mut found, end) = (client.join().expect("the Clerk has continued"), Instant::now());
    for (key, writes) in &load.model().writes {
        let (kv, time) = (found.remove(key), if key.starts_with("before") { complete_until } else { end });
        assert!(is_recent(kv.as_ref(), writes, time), "{key} is {kv:?} after {writes:?}");
    }
    assert_eq!(found, BTreeMap::new(), "these keys were never written");
    assert_eq!(site.json("shards")[0]["shards"].as_array().map(Vec::len), Some(5));
    site.kvctl("--keyspace blue get k", 0, "tenant");
}

#[test]
fn a_restore_with_other_shards_has_the_writes_before_its_point() {
    drill("--interval 100ms", |site| {
        site.wait_until_archived(&["keyspace blue: 1 keys", "with all writes"]);
        let (instant, time) = (Instant::now(), Time::now());
        WAIT.block_until("a later point", || {
            let exit = site.exit_of(site.restore_command(1, "--from archive --dry-run"));
            observe(restored_time(&exit.output), |it| *it > time)
        });
        instant
    });
}

#[test]
#[ignore = "takes a minute; `.ci/long drill` runs it"]
fn with_default_settings_a_restore_has_every_write_that_is_fifteen_seconds_old() {
    drill("", |_| {
        // The loss comes shortly before the next upload.
        thread::sleep(Duration::from_secs(38));
        Instant::now().checked_sub(Duration::from_secs(15)).expect("the load has run that long")
    });
}
