//! Watches all keys of a keyspace, and adds their events and the TTLs of their leases to the batch.

use std::collections::BTreeMap;
use std::time::Duration;

use distribkv_client::Error;
use tokio::time::{Instant, sleep};

use super::end::End;
use super::session::{Continuity, RETRY_DELAY_MAX, Session};
use super::shared::Retries;
use crate::fault::Fault;
use crate::follow::received::{Mismatch, Overlap, Received};
use crate::follow::{PATIENCE_MIN, Round, Stream, granted_ttls};
use crate::stage::{fenced_ttls, status_of, unless_mirrored};

const RESUME_DELAY: Duration = Duration::from_millis(100);

struct Follower<'a> {
    session: &'a Session<'a>,
    overlap: Overlap,
    /// The revision at which a former mirror was loaded, or 0. Its events cannot be watched.
    base: u64,
    patience: Duration,
    retries: Retries<'a>,
}

pub async fn follow(session: &Session<'_>, overlap: Overlap) -> Result<!, End> {
    let retries = session.retries("watching", RETRY_DELAY_MAX);
    let mut follower = Follower { session, overlap, base: 0, patience: PATIENCE_MIN, retries };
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
        let last = || session.batch.borrow().last();
        let received = Received::from(last(), self.overlap);
        let start = last().max(self.base + 1);
        let mut stream = Stream::open(&session.source.keyspace, start, received).await?;
        loop {
            let round = stream.read(|cluster_id| session.check_timeline(cluster_id)).await?;
            match round {
                Round::Closed => return Ok(()),
                Round::Mismatch(Mismatch::NotConsecutive) => return Err(End::Gap(last())),
                Round::Mismatch(Mismatch::OtherChanges) => {
                    return Err(session.other_history(format!("its revision {} has other changes", last())));
                }
                Round::Events | Round::Idle | Round::Compacted => self.commit(&mut stream.received).await?,
            }
            if round == Round::Compacted && start == last() && self.is_base(start).await? {
                self.base = start;
                return Ok(());
            } else if round == Round::Compacted {
                return Err(End::Gap(last()));
            } else if round == Round::Events || !session.batch.borrow().is_behind() {
                self.retries.succeeded();
                session.wait_until(|| !session.batch.borrow().is_full()).await;
                stream.alive_at = Instant::now();
            } else if stream.alive_at.elapsed() > self.patience {
                stream.abandon(&mut self.patience);
                return Err(Fault::SilentWatch.into());
            }
        }
    }

    /// Whether a watch from this revision was cancelled only because a mirror was loaded at it.
    async fn is_base(&self, revision: u64) -> Result<bool, End> {
        if matches!(self.overlap, Overlap::Known(_)) {
            return Ok(false);
        }
        match status_of(&self.session.source.mirror_calls).await {
            Some((_, status)) => Ok(status.mirror.base.0 == revision),
            // No compaction cancels a watch from the newest revision.
            None => Ok(self.session.current().await?.revision == revision),
        }
    }

    async fn ttls(&self, ids: &[i64]) -> Result<BTreeMap<i64, u64>, Error> {
        let source = self.session.source;
        loop {
            let granted = granted_ttls(&source.keyspace, ids.iter().copied());
            if let Ok(granted) = unless_mirrored(&source.mirror_calls, granted).await {
                return granted;
            } else if let Some(granted) = fenced_ttls(&source.mirror_calls, ids).await {
                return Ok(granted);
            }
        }
    }

    /// Moves whole revisions to the batch.
    async fn commit(&mut self, received: &mut Received) -> Result<(), Error> {
        let session = self.session;
        if received.has_passed_overlap()
            && session.continuity.replace(Continuity::Matched) != Continuity::Matched
        {
            session.notify();
        }
        let Some(revisions) = received.take() else { return Ok(()) };
        let known = |id: &i64| Some((*id, session.batch.borrow().ttl_of(*id).filter(|ttl| *ttl > 0)?));
        let mut leases: BTreeMap<_, _> = revisions.leases.iter().filter_map(known).collect();
        let unknown: Vec<_> =
            revisions.leases.iter().copied().filter(|id| !leases.contains_key(id)).collect();
        leases.extend(self.ttls(&unknown).await?);
        session.batch.borrow_mut().push(revisions.range, revisions.changes, leases);
        session.notify();
        self.overlap = Overlap::Known(revisions.fingerprint);
        self.patience = PATIENCE_MIN;
        Ok(())
    }
}
