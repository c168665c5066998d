//! Hashes and verifies passwords on other threads, within limits for the whole node.
//!
//! ```text
//! login ─► queue of its address ─► throttle ─► recognized password? ─► queue for a thread ─► hash
//! ```
//!
//! Invariants:
//! - At most [`HASHES_MAX`] hashes run at a time. The thread pool grows, so they delay no file operation.
//! - Addresses take turns: each has at most one login beyond its own queue.
//! - Failures throttle the pair of address and user, so they lock out neither of them alone.
//! - Only a new wrong password counts as a guess. A repeated one has a throttle of its own, so a client with
//!   an outdated password locks out no other.
//! - A throttled pair gets the same answer for every password. The caches never permit an uncounted guess.
//! - Cancelling a login does not bypass a limit.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use aws_lc_rs::rand::{SecureRandom as _, SystemRandom};
use distribkv_env::Env;
use distribkv_env::signal::answer;
use distribkv_state::auth::{self, NAME_BYTES_MAX, PasswordHash, Policy, Throttle};
use tokio::sync::{OwnedMutexGuard, Semaphore};

use super::error::AccessError;

const LOG_TARGET: &str = "distribkv::edge::access::passwords";

/// Concurrent hashes. Each takes one CPU and 19 MiB.
const HASHES_MAX: usize = 2;
/// Addresses with waiting logins.
const ADDRESSES_MAX: usize = 16_384;
/// Waiting logins of one address, which may be a proxy for a whole fleet.
const QUEUE_MAX: usize = 16_384;
/// Users in the cache of verified passwords.
const VERIFIED_MAX: usize = 16_384;

type Source = Option<IpAddr>;
/// The keyspace and the name of a user.
type UserId = (Option<u64>, String);
/// An address and the user that it names.
type Pair = (Source, UserId);
/// A pair and the tag of the password that it sends.
type Attempt = (Pair, Vec<u8>);
type Queue = tokio::sync::Mutex<()>;

/// An attempt to log in.
pub(crate) struct Login {
    pub(crate) address: Option<IpAddr>,
    /// The id of the created keyspace. `None`: it is `etcd`.
    pub(crate) keyspace: Option<u64>,
    pub(crate) user: String,
    pub(crate) password: String,
}

/// The password work of a node. Cloning is cheap: it is a handle.
#[derive(Clone)]
pub(super) struct Passwords {
    threads: Arc<Semaphore>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    queues: BTreeMap<Source, Weak<Queue>>,
    /// Failures with a new password.
    guesses: Throttle<Pair>,
    /// Failures with each password.
    repeats: Throttle<Attempt>,
    /// The tag of each user's latest verified password.
    verified: BTreeMap<UserId, Vec<u8>>,
}

impl Passwords {
    pub(super) fn new() -> Self {
        Self { threads: Arc::new(Semaphore::new(HASHES_MAX)), state: Arc::default() }
    }

    /// Hashes a new password. All of these share one queue. `may_use_bcrypt`: all members can verify that.
    pub(super) async fn hash(
        &self,
        env: &impl Env,
        password: String,
        may_use_bcrypt: bool,
    ) -> Result<PasswordHash, AccessError> {
        let turn = self.take_turn(None).await?;
        let hash = if may_use_bcrypt { PasswordHash::portable } else { PasswordHash::new };
        self.run(env, turn, move || hash(&password, random_bytes())).await
    }

    /// Verifies a password, and returns the generation of its user. An unknown user takes as long as a wrong
    /// password.
    pub(super) async fn verify(
        &self,
        env: &impl Env,
        policy: &Policy,
        login: Login,
    ) -> Result<u64, AccessError> {
        let Login { address, keyspace, user, password } = login;
        if user.len() > NAME_BYTES_MAX || auth::check_password(&password).is_err() {
            return Err(AccessError::WrongPassword);
        }
        let source = address.map(network_of);
        let stored = policy.users.get(&user).and_then(|user| Some((user.generation, user.password.clone()?)));
        let (generation, hash) = stored.unwrap_or_else(|| {
            let other = policy.users.values().find_map(|user| user.password.as_ref());
            (0, other.map(PasswordHash::decoy).unwrap_or_default())
        });
        let attempt =
            ((source, (keyspace, user.clone())), auth::password_tag(&policy.secret, generation, &password));
        let turn = self.take_turn(source).await?;
        let now = Duration::from_micros(env.now().0);
        if let Some(outcome) = self.state().recognize(&attempt, now) {
            return outcome.map(|()| generation);
        }
        let passwords = self.clone();
        let work = move || {
            // Another address may have sent the same password while this one waited for a thread.
            let is_verified = passwords.state().is_verified(&attempt);
            if is_verified || hash.matches(&password) {
                passwords.state().remember((keyspace, user), attempt.1);
                return Ok(generation);
            }
            // An unknown name is not logged: it may be a password in the wrong field.
            if generation > 0 {
                tracing::warn!(
                    target: LOG_TARGET,
                    ?user,
                    address = address.map(tracing::field::display),
                    "login failed: wrong password"
                );
            }
            let mut state = passwords.state();
            state.guesses.record_failure(attempt.0.clone(), now);
            state.repeats.record_failure(attempt, now);
            Err(AccessError::WrongPassword)
        };
        self.run(env, turn, work).await?
    }

