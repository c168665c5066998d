//! Watches all keys of a keyspace, and adds their events to the batch.
//!
//! A cluster that lost its data keeps its id, and may pass the old revision unnoticed. So every stream starts
//! with the last known revision, whose events must be the same again.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use distribkv_client::Error;
use distribkv_client::keyspace::KeyRange;
use distribkv_client::wire::etcdserverpb::WatchCreateRequest;
use distribkv_client::wire::mvccpb::{Event, KeyValue};
use tokio::task::JoinSet;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::archiver::Retries;
use super::batch::revision_of;
use super::end::End;
use super::session::{RETRY_DELAY_MAX, Session};

const LEASE_CALLS_MAX: usize = 64;
const RESUME_DELAY: Duration = Duration::from_millis(100);

/// A hash of the changes of one revision.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Fingerprint(u64);

impl Fingerprint {
    pub fn with(self, kv: &KeyValue) -> Self {
        let numbers = [kv.create_revision, kv.version, kv.lease].map(i64::to_le_bytes);
        let parts = [&kv.key[..], &kv.value[..], numbers.as_flattened()];
        Self(parts.into_iter().fold(self.0, |seed, part| xxh3_64_with_seed(part, seed)))
    }

    fn of(events: &[Event]) -> Self {
        events.iter().filter_map(|event| event.kv.as_ref()).fold(Self::default(), Self::with)
    }
}

/// What is known of the last revision.
#[derive(Clone, Copy)]
pub enum Overlap {
    Known(Fingerprint),
    /// Its events are stored, if it has any, so that a later writer can compare them.
    Wanted,
    /// Its events would join those before a gap, whose history could not be compared.
    Skipped,
}

pub async fn follow(session: &Session<'_>, mut overlap: Overlap) -> Result<Infallible, End> {
    let mut retries = session.retries("watching", RETRY_DELAY_MAX);
    loop {
        match read_stream(session, &mut overlap, &mut retries).await {
            Ok(()) => tokio::time::sleep(RESUME_DELAY).await,
            Err(End::Failed(failure)) => retries.after(failure).await?,
            Err(end) => return Err(end),
        }
    }
}

/// Returns when the stream ends.
async fn read_stream(
    session: &Session<'_>,
    overlap: &mut Overlap,
    retries: &mut Retries<'_>,
) -> Result<(), End> {
    let KeyRange { key, range_end } = KeyRange::of_prefix(b"");
    let start_revision = session.batch.borrow().last().cast_signed();
    let request = WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
    let mut watcher = session.source.keyspace.watch(request).await?;
    let mut is_first = true;
    while let Some(response) = watcher.next_of_stream().await {
        session.check_timeline(response.header.unwrap_or_default().cluster_id)?;
        let last = session.batch.borrow().last();
        if response.compact_revision > 0 {
            return Err(End::Gap(last));
        }
        if let Some(newest) = response.events.last().map(revision_of) {
            let mut events = &response.events[..];
            let repeated = if is_first { events.partition_point(|it| revision_of(it) == last) } else { 0 };
            if !are_consecutive(&events[repeated..], last + 1) {
                return Err(End::Gap(last));
            }
            let fingerprint =
                Fingerprint::of(&events[events.partition_point(|it| revision_of(it) < newest)..]);
            match *overlap {
                Overlap::Known(known) if is_first && known != Fingerprint::of(&events[..repeated]) => {
                    return Err(session.other_history(format!("its revision {last} has other changes")));
                }
                Overlap::Wanted => {}
                Overlap::Known(_) | Overlap::Skipped => events = &events[repeated..],
            }
            let leases = leases_of(session, events).await?;
            session.batch.borrow_mut().push(events, leases);
            (*overlap, is_first) = (Overlap::Known(fingerprint), false);
            session.notify();
        }
        retries.succeeded();
        session.wait_until(|| !session.batch.borrow().is_full()).await;
    }
    Ok(())
}

fn are_consecutive(events: &[Event], first: u64) -> bool {
    let revisions = events.chunk_by(|one, next| revision_of(one) == revision_of(next));
    revisions.zip(first..).all(|(events, expected)| revision_of(&events[0]) == expected)
}

/// The granted TTLs of the leases of some events, because a grant is no event. 0: the lease has ended.
async fn leases_of(session: &Session<'_>, events: &[Event]) -> Result<BTreeMap<i64, u64>, Error> {
    let ids: BTreeSet<_> = events.iter().filter_map(|it| it.kv.as_ref()).map(|kv| kv.lease).collect();
    let mut ids = ids.into_iter().filter(|id| *id != 0);
    let (mut leases, mut calls) = (BTreeMap::new(), JoinSet::new());
    loop {
        while calls.len() < LEASE_CALLS_MAX
            && let Some(id) = ids.next()
        {
            if let Some(ttl @ 1..) = session.batch.borrow().ttl_of(id) {
                leases.insert(id, ttl);
            } else {
                let keyspace = session.source.keyspace.clone();
                calls.spawn_local(async move { (id, keyspace.time_to_live(id).await) });
            }
        }
        let Some(ended) = calls.join_next().await else { return Ok(leases) };
        let (id, answer) = ended.expect("a call does not panic");
        leases.insert(id, answer?.map_or(0, |it| it.granted_ttl.cast_unsigned()));
    }
}
