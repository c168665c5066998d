//! The gRPC server of one core, which serves the clients. It runs on the core's executor.
//!
//! ```text
//! listener ─ accept ─► first bytes ─┬─ HTTP/2 preface ─► connection ─► web, or grpc ─► native, etcd ─► Store
//!                                   ├─ HTTP/1 method  ─► web
//!                                   └─ anything else  ─► the links between nodes
//! ```
//!
//! | module | content |
//! |---|---|
//! | [`connection`] | accepts clients and peers and separates them; TLS; the task of a connection |
//! | [`http2`] | the HTTP/2 protocol of a connection, without IO |
//! | [`grpc`] | a call: its method, metadata, messages, deadline and status |
//! | `native`, `etcd` | the methods of the two APIs, and the conversion of their messages |
//! | `tenants` | the created keyspaces: their selection and their ports |
//! | [`watch`] | the watchers of an etcd keyspace |
//! | [`access`], `audit` | logins and permissions; the audit log |
//! | [`web`], `counters` | metrics, probes, status page, JSON gateway; statistics of calls |
//! | [`members`], [`etcd_snapshot`] | the names and URLs of the nodes; etcd's snapshot files |
//! | `archivers` | their last reports, for `kvctl status` and the status page |
//! | [`store`], [`keyspace`] | the interfaces to the shards and to the etcd keyspace |
//! | [`limits`], `budget`, `drain` | all limits; bytes in flight; shutdown of the core |
//! | `memory`, `pool` | the limits that follow from the node's memory; memory that its clients share |
//! | [`imported_key`] | a key in the messages of imports and mirrors |
//! | `snapshot_turns` | the order in which etcd snapshots run |
//! | `rate_limit`, `meter` | a created keyspace's limits on calls and bytes; the counters of its work |
//!
//! An [`Edge`] belongs to the executor of one core. Cores share only certificates, access control, the
//! pools of memory and the rate limits. A connection can [move](connection::moves) to another core.
//!
//! Invariants:
//! - A successful answer is sent after its effect. A failure states whether the outcome is known.
//! - If a client disconnects, the wait for its answer is cancelled, but not a proposal that was already
//!   made.
//! - Every duration, queue and buffer has a limit in [`EdgeLimits`].
//! - A parser's work is linear in its input, and follows the check of the login. Its errors quote little of
//!   that input.
//!
//! Not supported: compressed answers.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use distribkv_base::http2::frame::Code;
use distribkv_client::tls::NodeTls;
use distribkv_env::signal::Signal;
use distribkv_env::{Env, Instant};
use distribkv_state::kv;
use tokio::io::{AsyncRead, AsyncWrite};

pub mod limits;
pub mod keyspace;
pub mod members;
pub mod watch;
pub mod access;
pub mod http2;
pub mod web;
pub mod connection;
pub mod grpc;
mod native;
mod etcd;
pub mod scope;
mod call;
mod dispatch;

pub use access::client_info::ClientInfo;
pub use connection::keyspace_ports::KeyspacePorts;
pub use dispatch::gateway;
pub use dispatch::requests::{RequestBounds, UNARY_METHODS, answer_of, etcd_request_of, requests_of};
pub use etcd::request::KvRequest;
pub use etcd::snapshot_files as etcd_snapshot;
pub use grpc::frame::Encoding;
pub use grpc::method::{SERVICES, Services, is_etcd_service};
pub use keyspace::Store;
pub use keyspace::store;
pub use limits::EdgeLimits;
pub use scope::options::{ETCD_VERSION, EtcdOptions};

pub use limits::memory::ClientMemory;

use access::{Access, NodeAccess};
use call::long_calls::HalfClosed;
use connection::placement::Placement;
use connection::tenants::Tenants;
use connection::web_streams::WebStreams;
use keyspace::Keyspace;
use native::reflection::Reflection;
use scope::binding::Binding;
use scope::port::Role;
use scope::refusals::Refusals;
use scope::served_keyspace::ServedKeyspace;
use watch::Hub;

