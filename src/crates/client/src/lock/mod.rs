//! A lock with a fencing token. `proto/lock.md` has the protocol, which all Clerks share.
//!
//! Invariants:
//! - The holder's lease ends before the lock's key can expire.
//! - A claim that may be stored has an `OwnedClaim`. So any future may be dropped at any point.

mod claim;
mod lease;
mod queue;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinHandle;

use self::claim::{Claim, Counters, OwnedClaim};
use self::lease::{Lease, Stopwatch};
use self::queue::Queue;
use crate::wait::{PAUSE_MAX, Pauses};
use crate::wire::v1::{Condition, Operation, TxnRequest, TxnResponse};
use crate::{Clerk, Error, ErrorKind};

/// Why an operation of a [`Lock`] failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// Another holder has the lock.
    #[error("another holder has the lock")]
    Busy,
    /// The lock is no longer held. A write with this error was not executed.
    #[error("the lock was lost")]
    Lost,
    /// An argument or the stored token is invalid.
    #[error("cannot use the lock: {0}")]
    Invalid(&'static str),
    /// A call of the Clerk has failed.
    #[error(transparent)]
    Call(#[from] Error),
}

/// Locks. They need a finalized cluster.
impl Clerk {
    /// Waits for a lock, also during an outage. `ttl` is how long it outlives its holder: 1 s to 24 h.
    /// Waiters get it in about their order. To limit the wait, drop the future, as
    /// [`tokio::time::timeout`] does.
    ///
    /// The lock keeps its token and its queue in keys that begin with `KEY/.distribkv-lock`.
    ///
    /// # Errors
    /// [`LockError::Invalid`], or an error that retries do not remove, such as a missing permission.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub async fn lock(&self, key: impl Into<Vec<u8>>, ttl: Duration) -> Result<Lock, LockError> {
        let key = key.into();
        check_ttl(ttl)?;
        let mut queue = Queue::new(self, &key, &Counters::of(&key)?.counter);
        let (mut unsettled, mut pauses) = (None, Pauses::default());
        loop {
            // A claim with an unknown outcome may block the lock, so it is settled without a wait.
            if let Some(claim) = unsettled.as_ref().filter(|claim: &&OwnedClaim| claim.needs_freeing()) {
                match claim.free().await {
                    Ok(_) => {}
                    Err(error) if error.is_transient() => pauses.next().await,
                    Err(error) => return Err(error.into()),
                }
                continue;
            }
            queue.wait_for_turn().await;
            match attempt(self, &key, ttl, queue.entry(), &mut unsettled).await {
                Ok(lock) => {
                    queue.finish();
                    return Ok(lock);
                }
                Err(LockError::Busy) if !queue.polls() => {}
                Err(LockError::Busy) => pauses.next().await,
                Err(LockError::Call(error)) if error.is_transient() => pauses.next().await,
                Err(LockError::Call(error)) if error.kind() == ErrorKind::Unauthenticated => {
                    return Err(LockError::Call(error));
                }
                // The entry may be the cause.
                Err(LockError::Call(_)) if queue.entry().is_some() => queue.leave(),
                Err(error) => return Err(error),
            }
        }
    }

    /// Like [`Clerk::lock`], but makes only one attempt, which ignores the queue of the waiters.
    ///
    /// # Errors
    /// See [`LockError`].
    ///
    /// # Panics
    /// As [`Clerk::lock`].
    pub async fn try_lock(&self, key: impl Into<Vec<u8>>, ttl: Duration) -> Result<Lock, LockError> {
        check_ttl(ttl)?;
        attempt(self, &key.into(), ttl, None, &mut None).await
    }
}

fn check_ttl(ttl: Duration) -> Result<(), LockError> {
    let is_valid = (Duration::from_secs(1)..=Duration::from_secs(86_400)).contains(&ttl);
    if is_valid { Ok(()) } else { Err(LockError::Invalid("its time to live must be 1 s to 24 h")) }
}

