//! Keeps the access policy of a node current. One task polls it, on the core of the system group.
//!
//! | the node's replica at the start | the node uses |
//! |---|---|
//! | there never was a user or a role | this replica, at once and without messages to other nodes |
//! | access control is off | this replica; writes and linearizable reads wait until the leader confirms it |
//! | access control is on | the leader's policy, or this replica's while no leader answers |
//! | damaged, wiped, not caught up, or in the middle of `auth enable` | only the leader's policy |
//!
//! The poll serves stale reads and open streams. Other requests read the policy themselves, unless access
//! control is off. That exception is safe because `auth enable` takes two steps: from the first one on, a
//! node reads the policy for each request, and the second one needs every node's confirmation of the first.
//!
//! A voter has caught up. With placement, most replicas never vote, so confirmations name their replica. One
//! that has applied its own id also has every change from before it existed. A replica of the founding needs
//! no such proof: `auth enable` has always waited for it.
//!
//! Invariants:
//! - The policy of a running node never goes back to an older one.
//! - A node confirms a step of `auth enable` only when the entry is on its disk. The commit index that is
//!   stored with the entry covers the previous change, so a restart finds at least that one.

use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::Revision;
use distribkv_cluster::members::Catalog;
use distribkv_cluster::place::system_group;
use distribkv_edge::Store as _;
use distribkv_edge::access::{AccessError, NodeAccess, NodePolicy, PolicyStore, Stored, share_renewals};
use distribkv_env::Env;
use distribkv_shard::route::call::Consistency::{Linearizable, Stale};
use distribkv_shard::{ReplicaStatus, Runner};
use distribkv_state::auth::Mode;

use crate::host::store::NodeStore;

/// The pause between two reads, and the longer one of a cluster that never had users or roles.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLL_INTERVAL_IF_UNUSED: Duration = Duration::from_millis(500);
/// The pause after a failed read.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// The time limit of one call to the system group.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The time limit of one attempt to reset the password of root.
const RESET_TIMEOUT: Duration = Duration::from_secs(10);
/// The id of the replicas with which a cluster was founded. Every later one draws another.
const FOUNDING_REPLICA: u64 = 0;

/// The task that polls the policy.
pub struct PolicyPoller<E: Env> {
    /// The environment of the core.
    pub env: E,
    /// The store of the core.
    pub store: NodeStore<E>,
    /// The runner of the core.
    pub runner: Runner<E>,
    /// The receiver of the policy.
    pub access: Arc<NodeAccess>,
    /// Whether other nodes must present a certificate.
    pub has_peer_authentication: bool,
}

impl<E: Env> PolicyPoller<E> {
    /// Starts the task if this core has the replica of the system group. It runs as long as the node.
    pub fn start(self, new_root_password: Option<String>) {
        if self.replica().is_none() {
            return;
        }
        let env = self.env.clone();
        if let Some(password) = new_root_password {
            env.spawn(reset_root_password(
                env.clone(),
                self.store.clone(),
                Arc::clone(&self.access),
                password,
            ));
        }
        env.spawn(share_renewals(env.clone(), self.store.clone(), Arc::clone(&self.access)));
        env.spawn(self.run());
    }

    async fn run(self) {
        let error = self.follow().await;
        tracing::error!(%error, "this node refuses all calls");
        self.access.publish(NodePolicy::Missing);
    }

    /// Returns only if the policy cannot be decoded.
    async fn follow(&self) -> AccessError {
        let (mut confirmed, mut current) = (Stored::default(), Stored::default());
        if let Err(error) = self.load().await {
            return error;
        }
        let mut purged = None;
        let mut recorded_id = None;
        loop {
            let read = self.refresh().await;
            // Requests update the node's policy too.
            if let Some(newest) = self.access.policy() {
                self.log_change(&current, &newest);
                current = newest;
            }
            if current.written_at > confirmed.written_at && self.confirm(&confirmed, &current).await {
                confirmed = current.clone();
            }
            // The second entry stores the commit index of the first, so that a restart applies that.
            let id = self.placed_id();
            if id != recorded_id
                && self.confirm(&confirmed, &current).await
                && self.confirm(&confirmed, &current).await
            {
                recorded_id = id;
                tracing::info!("the system group has recorded this node's replica");
            }
            let revisions = Some((current.written_at, self.runner.members().revision));
            let leads = self.runner.known(system_group(self.store.identity().shards)).leader
                == Some(self.runner.node());
            if leads
                && !current.policy.tenants.is_empty()
                && purged != revisions
                && self.policies().purge().await.is_ok()
            {
                purged = revisions;
            }
            let pause = match read {
                Err(error @ AccessError::Unreadable) => return error,
                Err(_) => RETRY_INTERVAL,
                Ok(_) if current.written_at == Revision(0) => POLL_INTERVAL_IF_UNUSED,
                Ok(_) => POLL_INTERVAL,
            };
            self.env.sleep(pause).await;
        }
    }