/// The configuration of an [`Edge`].
#[derive(Clone, Copy, Debug)]
pub struct EdgeOptions {
    /// The limits of connections, streams and messages.
    pub limits: EdgeLimits,
    /// The limits of keys, values and Txns. They have to be the same on every node.
    pub kv_limits: kv::Limits,
    /// The settings of the etcd API.
    pub etcd: EtcdOptions,
    /// The services that it offers.
    pub services: Services,
}

/// The gRPC server of one core. Cloning is cheap: it is a handle.
pub struct Edge<E: Env, S: Store> {
    inner: Rc<EdgeInner<E, S>>,
    /// The keyspace of the connections that this handle serves.
    served: Rc<ServedKeyspace<E, S>>,
    /// `None`: the connection has selected nothing, or the handle belongs to no connection.
    binding: Option<Rc<Binding>>,
}

impl<E: Env, S: Store> Clone for Edge<E, S> {
    fn clone(&self) -> Self {
        Self { inner: Rc::clone(&self.inner), served: Rc::clone(&self.served), binding: self.binding.clone() }
    }
}

struct EdgeInner<E: Env, S: Store> {
    env: E,
    store: S,
    /// The keyspace `etcd`, whose connections also carry the native API.
    default: Rc<ServedKeyspace<E, S>>,
    tenants: Tenants<E, S>,
    options: EdgeOptions,
    memory: ClientMemory,
    half_closed: HalfClosed,
    tls: RefCell<NodeTls>,
    connections: Cell<usize>,
    connection_ended: Signal,
    /// One reference for each accepted socket that is no admitted link, plus this one.
    sockets: Rc<()>,
    input_buffers: connection::input_buffers::InputBuffers,
    moves: connection::moves::Moves,
    refusals: Refusals,
    audit: Rc<access::audit::Limiter>,
    counters: Rc<scope::counters::CallCounters>,
    web: web::Web,
    /// One reference for each running backup, plus this one.
    backups: Rc<()>,
    reflection: Reflection,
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
        Self::with_memory(env, store, options, access, ClientMemory::of_options(&options))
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
        let served = Rc::new(ServedKeyspace::new(&env, &store, &options, access));
        let inner = EdgeInner {
            default: Rc::clone(&served),
            tenants: Tenants::new(options.limits.handshakes_max),
            counters: scope::counters::CallCounters::of_env(env.clone()),
            web: web::Web::default(),
            env,
            store,
            options,
            memory,
            half_closed: HalfClosed::default(),
            tls: RefCell::default(),
            connections: Cell::new(0),
            connection_ended: Signal::default(),
            sockets: Rc::default(),
            input_buffers: connection::input_buffers::InputBuffers::default(),
            moves: connection::moves::Moves::default(),
            refusals: Refusals::default(),
            audit: Rc::default(),
            backups: Rc::new(()),
            reflection: Reflection::new(options.services),
        };
        Self { inner: Rc::new(inner), served, binding: None }
    }

    /// Like [`Self::serve_client`], for a client without an address or a certificate.
    pub async fn serve_connection<IO: AsyncRead + AsyncWrite + Unpin + 'static>(&self, io: IO) {
        self.serve_client(io, ClientInfo::default()).await;
    }

    /// Serves one connection until it ends. If the core has too many connections or is shutting down, the
    /// client gets a GOAWAY with the reason.
    pub async fn serve_client<IO: AsyncRead + AsyncWrite + Unpin + 'static>(&self, io: IO, info: ClientInfo) {
        if let Some((io, web, _slot)) = self.admit_http2(io, info, Role::All, false).await {
            connection::serve(self, io, Rc::new(web), Placement::Fixed, None).await;
        }
    }

    /// Gives a connection the services of a listener's role, or refuses it. A client that may be a probe gets
    /// the pages even if the core has too many connections.
    async fn admit_http2<IO: AsyncRead + AsyncWrite + Unpin + 'static>(
        &self,
        io: IO,
        info: ClientInfo,
        role: Role,
        may_be_probe: bool,
    ) -> Option<(IO, WebStreams, Option<ConnectionSlot<E, S>>)> {
        if self.closing().deadline().is_some() {
            self.refuse_connection(io, Code::NoError, "the node is shutting down").await;
            return None;
        }
        let slot = if role == Role::Metrics { None } else { self.take_slot() };
        let web = match slot {
            Some(_) => Ok(WebStreams::new(info, role)),
            None if may_be_probe || !role.serves_grpc() => WebStreams::for_pages(self, info, role),
            None => Err(self.log_no_slot()),
        };
        match web {
            Ok(web) => Some((io, web, slot)),
            Err(reason) => {
                self.refuse_connection(io, Code::Calm, &reason).await;
                None
            }
        }
    }

    /// Shuts down: refuses new connections, sends GOAWAY to the clients, and lets the open streams finish.
    /// Closes the remaining connections after `timeout`. Returns when no connection is left.
    pub async fn drain(&self, timeout: Duration) {
        let deadline = self.inner.env.now() + timeout;
        self.inner.default.drain.begin(deadline);
        self.inner.tenants.drain(deadline);
        while self.inner.connections.get() + self.inner.moves.guests() > 0 {
            self.inner.connection_ended.wait().await;
        }
        self.inner.audit.leak();
    }

    /// The number of open connections.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.inner.connections.get()
    }

    /// The etcd keyspace.
    #[must_use]
    pub fn keyspace(&self) -> &Keyspace<E, S> {
        &self.served.handle
    }

    /// The watches of this core.
    #[must_use]
    pub fn watches(&self) -> &Hub<E, Keyspace<E, S>> {
        &self.served.watches
    }

    fn take_slot(&self) -> Option<ConnectionSlot<E, S>> {
        let connections = self.inner.connections.get();
        // A created keyspace gets three quarters of what the others leave.
        let left_free = if self.tenant().is_some() { self.served.connections.get() / 3 } else { 0 };
        if connections + left_free >= self.limits().connections_max {
            return None;
        }
        self.served.connections.update(|own| own + 1);
        self.inner.connections.set(connections + 1);
        Some(ConnectionSlot { edge: self.clone() })
    }

    /// Reserves one of the `backups_max` concurrent backups. `None`: all are in use.
    fn take_backup_slot(&self) -> Option<Rc<()>> {
        let slots = &self.inner.backups;
        (Rc::strong_count(slots) <= self.limits().backups_max).then(|| Rc::clone(slots))
    }

    fn access(&self) -> &Access {
        &self.served.access
    }

    fn env(&self) -> &E {
        &self.inner.env
    }

    fn store(&self) -> &S {
        &self.inner.store
    }

    /// The deadline of a call: the client's, or else the default.
    fn deadline(&self, requested: Option<Instant>) -> Instant {
        requested.unwrap_or_else(|| self.env().now() + self.limits().deadline_default)
    }

    fn limits(&self) -> &EdgeLimits {
        &self.inner.options.limits
    }

    fn kv_limits(&self) -> &kv::Limits {
        &self.inner.options.kv_limits
    }
}

/// One of the `connections_max` connections of a core.
struct ConnectionSlot<E: Env, S: Store> {
    edge: Edge<E, S>,
}

impl<E: Env, S: Store> Drop for ConnectionSlot<E, S> {
    fn drop(&mut self) {
        let connections = self.edge.inner.connections.get();
        assert!(connections > 0, "a connection ended, but none is counted");
        self.edge.inner.connections.set(connections - 1);
        self.edge.served.connections.update(|own| own - 1);
        self.edge.inner.connection_ended.raise();
    }
}