/// `unsettled` gets the claim of a failed attempt, which has to be freed before the next one.
async fn attempt(
    clerk: &Clerk,
    key: &[u8],
    ttl: Duration,
    entry: Option<Bytes>,
    unsettled: &mut Option<OwnedClaim>,
) -> Result<Lock, LockError> {
    let (claim, request) = Claim::prepare(clerk, key, ttl, entry).await?;
    let claim = OwnedClaim::new(claim);
    let lease = Arc::new(Lease::new(ttl, Stopwatch::start(), clerk.shared().clock_steps.clone()));
    let token = match claim.store(request).await {
        Ok(token) if lease.remaining().is_some() => token,
        stored => {
            *unsettled = Some(claim);
            return stored.and(Err(Error::TryAgain { last: None }.into()));
        }
    };
    let keeper = tokio::spawn(keep(Arc::clone(&claim), Arc::clone(&lease)));
    Ok(Lock { claim, token, lease, keeper })
}

/// An acquired lock. A task renews it until it is lost or released. It is not reentrant.
///
/// Dropping it releases it in the background. A forked child neither renews nor releases it.
#[must_use = "a dropped lock is released"]
pub struct Lock {
    claim: OwnedClaim,
    token: u64,
    lease: Arc<Lease>,
    keeper: JoinHandle<()>,
}

impl Lock {
    /// The fencing token, which is higher for each new holder.
    #[must_use]
    pub fn token(&self) -> u64 {
        self.token
    }

    /// A condition that holds until the lock's key expires or is released.
    #[must_use]
    pub fn guard(&self) -> Condition {
        self.claim.guard()
    }

    /// False once the lock is lost. It makes no call, and is also correct directly after a pause.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.lease.remaining().is_some()
    }

    /// Waits until the lock is lost.
    pub async fn lost(&self) {
        self.lease.ended().await;
    }

    /// Like [`Clerk::txn`] on keys with the lock's tag, but only while the lock is held.
    ///
    /// # Errors
    /// See [`LockError`]. `otherwise` must be empty, because the lock could not guard it.
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, LockError> {
        if !request.otherwise.is_empty() {
            return Err(LockError::Invalid("its transactions cannot have `otherwise`"));
        }
        if self.is_held()
            && let Some(response) = self.claim.txn(request).await?
        {
            return Ok(response);
        }
        self.lease.end();
        Err(LockError::Lost)
    }

    /// A [`Lock::txn`] with one put.
    ///
    /// # Errors
    /// See [`LockError`].
    pub async fn put(&self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Result<(), LockError> {
        self.txn(TxnRequest::when([]).then([Operation::put(key, value)])).await.map(drop)
    }

    /// Ends the renewals, and frees the lock. After a failure, that continues in the background.
    ///
    /// # Errors
    /// [`LockError::Lost`] if the lock was lost before, or the error of the call.
    pub async fn release(self) -> Result<(), LockError> {
        if !self.is_held() {
            return Err(LockError::Lost);
        }
        self.keeper.abort();
        if self.claim.free().await? { Ok(()) } else { Err(LockError::Lost) }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Otherwise the task ends by itself, or belongs to the parent process.
        if self.is_held() {
            self.keeper.abort();
        }
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Lock").field("token", &self.token()).finish_non_exhaustive()
    }
}

/// Renews a lock until it is lost. A late renewal may have prolonged its key, so it then frees that.
async fn keep(claim: Arc<Claim>, lease: Arc<Lease>) {
    let renewals = async {
        while lease.next_renewal().await {
            match claim.renew().await {
                Ok(Some(sent)) => lease.confirm(sent),
                Ok(None) | Err(Error::Reconnect) => lease.end(),
                Err(_) => tokio::time::sleep(PAUSE_MAX).await,
            }
        }
    };
    futures_lite::future::or(lease.ended(), renewals).await;
    claim.free_with_retries().await;
}
