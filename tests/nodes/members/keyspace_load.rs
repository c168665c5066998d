//! Load on the etcd API with a record of every outcome: a writer, a watcher, and a key whose lease is
//! renewed.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use distribkv::client::Error;
use distribkv::client::keyspace::{KeepAlive, Keyspace};
use distribkv::wire::etcdserverpb as pb;
use tokio::task::{JoinHandle, spawn_local};

use crate::processes::etcd;
use crate::processes::wait::wait_until;

const LEASE_SECONDS: i64 = 8;

/// The revision of each key.
type Revisions = BTreeMap<Bytes, i64>;

pub struct KeyspaceLoad {
    keyspace: Keyspace,
    stop: Rc<Cell<bool>>,
    /// Returns the acknowledged puts, and the longest time between two of them.
    writer: JoinHandle<(Revisions, Duration)>,
    events: Rc<RefCell<Vec<(Bytes, i64)>>>,
    watcher: JoinHandle<()>,
    _lease: KeepAlive,
}

impl KeyspaceLoad {
    /// Starts on the current `LocalSet`.
    pub async fn start(keyspace: Keyspace) -> Self {
        let lease = keyspace.grant(LEASE_SECONDS).await.expect("granted").id;
        keyspace.put_with(pb::PutRequest { lease, ..etcd::put("leased", "") }).await.expect("written");
        let mut stream = keyspace.watch_prefix(b"load/").await.expect("the watch opens");
        let events = Rc::<RefCell<Vec<_>>>::default();
        let seen = Rc::clone(&events);
        let watcher = spawn_local(async move {
            loop {
                let batch = stream.next().await.expect("the watch follows the members");
                seen.borrow_mut()
                    .extend(batch.into_iter().filter_map(|it| it.kv).map(|it| (it.key, it.mod_revision)));
            }
        });
        let stop = Rc::<Cell<bool>>::default();
        let writer = spawn_local(write(keyspace.clone(), Rc::clone(&stop)));
        let _lease = keyspace.keep_alive(lease).await.expect("renewed");
        Self { keyspace, stop, writer, events, watcher, _lease }
    }

    /// Asserts that no write and no event is lost. Returns the longest time between two writes.
    pub async fn stop_and_check(self) -> Duration {
        self.stop.set(true);
        let (acknowledged, longest_pause) = self.writer.await.expect("the writer does not panic");
        let last =
            self.keyspace.put("load/last", "").await.expect("written").header.expect("a header").revision;
        let has_last =
            async || self.watcher.is_finished() || self.events.borrow().last().is_some_and(|it| it.1 == last);
        wait_until("the last event", has_last).await;
        self.watcher.abort();
        let events = self.events.take();
        assert!(events.windows(2).all(|pair| pair[0].1 + 1 == pair[1].1), "an event is missing or repeated");
        let stored = self.keyspace.range(etcd::prefix("load/")).await.expect("read").kvs;
        let stored: Revisions = stored.into_iter().map(|kv| (kv.key, kv.mod_revision)).collect();
        assert!(stored == events.into_iter().collect(), "the events differ from the stored keys");
        assert!(acknowledged.len() > 20, "only {} writes", acknowledged.len());
        for (key, revision) in &acknowledged {
            assert_eq!(stored.get(key), Some(revision), "the acknowledged put of {key:?}");
        }
        assert_eq!(self.keyspace.get("leased").await.expect("read").kvs.len(), 1, "the lease has expired");
        longest_pause
    }
}

async fn write(keyspace: Keyspace, stop: Rc<Cell<bool>>) -> (Revisions, Duration) {
    let (mut acknowledged, mut longest, mut last) = (Revisions::new(), Duration::ZERO, Instant::now());
    for key in (0..).map(|number| format!("load/{number}")).take_while(|_| !stop.get()) {
        match keyspace.put(key.as_str(), "value").await {
            Ok(response) => {
                acknowledged.insert(key.into(), response.header.expect("a header").revision);
                longest = longest.max(std::mem::replace(&mut last, Instant::now()).elapsed());
            }
            Err(error) => assert!(!matches!(error, Error::ChangeRequest { .. }), "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    (acknowledged, longest)
}
