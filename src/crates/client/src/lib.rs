//! The Clerk, the client library: it retries calls, follows leader changes and writes exactly once.
//!
//! Two layers. [`policy`] decides which request to send to which node, and what each outcome means. It is
//! pure: time and random numbers are arguments, and requests are returned as data, so the simulator runs the
//! same rules as production. [`clerk`] drives it over gRPC on tokio.
//!
//! ```text
//! caller ─► Clerk ─► tracker ── a batch ──► Policy ── Action::Send ──► driver ─► node
//!    ▲                │   ▲                  │  ▲                                 │
//!    └─── a result ───┘   └─ Action::Finish ─┘  └──────────── Event ──────────────┘
//! ```
//!
//! With a cluster on this machine (`cargo run --release -- local`):
//!
//! ```no_run
//! use distribkv_client::{Clerk, range_of_prefix};
//! use distribkv_client::wire::v1::{self, Condition, Operation};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let clerk = Clerk::connect(["localhost:10001", "localhost:10002", "localhost:10003"])?;
//! clerk.put("greeting", "hello").await?;
//! clerk.append("greeting", ", world").await?;
//! let kv = clerk.get("greeting").await?.kv.ok_or("another client deleted the key")?;
//! assert_eq!(kv.value, "hello, world");
//!
//! // Succeeds only if the key has not been written since the read; with 0, only if it does not exist.
//! let swapped = clerk.compare_and_swap("greeting", kv.mod_revision, "bye").await?;
//! let made = clerk.compare_and_swap("lock", 0, "mine").await?;
//! println!("swapped: {}, made: {}", swapped.succeeded, made.succeeded);
//!
//! // One atomic transaction on one shard: the keys have the same {tag}.
//! let pay = v1::TxnRequest::when([Condition::absent("{order-7}state")])
//!     .then([Operation::put("{order-7}state", "paid"), Operation::put("{order-7}by", "card")]);
//! clerk.txn(pay).await?;
//!
//! let (start, end) = range_of_prefix(b"{order-7}");
//! let mut scan = clerk.scan(v1::ScanRequest { start, end, ..Default::default() });
//! while let Some(kvs) = scan.next().await? {
//!     kvs.iter().for_each(|kv| println!("{:?} = {:?}", kv.key, kv.value));
//! }
//!
//! // A key that expires, and a counter.
//! clerk.put_with_ttl("session/7", "data", std::time::Duration::from_secs(1800)).await?;
//! println!("visit {}", clerk.increment("visits", 1).await?.value);
//!
//! let existed = clerk.delete("greeting").await?.existed;
//! assert!(existed);
//! clerk.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! Concurrent calls to one shard travel together in `KV.ShardBatch`, so one Clerk with many calls in flight
//! is the fastest way to use a cluster. A lone call is sent at once. Small batches share one stream to
//! their node, `KV.Exchange`. [`Clerk::get_many`] and [`Clerk::put_many`] need no task for each key.
//!
//! ```no_run
//! # async fn example(clerk: distribkv_client::Clerk) -> Result<(), distribkv_client::Error> {
//! let mut writers = tokio::task::JoinSet::new();
//! for writer in 0..1024 {
//!     let clerk = clerk.clone();
//!     writers.spawn(async move {
//!         for number in 0..100 {
//!             clerk.put(format!("key-{writer}-{number}"), [7; 256]).await?;
//!         }
//!         Ok(())
//!     });
//! }
//! writers.join_all().await.into_iter().collect()
//! # }
//! ```
//!
//! [`Clerk::wait_for_change`] and [`Clerk::states`] follow a key without polling.
//!
//! [`Clerk::keyspace`] leads to the etcd [`keyspace`], which has history, watches and leases.
//! [`Security::with_keyspace`] selects a created one.
//!
//! Invariants:
//! - An attempt without an answer may have been executed, or may be executed later. A write with such an
//!   attempt ends with its answer or with [`Error::CheckOutcome`], never with an error that guarantees "not
//!   executed".
//! - A stamped write is retried under the same session and sequence. It gets a new stamp only if a node
//!   reported that the session does not exist, or that it is overloaded, and no attempt was lost.
//! - `acknowledged` of a session only grows, and stays below every sequence whose caller is still waiting.
//! - An unstamped write is retried only if a node, or the connector, reported that it was not executed.
//! - An address that a node advertised gets no call and no login until that connection has reported the
//!   cluster of the endpoints. The Clerk moves to another cluster only if no endpoint has the old one.
//!
//! Non-goals: the Clerk does not cache values, or order concurrent calls (await one before the next).
//! Dropping the future of a call does not cancel the call, which continues until its deadline. A later
//! write of the same key waits for it, if both have a session.

#![warn(missing_docs)]

pub mod backoff;
pub mod clerk;
pub mod error;
#[doc(hidden)]
pub mod exchange;
#[doc(hidden)]
pub mod identify;
#[doc(hidden)]
pub mod identity;
pub mod keyspace;
mod keyspace_nodes;
pub mod message;
pub mod policy;
pub mod routing;
#[doc(hidden)]
pub mod shard_batch;
pub mod status;
pub mod tls;
#[doc(hidden)]
pub mod tracker;
#[doc(hidden)]
pub mod transfer;
pub mod window;
pub mod wire;

mod auth;
mod channels;
mod connection;
mod dial;
mod driver;
mod encoded;
mod events;
mod expiry;
mod gate;
mod link;
mod lock;
mod login;
mod maintenance;
mod nodes;
mod operation;
mod preamble;
mod replay;
mod rpc;
mod security;
mod session_end;
mod shared;
mod streams;
mod tls_connector;
mod unprocessed;
mod wait;

pub use auth::AuthService;
pub use clerk::{Clerk, EndpointFault, Options, Scan, Writes, range_of_prefix};
pub use error::{Cause, Error, ErrorKind, FailedAttempt, Reason, Setback};
pub use lock::{Lock, LockError};
pub use login::{Credentials, UserChannel};
pub use maintenance::{BackupStream, NodeSnapshot};
pub use message::{
    Action, Answer, AttemptId, CallId, Event, Kind, Refusal, Request, Route, Spec, Stamp, Target,
};
pub use nodes::{NodeHealth, NodeStatus, Watch};
#[cfg(debug_assertions)]
pub use policy::PlantedBug;
pub use policy::{Config, Policy};
pub use routing::{ShardPlace, Table, TableFault, slot_of};
pub use security::Security;
pub use wait::States;

#[cfg(test)]
mod clerk_tests;
