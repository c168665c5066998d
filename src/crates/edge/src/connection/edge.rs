//! The public face of the crate. Its methods pass their work on to the parts of this layer.

use std::cell::Cell;
use std::net::TcpListener;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::CoreId;
use distribkv_base::node_memory::NodeMemory;
use distribkv_client::tls::{Expiry, NodeTls};
use distribkv_env::Env;
use distribkv_env::metrics::{Metric, Readings};
use futures_lite::future::or;
use tokio::io::{AsyncRead, AsyncWrite};

use super::accept::Acceptor;
use super::admission::admit_http2;
use super::affinity::Affinity;
use super::handshakes::Handshakes;
use super::http1;
use super::input_buffers::InputBuffers;
use super::moves::{self, Moves, Passage};
use super::slots::Slots;
use super::tenants::Tenants;
use super::transport::TcpIo;
use crate::access::{ClientInfo, NodeAccess};
use crate::dispatch::{Dispatcher, gateway};
use crate::grpc::method::Services;
use crate::keyspace::{Keyspace, Store};
use crate::scope::Scope;
use crate::scope::binding::Choice;
use crate::scope::memory::ClientMemory;
use crate::scope::options::EdgeOptions;
use crate::scope::port::{Entrance, KeyspacePorts, Port, Role};
use crate::scope::selection::Selection;
use crate::scope::source::Source;
use crate::watch::Hub;
use crate::web::probe_counters::ProbeCounters;
use crate::web::request::Request;

/// The gRPC server of one core. Cloning is cheap: it is a handle.
pub struct Edge<E: Env, S: Store> {
    shared: Rc<Shared<E, S>>,
    /// The services of the keyspace whose connections this handle serves.
    dispatcher: Rc<Dispatcher<E, S>>,
}

impl<E: Env, S: Store> Clone for Edge<E, S> {
    fn clone(&self) -> Self {
        self.with(self.dispatcher())
    }
}

/// The state that the connections to all keyspaces share.
struct Shared<E: Env, S: Store> {
    tenants: Tenants<E, S>,
    slots: Slots,
    input_buffers: InputBuffers,
    moves: Moves,
    probes: ProbeCounters,
    is_gateway_off: Cell<bool>,
}

impl<E: Env, S: Store> Edge<E, S> {
    /// Creates an edge that sends its requests to `store`, without access control.
    ///
    /// # Panics
    /// Some limits contradict each other.
    #[must_use]
    pub fn new(env: E, store: S, options: EdgeOptions) -> Self {
        Self::with_access(env, store, options, NodeAccess::off())
    }

    /// Like [`Self::new`], and enforces the access control of a node.
    ///
    /// # Panics
    /// Some limits contradict each other.
    #[must_use]
    pub fn with_access(env: E, store: S, options: EdgeOptions, access: Arc<NodeAccess>) -> Self {
        let memory = ClientMemory::of_options(&options, &NodeMemory::default());
        Self::with_memory(env, store, options, access, memory)
    }

    /// Like [`Self::with_access`], and shares the memory for clients with the other cores of a node.
    pub fn with_memory(
        env: E,
        store: S,
        options: EdgeOptions,
        access: Arc<NodeAccess>,
        memory: ClientMemory,
    ) -> Self {
        assert!(options.limits.is_consistent(), "contradictory limits: {:?}", options.limits);
        assert!(options.kv_limits.is_consistent(), "contradictory limits: {:?}", options.kv_limits);
        assert!(S::HAS_DATA || options.services == Services::HealthAlone, "the services need data");
        let dispatcher = Dispatcher::new(Scope::new(env, store, options, access, memory));
        let tenants = Tenants::new(Rc::clone(&dispatcher));
        let (slots, input_buffers, moves, probes, is_gateway_off) = Default::default();
        let shared = Shared { tenants, slots, input_buffers, moves, probes, is_gateway_off };
        Self { shared: Rc::new(shared), dispatcher }
    }

    /// Sets the certificates for new connections. The default is plain text.
    pub fn set_tls(&self, tls: NodeTls) {
        self.scope().tls().replace(tls);
    }

    /// Whether clients must use TLS.
    #[must_use]
    pub fn has_client_tls(&self) -> bool {
        self.scope().tls().borrow().is_for_clients()
    }

    /// Whether links must use TLS.
    #[must_use]
    pub fn has_peer_tls(&self) -> bool {
        self.scope().tls().borrow().is_for_peers()
    }

    /// The expiry of each certificate file that is in use.
    #[must_use]
    pub fn certificate_expiries(&self) -> Vec<Expiry> {
        self.scope().tls().borrow().expiries()
    }

    /// Connects the pages to the rest of the node. Without a source, those that need one answer 503.
    ///
    /// # Panics
    /// The edge has a source already.
    pub fn set_source(&self, source: impl Source + 'static) {
        self.scope().gatherer().connect(source);
    }

    /// Sets whether HTTP connections may use the JSON gateway. By default they may.
    #[doc(hidden)]
    pub fn set_gateway(&self, is_on: bool) {
        self.shared.is_gateway_off.set(!is_on);
    }

    /// Accepts connections on the executor of this thread until the core shuts down. If a connection does
    /// not start with the HTTP/2 preface, it is passed to `on_peer`.
    pub async fn accept(&self, listener: TcpListener, on_peer: impl Fn(TcpIo) + Clone + 'static) {
        self.accept_on(listener, Port::default(), on_peer).await;
    }

