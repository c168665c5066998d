//! Hashes and verifies passwords on other threads, within limits for the whole node.
//!
//! ```text
//! login ─► queue of its address ─► throttle ─► recognized password? ─► queue of its keyspace ─► thread
//! ```
//!
//! Invariants:
//! - At most [`HASHES_MAX`] hashes run at a time. The thread pool grows, so they delay no file operation.
//! - Keyspaces take turns: each has at most one login that waits for a thread.
//! - Within a keyspace, addresses take turns: each has at most one login beyond its own queue.
//! - Each keyspace has its own throttle. In all created keyspaces together, an operator's password can be
//!   guessed only [`VISITOR_SHARES`] times as fast as in one.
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
/// Fewer keyspaces than this cannot throttle an operator in any other.
const VISITOR_SHARES: u8 = 4;
/// New queues between two removals of the unused ones.
const UNPRUNED_MAX: usize = 1024;
/// Addresses with waiting logins in one keyspace.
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

/// The work that shares one turn for a thread.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Party {
    Keyspace(Option<u64>),
    /// The logins of operators to created keyspaces.
    Visitors,
    /// The changes of users.
    Changes,
}

#[derive(Default)]
struct Queues {
    for_thread: Arc<Queue>,
    by_address: BTreeMap<Source, Weak<Queue>>,
}

/// The first place in the queue of an address.
struct Turn {
    _place: OwnedMutexGuard<()>,
    for_thread: Arc<Queue>,
}

/// An attempt to log in.
pub(crate) struct Login {
    pub(crate) address: Option<IpAddr>,
    /// The id of the created keyspace. `None`: it is `etcd`.
    pub(crate) keyspace: Option<u64>,
    pub(crate) user: String,
    pub(crate) password: String,
}

/// The part of the policy that a login is checked against.
pub(super) struct Account {
    /// The keyspace that has the user.
    home: Option<u64>,
    /// 0: the user is unknown, or has no password.
    generation: u64,
    hash: PasswordHash,
    /// The tag of the sent password.
    tag: Vec<u8>,
}

impl Account {
    pub(super) fn find(policy: &Policy, home: Option<u64>, login: &Login) -> Result<Self, AccessError> {
        if login.user.len() > NAME_BYTES_MAX || auth::check_password(&login.password).is_err() {
            return Err(AccessError::WrongPassword);
        }
        let stored = policy.users.get(&login.user).and_then(|it| Some((it.generation, it.password.clone()?)));
        let (generation, hash) = stored.unwrap_or_else(|| {
            let other = policy.users.values().find_map(|user| user.password.as_ref());
            (0, other.map(PasswordHash::decoy).unwrap_or_default())
        });
        Ok(Self {
            home,
            generation,
            hash,
            tag: auth::password_tag(&policy.secret, generation, &login.password),
        })
    }
}

/// The password work of a node. Cloning is cheap: it is a handle.
#[derive(Clone)]
pub(super) struct Passwords {
    threads: Arc<Semaphore>,
    state: Arc<Mutex<PasswordWork>>,
}

#[derive(Default)]
struct PasswordWork {
    queues: BTreeMap<Party, Queues>,
    unpruned: usize,
    /// Failures with a new password, in `etcd` and in created keyspaces. Tenants cannot evict the former.
    guesses: [Throttle<Pair>; 2],
    /// Those of visitors again, each counted in one share.
    visits: Throttle<(Pair, u8)>,
    /// Failures with each password.
    repeats: Throttle<Attempt>,
    /// The tag of each user's latest verified password.
    verified: BTreeMap<UserId, Vec<u8>>,
}

impl Passwords {
    pub(super) fn new() -> Self {
        Self { threads: Arc::new(Semaphore::new(HASHES_MAX)), state: Arc::default() }
    }

    /// Hashes a new password. All of these share one queue.
    pub(super) async fn hash(&self, env: &impl Env, password: String) -> Result<PasswordHash, AccessError> {
        self.run_for_change(env, move || PasswordHash::portable(&password, random_bytes())).await
    }

    pub(super) async fn run_for_change<T: Send + 'static>(
        &self,
        env: &impl Env,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, AccessError> {
        self.run(env, self.take_turn(Party::Changes, None).await?, work).await
    }

