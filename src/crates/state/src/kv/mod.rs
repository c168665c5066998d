//! The state machine of a shard. Every replica applies the same committed entries in the same order.
//!
//! ```text
//!             Command::check           log, Raft            KvState::apply
//!   edge ───► valid by itself? ──────► committed entry ───► session: duplicate? within the window?
//!                                                              │ new request
//!                                                              ▼
//!                                        conditions · limits · change · revision ───► answer (stored)
//!
//!   edge ───► Query::check ───► the driver ensures a fresh read ───► KvState::query
//! ```
//!
//! | module | content |
//! |---|---|
//! | `command`, `query`, `answer` | requests and answers as plain data |
//! | `check` | request validation that does not depend on the state |
//! | `state` | [`KvState`], the state machine itself |
//! | `write`, `txn` | execution of writes |
//! | `batch` | many operations in one entry or query |
//! | `expiry`, `sweep` | the time of keys that expire; the search for expired ones |
//! | `sessions` | exactly-once retries |
//! | `answer_bounds` | the size that the answer to a write can have |
//! | `layers`, `store` | the live keys: the memtables and the runs of the [`engine`](crate::engine) |
//! | `resolve`, `search`, `base` | which entries of the runs an operation needs; the state does no IO |
//! | `steps` | the same for an operation on many large values, a few at a time |
//! | `merge` | the shard's part in a merge |
//! | [`redistribution`] | copies keys into another number of shards |
//! | `codec` | the encoding for logs and links |
//!
//! Invariants:
//! - Pure: no clock, randomness, files or hash map iteration. The same entries produce the same state, the
//!   same answers and the same digest on every replica and in every run.
//! - A request with an identity is applied at most once, even if the log contains it several times.
//! - A refused command changes no key.
//!
//! The [`KvState`] belongs to the shard's driver and lives on the core of the shard's lane. This module does
//! not depend on Raft, leadership, routing or the protobuf messages.

mod answer;
mod answer_bounds;
mod base;
mod batch;
mod check;
mod codec;
mod command;
mod expiry;
mod layers;
mod merge;
mod query;
pub mod redistribution;
mod resolve;
mod search;
mod sessions;
mod state;
mod steps;
mod store;
mod sweep;
mod txn;
mod write;

#[cfg(test)]
mod expiry_tests;
#[cfg(test)]
mod heads_tests;
#[cfg(test)]
mod layers_tests;
#[cfg(test)]
mod runs_tests;
#[cfg(test)]
mod state_tests;
#[cfg(test)]
mod strategies;

pub use crate::config::Config;
pub use crate::limits::{ANSWER_ENTRY_OVERHEAD_BYTES, Limits};
pub use answer::{
    Answer, Applied, Incremented, KeyValue, LimitKind, Malformed, OperationResult, Refusal, WriteOutcomes,
};
pub use answer_bounds::{AnswerBound, PendingValues, returns_values};
pub use base::Base;
pub use batch::BATCH_OPERATIONS_MAX;
pub use codec::{Peek, operations_in};
pub use command::{
    Change, Command, Comparison, Condition, Operation, Previous, RequestId, SESSION_INDEX_BITS,
    SESSION_SHARDS_MAX, SessionEpoch, Target, Txn, Write, Writes, session_id, session_shard,
};
pub use distribkv_base::codec::DecodeError;
pub use expiry::{STEP_MS_MAX, TTL_MS_MAX};
pub use query::{Query, QueryAnswer, ReadOutcomes, ReadTxn, Reads, ScanKeys};
pub use resolve::{RUN_AHEAD_MAX, RUN_VISITED_MAX, Resolved, ScanRun};
pub use sessions::AnswerBytes;
pub use state::KvState;
#[doc(hidden)]
pub use steps::{NeedsMemory, Steps};
pub use sweep::{Sweep, Swept};