    /// Like [`Self::accept`], for a listener with fewer services.
    #[doc(hidden)]
    pub async fn accept_on(
        &self,
        listener: TcpListener,
        port: Port,
        on_peer: impl Fn(TcpIo) + Clone + 'static,
    ) {
        let handshakes = Rc::new(Handshakes::new(self.scope().limits().handshakes_max));
        let acceptor =
            Acceptor::new(self, Entrance::new(&listener, port, None), handshakes, Rc::new(on_peer));
        or(async { _ = self.scope().closing().begun().await }, acceptor.run(listener)).await;
    }

    /// Like [`Self::serve_client`], for a client without an address or a certificate.
    pub async fn serve_connection<IO: AsyncRead + AsyncWrite + Unpin + 'static>(&self, io: IO) {
        self.serve_client(io, ClientInfo::default()).await;
    }

    /// Serves one connection until it ends. If the core has too many connections or is shutting down, the
    /// client gets a GOAWAY with the reason.
    pub async fn serve_client<IO: AsyncRead + AsyncWrite + Unpin + 'static>(&self, io: IO, info: ClientInfo) {
        if let Some((io, web, _slot)) = admit_http2(self, io, info, Role::All, false).await {
            super::serve(self, io, Rc::new(web), Affinity::Fixed, None).await;
        }
    }

    /// Serves an HTTP/1 connection until it ends. If the core has too many, the client gets a 503.
    #[deprecated(note = "`accept_on` serves HTTP/1 too")]
    pub async fn serve_http<IO: AsyncRead + AsyncWrite + Unpin>(&self, io: IO, client: ClientInfo) {
        http1::serve(self, io, client, Role::All).await;
    }

    /// The handle for the connections to a keyspace. `None`: the adopted catalog has none that serves.
    #[doc(hidden)]
    #[must_use]
    pub fn select(&self, name: &str) -> Option<Self> {
        Some(self.with(self.shared.tenants.named(name)?))
    }

    /// Follows the keyspaces of the catalog, and listens on their ports. Runs until the core shuts down.
    #[doc(hidden)]
    pub async fn serve_keyspaces(self, ports: KeyspacePorts) {
        self.scope().keyspace_ports().replace(ports);
        self.shared.tenants.follow(&self).await;
    }

    /// Lets connections move between this core and others, and serves those that arrive.
    #[doc(hidden)]
    pub fn open_passage(&self, passage: Passage, on_link: impl Fn(TcpIo) + 'static) {
        moves::open_passage(self, passage, on_link);
    }

    /// Moves a link to another core before its handshake. Returns it if it has to stay.
    #[doc(hidden)]
    pub async fn move_link(&self, io: TcpIo, to: CoreId) -> Option<TcpIo> {
        self.moves().move_link(io, to).await
    }

    /// Shuts down: refuses new connections, sends GOAWAY to the clients, and lets the open streams finish.
    /// Closes the remaining connections after `timeout`. Returns when no connection is left.
    pub async fn drain(&self, timeout: Duration) {
        self.shared.tenants.drain(self.scope().env().now() + timeout);
        while self.connections() + self.moves().guests() > 0 {
            self.slots().ended.wait().await;
        }
        self.scope().auditor().limiter.leak();
    }

    /// The number of open connections.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.slots().connections()
    }

    /// The etcd keyspace.
    #[must_use]
    pub fn keyspace(&self) -> &Keyspace<E, S> {
        self.scope().keyspace()
    }

    /// The watches of this core.
    #[must_use]
    pub fn watches(&self) -> &Hub<E, Keyspace<E, S>> {
        self.dispatcher.watches()
    }

    /// Adds the metrics of this edge to a scrape.
    pub fn measure(&self, readings: &mut Readings) {
        self.scope().measure(readings);
        self.shared.tenants.measure(readings);
        self.probes().measure(readings);
        self.moves().measure(readings);
        self.slots().measure(self.scope().limits(), readings);
        readings.add(Metric::WatchStreams, &[], self.watches().streams() as u64);
        readings.add(Metric::Watchers, &[], self.watches().watchers() as u64);
        readings.add(Metric::SlowWatchers, &[], self.watches().slow_watchers() as u64);
        readings.add(Metric::WatchBytes, &[], self.watches().event_bytes() as u64);
    }

    fn with(&self, dispatcher: Rc<Dispatcher<E, S>>) -> Self {
        Self { shared: Rc::clone(&self.shared), dispatcher }
    }

    /// The handle for a new connection, or the reason to refuse it.
    pub(super) async fn selected(&self, selection: Selection) -> Result<Self, String> {
        if let Selection { port: None, server_name: None, preamble: None } = selection {
            return Ok(self.clone());
        }
        Ok(self.with(self.shared.tenants.selected(selection).await?))
    }

    /// The handle for a connection of another core.
    pub(super) fn chosen(&self, choice: Choice) -> Option<Self> {
        Some(self.with(self.shared.tenants.chosen(choice)?))
    }

    /// Whether a request to a listener with this role belongs to the gateway.
    pub(super) fn is_for_gateway(&self, role: Role, request: &Request) -> bool {
        role != Role::Metrics && !self.shared.is_gateway_off.get() && gateway::serves(&request.path)
    }

    pub(super) fn dispatcher(&self) -> Rc<Dispatcher<E, S>> {
        Rc::clone(&self.dispatcher)
    }

    pub(super) fn scope(&self) -> &Scope<E, S> {
        &self.dispatcher.scope
    }

    pub(super) fn slots(&self) -> &Slots {
        &self.shared.slots
    }

    pub(super) fn input_buffers(&self) -> &InputBuffers {
        &self.shared.input_buffers
    }

    pub(super) fn moves(&self) -> &Moves {
        &self.shared.moves
    }

    pub(super) fn probes(&self) -> &ProbeCounters {
        &self.shared.probes
    }
}
