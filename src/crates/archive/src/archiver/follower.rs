//! Watches all keys of a keyspace, and adds their events and the TTLs of their leases to the batch.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use distribkv_client::Error;
use distribkv_client::keyspace::KeyRange;
use distribkv_client::wire::etcdserverpb::{WatchCreateRequest, WatchResponse};
use futures_lite::future::poll_once;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::end::End;
use super::received::{Mismatch, Overlap, Received};
use super::session::{RETRY_DELAY_MAX, Session};
use super::shared::Retries;
use crate::fault::Fault;

const LEASE_CALLS_MAX: usize = 64;
/// Waiting responses share one round of calls for their leases, up to this size.
const ROUND_BYTES_MAX: usize = 256 << 10;
const RESUME_DELAY: Duration = Duration::from_millis(100);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a node may owe events. It doubles each time, because a huge revision is slow on every node.
const PATIENCE_MIN: Duration = Duration::from_secs(5);
const PATIENCE_MAX: Duration = Duration::from_secs(300);

struct Follower<'a> {
    session: &'a Session<'a>,
    overlap: Overlap,
    patience: Duration,
    retries: Retries<'a>,
}

pub async fn follow(session: &Session<'_>, overlap: Overlap) -> Result<Infallible, End> {
    let retries = session.retries("watching", RETRY_DELAY_MAX);
    let mut follower = Follower { session, overlap, patience: PATIENCE_MIN, retries };
    loop {
        match follower.read_stream().await {
            Ok(()) => sleep(RESUME_DELAY).await,
            Err(End::Failed(failure)) => follower.retries.after(failure).await?,
            Err(end) => return Err(end),
        }
    }
}

impl Follower<'_> {
    /// Returns when the stream ends.
    async fn read_stream(&mut self) -> Result<(), End> {
        let session = self.session;
        let KeyRange { key, range_end } = KeyRange::of_prefix(b"");
        let last = session.batch.borrow().last();
        let request =
            WatchCreateRequest { key, range_end, start_revision: last.cast_signed(), ..Default::default() };
        let mut watcher = session.source.keyspace.watch_fragments(request).await?;
        let mut received = Received::from(last, self.overlap);
        let mut alive_at = Instant::now();
        loop {
            let mut next = match timeout(CHECK_INTERVAL, watcher.next_of_stream()).await {
                Ok(None) => return Ok(()),
                waited => waited.ok().flatten(),
            };
            let mut has_events = false;
            while let Some(response) = next.take() {
                has_events |= !response.events.is_empty();
                if response.compact_revision > 0 {
                    self.commit(&mut received).await?;
                }
                self.add(&response, &mut received)?;
                if received.bytes() < ROUND_BYTES_MAX {
                    next = poll_once(watcher.next_of_stream()).await.flatten();
                }
            }
            self.commit(&mut received).await?;
            if has_events || !session.batch.borrow().is_behind() {
                self.retries.succeeded();
                session.wait_until(|| !session.batch.borrow().is_full()).await;
                alive_at = Instant::now();
            } else if alive_at.elapsed() > self.patience {
                watcher.abandon();
                self.patience = PATIENCE_MAX.min(self.patience * 2);
                return Err(Fault::SilentWatch.into());
            }
        }
    }

    fn add(&self, response: &WatchResponse, received: &mut Received) -> Result<(), End> {
        self.session.check_timeline(response.header.unwrap_or_default().cluster_id)?;
        let last = self.session.batch.borrow().last();
        match received.add(&response.events, response.fragment) {
            Ok(()) if response.compact_revision == 0 => Ok(()),
            Ok(()) | Err(Mismatch::NotConsecutive) => Err(End::Gap(last)),
            Err(Mismatch::OtherChanges) => {
                Err(self.session.other_history(format!("its revision {last} has other changes")))
            }
        }
    }

    /// Moves whole revisions to the batch.
    async fn commit(&mut self, received: &mut Received) -> Result<(), Error> {
        if received.has_passed_overlap() && !self.session.is_compared.replace(true) {
            self.session.notify();
        }
        let Some(revisions) = received.take() else { return Ok(()) };
        let leases = self.ttls_of(revisions.leases).await?;
        self.session.batch.borrow_mut().push(revisions.range, revisions.changes, leases);
        self.session.notify();
        self.overlap = Overlap::Known(revisions.fingerprint);
        self.patience = PATIENCE_MIN;
        Ok(())
    }

    /// The granted TTLs of some leases, because a grant is no event. 0: the lease has ended.
    async fn ttls_of(&self, ids: BTreeSet<i64>) -> Result<BTreeMap<i64, u64>, Error> {
        let mut ids = ids.into_iter();
        let (mut leases, mut calls) = (BTreeMap::new(), JoinSet::new());
        loop {
            while calls.len() < LEASE_CALLS_MAX
                && let Some(id) = ids.next()
            {
                if let Some(ttl @ 1..) = self.session.batch.borrow().ttl_of(id) {
                    leases.insert(id, ttl);
                } else {
                    let keyspace = self.session.source.keyspace.clone();
                    calls.spawn_local(async move { (id, keyspace.time_to_live(id).await) });
                }
            }
            let Some(ended) = calls.join_next().await else { return Ok(leases) };
            let (id, answer) = ended.expect("a call does not panic");
            leases.insert(id, answer?.map_or(0, |it| it.granted_ttl.cast_unsigned()));
        }
    }
}
