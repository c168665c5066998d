//! A waiter's place in the queue of a lock, by the rules in `proto/lock.md`.
//!
//! Invariant: the queue only decides the time of an attempt. Exclusion never depends on it.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};

use crate::wait::{PAUSE_MAX, Pauses, Refusals, random};
use crate::wire::v1::{Condition, KeyValue, Operation, ScanRequest, TxnRequest};
use crate::{Clerk, Error, ErrorKind, Writes, range_of_prefix};

const ENTRY_TTL: Duration = Duration::from_secs(2);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two looks at the lock, for a waiter that is not first.
const LOOK_INTERVAL: Duration = Duration::from_secs(3);
/// The time for which a waiter polls after it has found the queue unusable.
const POLLING_TIME: Duration = Duration::from_secs(10);

enum Step {
    Attempt,
    Repeat,
    Pause,
    Leave,
}

pub(super) struct Queue {
    clerk: Clerk,
    key: Bytes,
    counter: Vec<u8>,
    prefix: Vec<u8>,
    entry: Option<Entry>,
    polls_until: Instant,
    has_attempted: bool,
    refusals: Refusals,
}

/// Deletes its key in the background when it is dropped, on any thread.
struct Entry {
    clerk: Clerk,
    key: Bytes,
    /// `None`: it was not stored yet.
    renewed_at: Option<Instant>,
    is_first: bool,
    look_at: Instant,
    /// The mod revision of the counter, if the last look has found the lock free.
    free_at: Option<u64>,
    /// `None`: a claim has deleted it.
    runtime: Option<tokio::runtime::Handle>,
    process: u32,
}

impl Queue {
    pub(super) fn new(clerk: &Clerk, key: &[u8], counter: &[u8]) -> Self {
        Self {
            // Only a session orders the delete of an entry after its cancelled put.
            clerk: clerk.with_writes(Writes::ExactlyOnce),
            key: Bytes::copy_from_slice(key),
            prefix: [counter, b"/queue/"].concat(),
            counter: counter.to_vec(),
            entry: None,
            polls_until: Instant::now(),
            has_attempted: false,
            refusals: Refusals::default(),
        }
    }

    /// The key that the claim has to delete.
    pub(super) fn entry(&self) -> Option<Bytes> {
        self.entry.as_ref().map(|entry| entry.key.clone())
    }

    /// Ends the wait after a successful claim.
    pub(super) fn finish(mut self) {
        if let Some(entry) = &mut self.entry {
            entry.runtime = None;
        }
    }

    /// Whether the waiter has left the queue, and has to pause between its attempts.
    pub(super) fn polls(&self) -> bool {
        Instant::now() < self.polls_until
    }

    pub(super) fn leave(&mut self) {
        (self.entry, self.polls_until) = (None, Instant::now() + POLLING_TIME);
    }

    /// Returns when the next attempt is due.
    pub(super) async fn wait_for_turn(&mut self) {
        let mut pauses = Pauses::default();
        while !self.polls() {
            match if self.clerk.polls() { Ok(Step::Leave) } else { self.step().await } {
                Ok(Step::Attempt) => break,
                Ok(Step::Repeat) => pauses = Pauses::default(),
                Ok(Step::Pause) => pauses.next().await,
                Err(error) if error.is_transient() => pauses.next().await,
                // The attempt reports it, if it lasts.
                Err(error) if error.kind() == ErrorKind::Unauthenticated => {
                    pauses.next().await;
                    break;
                }
                Ok(Step::Leave) | Err(_) => self.leave(),
            }
        }
        self.has_attempted = true;
    }