    /// Reads the first policy, as the table of this module describes.
    async fn load(&self) -> Result<(), AccessError> {
        while self.has_complete_replica().await {
            match self.policies().read_newer(Revision(0), Stale).await.map(Option::unwrap_or_default) {
                Ok(mut own) if own.policy.mode != Mode::Enabling => {
                    if own.policy.is_enabled()
                        && let Ok(Some(newer)) =
                            self.policies().read_newer(own.written_at, Linearizable).await
                    {
                        own = newer;
                    }
                    self.access.learn(&own, Stale);
                    return Ok(());
                }
                Ok(_) | Err(AccessError::Unreadable) => break,
                Err(_) => self.env.sleep(RETRY_INTERVAL).await,
            }
        }
        self.access.publish(NodePolicy::Missing);
        let loaded = self.load_from_leader().await?;
        self.access.learn(&loaded, Linearizable);
        Ok(())
    }

    /// Whether the local replica has all changes of the policy that this node has confirmed.
    async fn has_complete_replica(&self) -> bool {
        while let Some(own) = self.replica().filter(|own| own.is_whole && !own.is_state_damaged) {
            if !own.is_learner {
                return true;
            }
            let Some(id) = self.placed_id() else { return false };
            if id == FOUNDING_REPLICA {
                return true;
            }
            match self.policies().has_confirmation_of(id).await {
                Err(AccessError::Failed(_)) => self.env.sleep(RETRY_INTERVAL).await,
                found => return found == Ok(true),
            }
        }
        false
    }

    /// The id of the local replica, in a cluster with placement.
    fn placed_id(&self) -> Option<u64> {
        self.runner.members().placement()?;
        self.runner.replica_id(system_group(self.store.identity().shards))
    }

    async fn load_from_leader(&self) -> Result<Stored, AccessError> {
        // `auth enable` waits only for the members that have started.
        let is_unstarted =
            |all: Arc<Catalog>| all.node(self.runner.node()).is_some_and(|it| !all.has_started(it));
        while is_unstarted(self.runner.members()) {
            self.env.sleep(RETRY_INTERVAL).await;
        }
        loop {
            match self.policies().read_newer(Revision(0), Linearizable).await {
                Err(AccessError::Failed(_)) => self.env.sleep(RETRY_INTERVAL).await,
                read => return read.map(Option::unwrap_or_default),
            }
        }
    }

    async fn refresh(&self) -> Result<Stored, AccessError> {
        let [first, second] =
            if self.access.is_off() { [Stale, Linearizable] } else { [Linearizable, Stale] };
        match self.policies().refresh(first).await {
            Err(AccessError::Failed(_)) => self.policies().refresh(second).await,
            read => read,
        }
    }

    fn log_change(&self, old: &Stored, new: &Stored) {
        match (old.policy.is_enabled(), new.policy.is_enabled()) {
            (false, true) if !self.has_peer_authentication => tracing::warn!(
                "access control is on, but links between nodes are not authenticated: a client can bypass \
                 it by connecting as a node; require TLS between the nodes (tuning/tls/running-cluster.md)"
            ),
            (false, true) => tracing::info!("access control is on"),
            (true, false) => tracing::warn!("access control is off"),
            (false, false) | (true, true) => {}
        }
    }

    /// Returns whether the confirmation is recorded.
    async fn confirm(&self, confirmed: &Stored, current: &Stored) -> bool {
        let enables = current.policy.mode != Mode::Off && !confirmed.policy.is_enabled();
        let is_durable =
            |own: ReplicaStatus| own.revision >= current.written_at && own.durable_index >= own.applied_index;
        (!enables || self.replica().is_some_and(is_durable))
            && self.policies().confirm_as(self.placed_id(), current.policy.revision).await.is_ok()
    }

    fn replica(&self) -> Option<ReplicaStatus> {
        let group = system_group(self.store.identity().shards);
        self.runner.report().replicas.into_iter().find(|replica| replica.shard == group)
    }

    fn policies(&self) -> PolicyStore<'_, E, NodeStore<E>> {
        PolicyStore::new(&self.env, &self.store, &self.access, self.env.now() + CALL_TIMEOUT)
    }
}

/// Sets the password of root as soon as the system group has a leader.
async fn reset_root_password<E: Env>(env: E, store: NodeStore<E>, access: Arc<NodeAccess>, password: String) {
    loop {
        match PolicyStore::new(&env, &store, &access, env.now() + RESET_TIMEOUT)
            .reset_root_password(password.clone())
            .await
        {
            Ok(()) => return tracing::warn!("the password of root was reset; remove --reset-root-password"),
            Err(AccessError::Failed(_) | AccessError::UnknownPolicy) => env.sleep(CALL_TIMEOUT).await,
            Err(error) => return tracing::error!(%error, "cannot reset the password of root"),
        }
    }
}
