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
const KEY_BYTES_MAX: usize = 4096;
const COUNTER_NAME: &[u8] = b"/.distribkv-lock";
const OLD_COUNTER_NAME: &[u8] = b"/token";
const TOKEN_DIGITS_MAX: usize = 19;
/// Tokens fit a signed integer of another store.
const TOKEN_BITS_MAX: u32 = 63;
/// More than any token of 0.7.0 has, and few enough for the later tokens.
const OLD_TOKEN_BITS_MAX: u32 = 60;
/// Far more than a shard writes during an attempt, and less than a restore skips.
const REVISION_GAP_MAX: u64 = 1 << 32;

/// One attempt to write the lock's key. Competing claims can share a token, but not a value.
pub(super) struct Claim {
    clerk: Clerk,
    key: Vec<u8>,
    counter: Vec<u8>,
    value: String,
    /// [`Claim::store`] may raise it.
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
        let Counters { counter, old_counter } = Counters::of(key)?;
        let gets = [Operation::get(&counter[..]), Operation::get(&old_counter[..])];
        let read = clerk.txn(TxnRequest::when([Condition::absent(key)]).then(gets)).await?;
        if !read.succeeded {
            return Err(LockError::Busy);
        }
        let (last, old) = (found(&read, 0), found(&read, 1));
        let read_at = read.header.unwrap_or_default().revision;
        let token = next_token(last, old, read_at)?;
        let value = format!("{token}:{:016x}", random());
        let is_unchanged = match last {
            Some(last) => Condition::value_is(&counter[..], last.value.clone()),
            None => Condition::absent(&counter[..]),
        };
        // A condition on the old counter would starve the lock while a program writes that key.
        let request = TxnRequest::when([Condition::absent(key), is_unchanged])
            .then([Operation::get(old_counter)])
            .then_put_with_ttl(key, value.as_str(), ttl)
            .then([Operation::put(&counter[..], token.to_string())])
            .then(entry.map(Operation::delete));
        let claim = Self {
            // Only a session orders a later write after one with an unknown outcome.
            clerk: clerk.with_writes(Writes::ExactlyOnce),
            key: key.to_vec(),
            counter,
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

    /// Returns the holder's token.
    pub(super) async fn store(&self, request: v1::ExpiringTxnRequest) -> Result<u64, LockError> {
        let refusal = match self.clerk.expiring_txn(request).await {
            Ok(response) if response.succeeded => return self.confirm_token(&response).await,
            Ok(_) => LockError::Busy,
            Err(error) if error.is_not_executed() => error.into(),
            Err(unknown) => return Err(unknown.into()),
        };
        self.needs_freeing.store(false, Ordering::Relaxed);
        Err(refusal)
    }

    /// Raises the token above those that a restore has lost since the read, and above the old counter.
    async fn confirm_token(&self, stored: &v1::TxnResponse) -> Result<u64, LockError> {
        let revision = stored.header.unwrap_or_default().revision;
        let gap = revision.saturating_sub(self.read_at);
        let mut token = self.token + if gap > REVISION_GAP_MAX { gap } else { 0 };
        let old = Count::of_old(found(stored, 0));
        if old.token >= token {
            token = old.next_token(revision);
        }
        if token != self.token {
            let put = Operation::put(&self.counter[..], token.to_string());
            if !self.clerk.txn(TxnRequest::when([self.guard()]).then([put])).await?.succeeded {
                return Err(Error::TryAgain { last: None }.into());
            }
        }
        Ok(token)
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
            if found(&response, 0).is_none_or(|kv| kv.value != self.value) {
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

fn found(response: &v1::TxnResponse, index: usize) -> Option<&v1::KeyValue> {
    response.results.get(index)?.found()
}

/// The keys of the last token. They have the shard of the lock, and begin with the lock's key.
pub(super) struct Counters {
    pub(super) counter: Vec<u8>,
    /// That of the Clerks up to 0.7.0. It may be a key of the program, so it is never written.
    old_counter: Vec<u8>,
}

impl Counters {
    pub(super) fn of(key: &[u8]) -> Result<Self, LockError> {
        let tag = if tag_of(key) != key {
            Vec::new()
        } else if key.is_empty() || key.contains(&b'{') || key.contains(&b'}') {
            return Err(LockError::Invalid("its key must not be empty, and may have braces only with a tag"));
        } else {
            [b"{", key, b"}"].concat()
        };
        let room = KEY_BYTES_MAX.saturating_sub(key.len() + tag.len());
        let name = &COUNTER_NAME[..room.clamp(OLD_COUNTER_NAME.len(), COUNTER_NAME.len())];
        Ok(Self { counter: [key, name, &tag].concat(), old_counter: [key, OLD_COUNTER_NAME, &tag].concat() })
    }
}

/// The state of a counter. The default is an absent one.
#[derive(Clone, Copy, Default)]
struct Count {
    token: u64,
    mod_revision: u64,
}

impl Count {
    /// `None`: the value is no number of at most these bits.
    fn parse(kv: &v1::KeyValue, bits_max: u32) -> Option<Self> {
        if kv.value.len() > TOKEN_DIGITS_MAX || !kv.value.iter().all(u8::is_ascii_digit) {
            return None;
        }
        let token: u64 = str::from_utf8(&kv.value).ok()?.parse().ok()?;
        (token >> bits_max == 0).then_some(Self { token, mod_revision: kv.mod_revision })
    }

    fn of_old(kv: Option<&v1::KeyValue>) -> Self {
        kv.and_then(|kv| Self::parse(kv, OLD_TOKEN_BITS_MAX)).unwrap_or_default()
    }

    fn next_token(self, revision: u64) -> u64 {
        self.token.saturating_sub(self.mod_revision) + revision + 1
    }
}

fn next_token(
    last: Option<&v1::KeyValue>,
    old: Option<&v1::KeyValue>,
    revision: u64,
) -> Result<u64, LockError> {
    let last = match last {
        Some(last) => Count::parse(last, TOKEN_BITS_MAX)
            .ok_or(LockError::Invalid("its counter KEY/.distribkv-lock has a value that is no token"))?,
        None => Count::default(),
    };
    let old = Count::of_old(old);
    let highest = if old.token > last.token { old } else { last };
    Ok(highest.next_token(revision))
}