    async fn step(&mut self) -> Result<Step, Error> {
        let Some(entry) = &mut self.entry else { return self.join().await };
        let renewal_at = entry.renew_if_due().await?;
        let mut awaited = None;
        if !entry.is_first {
            awaited = first_key(&self.clerk, &self.prefix, [&entry.key[..], &[0]].concat()).await?;
            entry.is_first = awaited.is_none();
        }
        if entry.is_first {
            awaited = self.clerk.get(self.key.clone()).await?.kv;
        } else if Instant::now() >= entry.look_at && entry.finds_lock_unused(&self.key, &self.counter).await?
        {
            return Ok(Step::Attempt);
        }
        let Some(awaited) = awaited else { return Ok(Step::Attempt) };
        let time = renewal_at.saturating_duration_since(Instant::now());
        let waiting = self.clerk.wait_once(awaited.key.clone(), Some(&awaited), time, &mut self.refusals);
        // A silent node must not delay the renewal.
        Ok(match timeout(time + PAUSE_MAX, waiting).await {
            Ok(Some(read)) if entry.is_first && read.kv.is_none() => Step::Attempt,
            Ok(Some(_)) | Err(_) => Step::Repeat,
            Ok(None) => Step::Pause,
        })
    }

    async fn join(&mut self) -> Result<Step, Error> {
        let place = match first_key(&self.clerk, &self.prefix, self.prefix.clone()).await? {
            None if !self.has_attempted => return Ok(Step::Attempt),
            None => Some(u64::MAX),
            Some(last) => {
                last.key.get(self.prefix.len()..).and_then(place_of).and_then(|it| it.checked_sub(1))
            }
        };
        let Some(place) = place else { return Ok(Step::Leave) };
        self.entry = Some(Entry {
            clerk: self.clerk.clone(),
            key: [&self.prefix, format!("{place:016x}-{:016x}", random()).as_bytes()].concat().into(),
            renewed_at: None,
            is_first: false,
            look_at: Instant::now() + LOOK_INTERVAL,
            free_at: None,
            runtime: Some(tokio::runtime::Handle::current()),
            process: std::process::id(),
        });
        Ok(Step::Repeat)
    }
}

impl Entry {
    /// Whether the lock has been free since the last look.
    async fn finds_lock_unused(&mut self, key: &[u8], counter: &[u8]) -> Result<bool, Error> {
        let look = TxnRequest::when([Condition::absent(key)]).then([Operation::get(counter)]);
        let counter = self.clerk.txn(look).await?.results.pop();
        let free_at = counter.map(|it| it.found().map_or(0, |kv| kv.mod_revision));
        self.look_at = Instant::now() + LOOK_INTERVAL;
        Ok(std::mem::replace(&mut self.free_at, free_at) == free_at && free_at.is_some())
    }

    /// Returns the time of the next renewal.
    async fn renew_if_due(&mut self) -> Result<Instant, Error> {
        let now = Instant::now();
        if let Some(due_at) = self.renewed_at.map(|at| at + RENEWAL_INTERVAL).filter(|at| now < *at) {
            return Ok(due_at);
        }
        // A put would wake the next waiter.
        if self.renewed_at.is_none() || !self.clerk.set_ttl(self.key.clone(), ENTRY_TTL).await?.succeeded {
            self.clerk.put_with_ttl(self.key.clone(), "", ENTRY_TTL).await?;
        }
        // A waiter on a slow link must get beyond its renewals.
        Ok(*self.renewed_at.insert(Instant::now()) + RENEWAL_INTERVAL)
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.as_ref().filter(|_| self.process == std::process::id()) {
            let (clerk, key) = (self.clerk.clone(), self.key.clone());
            runtime.spawn(async move { clerk.delete(key).await });
        }
    }
}

/// The first key of a prefix from `start` on, without its value.
async fn first_key(clerk: &Clerk, prefix: &[u8], start: Vec<u8>) -> Result<Option<KeyValue>, Error> {
    let (start, end) = (start.into(), range_of_prefix(prefix).1);
    let mut scan = clerk.scan(ScanRequest { start, end, limit: 1, keys_only: true, ..Default::default() });
    Ok(scan.next().await?.and_then(|mut kvs| kvs.pop()))
}

/// The place in the name of an entry. `None`: it is another key.
fn place_of(name: &[u8]) -> Option<u64> {
    let (place, random) = str::from_utf8(name).ok()?.split_once('-')?;
    let is_hex =
        |it: &str| it.len() == 16 && it.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    u64::from_str_radix(place, 16).ok().filter(|_| is_hex(place) && is_hex(random))
}
