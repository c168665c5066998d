//! The part of access control that the cores of a node share: the current policy, and logins.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use distribkv_base::ids::Revision;
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_env::Env;
use distribkv_shard::route::call::Consistency;
use distribkv_state::auth::{Claims, Mode, PasswordHash, Policy, Secret, User};
use tokio::sync::{Mutex, MutexGuard, watch};

use super::accounts::Accounts;
use super::error::AccessError;
use super::exposure::Exposure;
use super::passwords::{Account, Login, Passwords, random_bytes};
use super::tokens::Tokens;

/// A policy that was read from the system group. The default is that of a new cluster.
#[derive(Clone, Debug, Default)]
pub struct Stored {
    pub policy: Arc<Policy>,
    /// The group's revision that wrote it, or 0.
    pub written_at: Revision,
}

/// The policy as a node knows it.
#[derive(Clone, Debug)]
pub enum NodePolicy {
    /// The node has just started. Calls wait.
    Loading,
    /// The node's own copy is lost or may be too permissive. Calls wait for the leader's.
    Missing,
    /// The node enforces this policy.
    Known(Stored),
}

type NewSecret = Box<dyn Fn() -> Secret + Send + Sync>;

/// Access control of one node.
pub struct NodeAccess {
    /// Whether access control is off, and cannot be enabled without a confirmation from this process.
    is_off: AtomicBool,
    /// It is set before `is_off`.
    was_ever_on: AtomicBool,
    /// Whether the node was started with a password for root, and whether it still waits for its effect.
    expects_root: AtomicBool,
    awaits_root: AtomicBool,
    exposure: OnceLock<Exposure>,
    node_policy: watch::Sender<NodePolicy>,
    passwords: Passwords,
    accounts: Accounts,
    changing: Mutex<()>,
    tokens: Tokens,
    new_secret: NewSecret,
    planted: Planted,
}

impl NodeAccess {
    /// A node that does not know the policy yet.
    #[must_use]
    pub fn new(token_ttl: Duration) -> Arc<Self> {
        Self::with(token_ttl, Box::new(|| Secret(random_bytes())), Planted::NONE)
    }

    /// A node of the simulator, whose runs must be repeatable. Its tokens can be forged.
    #[doc(hidden)]
    #[must_use]
    pub fn simulated(planted: Planted, new_secret: NewSecret) -> Arc<Self> {
        Self::with(Duration::from_secs(3600), new_secret, planted)
    }

    fn with(token_ttl: Duration, new_secret: NewSecret, planted: Planted) -> Arc<Self> {
        let node_policy = watch::Sender::new(NodePolicy::Loading);
        Arc::new(Self {
            is_off: AtomicBool::new(false),
            was_ever_on: AtomicBool::new(false),
            expects_root: AtomicBool::new(false),
            awaits_root: AtomicBool::new(false),
            exposure: OnceLock::new(),
            node_policy,
            passwords: Passwords::new(),
            accounts: Accounts::default(),
            changing: Mutex::default(),
            tokens: Tokens::new(token_ttl),
            new_secret,
            planted,
        })
    }

    /// A server without a system group. It permits every call.
    #[must_use]
    pub fn off() -> Arc<Self> {
        let access = Self::new(Duration::ZERO);
        access.publish(NodePolicy::Known(Stored::default()));
        access
    }

    /// Replaces the policy. Every later check on any core uses the new one.
    pub fn publish(&self, node_policy: NodePolicy) {
        // The flag changes first, because the woken streams read it.
        let is_off =
            matches!(&node_policy, NodePolicy::Known(Stored { policy, .. }) if policy.mode == Mode::Off);
        self.is_off.store(is_off, Ordering::SeqCst);
        self.node_policy.send_replace(node_policy);
    }

    /// Records the result of a read of the policy. It is ignored if the node has a newer one.
    ///
    /// An earlier process of this node may have confirmed `auth enable`, which a stale read may not show yet.
    /// So only a linearizable read proves that access control is off, unless there never was a policy.
    pub fn learn(&self, read: &Stored, consistency: Consistency) {
        self.node_policy.send_if_modified(|node_policy| {
            let (newest, is_new) = match &*node_policy {
                NodePolicy::Known(own) if own.written_at >= read.written_at => (own, false),
                _ => (read, true),
            };
            if newest.policy.is_enabled() {
                // Calls that wait for the policy start now, and must not find the node waiting for root.
                self.end_wait_for_root();
            }
            let is_proven =
                consistency == Consistency::Linearizable || newest.written_at == Revision(0) || self.is_off();
            let is_off = match newest.policy.mode {
                Mode::Off => is_proven && !self.awaits_root(),
                Mode::Enabling => self.planted.is(PlantedBug::EnablingTakenForOff),
                Mode::On => false,
            };
            self.was_ever_on.store(newest.policy.was_ever_enabled(), Ordering::SeqCst);
            self.is_off.store(is_off, Ordering::SeqCst);
            if is_new {
                *node_policy = NodePolicy::Known(read.clone());
            }
            is_new
        });
    }

