//! Decides whether a connection leads to the client's cluster. Pure, so the simulator runs the same rules.
//!
//! Invariants:
//! - Only configured endpoints define the cluster. A discovered address never does.
//! - A discovered address gets calls only on a connection that has reported a matching identity.
//! - Once a cluster has served the client, it adopts another one only after a survey in which no endpoint had
//!   the current one.

use std::time::Duration;

use distribkv_base::planted::{Planted, PlantedBug};

use crate::wire::v1;

/// How long an adoption waits for endpoints that may still have the old cluster, such as a restarting one.
pub(crate) const GRACE_TIME: Duration = Duration::from_secs(5);

/// What a server reports about the data behind a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster id in the etcd headers of servers without an instance. A wiped cluster gets it again.
    pub base_id: u64,
    /// The cluster id and the id of the keyspace, which a restore of that keyspace does not change.
    pub keyspace: Option<(u64, u64)>,
    pub instance: Instance,
}

/// The random part of an identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Instance {
    /// The server is etcd, or a version without instances.
    Unsupported,
    /// The node has not learned it yet.
    Pending,
    /// The cluster may have members of versions without instances.
    Private(u64),
    /// Every member reports it.
    Public(u64),
}

impl From<v1::IdentifyResponse> for Identity {
    fn from(response: v1::IdentifyResponse) -> Self {
        let instance = match response.instance {
            0 => Instance::Pending,
            instance if response.is_public => Instance::Public(instance),
            instance => Instance::Private(instance),
        };
        Self {
            base_id: response.base_id,
            keyspace: Some((response.cluster_id, response.keyspace_id)),
            instance,
        }
    }
}

impl Identity {
    /// The identity of a server that reports only a cluster id.
    #[must_use]
    pub fn of_header(base_id: u64) -> Self {
        Self { base_id, keyspace: None, instance: Instance::Unsupported }
    }

    /// Whether a server belongs to this cluster. `None`: one of them has to learn its instance first.
    #[must_use]
    pub fn includes(self, server: Self) -> Option<bool> {
        use Instance::{Pending, Private, Public, Unsupported};
        let has_same_ids = match (self.keyspace, server.keyspace) {
            (Some(own), Some(other)) => own == other,
            _ => self.base_id == server.base_id,
        };
        match (self.instance, server.instance) {
            _ if !has_same_ids => Some(false),
            (Private(own) | Public(own), Private(other) | Public(other)) => Some(own == other),
            (Public(_), Unsupported) | (Unsupported, Public(_)) => Some(false),
            (Private(_) | Public(_), Pending) | (Pending, Public(_)) => None,
            // During a founding or an upgrade, the id is all that both sides have.
            (Unsupported | Pending, _) | (Private(_), Unsupported) => Some(true),
        }
    }

    /// Adds the instance of a server of this cluster. Returns false if it may be of another cluster.
    pub(crate) fn merge(&mut self, server: Self) -> bool {
        let is_same = self.includes(server).unwrap_or(self.instance == Instance::Pending);
        if is_same && matches!(server.instance, Instance::Private(_) | Instance::Public(_)) {
            *self = server;
        }
        is_same
    }
}

/// How the client got an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    Configured,
    Discovered,
}

/// Why a connection gets no calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("a node of another cluster has this address")]
    Stranger,
    #[error("the node at this address is not known to belong to the cluster of the endpoints")]
    Unconfirmed,
}

/// The cluster of a client.
#[derive(Clone, Debug, Default)]
pub struct Home {
    identity: Option<Identity>,
    /// Whether a call has succeeded. Until then all endpoints are tried: the first may be left from a lost
    /// cluster.
    is_settled: bool,
    /// The first survey that found only another cluster, unless the client's has answered since.
    doubted_at: Option<Duration>,
    adoptions: u64,
    planted: Planted,
}

impl Home {
    #[must_use]
    pub fn with_planted(planted: Planted) -> Self {
        Self { planted, ..Self::default() }
    }

    /// How often the client has moved to another cluster.
    #[must_use]
    pub fn adoptions(&self) -> u64 {
        self.adoptions
    }

    /// Checks a connection before a call. `server` is `None` if it has not reported an identity. After a
    /// rejection the caller surveys the endpoints, and checks once more.
    pub fn check(&mut self, origin: Origin, server: Option<Identity>) -> Result<(), Rejection> {
        let Some(server) = server else {
            let is_trusted =
                origin == Origin::Configured || self.planted.is(PlantedBug::ClerkChecksAfterSending);
            return if is_trusted { Ok(()) } else { Err(Rejection::Unconfirmed) };
        };
        if origin == Origin::Configured && (self.confirm(server) || !self.is_settled) {
            return Ok(());
        }
        match self.identity.and_then(|own| own.includes(server)) {
            Some(true) => Ok(()),
            Some(false) => Err(Rejection::Stranger),
            None => Err(Rejection::Unconfirmed),
        }
    }

    /// Whether a cluster has served the client, and this server may belong to another one.
    pub(crate) fn doubts(&self, server: Identity) -> bool {
        self.is_settled && self.identity.is_some_and(|mut own| !own.merge(server))
    }

    /// Learns from an endpoint, and returns whether it has the client's cluster. That ends a survey.
    pub fn confirm(&mut self, endpoint: Identity) -> bool {
        let is_same = self.identity.get_or_insert(endpoint).merge(endpoint);
        if is_same {
            self.doubted_at = None;
        }
        is_same
    }

    /// Records that a server has executed a call after its check.
    pub fn served(&mut self, server: Identity) {
        if !self.is_settled && self.identity.is_none_or(|own| own.includes(server) != Some(true)) {
            self.identity = Some(server);
        }
        self.is_settled = true;
        self.doubted_at = None;
    }

    /// Ends a survey in which no endpoint was confirmed. Adopts the first one that is known to differ.
    pub fn conclude(&mut self, answers: &[Option<Identity>], now: Duration) {
        let Some(own) = self.identity else { return };
        let is_other = |answer: &Option<Identity>| answer.is_some_and(|it| own.includes(it) == Some(false));
        let Some(other) = answers.iter().copied().find(is_other) else { return };
        if answers.iter().all(is_other) || *self.doubted_at.get_or_insert(now) + GRACE_TIME <= now {
            self.identity = other;
            self.doubted_at = None;
            self.adoptions += 1;
        }
    }
}
