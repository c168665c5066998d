//! The state that the edge of one core keeps for one etcd keyspace.

use distribkv_base::planted::Planted;
use distribkv_env::Env;

use super::lock_waiter::RecentGrants;
use super::options::EtcdOptions;
use super::quota::Usage;
use crate::keyspace::Keyspace;
use crate::store::Store;
use crate::watch::Hub;

/// Nothing in it is shared with another keyspace.
pub(crate) struct ServedKeyspace<E: Env, S: Store> {
    pub(crate) handle: Keyspace<E, S>,
    pub(crate) watches: Hub<E, Keyspace<E, S>>,
    pub(super) usage: Usage,
    pub(super) recent_grants: RecentGrants,
}

impl<E: Env, S: Store> ServedKeyspace<E, S> {
    pub(crate) fn new(env: &E, handle: Keyspace<E, S>, options: &EtcdOptions) -> Self {
        handle.set_delete_memory(options.delete_bytes_max());
        let watches = Hub::new(env.clone(), handle.clone(), options.watches, Planted::NONE);
        Self { handle, watches, usage: Usage::default(), recent_grants: RecentGrants::default() }
    }
}