    /// The policy that the node enforces, if it knows one.
    pub fn policy(&self) -> Option<Stored> {
        if let NodePolicy::Known(stored) = self.node_policy() { Some(stored) } else { None }
    }

    /// Only before the node starts.
    pub fn set_exposure(&self, exposure: Exposure) {
        assert!(self.exposure.set(exposure).is_ok(), "the exposure is set once, before its first use");
    }

    pub fn exposure(&self) -> &Exposure {
        self.exposure.get_or_init(Exposure::default)
    }

    /// Admits no call until [`create_root`](super::create_root) has ended. Only before the node starts.
    #[doc(hidden)]
    pub fn expect_root(&self) {
        self.expects_root.store(true, Ordering::SeqCst);
        self.awaits_root.store(true, Ordering::SeqCst);
    }

    pub(super) fn expects_root(&self) -> bool {
        self.expects_root.load(Ordering::SeqCst)
    }

    #[doc(hidden)]
    pub fn awaits_root(&self) -> bool {
        self.awaits_root.load(Ordering::SeqCst)
    }

    pub(super) fn end_wait_for_root(&self) {
        self.awaits_root.store(false, Ordering::SeqCst);
    }

    /// A new key for signing tokens.
    pub(crate) fn new_secret(&self) -> Secret {
        (self.new_secret)()
    }

    pub(crate) fn planted(&self) -> Planted {
        self.planted
    }

    #[inline]
    pub fn is_off(&self) -> bool {
        self.is_off.load(Ordering::SeqCst)
    }

    /// Whether access control is on or has been on, as far as the node has [learned](Self::learn).
    #[inline]
    pub(crate) fn was_ever_on(&self) -> bool {
        self.was_ever_on.load(Ordering::SeqCst)
    }

    pub(super) fn node_policy(&self) -> NodePolicy {
        self.node_policy.borrow().clone()
    }

    /// The changes of a node run one at a time. Concurrent ones would each copy the policy, and conflict.
    pub(super) async fn turn_to_change(&self) -> MutexGuard<'_, ()> {
        self.changing.lock().await
    }

    pub(super) fn accounts(&self) -> &Accounts {
        &self.accounts
    }

    pub(crate) fn tokens(&self) -> &Tokens {
        &self.tokens
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<NodePolicy> {
        self.node_policy.subscribe()
    }

    /// Hashes a new password on another thread.
    pub(crate) async fn hash(&self, env: &impl Env, password: String) -> Result<PasswordHash, AccessError> {
        self.passwords.hash(env, password).await
    }

    /// Whether the certificate with this name counts for a user with this password. Only for operators.
    pub(crate) async fn is_password_of_holder(
        &self,
        env: &impl Env,
        policy: Arc<Policy>,
        name: String,
        password: String,
    ) -> Result<bool, AccessError> {
        let compare = move || policy.password_of_holder(&name).is_some_and(|hash| hash.matches(&password));
        self.passwords.run_for_change(env, compare).await
    }

    /// Verifies a password, and returns a token. This needs no quorum.
    pub(crate) async fn log_in(&self, env: &impl Env, login: Login) -> Result<String, AccessError> {
        let (account, secret) = self.account_of(&login)?;
        let user = login.user.clone();
        let stored = self.passwords.verify(env, account, login).await?;
        // A client should not see the state of the certificate.
        let generation = User::plain_generation(stored);
        Ok(Claims { user, generation, expires_ms: self.tokens.first_expiry_ms() }.sign(&secret))
    }

    /// The account and the key for its token. A waiting login keeps no policy in memory.
    fn account_of(&self, login: &Login) -> Result<(Account, Secret), AccessError> {
        let policy = self.policy().ok_or(AccessError::UnknownPolicy)?.policy;
        if !policy.is_enabled() {
            return Err(AccessError::NotEnabled);
        }
        let of_keyspace = login.keyspace.map(|keyspace| self.accounts.enforced_in(&policy, keyspace));
        let enforced = of_keyspace.as_ref().unwrap_or(&policy);
        let account = if policy.is_operator(&login.user) {
            Account::find(&policy, None, login)?
        } else {
            Account::find(enforced, login.keyspace, login)?
        };
        Ok((account, enforced.secret.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_for_root_ends_with_the_first_policy_that_is_on() {
        let node = NodeAccess::new(Duration::from_secs(1));
        node.expect_root();
        for (revision, mode) in (1..).zip([Mode::Off, Mode::Enabling, Mode::On]) {
            let policy = Arc::new(Policy { mode, ..Policy::default() });
            node.learn(&Stored { policy, written_at: Revision(revision) }, Consistency::Stale);
            assert_eq!(node.awaits_root(), mode != Mode::On);
        }
    }
}