    /// Verifies a password, and returns the generation of its user. An unknown user takes as long as a wrong
    /// password.
    pub(super) async fn verify(
        &self,
        env: &impl Env,
        account: Account,
        login: Login,
    ) -> Result<u64, AccessError> {
        let Login { address, keyspace, user, password, .. } = login;
        let Account { home, generation, hash, tag } = account;
        let source = address.map(network_of);
        let attempt = ((source, (home, user.clone())), tag);
        let own = self.take_turn(Party::Keyspace(keyspace), source).await?;
        // Without a common queue, one guess for each keyspace would pass before the first is counted.
        let (turn, _own) = if home == keyspace {
            (own, None)
        } else {
            (self.take_turn(Party::Visitors, source).await?, Some(own))
        };
        let now = Duration::from_micros(env.now().0);
        if let Some(outcome) = self.state().recognize(keyspace, &attempt, now) {
            return outcome.map(|()| generation);
        }
        let passwords = self.clone();
        let work = move || {
            // Another address may have sent the same password while this one waited for a thread.
            let is_verified = passwords.state().is_verified(&attempt);
            if is_verified || hash.matches(&password) {
                passwords.state().remember((home, user), attempt.1);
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
            passwords.state().record_guess(keyspace, attempt, now);
            Err(AccessError::WrongPassword)
        };
        self.run(env, turn, work).await?
    }

    async fn take_turn(&self, party: Party, source: Source) -> Result<Turn, AccessError> {
        let queue = self.state().queue_of(party, source).ok_or(AccessError::TooManyLogins)?;
        let for_thread = Arc::clone(&self.state().queues[&party].for_thread);
        Ok(Turn { _place: queue.lock_owned().await, for_thread })
    }

    /// Runs work on another thread and ends the turn afterwards, even if the caller stops waiting.
    async fn run<T: Send + 'static>(
        &self,
        env: &impl Env,
        turn: Turn,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, AccessError> {
        let (sender, result) = answer();
        let (threads, task_env) = (Arc::clone(&self.threads), env.clone());
        env.spawn(async move {
            let first_of_party = turn.for_thread.lock().await;
            let _thread = threads.acquire().await;
            drop(first_of_party);
            sender.send(task_env.offload(work).await);
            drop(turn);
        });
        result.await.ok_or(AccessError::TooManyLogins)
    }

    fn state(&self) -> MutexGuard<'_, PasswordWork> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PasswordWork {
    /// A place in the queue of an address. `None`: a limit is reached.
    fn queue_of(&mut self, party: Party, source: Source) -> Option<Arc<Queue>> {
        let own = &self.queues.entry(party).or_default().by_address;
        if let Some(queue) = own.get(&source).and_then(Weak::upgrade) {
            return (Arc::strong_count(&queue) <= QUEUE_MAX).then_some(queue);
        }
        self.unpruned += 1;
        if own.len() >= ADDRESSES_MAX || self.unpruned > UNPRUNED_MAX {
            self.unpruned = 0;
            self.queues.retain(|_, queues| {
                queues.by_address.retain(|_, queue| queue.strong_count() > 0);
                !queues.by_address.is_empty()
            });
        }
        let own = &mut self.queues.entry(party).or_default().by_address;
        let queue = (own.len() < ADDRESSES_MAX).then(Arc::default)?;
        own.insert(source, Arc::downgrade(&queue));
        Some(queue)
    }

    /// A share of a visitor's throttle that permits another guess.
    fn free_share(&self, pair: &Pair, now: Duration) -> Option<(Pair, u8)> {
        (0..VISITOR_SHARES).map(|share| (pair.clone(), share)).find(|key| self.visits.permits(key, now))
    }

    fn permits_guess(&self, keyspace: Option<u64>, pair: &Pair, now: Duration) -> bool {
        let (source, (home, user)) = pair;
        self.guesses[usize::from(keyspace.is_some())].permits(&(*source, (keyspace, user.clone())), now)
            && (*home == keyspace || self.free_share(pair, now).is_some())
    }

    fn record_guess(&mut self, keyspace: Option<u64>, attempt: Attempt, now: Duration) {
        let (source, (home, user)) = attempt.0.clone();
        self.guesses[usize::from(keyspace.is_some())].record_failure((source, (keyspace, user)), now);
        if home != keyspace
            && let Some(share) = self.free_share(&attempt.0, now)
        {
            self.visits.record_failure(share, now);
        }
        self.repeats.record_failure(attempt, now);
    }

    /// Decides an attempt without a hash, if possible.
    fn recognize(
        &mut self,
        keyspace: Option<u64>,
        attempt: &Attempt,
        now: Duration,
    ) -> Option<Result<(), AccessError>> {
        if !self.permits_guess(keyspace, &attempt.0, now) || !self.repeats.permits(attempt, now) {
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

    const ETCD: Party = Party::Keyspace(None);

    #[test]
    fn a_thousand_keyspaces_permit_twenty_guesses_of_an_operators_password() {
        let (mut state, mut guesses) = (PasswordWork::default(), 0);
        let pair: Pair = (None, (None, "root".into()));
        for keyspace in 0..1000_u64 {
            let attempt = (pair.clone(), keyspace.to_le_bytes().to_vec());
            if state.recognize(Some(keyspace), &attempt, Duration::ZERO).is_none() {
                state.record_guess(Some(keyspace), attempt, Duration::ZERO);
                guesses += 1;
            }
        }
        assert_eq!(guesses, 20);
        assert!(state.permits_guess(None, &pair, Duration::ZERO));
    }

    #[test]
    fn a_full_queue_refuses_only_its_own_network() {
        let source = |text: &str| Some(network_of(text.parse().expect("a valid address")));
        let mut state = PasswordWork::default();
        let places: Vec<_> = (0..QUEUE_MAX).map(|_| state.queue_of(ETCD, source("2001:db8::1"))).collect();
        assert!(places.iter().all(Option::is_some) && state.queue_of(ETCD, source("2001:db8::2")).is_none());
        assert!(state.queue_of(ETCD, source("2001:db8:1::1")).is_some());
        drop(places);
        assert!(state.queue_of(ETCD, source("2001:db8::1")).is_some());
    }

    #[test]
    fn only_addresses_with_waiting_logins_fill_the_table() {
        let source = |n: usize| Some(IpAddr::from((n as u32).to_be_bytes()));
        let mut state = PasswordWork::default();
        let places: Vec<_> = (0..ADDRESSES_MAX).map(|n| state.queue_of(ETCD, source(n))).collect();
        assert!(places.iter().all(Option::is_some) && state.queue_of(ETCD, source(ADDRESSES_MAX)).is_none());
        drop(places);
        assert!(state.queue_of(ETCD, source(ADDRESSES_MAX)).is_some());
        assert_eq!(state.queues[&ETCD].by_address.len(), 1);
    }
}
