//! distribKV: a strongly consistent, replicated key-value store for Linux. This page is its architecture.
//!
//! It serves the etcd v3 API, with one Raft group for each keyspace, and a native API, whose keys are hashed
//! to several groups.
//!
//! Every CPU core of a node runs its own event loop, owns its own Raft groups and its own log on disk, and
//! talks to the world over gRPC. Cores share no keys or logs: they exchange messages. They share only
//! memory budgets, rate limits, permits for background work, certificates and the access policy.
//!
//! A program that only calls a cluster needs the crate `distribkv-client`, which is [`client`] here. This
//! crate has the programs, and keeps the released paths of the server's internals, hidden from these pages.
//!
//! # The path of an etcd Put or Txn
//!
//! `src/README.md` traces the native put, and `tuning/glossary.md` defines the terms. A path starts with its
//! crate: `edge/etcd/kv.rs` is `src/crates/edge/src/etcd/kv.rs`.
//!
//! ```text
//! client ─► edge, on the core that has the connection: decode · check · admit
//!             ├─ leader on this core ────────────┐
//!             ├─ leader on another core ── mesh ─┤
//!             └─ leader on another node ── link ─┤
//!                                                ▼
//!           runner ─► replica ─► raft ─► Ready ─┬─ messages ─► link ─► the followers' lanes ─┐
//!                                               └─ persist ──► this core's lane ─────────────┤
//!                                                                                            ▼
//! client ◄─ edge ◄─ the same way back ◄─┬─ mvcc applies the entry ◄─ committed: durable on a quorum
//! watchers ◄─ edge/watch, on each node ◄┘
//! ```
//!
//! 1. **Select the keyspace** (`edge/scope`). The connection got its keyspace before its first call, from
//!    its port, its TLS server name or its preamble. The keyspace is the Raft group of all its writes.
//! 2. **Decode** (`edge/http2`, `edge/etcd/kv.rs`). The call waits if its keyspace exceeds a rate limit
//!    (`edge/etcd/pacing.rs`). Then the request becomes an `mvcc::Command`, which is plain data. A Txn
//!    without writes becomes a query instead, and needs no log entry.
//! 3. **Check** (`Call::try_change` in `edge/etcd/call.rs`). If the call depends on the access policy or the
//!    catalog, the node confirms that its copy is current. It then checks the permissions and the quota.
//! 4. **Route** (`edge/keyspace`, `shard/calls`). The command waits for its keyspace's share of the core,
//!    and is sent to the core of the group's leader.
//! 5. **Propose** (`shard/runner`, `shard/replica`). The leader appends the command to its Raft log in
//!    memory, and remembers the caller under the entry's index and term.
//! 6. **Write and replicate** (`Replica::drive`). The entry leaves for the followers, and joins the next
//!    batch of the leader's lane (`log/write/group_commit.rs`). One `O_DSYNC` write makes a batch durable, so
//!    concurrent calls share its cost. The entry is committed when a quorum of nodes has it on disk.
//! 7. **Apply** (`shard/replica/applying.rs`, `state/mvcc/apply.rs`). Every replica loads the blocks that the
//!    command needs, and applies it in two phases. The first only reads: it evaluates the conditions of a
//!    Txn, and plans the writes. The second writes the keys and their history to the memtable, all at one new
//!    revision. So a refused command changes nothing.
//! 8. **Answer** (`shard/replica/proposals.rs`). The leader's result returns to the edge, which encodes it.
//!    Each node sends the events from its own replica to its watchers (`edge/watch`).
//!
//! Two rules make this safe: **a write is answered only after it is durable on a quorum of nodes**, and **a
//! leader counts its own copy only after its own disk write has completed**.
//!
//! An etcd request has no id, so a node resends it only if it certainly was not executed. If that is not
//! known, the client gets an error with an unknown outcome.
//!
//! A native put takes the steps from routing on to the shard of its key's slot, with the state machine `kv`.
//! In a session it has an id, so it can be resent and is still applied once.
//!
//! # Crates
//!
//! The crates are in `src/crates`, and their packages are named `distribkv-NAME`. Each uses only those below
//! it. `tests/tidy` checks the layers inside a crate.
//!
//! ```text
//! distribkv  bin: the programs · host: a node with its cores and links · inspect · tune
//! kvctl      the commands of kvctl
//! archive    snapshots and events in S3 or a directory: formats, store, archiver, sources of restores
//! edge       connections, HTTP/2, gRPC, both APIs, watches, access checks, HTTP/1.1
//! shard      runner · replica · service · storage · calls · route
//! cluster    members and placement · admission · config · the lanes and cores of groups
//! log        lanes: group commit, recovery, manifest; the identity of a data directory
//! env        clock, random numbers, tasks, files, sockets · metrics
//! state      pure: engine (memtables, runs, value files) · kv · mvcc · auth · machine
//! raft       pure: the consensus of one replica
//! client     the Clerk · wire: the gRPC messages · tls                loadgen needs only
//! base       ids · slots · byte reader and writer · HTTP/2 frames · parsers      these four
//! help       completions and man pages
//! version    the commit in `--version`
//! ```
//!
//! - Pure code takes time and random numbers as arguments, and does no IO.
//! - `kv` is the state machine of the hashed shards and the system group, `mvcc` that of the etcd keyspace.
//!   Both store their data in `engine`, and neither imports the other.
//! - `shard` connects Raft with the log, the state machine and the network. It decides when tables are
//!   written, merged or fetched, and which part of the log they replace.
//! - `env` abstracts the outside world. The simulator (`tests/sim`) implements it too, and runs the unchanged
//!   code above it, with whole clusters in one process. The Clerk's decisions are pure, and run there as
//!   well.
//! - A log line names its target, such as `distribkv::shard::replica`. The targets stay when files move.
//!
//! # Tests
//!
//! - Golden scripts cover raft, the log and the state machine.
//! - The raft implementation is model-checked exhaustively within small bounds.
//! - Crash tests stop the log at every await point.
//! - The simulator runs whole clusters with injected faults, and checks the clients' histories for
//!   linearizability. It must also detect a set of classic bugs that are built in on purpose.
//! - Process tests kill real nodes under load.

#[doc(hidden)]
pub mod flags;
#[doc(hidden)]
pub mod host;
#[doc(hidden)]
pub mod inspect;
#[doc(hidden)]
pub mod tune;
mod released;

pub use released::*;