    async fn take_turn(&self, source: Source) -> Result<OwnedMutexGuard<()>, AccessError> {
        let queue = self.state().queue_of(source).ok_or(AccessError::TooManyLogins)?;
        Ok(queue.lock_owned().await)
    }

    /// Runs work on another thread and ends the turn afterwards, even if the caller stops waiting.
    async fn run<T: Send + 'static>(
        &self,
        env: &impl Env,
        turn: OwnedMutexGuard<()>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, AccessError> {
        let (sender, result) = answer();
        let (threads, task_env) = (Arc::clone(&self.threads), env.clone());
        env.spawn(async move {
            let _thread = threads.acquire().await;
            sender.send(task_env.offload(work).await);
            drop(turn);
        });
        result.await.ok_or(AccessError::TooManyLogins)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// A place in the queue of an address. `None`: a limit is reached.
    fn queue_of(&mut self, source: Source) -> Option<Arc<Queue>> {
        if let Some(queue) = self.queues.get(&source).and_then(Weak::upgrade) {
            return (Arc::strong_count(&queue) <= QUEUE_MAX).then_some(queue);
        }
        if self.queues.len() >= ADDRESSES_MAX {
            self.queues.retain(|_, queue| queue.strong_count() > 0);
        }
        let queue = (self.queues.len() < ADDRESSES_MAX).then(Arc::default)?;
        self.queues.insert(source, Arc::downgrade(&queue));
        Some(queue)
    }

    /// Decides an attempt without a hash, if possible.
    fn recognize(&mut self, attempt: &Attempt, now: Duration) -> Option<Result<(), AccessError>> {
        if !self.guesses.permits(&attempt.0, now) || !self.repeats.permits(attempt, now) {
            return Some(Err(AccessError::TooManyLogins));
        }
        if self.repeats.has_failed(attempt) {
            self.repeats.record_failure(attempt.clone(), now);
            return Some(Err(AccessError::WrongPassword));
        }
        self.is_verified(attempt).then_some(Ok(()))
    }

    fn is_verified(&self, ((_, user), tag): &Attempt) -> bool {
        self.verified.get(user).is_some_and(|verified| auth::is_same_secret(verified, tag))
    }

    fn remember(&mut self, user: UserId, tag: Vec<u8>) {
        if self.verified.len() >= VERIFIED_MAX {
            self.verified.clear();
        }
        self.verified.insert(user, tag);
    }
}

/// An IPv6 host can choose any address of its /64 network, so the network counts as one address.
fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// A salt or a secret from the operating system. [`Env::random`] is predictable.
pub(crate) fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("every kernel with io_uring has getrandom");
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_refuses_only_its_own_network() {
        let source = |text: &str| Some(network_of(text.parse().expect("a valid address")));
        let mut state = State::default();
        let places: Vec<_> = (0..QUEUE_MAX).map(|_| state.queue_of(source("2001:db8::1"))).collect();
        assert!(places.iter().all(Option::is_some) && state.queue_of(source("2001:db8::2")).is_none());
        assert!(state.queue_of(source("2001:db8:1::1")).is_some());
        drop(places);
        assert!(state.queue_of(source("2001:db8::1")).is_some());
    }

    #[test]
    fn only_addresses_with_waiting_logins_fill_the_table() {
        let source = |n: usize| Some(IpAddr::from((n as u32).to_be_bytes()));
        let mut state = State::default();
        let places: Vec<_> = (0..ADDRESSES_MAX).map(|n| state.queue_of(source(n))).collect();
        assert!(places.iter().all(Option::is_some) && state.queue_of(source(ADDRESSES_MAX)).is_none());
        drop(places);
        assert!(state.queue_of(source(ADDRESSES_MAX)).is_some());
        assert_eq!(state.queues.len(), 1);
    }
}
