//! The start of a node: from its settings and its data directory to a plan.
//!
//! ```text
//! flags, variables, files ─► settings ─► Setup ─────┐
//! data directory ─► lock, one read ─► Directory ────┼─► plan ─► Found | Open | Recover | Join | Restore
//! other nodes, the resolver ─► Answers ─────────────┘    │      Resume | Discard | Refuse
//!                                 ▲───── Ask, Wait ──────┘
//! ```
//!
//! | module | content |
//! |---|---|
//! | [`settings`] | the table of all settings, their sources, and the merge |
//! | [`setup`], [`url`] | the result of the merge: what a node runs with |
//! | [`directory`], [`stored`] | finds the store, locks it and reads it |
//! | [`plan`], `founders`, `owner`, `join`, [`answers`] | the decision |
//! | [`exposure`] | what the listeners give to other hosts; refuses a node that could serve nobody |
//! | [`founding`], [`replacement`] | the files that a start writes before its executors run |
//!
//! `kvserver` and the simulator carry a plan out. `kvserver --dry-run` prints it.
//!
//! Invariants:
//! - The merge reads no data directory, and the plan reads nothing but its arguments.
//! - Every check comes before the first change. A refused start leaves the directory as it was.
//! - A start replaces only files that a node has written.
//! - Each file of a node that the plan needs has two copies and a checksum.

pub mod answers;
pub mod directory;
pub mod exposure;
mod founders;
pub mod founding;
mod join;
mod owner;
pub mod plan;
pub mod replacement;
pub mod settings;
pub mod setup;
pub mod stored;
pub mod url;
