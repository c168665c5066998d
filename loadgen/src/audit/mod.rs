//! The audit (`--audit`): checks whether the answers of a run, for a sample of the keys, are possible answers
//! of a linearizable store that executes each write exactly once.
//!
//! ```text
//! Recorder (one per engine) ── a Handover every 50 ms ──┐
//! the audit's own reads: probes and final values ───────┴─► Checker (on its own thread) ─► Verdict
//! ```
//! The server reports its own order of operations: each write returns the revision that it created, and each
//! read returns the revision of its value and the revision of the shard (in etcd: of the whole store) at
//! which it was served. If this order agrees with real time and with the written and returned values, the
//! history is linearizable. If it does not, the server returned a wrong answer. So [`check`] needs no search:
//! it replays the operations in that order during the run, and keeps only the current state of each key.
//!
//! Each written value starts with a unique [`mark`], which identifies the write that produced a value that a
//! read returns. Counters have no marks (see [`check_counter`]), and the expiry of a key has no revision.
//!
//! Invariants:
//! - A correct server never fails the audit. An operation without an answer may have been executed, may be
//!   executed at any later time, or never. An operation that the server reported as not executed must not
//!   have any effect.
//! - The audit covers the whole run. Its memory depends only on [`rules::Limits`] and the calls in flight.
//!   At a limit it forgets details or thins the [`sample`], but never stops.
//!
//! Limits: scans are not checked, and no other client may write to the keys during the run, because its
//! writes would be reported as violations.

mod auditor;
mod check;
mod check_counter;
mod check_key;
mod collector;
mod event;
mod frontier;
mod mark;
mod pieces;
mod reads;
mod recorder;
mod response;
mod rules;
mod sample;
mod unknown;
mod verdict;
mod violation;

#[cfg(test)]
mod check_tests;
#[cfg(test)]
mod model;
#[cfg(test)]
mod simulation_tests;

pub use auditor::Auditor;
pub use collector::Collector;
pub use mark::MARK_BYTES;
pub use recorder::Recorder;
pub use response::is_not_executed;
pub use verdict::Verdict;
