//! Follows all keys of a keyspace or an etcd, for the archiver and for mirrors.

pub mod received;

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use distribkv_client::Error;
use distribkv_client::keyspace::{KeyRange, Keyspace, Watcher};
use distribkv_client::transfer::idle_timeout;
use distribkv_client::wire::etcdserverpb::WatchCreateRequest;
use futures_lite::future::poll_once;
use tokio::task::JoinSet;
use tokio::time::Instant;

use received::{Mismatch, Received};

const LEASE_CALLS_MAX: usize = 64;
const ROUND_BYTES_DEFAULT: usize = 256 << 10;
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a node may owe events. It doubles each time, because a huge revision is slow on every node.
pub const PATIENCE_MIN: Duration = Duration::from_secs(5);
const PATIENCE_MAX: Duration = Duration::from_secs(300);

/// One watch on one node.
pub struct Stream {
    watcher: Watcher,
    pub received: Received,
    /// When the node last owed no events.
    pub alive_at: Instant,
    /// Waiting responses share one round of calls for their leases, up to this size.
    pub round_bytes_max: usize,
}

/// The result of one read of a stream.
#[derive(Debug, PartialEq, Eq)]
pub enum Round {
    Events,
    Idle,
    Closed,
    /// The next revision is compacted. The received ones are valid.
    Compacted,
    Mismatch(Mismatch),
}

impl Stream {
    pub async fn open(keyspace: &Keyspace, start: u64, received: Received) -> Result<Self, Error> {
        let KeyRange { key, range_end } = KeyRange::of_prefix(b"");
        let request =
            WatchCreateRequest { key, range_end, start_revision: start.cast_signed(), ..Default::default() };
        let watcher = keyspace.watch_fragments(request).await?;
        Ok(Self { watcher, received, alive_at: Instant::now(), round_bytes_max: ROUND_BYTES_DEFAULT })
    }

    /// Waits up to two seconds for a response to begin, and adds those that have arrived. `check` gets the
    /// cluster id of each.
    pub async fn read<E>(&mut self, check: impl Fn(u64) -> Result<(), E>) -> Result<Round, E> {
        let mut next = match idle_timeout(CHECK_INTERVAL, pin!(self.watcher.next_of_stream())).await {
            Some(None) => return Ok(Round::Closed),
            waited => waited.flatten(),
        };
        let mut round = Round::Idle;
        while let Some(response) = next.take() {
            check(response.header.unwrap_or_default().cluster_id)?;
            if let Err(mismatch) = self.received.add(&response.events, response.fragment) {
                return Ok(Round::Mismatch(mismatch));
            } else if response.compact_revision > 0 {
                return Ok(Round::Compacted);
            } else if !response.events.is_empty() {
                round = Round::Events;
            }
            if self.received.bytes() < self.round_bytes_max {
                next = poll_once(self.watcher.next_of_stream()).await.flatten();
            }
        }
        Ok(round)
    }

    /// Gives up a node that has owed events for too long. The next one gets more time.
    pub fn abandon(self, patience: &mut Duration) {
        self.watcher.abandon();
        *patience = PATIENCE_MAX.min(*patience * 2);
    }
}

/// The granted TTLs of some leases, because a grant is no event. 0: the lease has ended.
pub async fn granted_ttls(
    keyspace: &Keyspace,
    mut ids: impl Iterator<Item = i64>,
) -> Result<BTreeMap<i64, u64>, Error> {
    let (mut leases, mut calls) = (BTreeMap::new(), JoinSet::new());
    loop {
        while calls.len() < LEASE_CALLS_MAX
            && let Some(id) = ids.next()
        {
            let keyspace = keyspace.clone();
            calls.spawn(async move { (id, keyspace.time_to_live(id).await) });
        }
        let Some(ended) = calls.join_next().await else { return Ok(leases) };
        let (id, answer) = ended.expect("a call does not panic");
        leases.insert(id, answer?.map_or(0, |it| it.granted_ttl.cast_unsigned()));
    }
}
