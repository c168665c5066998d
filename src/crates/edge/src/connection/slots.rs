//! Counts the sockets and connections of a core against their limits.
//!
//! HTTP/1 connections have their own limit, so that probes work while gRPC clients are refused. From its
//! first request to the gateway on, a connection counts as a gRPC connection instead.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};

use distribkv_env::metrics::{Metric, Readings};
use distribkv_env::occupancy::{Occupancy, Place};
use distribkv_env::signal::Signal;
use distribkv_env::{Env, Instant};
use distribkv_shard::share::Share;

use super::handshakes::Handshakes;
use crate::keyspace::Store;
use crate::limits::EdgeLimits;
use crate::scope::Scope;
use crate::scope::port::{Entrance, Role};

#[derive(Default)]
pub(super) struct Slots {
    grpc: Occupancy,
    http: Occupancy,
    /// The accepted sockets that are no admitted links.
    sockets: Occupancy,
    /// The handshakes of all listeners.
    handshakes: RefCell<Vec<Weak<Handshakes>>>,
    /// Raised when a connection or a guest ends.
    pub(super) ended: Signal,
    /// The refused connections that wait until their client has read its GOAWAY.
    pub(super) go_aways: Cell<usize>,
}

impl Slots {
    pub(super) fn connections(&self) -> usize {
        self.grpc.count()
    }

    /// Created keyspaces leave sockets to the other clients, and those to the ports for peers and probes.
    pub(super) fn has_socket_for(&self, entrance: Entrance, limits: &EdgeLimits) -> bool {
        let spare = limits.spare_sockets();
        let left_free = match entrance.port.role {
            _ if entrance.keyspace.is_some() => spare / 2,
            Role::All | Role::Clients | Role::Http => spare / 4,
            Role::Metrics | Role::Peers => 0,
        };
        self.sockets.count() + left_free < limits.sockets_max()
    }

    /// Adds the handshakes of a listener. Several listeners may share them.
    pub(super) fn register(&self, handshakes: &Rc<Handshakes>) {
        let mut all = self.handshakes.borrow_mut();
        all.retain(|other| other.upgrade().is_some_and(|other| !Rc::ptr_eq(&other, handshakes)));
        all.push(Rc::downgrade(handshakes));
    }

    /// Evicts the silent connections in borrowed places, so that those of one listener block no other.
    pub(super) fn reclaim_sockets(&self, now: Instant) {
        for handshakes in self.handshakes.borrow().iter().filter_map(Weak::upgrade) {
            handshakes.make_room(0, now);
        }
    }

    pub(super) fn take_socket(&self) -> Place {
        self.sockets.acquire()
    }

    /// Counts a connection for its core and its keyspace, if the core then has at most `max`.
    fn take_within(&self, max: usize, [all, own]: [&Occupancy; 2], is_tenant: bool) -> Option<Slot> {
        let free = max.saturating_sub(all.count());
        let has_room = if is_tenant { Share::THREE_QUARTERS.admits(own.count(), 1, free) } else { free > 0 };
        has_room.then(|| Slot { _places: [all.acquire(), own.acquire()], ended: self.ended.clone() })
    }

    pub(super) fn take<E: Env, S: Store>(&self, scope: &Scope<E, S>) -> Option<Slot> {
        let counters = [&self.grpc, &scope.served().connections];
        self.take_within(scope.limits().connections_max, counters, scope.tenant().is_some())
    }

    /// Logs that the core has too many connections, and returns the reason for the client.
    pub(super) fn log_full<E: Env, S: Store>(&self, scope: &Scope<E, S>) -> String {
        let reason = format!("{} connections on this core: no more are accepted", self.connections());
        scope.log_refusal(reason.clone());
        reason
    }

    /// The error is the reason for the client. It is logged.
    pub(super) fn take_http<E: Env, S: Store>(&self, scope: &Scope<E, S>) -> Result<Slot, String> {
        let (max, is_tenant) = (scope.limits().http_connections_max, scope.tenant().is_some());
        // Created keyspaces also leave places to the node's probes.
        let max = if is_tenant { max - max / 8 } else { max };
        if let Some(slot) = self.take_within(max, [&self.http, &scope.served().http_connections], is_tenant) {
            return Ok(slot);
        }
        let reason = format!("{} HTTP connections on this core: no more are accepted", self.http.count());
        scope.log_refusal(reason.clone());
        Err(reason)
    }

    /// Whether an HTTP connection may keep its place between requests.
    pub(super) fn may_http_idle(&self, limits: &EdgeLimits) -> bool {
        self.http.count() <= limits.http_connections_max / 2
    }

    pub(super) fn measure(&self, limits: &EdgeLimits, readings: &mut Readings) {
        readings.add(Metric::Connections, &["grpc"], self.connections() as u64);
        readings.add(Metric::Connections, &["http"], self.http.count() as u64);
        readings.add(Metric::ConnectionsLimit, &["grpc"], limits.connections_max as u64);
        readings.add(Metric::ConnectionsLimit, &["http"], limits.http_connections_max as u64);
    }
}

/// The place of one gRPC or HTTP connection, counted for its core and for its keyspace.
pub(super) struct Slot {
    _places: [Place; 2],
    ended: Signal,
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.ended.raise();
    }
}
