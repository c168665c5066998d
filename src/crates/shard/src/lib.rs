//! The replicas of one core: connects Raft to the log, the state machine and the network.
//!
//! A [`Runner`] owns everything of one core: its lanes, the replicas whose logs are in them, the calls that
//! its edge has in flight, and an outbox. It is one loop over one event queue. A turn takes the queued
//! events, passes them to the replicas, drives each changed replica until it has no more work, and leaves
//! parcels for other cores and nodes in the outbox:
//!
//! ```text
//!   edge ── call ──►┌───────────────────────────── runner ──┐
//!   link, mesh ────►│ inbox ─► replica: raft ─► persist ────┼─► lane log ─► durable ─► back into the inbox
//!   timer ─────────►│            │                          │
//!                   │            └► committed ─► kv.apply ──┼─► reply ─► edge, or outbox
//!                   │ outbox ◄── messages, calls, replies   │
//!                   └───────┬───────────────────────────────┘
//!                           └──► links and mesh, transported by the caller
//! ```
//!
//! The runner does not transport parcels. In production links and the mesh do; in the simulator, a packet
//! network that loses, delays, duplicates and reorders them.
//!
//! Invariants:
//! - A reply to a change is sent only when its entry is applied. So it always follows a quorum of durable
//!   writes.
//! - A receiver proposes a call at most once, and only as the leader of the term that the call names.
//! - A change is resent only if the previous attempt was refused before it was proposed, if the log shows
//!   that it is never applied (`term_end`), or if the change carries a request id.
//! - If any attempt of a change may have been applied, the caller never gets "not executed".
//! - A runner never waits for another queue. If a queue is full, Raft messages are dropped and calls are
//!   refused.
//! - A turn never awaits. Slow work (reading the log, reading and writing tables) runs in separate tasks
//!   and reports back with an event.
//! - Data that no request reads is verified as well, slowly: see `storage::scrub`.
//! - A log entry is released only when a durable table of this node contains it.
//!
//! This crate does not speak gRPC, open sockets or interpret keys.
//!
//! Each module uses only those below it:
//!
//! | module | content |
//! |---|---|
//! | `runner`, `status` | the event loop of a core; its reports |
//! | `replica` | one Raft group on this node: Raft, its log, its proposals and its repair |
//! | `service` | the state, reads and timers of a group: native or etcd |
//! | `turn` | what a turn gives its replicas, and the work that they leave |
//! | `replay` | applies a log without a replica, for a restore |
//! | `storage` | flushes, merges, transfers, the scrub, the cache, memory and disk space |
//! | `calls` | the calls of this core's edge on their way to a leader; the known leaders and versions |
//! | `fair_queue` | the shares of keyspaces in the time of the core |
//! | `share` | the part of a limit that one keyspace or client may have |
//! | `runner_config`, `counters` | the configuration of a runner; counters for the metrics |
//! | [`route`] | the table of groups, and the messages between cores and nodes (pure) |
//!
//! All types stay on the core that created them. Cores share only permits and the budget of memory.

#[doc(hidden)]
pub mod fair_queue;
#[doc(hidden)]
pub mod replay;
pub mod route;
#[doc(hidden)]
pub mod share;
pub mod tables;

mod runner_config;
mod turn;
mod runner;
mod replica;
mod service;
mod storage;
mod calls;
mod status;
mod counters;

pub use calls::Answering;
pub use calls::directory::{Directory, LeaderUpdate, ShardLeader};
#[doc(hidden)]
pub use distribkv_cluster::admission::{Finalization, MemberVersion, RecordEffect};
/// The released paths of these modules.
#[doc(hidden)]
pub use distribkv_cluster::{admission, config, members};
pub use replica::start::{ReplicaStart, StartError, StartTable, Unreadable, initial_standing};
pub use runner::Runner;
pub use runner::backup::{Backup, BackupFacts, TableFailure};
pub use runner::event::MeshItem;
pub use runner::pipeline::Pipeline;
pub use runner::questions::Questions;
pub use runner::stalls::NextTurns;
pub use runner_config::{AutoCompaction, Config, Limits, Scrub, Times};
pub use status::{CoreStatus, Damages, LaneStatus, ReplicaStatus, Role};
#[doc(hidden)]
pub use storage::log_holds::LogHolds;
pub use storage::shared::StateDamage;
pub use storage::snapshot_requests::{SnapshotAnswer, SnapshotAsk, TablePlace, Wanted, WriteFault};
pub use turn::end::RunEnd;
