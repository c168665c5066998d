//! Waits for a change of a key, by the rules in `proto/clerk-contract.md`.
//!
//! A call of `KV.Wait` is a single attempt beside the policy. After its failure, an ordinary read finds a
//! node that works.

use std::hash::{BuildHasher as _, RandomState};
use std::pin::pin;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_lite::future::or;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Status};

use crate::backoff::Backoff;
use crate::policy::RETRY_AFTER_MAX;
use crate::rpc::{MESSAGE_BYTES_MAX, verdict_of, with_deadline};
use crate::status::Verdict;
use crate::tracker::lock;
use crate::transfer::idle_timeout;
use crate::wire::v1::kv_client::KvClient;
use crate::wire::v1::{self, KeyValue};
use crate::{Clerk, Error};

pub(crate) const PATH: &str = "/distribkv.v1.KV/Wait";
pub(crate) const PAUSE_MAX: Duration = Duration::from_millis(250);
const PAUSES: Backoff = Backoff { first: Duration::from_millis(10), most: PAUSE_MAX };
const OVERLOAD_PAUSES: Backoff = Backoff { first: PAUSE_MAX, most: Duration::from_secs(8) };
/// The time of one call. nginx ends a silent one after 60 s.
const PERIOD: Duration = Duration::from_secs(50);
/// Nodes shorten longer deadlines.
const DEADLINE_MAX: Duration = Duration::from_secs(3600);
/// A call that fails after this time has worked, so the pauses start again.
const WORKING_TIME: Duration = Duration::from_secs(1);
/// The time without calls of `KV.Wait` after a node has lacked it.
const POLLING_TIME: Duration = Duration::from_secs(10);

/// Waits for changes of keys. Until an upgrade to 0.7.0 is finalized, they poll four times a second.
impl Clerk {
    /// Returns a key as soon as its mod revision or its value differs from `known`, where `None` is an absent
    /// key. The answer is linearizable, but states in between may be skipped.
    ///
    /// The wait continues during an outage. To limit it, drop the future, as [`tokio::time::timeout`] does.
    ///
    /// # Errors
    /// One that retries do not remove, such as a missing permission, or a closed Clerk.
    pub async fn wait_for_change(
        &self,
        key: impl Into<Vec<u8>>,
        known: Option<&KeyValue>,
    ) -> Result<v1::GetResponse, Error> {
        let (key, mut pauses) = (Bytes::from(key.into()), Pauses::default());
        let mut refusals = Refusals::default();
        loop {
            match self.get(key.clone()).await {
                Ok(read) if differs(&read, known) => return Ok(read),
                Ok(_) => {
                    let began = Instant::now();
                    if let Some(read) = self.renew_wait(&key, known, &mut refusals).await {
                        return Ok(read);
                    }
                    if began.elapsed() >= WORKING_TIME {
                        pauses = Pauses::default();
                    }
                }
                Err(error) if error.is_transient() => {}
                Err(error) => return Err(error),
            }
            pauses.next().await;
        }
    }

    /// Follows a key: see [`States::next`].
    #[must_use]
    pub fn states(&self, key: impl Into<Vec<u8>>) -> States {
        States { clerk: self.clone(), key: key.into(), last: None }
    }

    /// Whether the cluster has lacked `KV.Wait` a short time ago.
    pub(crate) fn polls(&self) -> bool {
        lock(&self.shared().polls_until).is_some_and(|until| Instant::now() < until)
    }

    /// Repeats `KV.Wait` until the key differs. `None`: a call has failed.
    async fn renew_wait(
        &self,
        key: &Bytes,
        known: Option<&KeyValue>,
        refusals: &mut Refusals,
    ) -> Option<v1::GetResponse> {
        loop {
            let read = self.wait_once(key.clone(), known, PERIOD, refusals).await?;
            if differs(&read, known) {
                return Some(read);
            }
        }
    }

