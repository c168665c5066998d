//! The deterministic simulator of distribKV: whole clusters in one thread, on a simulated clock, disk and
//! network.
//!
//! A run is a pure function of its seed. The executor polls one task at a time, in an order drawn from the
//! seed. Simulated time stands still while a task can run, and then advances to the next timer. The code
//! above [`distribkv::env::Env`] is the product's own; everything below that interface is simulated, with
//! fault injection.
//!
//! | module | contents |
//! |---|---|
//! | [`random`] | seeded random numbers, and choices that a small test can enumerate exhaustively |
//! | [`trace`] | the running hash of all events, to compare two runs |
//! | [`executor`] | tasks, timers, node clocks and process crashes |
//! | [`disk`] | a disk that survives crashes: page cache, torn writes, injected faults |
//! | [`env`](mod@env) | [`distribkv::env::Env`] on top of these |
//! | [`inspect`] | [`distribkv::inspect`] on the simulated disk of a stopped node |
//! | [`network`] | packets that are lost, delayed, duplicated and reordered |
//! | [`history`], [`linear`] | the history of client operations, and the linearizability checker |
//! | [`cluster`] | nodes of the product on simulated machines |
//! | [`clerk`], [`workload`] | the product's Clerk, and the client workload |
//! | [`expiry`] | clients with keys that expire and with a counter, checked against models |
//! | [`waits`] | clients that wait for changes of keys |
//! | [`archive`] | archivers of the shards' logs, and restores of their claims |
//! | [`keyspace`] | clients, watchers and checks of the etcd keyspace; its mirror, and switches to it |
//! | [`tenants`] | creation, restore and deletion of further keyspaces, each with those clients |
//! | [`edges`] | the product's edge on every core, and gRPC calls to it |
//! | [`access`] | changes of the access policy, and calls through the product's edge that must obey them |
//! | [`nemesis`], [`corruption`], [`old_copy`] | fault injection |
//! | [`operator`] | changes of the members, and the checks of their answers |
//! | `placement` | moves of shards, faults in each of their steps, and their invariants |
//! | [`mistakes`], [`strays`] | changed addresses, copied directories, and nodes of other clusters |
//! | [`strangers`] | such nodes at the addresses that a client has discovered |
//! | [`observer`], [`member_checks`] | invariants across nodes, checked during the run |
//! | [`marks`] | the named situations that a run has reached |
//! | [`scenario`] | small clusters for tests that script each step |
//! | [`storage`] | seeds with tiny runs and value files, checked against a model |
//! | [`lasting`] | seeds with stalled disks and cut links that stay so |
//! | [`run`](mod@run) | one seed from boot to the final checks |
//! | [`mode`] | the flags that select a kind of run |
//!
//! Invariants:
//! - Nothing reads a real clock, a random hash seed or a memory address: the same seed gives the same trace
//!   hash.
//! - After a crash, no task, timer or disk operation of the process runs, and it sends no packets.

pub mod access;
pub mod archive;
mod batches;
pub mod clerk;
pub mod cluster;
mod combining_clerk;
pub mod corruption;
pub mod disk;
pub mod edges;
pub mod env;
pub mod executor;
pub mod expiry;
pub mod history;
pub mod inspect;
pub mod keyspace;
pub mod lasting;
pub mod linear;
pub mod marks;
pub mod member_checks;
pub mod mistakes;
pub mod mode;
pub mod nemesis;
pub mod operator;
pub mod outage;
pub mod lane_image;
pub mod network;
pub mod observer;
pub mod old_copy;
mod placement;
pub mod random;
pub mod run;
pub mod scenario;
pub mod storage;
pub mod strangers;
pub mod strays;
mod streams;
pub mod tenants;
pub mod trace;
pub mod waits;
pub mod workload;

use distribkv_base::planted::Planted;

/// Plants the bug `name`, in the nodes and in the Clerk.
///
/// # Errors
/// The name is unknown, or the build has no planted bugs because debug assertions are off.
pub fn plant(options: &mut run::Options, name: &str) -> Result<(), String> {
    if !cfg!(debug_assertions) {
        return Err(format!("{name}: planted bugs need debug assertions; build with --profile sim"));
    }
    options.planted = Planted::named(name).ok_or_else(|| format!("unknown planted bug {name:?}"))?;
    Ok(())
}

/// A run spends a tenth of its time in the allocator of the C library.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
