//! The part of access control that the cores of a node share: the current policy, and logins.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard, watch};

use super::error::AccessError;
use super::passwords::{Login, Passwords};
use crate::auth::{Claims, PasswordHash, Policy};
use crate::env::Env;
use crate::env::os::time::unix_time_ms;
use crate::ids::Revision;

/// A policy that was read from the system group. The default is that of a new cluster.
#[derive(Clone, Debug, Default)]
pub struct Stored {
    /// The policy.
    pub policy: Arc<Policy>,
    /// The group's revision that wrote it, or 0.
    pub written_at: Revision,
}

/// The policy as a node knows it.
#[derive(Clone, Debug)]
pub enum Knowledge {
    /// The node has just started. Calls wait.
    Loading,
    /// The node's own copy is lost or may be too permissive. Only health and status are served.
    Missing,
    /// The node enforces this policy.
    Known(Stored),
}

/// Access control of one node.
pub struct NodeAccess {
    /// Whether access control is known to be off.
    is_off: AtomicBool,
    knowledge: watch::Sender<Knowledge>,
    passwords: Passwords,
    changing: Mutex<()>,
    token_ttl: Duration,
}

impl NodeAccess {
    /// A node that does not know the policy yet.
    #[must_use]
    pub fn new(token_ttl: Duration) -> Arc<Self> {
        let knowledge = watch::Sender::new(Knowledge::Loading);
        Arc::new(Self {
            is_off: AtomicBool::new(false),
            knowledge,
            passwords: Passwords::new(),
            changing: Mutex::default(),
            token_ttl,
        })
    }

    /// A server without a system group. It permits every call.
    #[must_use]
    pub fn off() -> Arc<Self> {
        let access = Self::new(Duration::ZERO);
        access.publish(Knowledge::Known(Stored::default()));
        access
    }

    /// Replaces the policy. Every later check on any core uses the new one.
    pub fn publish(&self, knowledge: Knowledge) {
        // The flag changes first, because the woken streams read it.
        let is_off = matches!(&knowledge, Knowledge::Known(Stored { policy, .. }) if !policy.is_enabled());
        self.is_off.store(is_off, Ordering::SeqCst);
        self.knowledge.send_replace(knowledge);
    }

    pub(super) fn is_off(&self) -> bool {
        self.is_off.load(Ordering::SeqCst)
    }

    pub(super) fn knowledge(&self) -> Knowledge {
        self.knowledge.borrow().clone()
    }

    /// The changes of a node run one at a time. Concurrent ones would each copy the policy, and conflict.
    pub(super) async fn turn_to_change(&self) -> MutexGuard<'_, ()> {
        self.changing.lock().await
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Knowledge> {
        self.knowledge.subscribe()
    }

    /// Hashes a new password on another thread.
    pub(in crate::edge) async fn hash(
        &self,
        env: &impl Env,
        password: String,
    ) -> Result<PasswordHash, AccessError> {
        self.passwords.hash(env, password).await
    }

    /// Verifies a password, and returns a token. This needs no quorum.
    pub(in crate::edge) async fn log_in(&self, env: &impl Env, login: Login) -> Result<String, AccessError> {
        let Knowledge::Known(Stored { policy, .. }) = self.knowledge() else {
            return Err(AccessError::UnknownPolicy);
        };
        if !policy.is_enabled() {
            return Err(AccessError::NotEnabled);
        }
        let user = login.user.clone();
        let generation = self.passwords.verify(env, &policy, login).await?;
        let expires_ms = unix_time_ms() + self.token_ttl.as_secs() * 1000;
        Ok(Claims { user, generation, expires_ms }.sign(&policy.secret))
    }
}
