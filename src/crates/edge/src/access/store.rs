//! The policy in the system group.
//!
//! ```text
//! auth/policy             the head of the policy; absent until its first change
//! auth/accounts/<id>      its part for one keyspace
//! auth/renewals           the expiry of tokens in use; see `token_exchange`
//! auth/confirmed/<node>   u64: the revision of the policy that this node enforces;
//!                         with placement, u64: the id of its replica of the system group
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, Revision};
use distribkv_cluster::members::{Member, MemberState};
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::{Body, Consistency, Failure, FailureKind, Request};
use distribkv_state::auth::{
    Change, Head, PARTS_PER_CALL_MAX, POLICY_KEY, PasswordHash, Policy, ROOT, Refusal, part_key,
};
use distribkv_state::kv::{self, KeyValue, ReadTxn};

use super::audit::log_own_change;
use super::error::AccessError;
use super::node::{NodeAccess, Stored};
use crate::keyspace::Store;
use crate::keyspace::store::call_system_group;
use crate::members::{CatalogStore, confirmation_key};

/// How long a change waits for the confirmation of a node. It is below the default timeout of etcdctl.
const CONFIRMATION_WAIT_MAX: Duration = Duration::from_secs(3);
/// The parts that fit into one log entry with the head. New users can take certificates from many keyspaces.
const CHANGED_PARTS_MAX: usize = 2 * PARTS_PER_CALL_MAX;
/// The pause between two reads of the confirmations.
const CONFIRMATION_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Computes the next policy, on another thread.
type Edit = Arc<dyn Fn(&Policy) -> Result<Policy, Refusal> + Send + Sync>;
type Authorize<'a> = &'a dyn Fn(&Arc<Policy>) -> Result<(), AccessError>;

/// A completed change.
pub(crate) struct Changed {
    pub(crate) was_enabled: bool,
    /// The revision of the resulting policy.
    pub(crate) revision: u64,
}

/// Reads and changes the stored policy, until a deadline.
pub struct PolicyStore<'a, E, S> {
    env: &'a E,
    store: &'a S,
    node: &'a NodeAccess,
    deadline: Instant,
}

impl<'a, E: Env, S: Store> PolicyStore<'a, E, S> {
    /// The deadline applies to all calls together.
    pub fn new(env: &'a E, store: &'a S, node: &'a NodeAccess, deadline: Instant) -> Self {
        Self { env, store, node, deadline }
    }

    /// Reads the policy if it was written after a revision of the group.
    pub async fn read_newer(
        &self,
        than: Revision,
        consistency: Consistency,
    ) -> Result<Option<Stored>, AccessError> {
        let found = self.query(if_newer(than, vec![POLICY_KEY]), consistency).await?.pop().flatten();
        let Some(KeyValue { value, mod_revision, .. }) = found else { return Ok(None) };
        // A large policy takes milliseconds.
        let mut decoded = self.env.offload(move || Head::decode(&value)).await;
        loop {
            let mut head = decoded.map_err(|_| AccessError::Unreadable)?;
            let Some(wanted) = self.node.accounts().wanted_by(&mut head) else {
                return Ok(Some(Stored { policy: Arc::new(head.finish()), written_at: mod_revision }));
            };
            // A replica that lacks this head returns no parts.
            let keys = wanted.iter().copied().map(part_key).collect();
            let parts = self.query(if_newer(Revision(mod_revision.0 - 1), keys), consistency).await?;
            if parts.len() != wanted.len() {
                return Err(AccessError::Failed(Failure::of(FailureKind::NoLeader)));
            }
            let add = move || {
                for (keyspace, part) in wanted.into_iter().zip(parts) {
                    head.add(keyspace, &part.map(|it| it.value).unwrap_or_default())?;
                }
                Ok(head)
            };
            decoded = self.env.offload(add).await;
        }
    }

    /// Reads the newest policy from the leader, and makes the node enforce it.
    pub(crate) async fn read(&self) -> Result<Stored, AccessError> {
        self.refresh(Consistency::Linearizable).await
    }

    /// Reads the policy, and makes the node enforce it. It is transferred only if the node does not have it.
    pub async fn refresh(&self, consistency: Consistency) -> Result<Stored, AccessError> {
        let own = self.node.policy().ok_or(AccessError::UnknownPolicy)?;
        let read = self.read_newer(own.written_at, consistency).await?.unwrap_or(own);
        self.node.learn(&read, consistency);
        Ok(read)
    }

