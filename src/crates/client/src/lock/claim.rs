//! The calls of the protocol in `proto/lock.md`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::slot::tag_of;

use super::LockError;
use super::lease::Stopwatch;
use crate::operation::keys_of_txn;
use crate::wait::{PAUSE_MAX, random};
use crate::wire::ttl_ms;
use crate::wire::v1::{self, Condition, Operation, TxnRequest};
use crate::{Clerk, Error, Writes, events};

const FREE_ATTEMPTS_MAX: u32 = 3;
const TOKEN_DIGITS_MAX: usize = 18;
/// Far more than a shard writes during an attempt, and less than a restore skips.
const REVISION_GAP_MAX: u64 = 1 << 32;

/// One attempt to write the lock's key. Competing claims can share a token, but not a value.
pub(super) struct Claim {
    clerk: Clerk,
    key: Vec<u8>,
    value: String,
    token: u64,
    /// The revision from which the token was computed.
    read_at: u64,
    ttl: Duration,
    /// Whether the value may be stored, now or later.
    needs_freeing: AtomicBool,
    has_warned: AtomicBool,
    process: u32,
}

impl Claim {
    /// Returns a claim with the next token and the request for [`Claim::store`], if the lock is free.
    /// That also deletes the waiter's `entry`.
    pub(super) async fn prepare(
        clerk: &Clerk,
        key: &[u8],
        ttl: Duration,
        entry: Option<Bytes>,
    ) -> Result<(Self, v1::ExpiringTxnRequest), LockError> {
        let counter = &counter_of(key)?[..];
        let read = TxnRequest::when([Condition::absent(key)]).then([Operation::get(counter)]);
        let read = clerk.txn(read).await?;
        if !read.succeeded {
            return Err(LockError::Busy);
        }
        let last = found(&read);
        let read_at = read.header.unwrap_or_default().revision;
        let token = next_token(last, read_at)?;
        let value = format!("{token}:{:016x}", random());
        let is_unchanged = match last {
            Some(last) => Condition::value_is(counter, last.value.clone()),
            None => Condition::absent(counter),
        };
        let request = TxnRequest::when([Condition::absent(key), is_unchanged])
            .then_put_with_ttl(key, value.as_str(), ttl)
            .then([Operation::put(counter, token.to_string())])
            .then(entry.map(Operation::delete));
        let claim = Self {
            // Only a session orders a later write after one with an unknown outcome.
            clerk: clerk.with_writes(Writes::ExactlyOnce),
            key: key.to_vec(),
            value,
            token,
            read_at,
            ttl,
            needs_freeing: AtomicBool::new(true),
            has_warned: AtomicBool::new(false),
            process: std::process::id(),
        };
        Ok((claim, request))
    }

    pub(super) async fn store(&self, request: v1::ExpiringTxnRequest) -> Result<(), LockError> {
        let refusal = match self.clerk.expiring_txn(request).await {
            Ok(response) if response.succeeded => return self.check_revision(&response).await,
            Ok(_) => LockError::Busy,
            Err(error) if error.is_not_executed() => error.into(),
            Err(unknown) => return Err(unknown.into()),
        };
        self.needs_freeing.store(false, Ordering::Relaxed);
        Err(refusal)
    }

    /// Fails if the cluster was restored since the read, and moves the counter beyond the lost tokens.
    async fn check_revision(&self, stored: &v1::TxnResponse) -> Result<(), LockError> {
        let gap = stored.header.unwrap_or_default().revision.saturating_sub(self.read_at);
        if gap <= REVISION_GAP_MAX {
            return Ok(());
        }
        let put = Operation::put(counter_of(&self.key)?, (self.token + gap).to_string());
        self.clerk.txn(TxnRequest::when([self.guard()]).then([put])).await?;
        Err(Error::TryAgain { last: None }.into())
    }

    pub(super) fn token(&self) -> u64 {
        self.token
    }

    pub(super) fn guard(&self) -> Condition {
        Condition::value_is(self.key.clone(), self.value.clone())
    }

