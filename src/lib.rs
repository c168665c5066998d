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
//! The [glossary](#glossary) defines the terms. A path starts with its crate: `edge/etcd/kv.rs` is
//! `src/crates/edge/src/etcd/kv.rs`.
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
//! # Glossary
//!
//! | term | meaning |
//! |---|---|
//! | node | one server process, with an id and an address |
//! | core | one CPU core of a node, with its own executor over io_uring or epoll |
//! | slot | one of the 16384 hash buckets of the key space |
//! | shard | one Raft group: a range of slots, and its replicas |
//! | etcd keyspace | a Raft group of the etcd API: keys with their history, and leases; the first is `etcd` |
//! | created keyspace, tenant | any further one, with its own users; the catalog lists it |
//! | operator | a user of `etcd` with the role `root`, who is valid in every keyspace |
//! | preamble | the first bytes of a connection, if they select a keyspace by name |
//! | staged group, closed group | the hidden group that a restore fills; one that its own log has ended |
//! | system group | the Raft group of users, roles and members; like the etcd keyspace, it owns no slots |
//! | replica | a shard's copy on one node; the driver that connects Raft, log, service and storage |
//! | service | the part of a replica that knows its API: the state machine, its reads and its timers |
//! | voter | a replica whose vote and acknowledgement count towards a quorum |
//! | learner | a replica that gets all entries, and is no voter |
//! | member, founder | a node in the catalog; one that the cluster was created with |
//! | catalog, target | members and keyspaces, in the system group; the voters and learners that it wants |
//! | configuration | the voters and learners of one group, in its hard state |
//! | leader, follower, candidate, term | as in the Raft paper |
//! | T | the election timeout |
//! | entry | one command in a shard's log, identified by index and term |
//! | shard batch | native writes of one shard in one entry, or its reads in one query |
//! | hard state | term, vote and commit index, which Raft must persist |
//! | committed, applied | stored by a quorum; executed by the state machine |
//! | read index | the commit index that a linearizable read must wait for |
//! | witness | a follower whose term confirms the leader for its own read, in place of heartbeats |
//! | lease | of a leader: the time in which it answers reads alone; of keys: their time to live |
//! | compaction | discarding the history of an etcd keyspace below a revision |
//! | lane | one append-only log on disk, owned by one core and shared by several groups |
//! | segment | one preallocated file of a lane |
//! | batch | one durable write: records of any shards of the lane (group commit) |
//! | seal | a batch without entries that covers the last one, so that damage is told from a torn tail |
//! | summary | hard state and last entry of every shard of a lane, at the start of a batch |
//! | reach mark | a record outside the segments of how far a lane's log reached |
//! | torn tail | the unfinished last write of a crashed process; it is truncated |
//! | corruption, damage | bytes that were durable and read back wrong; they are never truncated |
//! | hole | the part of a log that damage made unreadable |
//! | fragment | intact entries of a shard between or after holes |
//! | two-copy file | a small file, such as the manifest, whose copies are replaced one after the other |
//! | manifest | the file that names the segments and tables in use |
//! | instance | the random id of one founded or restored cluster |
//! | identity | the file that binds a data directory to a node and a cluster |
//! | finalized | a node that may write the formats of this version, and cannot return to the last one |
//! | feature | a capability that a program needs to open a finalized directory or backup |
//! | recovery | reading a lane at the start of a process |
//! | repair | replacing damaged data of a replica by a peer's |
//! | standing | what a replica may do after a loss: whole, damaged or forgetful (see `raft`) |
//! | recovering replica | a replica whose standing is not whole yet |
//! | pin, view | a reader's hold on a revision; the earlier memtables and files that stay for it |
//! | memtable | changes in memory that no table holds yet |
//! | table | an immutable, sorted, checksummed file: a run or a value file |
//! | run | a table with the changes of a shard between two indexes; the runs of a shard form a stack |
//! | full run | the oldest run: the whole state at its index, without tombstones |
//! | value file | a table of large values, which runs refer to by id |
//! | snapshot | the tables of a shard that the manifest names: its state at one index |
//! | salt, generation | the id of a table's content; the number in the name of its file |
//! | listing | the list of a snapshot's files, in a transfer or a backup |
//! | flush | writing the memtable to a new run, and its large values to value files |
//! | merge | rewriting the newest runs as one |
//! | full merge | a merge of all runs; only it finds dead values |
//! | marks | the ids of the values that were in use after a full merge |
//! | collection | copying the marked values of value files to a new one, which frees the others |
//! | filter, index | the mapped parts of a table that find a key's block |
//! | block cache | blocks of runs, and values, in memory |
//! | digest | a hash of a shard's state, compared between replicas |
//! | watermark, reserve | free disk space below which growing writes are refused; what is kept for deletes |
//! | revision | a shard's counter of changes |
//! | session, sequence | a client's registration, and the number of a request in it: exactly-once retries |
//! | edge | the gRPC server of a core |
//! | link, mesh | connections between nodes; message queues between the cores of a node |
//! | parcel | one message on them: Raft messages, calls and replies |
//! | runner, turn | the loop that drives the replicas of a core; one round of it |
//! | sleep | the state of an idle group, whose replicas get no ticks and exchange no heartbeats |
//! | slice | the work that busy keyspaces may do between two polls of their executor |
//! | admission | deciding which nodes may join and vote |
//! | drain | stopping in order: leaderships move to other nodes, calls finish |
//! | archive, archiver | etcd snapshots of keyspaces and the events between them; the kvctl that writes it |
//! | timeline | the history of a keyspace in an archive, until a restore or a wipe |
//! | record of an archive | the users and settings of a timeline from some time on |
//! | marker | the object in which an archiver notes how far it has stored each timeline |
//! | span, gap | revisions of a timeline that can be restored; those that cannot |
//! | mark of an archive | a revision, and a time at which the keyspace had reached it |
//! | mirror, base | a keyspace that follows a source with identical revisions; the revision of its load |
//! | fence, seal | what makes a source refuse writes; the record that its mirror has the final revision |
//! | Clerk | the client library |
//! | tracker | the part of the Clerk that gathers calls into shard batches, and tracks those |
//!
//! # Crates
//!
//! The crates are in `src/crates`, and their packages are named `distribkv-NAME`. Each uses only those below
//! it. `tests/tidy` checks the layers inside a crate.
//!
//! ```text
//! distribkv  bin: the programs · host: a node with its cores and links · inspect · tune
//! archive    snapshots and events in S3 or a directory: formats, store, archiver, sources of restores
//! edge       connections, HTTP/2, gRPC, both APIs, watches, access checks, HTTP/1.1
//! shard      runner · replica · service · storage · calls · route · members · admission · config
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
