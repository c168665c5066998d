//! The one copy of each tenant's users and roles that the cores of a node share. A change in one keyspace
//! neither transfers the parts of the others, nor rebuilds the policies that they enforce.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use distribkv_state::auth::{Head, Policy, Tenants};

#[derive(Default)]
pub(super) struct Accounts(Mutex<SharedParts>);

#[derive(Default)]
struct SharedParts {
    /// The newest parts. A read that has timed out continues from these.
    parts: Tenants,
    /// For each keyspace in use: the source of its enforced policy, and that policy.
    enforced: BTreeMap<u64, (Policy, Weak<Policy>)>,
}

impl Accounts {
    /// The keyspaces whose parts have to be read next for a head.
    pub(super) fn wanted_by(&self, head: &mut Head) -> Option<Vec<u64>> {
        head.exchange(&mut self.state().parts);
        head.wanted()
    }

    /// [`Policy::enforced_in`], which is computed again only after a change that concerns the keyspace.
    pub(super) fn enforced_in(&self, policy: &Policy, keyspace: u64) -> Arc<Policy> {
        let source = policy.reduced_to(keyspace);
        if let Some((known, enforced)) = self.state().enforced.get(&keyspace)
            && *known == source
            && let Some(enforced) = enforced.upgrade()
        {
            return enforced;
        }
        let enforced = Arc::new(source.enforced_in(keyspace));
        let mut state = self.state();
        state.enforced.retain(|_, (_, enforced)| enforced.strong_count() > 0);
        state.enforced.insert(keyspace, (source, Arc::downgrade(&enforced)));
        enforced
    }

    fn state(&self) -> MutexGuard<'_, SharedParts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