    /// Applies a change. `authorize` sees exactly the policy that the change replaces.
    pub(crate) async fn change(
        &self,
        change: &Change,
        authorize: impl Fn(&Arc<Policy>) -> Result<(), AccessError>,
    ) -> Result<Changed, AccessError> {
        let change = change.clone();
        self.edit(Arc::new(move |policy| change.apply(policy)), &authorize).await
    }

    /// Removes the users and roles of deleted keyspaces. Until then, these hold their certificates.
    #[doc(hidden)]
    pub async fn purge(&self) -> Result<(), AccessError> {
        // A keyspace exists before its users do. So one that a later catalog lacks is deleted.
        let policy = self.node.policy().ok_or(AccessError::UnknownPolicy)?.policy;
        if policy.tenants.is_empty() {
            return Ok(());
        }
        let catalog = CatalogStore::new(self.env, self.store, self.deadline).current().await;
        let catalog = catalog.map_err(|_| AccessError::Failed(Failure::of(FailureKind::NoLeader)))?;
        let listed: BTreeSet<_> = catalog.keyspaces().all().iter().map(|keyspace| keyspace.id).collect();
        let deleted: Vec<_> = policy.tenants.keys().copied().filter(|id| !listed.contains(id)).collect();
        for deleted in deleted.chunks(PARTS_PER_CALL_MAX).map(<[u64]>::to_vec) {
            self.edit(Arc::new(move |policy| Ok(policy.without_tenants(&deleted))), &|_| Ok(())).await?;
        }
        Ok(())
    }

    /// Like [`Self::change`], with any function of the policy.
    pub(crate) async fn edit(&self, change: Edit, authorize: Authorize<'_>) -> Result<Changed, AccessError> {
        let _turn = self.node.turn_to_change().await;
        while self.env.now() < self.deadline {
            let Stored { policy, written_at } = self.read().await?;
            authorize(&policy)?;
            let (was_enabled, before, change) = (policy.is_enabled(), policy.revision, change.clone());
            let apply = move || change(&policy).map(|next| (next.revision, next.writes_after(&policy)));
            let (revision, writes) = self.env.offload(apply).await.map_err(AccessError::Refused)?;
            if writes.len() > 1 + CHANGED_PARTS_MAX {
                let unit = "keyspaces in one change; use deny-certificate for users with these names first";
                return Err(AccessError::Refused(Refusal::Limit { unit, max: CHANGED_PARTS_MAX }));
            }
            if revision == before || self.replace(written_at, writes).await? {
                return Ok(Changed { was_enabled, revision });
            }
        }
        Err(AccessError::Failed(Failure::of(FailureKind::DeadlineExceeded)))
    }

    /// Stores the values of the next policy. Returns false if another change came first.
    async fn replace(
        &self,
        written_at: Revision,
        writes: Vec<(Bytes, Option<Bytes>)>,
    ) -> Result<bool, AccessError> {
        if let [(key, Some(head))] = &writes[..] {
            return self.put(key.clone(), head.to_vec(), Some(written_at)).await;
        }
        let return_previous = kv::Previous::Omit;
        let then = writes.into_iter().map(|(key, value)| match value {
            Some(value) => kv::Operation::Put { key, value, return_previous },
            None => kv::Operation::Delete { key, return_previous },
        });
        let conditions = head_is(kv::Comparison::Equal, written_at);
        let write = kv::Write::Txn(kv::Txn { conditions, then: then.collect(), otherwise: Vec::new() });
        let answer = self.call(Request::Command(kv::Command::Write { id: None, write })).await?;
        Ok(matches!(answer, Body::Command(kv::Answer::Txn { succeeded: true, .. })))
    }

    /// Hashes a new password.
    pub(crate) async fn hash(&self, password: String) -> Result<PasswordHash, AccessError> {
        self.node.hash(self.env, password).await
    }

    /// Sets the password of root without a login, on behalf of the operator of this node.
    pub async fn reset_root_password(&self, password: String) -> Result<(), AccessError> {
        let password = self.hash(password).await?;
        let changed = self.change(&Change::SetPassword { user: ROOT.into(), password }, |_| Ok(())).await?;
        log_own_change("UserChangePassword", Some(ROOT));
        self.wait_for_nodes(changed.revision).await;
        Ok(())
    }

    /// Records that this node enforces a revision of the policy.
    pub async fn confirm(&self, revision: u64) -> Result<(), AccessError> {
        self.confirm_as(None, revision).await
    }

