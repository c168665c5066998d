//! Counts the sockets and connections of a core against their limits.
//!
//! HTTP/1 connections have their own limit, so that probes work while gRPC clients are refused. From its
//! first request to the gateway on, a connection counts as a gRPC connection instead.

use std::cell::Cell;
use std::rc::Rc;

use distribkv_env::Env;
use distribkv_env::metrics::{Metric, Readings};
use distribkv_env::signal::Signal;

use crate::keyspace::Store;
use crate::limits::EdgeLimits;
use crate::scope::Scope;
use crate::scope::port::{Entrance, Role};

/// One of the `http_connections_max` places of a core, counted for the core and for the keyspace.
pub(super) type HttpSlot = [Rc<()>; 2];

#[derive(Default)]
pub(super) struct Slots {
    connections: Cell<usize>,
    /// Raised when a connection or a guest ends.
    pub(super) ended: Signal,
    /// One reference for each accepted socket that is no admitted link, plus this one.
    sockets: Rc<()>,
    /// One reference for each HTTP connection, plus this one.
    http: Rc<()>,
    /// The refused connections that wait until their client has read its GOAWAY.
    pub(super) go_aways: Cell<usize>,
}

impl Slots {
    pub(super) fn connections(&self) -> usize {
        self.connections.get()
    }

    fn http_connections(&self) -> usize {
        Rc::strong_count(&self.http) - 1
    }

    /// Created keyspaces leave sockets to the other clients, and those to the ports for peers and probes.
    pub(super) fn has_socket_for(&self, entrance: Entrance, limits: &EdgeLimits) -> bool {
        let spare = limits.spare_sockets();
        let left_free = match entrance.port.role {
            _ if entrance.keyspace.is_some() => spare / 2,
            Role::All | Role::Clients | Role::Http => spare / 4,
            Role::Metrics | Role::Peers => 0,
        };
        Rc::strong_count(&self.sockets) - 1 + left_free < limits.sockets_max()
    }

    pub(super) fn take_socket(&self) -> Rc<()> {
        Rc::clone(&self.sockets)
    }

    pub(super) fn take<E: Env, S: Store>(
        self: &Rc<Self>,
        scope: &Scope<E, S>,
    ) -> Option<ConnectionSlot<E, S>> {
        let (connections, own) = (self.connections.get(), &scope.served().connections);
        // A created keyspace gets three quarters of what the others leave.
        let left_free = if scope.tenant().is_some() { own.get() / 3 } else { 0 };
        if connections + left_free >= scope.limits().connections_max {
            return None;
        }
        own.update(|own| own + 1);
        self.connections.set(connections + 1);
        Some(ConnectionSlot { slots: Rc::clone(self), scope: scope.clone() })
    }

    /// Logs that the core has too many connections, and returns the reason for the client.
    pub(super) fn log_full<E: Env, S: Store>(&self, scope: &Scope<E, S>) -> String {
        let reason = format!("{} connections on this core: no more are accepted", self.connections());
        scope.log_refusal(reason.clone());
        reason
    }

    /// The error is the reason for the client. It is logged.
    pub(super) fn take_http<E: Env, S: Store>(&self, scope: &Scope<E, S>) -> Result<HttpSlot, String> {
        let (max, own) = (scope.limits().http_connections_max, &scope.served().http_slots);
        // Created keyspaces leave places to each other, and to the node's probes.
        let left_free = if scope.tenant().is_some() { (Rc::strong_count(own) - 1) / 3 + max / 8 } else { 0 };
        if self.http_connections() + left_free < max {
            return Ok([&self.http, own].map(Rc::clone));
        }
        let reason =
            format!("{} HTTP connections on this core: no more are accepted", self.http_connections());
        scope.log_refusal(reason.clone());
        Err(reason)
    }

    /// Whether an HTTP connection may keep its place between requests.
    pub(super) fn may_http_idle(&self, limits: &EdgeLimits) -> bool {
        self.http_connections() <= limits.http_connections_max / 2
    }

    pub(super) fn measure(&self, limits: &EdgeLimits, readings: &mut Readings) {
        readings.add(Metric::Connections, &["grpc"], self.connections() as u64);
        readings.add(Metric::Connections, &["http"], self.http_connections() as u64);
        readings.add(Metric::ConnectionsLimit, &["grpc"], limits.connections_max as u64);
        readings.add(Metric::ConnectionsLimit, &["http"], limits.http_connections_max as u64);
    }
}

/// One of the `connections_max` connections of a core.
pub(super) struct ConnectionSlot<E: Env, S: Store> {
    slots: Rc<Slots>,
    scope: Scope<E, S>,
}

impl<E: Env, S: Store> Drop for ConnectionSlot<E, S> {
    fn drop(&mut self) {
        let connections = self.slots.connections.get();
        assert!(connections > 0, "a connection ended, but none is counted");
        self.slots.connections.set(connections - 1);
        self.scope.served().connections.update(|own| own - 1);
        self.slots.ended.raise();
    }
}
