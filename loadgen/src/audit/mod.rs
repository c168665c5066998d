//! The audit (`--audit`): checks whether the answers of a run, for a sample of the keys, are possible answers
//! of a linearizable store that executes each write exactly once.
//!
//! ```text
//! Recorder (one per thread) ───► History ─┐
//! Collector (shared) ─────────────────────┼─► check ─► Verdict ─► report
//! final reads (a Get of each key) ────────┘
//! ```
//! The server reports its own order of operations: each write returns the revision that it created, and each
//! read returns the revision of its value and the revision of the shard (in etcd: of the whole store) at
//! which it was served. If this order agrees with real time and with the written and returned values, the
//! history is linearizable. If it does not, the server returned a wrong answer. The check therefore needs no
//! search for an order and takes O(n log n).
//!
//! The recorder keeps the complete history of each sampled key: for each operation the time of its request
//! and of its answer, the written value, and the result. Each written value starts with a unique mark (see
//! [`mark`]), which identifies the write that produced a value that a read returns. Counters have no
//! marks (see [`check_counter`]), and the [`expiry`] of a key has no revision.
//!
//! Invariants:
//! - A correct server never fails the audit. An operation without an answer may have been executed, may be
//!   executed later, or never. An operation that the server reported as not executed must not have any
//!   effect.
//! - About `SAMPLED_KEYS` of `--keys` are sampled, and at most `EVENTS_MAX` operations are recorded. When the
//!   limit is reached, recording stops: operations in flight at that moment count as operations with an
//!   unknown outcome. The report states when recording stopped and which share of the operations was checked.
//!
//! Limits: scans are not checked, and no other client may write to the keys during the run, because its
//! writes would be reported as violations.

mod check;
mod event;
mod final_reads;
mod collector;
mod check_counter;
mod check_key;
mod expiry;
mod mark;
mod order;
mod recorder;
mod response;
mod verdict;

#[cfg(test)]
mod check_tests;
#[cfg(test)]
mod simulation_tests;

pub use collector::Collector;
pub use final_reads::finish;
pub use mark::MARK_BYTES;
pub use recorder::Recorder;
pub use response::is_not_executed;
pub use verdict::Verdict;

/// Target size of the sample. If the run has fewer keys, all are sampled.
const SAMPLED_KEYS: u64 = 4096;
/// Maximum number of recorded operations, over all threads.
const EVENTS_MAX: usize = 1 << 19;