    /// Makes one call of `KV.Wait`. `None`: it has failed, or was not possible. After a refusal for overload,
    /// it spends up to `time` on the pause, and a later call spends the rest instead of sending.
    pub(crate) async fn wait_once(
        &self,
        key: Bytes,
        known: Option<&KeyValue>,
        time: Duration,
        refusals: &mut Refusals,
    ) -> Option<v1::GetResponse> {
        let began = Instant::now();
        if refusals.paused_until.is_none_or(|until| until <= began) {
            match self.send_wait(key, known, time).await {
                Some(Err(status)) if status.code() == Code::ResourceExhausted => refusals.add(&status),
                answer => {
                    *refusals = Refusals::default();
                    return answer?.ok();
                }
            }
        }
        let _ = timeout_at(refusals.paused_until?.min(began + time), self.closed()).await;
        None
    }

    /// `None`: the call was not sent, or has no answer.
    async fn send_wait(
        &self,
        key: Bytes,
        known: Option<&KeyValue>,
        time: Duration,
    ) -> Option<Result<v1::GetResponse, Status>> {
        if self.polls() {
            return None;
        }
        let shared = self.shared();
        let address = lock(&shared.tracker).policy.address_for(&key, shared.now(), random());
        let (channel, link, _place) = self.channels.for_wait(&address)?;
        let request = v1::WaitRequest {
            key,
            mod_revision: known.map_or(0, |known| known.mod_revision),
            timeout_ms: time.as_millis() as u64 + 1,
        };
        let limit = time + self.options.timeout.clamp(WORKING_TIME, DEADLINE_MAX);
        let mut kv = KvClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let call = pin!(kv.wait(with_deadline(request, limit)));
        let closed = async {
            self.closed().await;
            None
        };
        let began = Instant::now();
        let answer = or(idle_timeout(limit, call), closed).await;
        match &answer {
            Some(Ok(_)) => {}
            Some(Err(status)) if status.code() == Code::Unimplemented => {
                *lock(&shared.polls_until) = Some(Instant::now() + POLLING_TIME);
            }
            _ if began.elapsed() >= limit => self.channels.drop_wait_link(&address, &link),
            _ => {}
        }
        Some(answer?.map(tonic::Response::into_inner))
    }
}

/// The latest calls of one waiter that nodes have refused for overload, without another outcome in between.
#[derive(Default)]
pub(crate) struct Refusals {
    count: u32,
    paused_until: Option<Instant>,
}

impl Refusals {
    fn add(&mut self, status: &Status) {
        let hint = match verdict_of(status) {
            Verdict::Refused(refusal) => refusal.retry_after.unwrap_or_default().min(RETRY_AFTER_MAX),
            Verdict::Unknown { .. } | Verdict::Lost { .. } => Duration::ZERO,
        };
        self.paused_until = Some(Instant::now() + OVERLOAD_PAUSES.delay(self.count, random()).max(hint));
        self.count = self.count.saturating_add(1);
    }
}

/// The successive states of a key.
pub struct States {
    clerk: Clerk,
    key: Vec<u8>,
    /// `None` before the first state.
    last: Option<Option<KeyValue>>,
}

impl States {
    /// Returns the current state at first, and then [waits](Clerk::wait_for_change) for another one. `None`
    /// means that the key is absent: the states have no end. It is safe to cancel, as in `select!`.
    ///
    /// # Errors
    /// As [`Clerk::wait_for_change`]. The call can be repeated.
    pub async fn next(&mut self) -> Result<Option<KeyValue>, Error> {
        // No key has this state.
        let unknown = KeyValue { mod_revision: u64::MAX, ..KeyValue::default() };
        let known = self.last.as_ref().map_or(Some(&unknown), Option::as_ref);
        let read = self.clerk.wait_for_change(self.key.clone(), known).await?;
        Ok(self.last.insert(read.kv).clone())
    }
}

/// A wiped cluster repeats its revisions, so the value counts too.
fn differs(read: &v1::GetResponse, known: Option<&KeyValue>) -> bool {
    read.kv.as_ref().map(|kv| (kv.mod_revision, &kv.value)) != known.map(|kv| (kv.mod_revision, &kv.value))
}

/// Forked children inherit the seed of `RandomState`, so this also hashes the process and the time.
pub(crate) fn random() -> u64 {
    RandomState::new().hash_one((std::process::id(), SystemTime::now()))
}

/// The growing pauses between two polls.
#[derive(Default)]
pub(crate) struct Pauses(u32);

impl Pauses {
    pub(crate) async fn next(&mut self) {
        sleep(PAUSES.delay(self.0, random())).await;
        self.0 = self.0.saturating_add(1);
    }
}
