//! The interface between the watches and the local replica of the etcd keyspace.

use std::sync::Arc;

use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::Consistency;
use distribkv_state::mvcc::{Answer, Events, EventsQuery, KeySet, Pin, PinnedRead, Query};

use crate::keyspace::{Keyspace, KeyspaceError, Served, Store};

/// The reads that watches need. [`Keyspace`] implements them; tests use a list of events.
#[allow(async_fn_in_trait, reason = "each core has one thread, so its futures need not be Send")]
pub trait Source: 'static {
    /// See [`Keyspace::read`]. The query is always [`Query::Summary`].
    async fn read(
        &self,
        query: Query,
        consistency: Consistency,
        deadline: Instant,
    ) -> Result<Served<Answer>, KeyspaceError>;

    /// See [`Keyspace::follow`].
    async fn follow(&self, query: EventsQuery, deadline: Instant) -> Result<Served<Events>, KeyspaceError>;

    /// Like [`Self::follow`], but only the events of `keys` are needed. A live reader pins its position.
    #[doc(hidden)]
    async fn follow_keys(
        &self,
        query: EventsQuery,
        keys: Arc<KeySet>,
        _pin: &Pin,
        deadline: Instant,
    ) -> Result<Served<Events>, KeyspaceError> {
        let mut served = self.follow(query, deadline).await?;
        served.value.events.retain(|event| keys.contains(&event.kv.key));
        Ok(served)
    }
}

impl<E: Env, S: Store> Source for Keyspace<E, S> {
    async fn read(
        &self,
        query: Query,
        consistency: Consistency,
        deadline: Instant,
    ) -> Result<Served<Answer>, KeyspaceError> {
        Keyspace::read(self, query, consistency, deadline).await
    }

    async fn follow(&self, query: EventsQuery, deadline: Instant) -> Result<Served<Events>, KeyspaceError> {
        Keyspace::follow(self, query, deadline).await
    }

    async fn follow_keys(
        &self,
        query: EventsQuery,
        keys: Arc<KeySet>,
        pin: &Pin,
        deadline: Instant,
    ) -> Result<Served<Events>, KeyspaceError> {
        self.events_from(query.from.revision, PinnedRead::Events { query, keys }.with(pin), deadline).await
    }
}
