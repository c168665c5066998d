//! Metrics, health probes, the status page and the JSON gateway, over HTTP/1.1 and HTTP/2.
//!
//! | module | content |
//! |---|---|
//! | `login` | access control of the status page |
//! | `connection` | the task of an HTTP/1 connection: limits, timeouts, keep-alive |
//! | `wire` | its socket: reading heads and bodies, and writing |
//! | `http2` | the requests of an HTTP/2 connection that are not gRPC |
//! | `exchange` | the interface of both versions to the gateway |
//! | [`request`], `response` | the messages, without IO |
//! | `gateway` | the etcd API as JSON |
//! | `routes` | the paths |
//! | `probes`, `probe_counters` | `/health`, `/livez`, `/readyz`; their metrics |
//! | `page` | the status page and its data |
//! | [`source`] | the interface to the other cores and nodes |
//!
//! Invariants:
//! - Only requests to the gateway change anything, and only their bodies are read.
//! - HTTP/1 connections have their own limit, so that probes work while gRPC clients are refused. From its
//!   first request to the gateway on, a connection counts as a gRPC connection instead.

use std::cell::OnceCell;
use std::rc::Rc;
use std::time::Duration;

use distribkv_env::Env;
use distribkv_env::metrics::{Metric, Readings};

use crate::Edge;
use crate::keyspace::Store;

pub mod request;
mod login;
mod page;
mod probe_counters;
mod probes;
pub(crate) mod response;
pub(crate) mod routes;

use crate::scope::source::{NodeView, Source};

/// One of the `http_connections_max` places of a core, counted for the core and for the keyspace.
pub(crate) type HttpSlot = [Rc<()>; 2];

/// The HTTP state of a core.
#[derive(Default)]
pub(super) struct Web {
    /// One reference for each connection, plus this one.
    slots: Rc<()>,
    source: OnceCell<Box<dyn Source>>,
    probes: probe_counters::ProbeCounters,
    pub(crate) is_gateway_off: std::cell::Cell<bool>,
}

impl Web {
    fn connections(&self) -> usize {
        Rc::strong_count(&self.slots) - 1
    }

    /// Asks the other nodes whether one of them knows that access control is off.
    pub(super) async fn has_peer_without_access_control(&self) -> bool {
        let mut summaries = self.nodes().await.into_iter().filter_map(|node| node.summary);
        summaries.any(|summary| summary.totals.get(Metric::AccessControlOff.name()) == Some(&1))
    }

    /// All nodes, or none if they cannot be gathered.
    pub(super) async fn nodes(&self) -> Vec<NodeView> {
        let Ok(source) = self.source() else { return Vec::new() };
        source.nodes().await.unwrap_or_default()
    }

    /// The value of a metric of the whole node.
    pub(super) async fn total(&self, metric: Metric) -> Option<u64> {
        self.source().ok()?.readings().await.ok()?.total(metric)
    }

    pub(super) fn source(&self) -> Result<&dyn Source, String> {
        self.source.get().map(AsRef::as_ref).ok_or_else(|| "this server is not a node".to_owned())
    }
}

impl<E: Env, S: Store> Edge<E, S> {
    pub(crate) fn take_http_slot(&self) -> Option<HttpSlot> {
        let (max, own) = (self.limits().http_connections_max, Rc::strong_count(&self.served.http_slots) - 1);
        // Created keyspaces leave places to each other, and to the node's probes.
        let left_free = if self.tenant().is_some() { own / 3 + max / 8 } else { 0 };
        let has_room = self.inner.web.connections() + left_free < max;
        has_room.then(|| [&self.inner.web.slots, &self.served.http_slots].map(Rc::clone))
    }

    /// Logs that [`Self::take_http_slot`] has failed, and returns the reason for the client.
    pub(crate) fn log_no_http_slot(&self) -> String {
        let reason =
            format!("{} HTTP connections on this core: no more are accepted", self.inner.web.connections());
        self.log_refusal(reason.clone());
        reason
    }

    /// Whether a connection may keep its place between requests.
    pub(crate) fn may_http_slot_idle(&self) -> bool {
        self.inner.web.connections() <= self.limits().http_connections_max / 2
    }

    /// Connects the pages to the rest of the node. Without a source, those that need one answer 503.
    ///
    /// # Panics
    /// The edge has a source already.
    pub fn set_source(&self, source: impl Source + 'static) {
        assert!(self.inner.web.source.set(Box::new(source)).is_ok(), "an edge has one source");
    }

    /// Sets whether HTTP connections may use the JSON gateway. By default they may.
    #[doc(hidden)]
    pub fn set_gateway(&self, is_on: bool) {
        self.inner.web.is_gateway_off.set(!is_on);
    }

    /// Adds the metrics of this edge to a scrape.
    pub fn measure(&self, readings: &mut Readings) {
        let (inner, limits) = (&self.inner, self.limits());
        inner.counters.measure(readings);
        self.measure_keyspaces(readings);
        inner.web.probes.measure(readings);
        inner.moves.measure(readings);
        self.keyspace().measure(readings);
        let policy = self.access().node().policy();
        readings.add(Metric::EtcdAuthRevision, &[], policy.map_or(0, |stored| stored.policy.revision));
        readings.add(Metric::AccessControlOff, &[], self.access().is_off().into());
        readings.add(Metric::Connections, &["grpc"], self.connections() as u64);
        readings.add(Metric::Connections, &["http"], inner.web.connections() as u64);
        readings.add(Metric::ConnectionsLimit, &["grpc"], limits.connections_max as u64);
        readings.add(Metric::ConnectionsLimit, &["http"], limits.http_connections_max as u64);
        readings.add(Metric::Refusals, &[], inner.refusals.total());
        readings.add(Metric::AuditSuppressed, &[], inner.audit.suppressed());
        readings.add(Metric::FullConnections, &[], inner.refusals.full_connections());
        readings.add(Metric::InFlightBytes, &[], self.served.budget.reserved() as u64);
        readings.add(Metric::WatchStreams, &[], self.watches().streams() as u64);
        readings.add(Metric::Watchers, &[], self.watches().watchers() as u64);
        readings.add(Metric::SlowWatchers, &[], self.watches().slow_watchers() as u64);
        readings.add(Metric::WatchBytes, &[], self.watches().event_bytes() as u64);
        for expiry in self.certificate_expiries() {
            readings.add_time(
                Metric::CertificateExpiry,
                &[expiry.setting],
                Duration::from_secs(expiry.not_after),
            );
        }
    }
}