    /// Returns when the renewal was sent, or `None` if the key no longer has this claim.
    pub(super) async fn renew(&self) -> Result<Option<Stopwatch>, Error> {
        // A wiped cluster repeats revisions, so the value has to show whose revision this is.
        let read = self.clerk.get(self.key.clone()).await?;
        let Some(stored) = read.kv.filter(|kv| kv.value == self.value) else { return Ok(None) };
        let request = v1::SetTtlRequest {
            key: stored.key,
            ttl_ms: Some(ttl_ms(self.ttl)),
            if_mod_revision: Some(stored.mod_revision),
        };
        let sent = Stopwatch::start();
        Ok(self.clerk.set_ttl_with(request).await?.succeeded.then_some(sent))
    }

    /// Returns `None` if the key no longer has this claim.
    pub(super) async fn txn(&self, mut request: TxnRequest) -> Result<Option<v1::TxnResponse>, Error> {
        if keys_of_txn(&request).any(|key| tag_of(key) != tag_of(&self.key))
            && !self.has_warned.swap(true, Ordering::Relaxed)
        {
            events::wrong_tag();
        }
        request.conditions.push(self.guard());
        let mut response = self.clerk.txn(request.otherwise([Operation::get(self.key.clone())])).await?;
        if !response.succeeded {
            if found(&response).is_none_or(|kv| kv.value != self.value) {
                return Ok(None);
            }
            response.results.clear();
        }
        Ok(Some(response))
    }

    pub(super) fn needs_freeing(&self) -> bool {
        self.needs_freeing.load(Ordering::Relaxed) && self.process == std::process::id()
    }

    /// Returns whether the key had this claim. The Clerk applies no earlier write after this one.
    pub(super) async fn free(&self) -> Result<bool, Error> {
        if !self.needs_freeing() {
            return Ok(false);
        }
        let request = TxnRequest::when([self.guard()]).then([Operation::delete(self.key.clone())]);
        let response = self.clerk.txn(request).await?;
        self.needs_freeing.store(false, Ordering::Relaxed);
        Ok(response.succeeded)
    }

    /// If this fails, the key expires.
    pub(super) async fn free_with_retries(self: Arc<Self>) {
        for _ in 0..FREE_ATTEMPTS_MAX {
            if !self.free().await.is_err_and(|error| error.is_transient()) {
                return;
            }
            tokio::time::sleep(PAUSE_MAX).await;
        }
    }
}

/// Frees its claim in the background when it is dropped, on any thread.
pub(super) struct OwnedClaim {
    claim: Arc<Claim>,
    runtime: tokio::runtime::Handle,
}

impl OwnedClaim {
    pub(super) fn new(claim: Claim) -> Self {
        Self { claim: Arc::new(claim), runtime: tokio::runtime::Handle::current() }
    }
}

impl std::ops::Deref for OwnedClaim {
    type Target = Arc<Claim>;

    fn deref(&self) -> &Arc<Claim> {
        &self.claim
    }
}

impl Drop for OwnedClaim {
    fn drop(&mut self) {
        if self.claim.needs_freeing() {
            self.runtime.spawn(Arc::clone(&self.claim).free_with_retries());
        }
    }
}

fn found(response: &v1::TxnResponse) -> Option<&v1::KeyValue> {
    response.results.first()?.found()
}

/// The key of the last token. It has the shard of the lock, and begins with the lock's key.
pub(super) fn counter_of(key: &[u8]) -> Result<Vec<u8>, LockError> {
    if tag_of(key) != key {
        return Ok([key, b"/token"].concat());
    }
    if key.is_empty() || key.contains(&b'{') || key.contains(&b'}') {
        return Err(LockError::Invalid("its key must not be empty, and may have braces only with a tag"));
    }
    Ok([key, b"/token{", key, b"}"].concat())
}

fn next_token(last: Option<&v1::KeyValue>, revision: u64) -> Result<u64, LockError> {
    let Some(last) = last else { return Ok(revision + 1) };
    let is_plain = last.value.len() <= TOKEN_DIGITS_MAX && last.value.iter().all(u8::is_ascii_digit);
    match String::from_utf8_lossy(&last.value).parse::<u64>() {
        Ok(token) if is_plain => Ok(token.saturating_sub(last.mod_revision) + revision + 1),
        _ => {
            Err(LockError::Invalid("it reserves the key KEY/token for its token, but that has another value"))
        }
    }
}
