//! The gRPC server of one core, which serves the clients. It runs on the core's executor.
//!
//! # Layers
//!
//! A module imports only from the rows below its own. `tests/tidy/layers.rs` enforces that.
//!
//! ```text
//! connection            listeners, TLS, the choice of a keyspace, moves; the task of a connection; Edge
//! dispatch              a request's way through the gates to its service; the JSON gateway
//! native  etcd  web     the services: both APIs; metrics, probes and the status page
//! call                  the requests and the answers of one call
//! scope                 what all services share: settings, counters, the keyspace of the connection
//! access                logins, permissions and the audit log
//! members  watch        the catalog and the other records of the cluster; the watchers of a keyspace
//! keyspace              the interfaces to the groups: Store and Keyspace
//! grpc                  methods, framing, metadata and statuses
//! http2                 the protocol of a connection, without IO
//! limits                budgets, pools, rates and turns (`tuning/gates.md` lists all gates)
//! ```
//!
//! Three handles carry the state. Each contains the next one, so no layer can reach the state of a higher
//! one:
//!
//! | handle | adds | used by |
//! |---|---|---|
//! | [`Edge`] | the counts of connections, their moves, all keyspaces of the core | `connection` |
//! | `Dispatcher` | the state of each service for one keyspace | `dispatch` |
//! | `Scope` | the environment, the store, the settings, one keyspace and its access control | the services |
//!
//! Some parts are lower or higher than their names suggest:
//! - `members` and `watch` answer no call themselves. Access control reads the catalog, and locks and
//!   elections use watchers.
//! - The audit log and the counters are below the services, because an entry ends when its service replies.
//! - The gateway is above the services, because it turns a request into a call of `dispatch`.
//! - The errors of the etcd API are in `grpc`, because a call can fail before it reaches its service.
//!
//! # The way of a Put
//!
//! 1. `connection` reads the socket, and `http2` turns the frames into a new stream.
//! 2. `dispatch::stream::accept` finds the method, and checks the headers and the caller.
//! 3. A native Put stays in the connection's task (`dispatch::calls`), and `native::send_to_shard` passes
//!    it to the [`Store`]. A Put of the etcd API gets a task, in which `etcd::serve` waits for the rate
//!    limits, and `Call::try_change` checks the permissions and the quota before the `Keyspace` proposes it.
//! 4. `call::reply` puts the answer into the output of the connection, which sends all answers of a turn
//!    together.
//!
//! An [`Edge`] belongs to the executor of one core. Cores share only certificates, access control, the
//! pools of memory and the rate limits. A connection can [move](connection::moves) to another core.
//!
//! Invariants:
//! - A successful answer is sent after its effect. A failure states whether the outcome is known.
//! - If a client disconnects, the wait for its answer is cancelled, but not a proposal that was already
//!   made.
//! - Every duration, queue and buffer has a limit in [`EdgeLimits`].
//!
//! Not supported: compressed answers.

pub mod connection;
mod dispatch;
mod native;
mod etcd;
pub mod web;
mod call;
pub mod scope;
pub mod access;
pub mod members;
pub mod watch;
pub mod keyspace;
pub mod grpc;
pub mod http2;
pub mod limits;

pub use access::ClientInfo;
pub use connection::Edge;
pub use dispatch::gateway;
pub use dispatch::requests::{RequestBounds, UNARY_METHODS, answer_of, etcd_request_of, requests_of};
pub use etcd::request::KvRequest;
pub use etcd::snapshot_files as etcd_snapshot;
pub use grpc::frame::Encoding;
pub use grpc::method::{SERVICES, Services, is_etcd_service};
pub use keyspace::{Store, store};
pub use limits::EdgeLimits;
pub use scope::memory::ClientMemory;
pub use scope::options::{ETCD_VERSION, EdgeOptions, EtcdOptions};
pub use scope::port::KeyspacePorts;