    /// Like [`Self::confirm`], and records the id of the node's replica.
    #[doc(hidden)]
    pub async fn confirm_as(&self, replica: Option<u64>, revision: u64) -> Result<(), AccessError> {
        let value = [revision].into_iter().chain(replica).flat_map(u64::to_le_bytes).collect();
        self.put(confirmation_key(self.store.identity().node), value, None).await.map(drop)
    }

    /// Whether the local replica has a confirmation of this node with this id.
    #[doc(hidden)]
    pub async fn has_confirmation_of(&self, replica: u64) -> Result<bool, AccessError> {
        let txn = ReadTxn { then: vec![confirmation_key(self.store.identity().node)], ..Default::default() };
        let found = self.query(txn, Consistency::Stale).await?.pop().flatten();
        Ok(found.is_some_and(|found| found.value.get(size_of::<u64>()..) == Some(&replica.to_le_bytes())))
    }

    /// Waits until all nodes enforce a revision of the policy, or a later one. Returns those that did not
    /// confirm it in time. The deadline does not shorten this wait.
    pub(crate) async fn wait_for_nodes(&self, revision: u64) -> Vec<NodeId> {
        self.wait_for(revision, |member| member.state != MemberState::Removed).await
    }

    /// Like [`Self::wait_for_nodes`], and includes removed members that still have their links. While such a
    /// node takes access control for off, it forwards any call.
    pub(crate) async fn wait_for_linked_nodes(&self, revision: u64) -> Vec<NodeId> {
        self.wait_for(revision, |_| true).await
    }

    async fn wait_for(&self, revision: u64, is_needed: fn(&Member) -> bool) -> Vec<NodeId> {
        let reader = Self { deadline: self.env.now() + CONFIRMATION_WAIT_MAX, ..*self };
        // A node that starts later reads the policy after it is listed as started.
        let (mut catalog, mut is_current) = (self.store.catalog(), false);
        while !is_current && self.env.now() < reader.deadline {
            match CatalogStore::new(self.env, self.store, reader.deadline).current().await {
                Ok(current) => (catalog, is_current) = (current, true),
                Err(_) => self.env.sleep(CONFIRMATION_POLL_INTERVAL).await,
            }
        }
        let started = catalog.members.iter().filter(|it| is_needed(it) && catalog.has_started(it));
        let mut missing: Vec<_> = started.map(|member| member.id).collect();
        while !missing.is_empty() && self.env.now() < reader.deadline {
            self.env.sleep(CONFIRMATION_POLL_INTERVAL).await;
            let txn = ReadTxn {
                then: missing.iter().copied().map(confirmation_key).collect(),
                ..Default::default()
            };
            let found = reader.query(txn, Consistency::Linearizable).await.unwrap_or_default();
            let mut confirmed =
                found.into_iter().map(|kv| Some(u64::from_le_bytes(*kv?.value.first_chunk()?)));
            missing.retain(|_| confirmed.next().flatten() < Some(revision));
        }
        missing
    }

    pub(super) async fn query(
        &self,
        txn: ReadTxn,
        consistency: Consistency,
    ) -> Result<Vec<Option<KeyValue>>, AccessError> {
        match self.call(Request::Query { query: kv::Query::Txn(txn), consistency }).await? {
            Body::Query(kv::QueryAnswer::Txn { results, .. }) => Ok(results),
            _ => Err(AccessError::Unreadable),
        }
    }

    /// Returns whether the condition held.
    pub(super) async fn put(
        &self,
        key: Bytes,
        value: Vec<u8>,
        if_mod_revision: Option<Revision>,
    ) -> Result<bool, AccessError> {
        let write =
            kv::Write::Put { key, value: value.into(), if_mod_revision, return_previous: kv::Previous::Omit };
        let answer = self.call(Request::Command(kv::Command::Write { id: None, write })).await?;
        Ok(matches!(answer, Body::Command(kv::Answer::Put { succeeded: true, .. })))
    }

    async fn call(&self, request: Request) -> Result<Body, AccessError> {
        Ok(call_system_group(self.store, request, self.deadline).await.map_err(AccessError::Failed)?.body)
    }
}

fn head_is(comparison: kv::Comparison, written_at: Revision) -> Vec<kv::Condition> {
    vec![kv::Condition { key: POLICY_KEY, comparison, target: kv::Target::ModRevision(written_at) }]
}

/// Reads keys if the policy was written after a revision of the group.
fn if_newer(than: Revision, then: Vec<Bytes>) -> ReadTxn {
    ReadTxn { conditions: head_is(kv::Comparison::Greater, than), then, otherwise: Vec::new() }
}
