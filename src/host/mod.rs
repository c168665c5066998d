//! A node in production: its cores, the messages between them, the links to other nodes, startup and
//! shutdown.
//!
//! ```text
//!   process ── thread a core ── executor ─┬─ runner (shard): lanes, replicas, calls
//!                                         ├─ mesh: one bounded channel to each other core
//!                                         └─ links: one connection to each node, parcels one way
//! ```
//!
//! - [`frame`] encodes parcels for a link; [`link`] drives either end of a link over any byte stream.
//!   `handshake` has its first bytes, `outgoing` keeps one to each member, and `incoming` serves theirs.
//!   `moves` and `sources` find a member at a new address.
//! - `join` asks other nodes for their members. `instance` creates or learns the instance of the cluster.
//! - `lone` stops a founder of a cluster of one that has taken the place of a member.
//! - [`mesh`] connects the cores of a node.
//! - [`peers`] tracks the links to the other nodes on core 0, and decides which changes are logged.
//! - [`open`] opens the data directory: the identity and the lanes. [`node`] starts, drains and stops a core.
//! - [`server`] runs the cores of a node on executors, with an edge and links over TCP; [`store`] connects
//!   the edge to the replicas, and [`readiness`] reports when the node serves.
//! - `access` keeps the users and roles of the node current.
//! - [`monitor`] gathers the metrics of all cores, and the summaries of the other nodes for the status page.
//!   `traffic` measures the links.
//! - `start` turns the settings and the data directory into a plan. [`cluster_file`] has its released paths.
//! - [`restore`] creates a data directory from a backup, or from that of a surviving node.
//! - [`startup_report`] counts and logs what a core has recovered, and how long it took.
//! - [`exit`] defines the errors that end the process, and their exit codes.
//!
//! Invariants:
//! - Cores share no keys or logs: every value here stays on the core that created it.
//! - If a link or the mesh has no room, an item is dropped or refused. No sender waits.
//!
mod access;
pub mod cluster_file;
mod connector;
pub mod exit;
pub mod frame;
mod finalize;
mod handshake;
mod instance;
#[doc(hidden)]
pub mod join;
pub mod link;
#[doc(hidden)]
pub mod lone;
pub mod mesh;
pub mod monitor;
pub mod node;
pub mod open;
mod moves;
mod incoming;
mod outgoing;
pub mod peers;
pub mod readiness;
pub mod restore;
pub mod server;
mod sources;
#[doc(hidden)]
pub mod start;
pub mod startup_report;
pub mod store;
mod traffic;

#[doc(hidden)]
pub use access::PolicyPoller;
