//! The state machine of the etcd keyspace, which the etcd API serves: keys with their history, and leases.
//!
//! ```text
//!  MvccState::apply ─► decide: read, check, plan the writes ─► write: current, history, change ─► answer
//!  MvccState::query ─► read at one revision ────────────────────────────────────────────────────► answer
//!                         └─ Missing: the driver loads blocks · Again: other work of the core runs
//! ```
//!
//! | module | content |
//! |---|---|
//! | `request`, `answer`, `weight`, `codec` | requests and answers as plain data; their sizes and encoding |
//! | `limits`, `check` | validation that does not depend on the state |
//! | `limited`, `meter`, `lease_check`, `key_set` | limits at apply time: work, and the keys of leases |
//! | `state`, `apply`, `query`, `query_work` | [`MvccState`]; the steps of a command and of a query |
//! | `execution`, `plan`, `range`, `last_keys`, `selection` | transactions and their operations |
//! | `window`, `events`, `changed_revisions` | recent and older events |
//! | `writing`, `store`, `ledger` | writing keys; revisions, totals and leases |
//! | `import`; `mirror`, `mirror_writes` | filling a restored keyspace; following a source |
//! | `layers`, `reader`, `scan`, `history`, `loading` | reading keys and values through memtables and runs |
//! | `gaps`, `live_cursor`, `deletes` | skipping tombstones, and the history of other times |
//! | `tally`, `page_counts` | counting keys |
//! | `entries`, `table`, `merge` | the formats on disk; the keyspace's part in a merge |
//!
//! A compaction is one entry that moves the compacted revision. It takes the totals of the obsolete entries
//! from that revision's last change, so size and digest change at once. Later merges drop the entries.
//!
//! Invariants:
//! - Pure, like [`kv`](crate::kv). Outcomes and digests depend only on the entries, never on the layout of
//!   the tables, the cache, or the time of merges.
//! - A refused command changes nothing.
//! - A query never sees a part of a revision. Only a check of leases may, because a renewal must not wait for
//!   a large entry. It sees each key as it is before or after that revision.

mod answer;
mod apply;
mod changed_revisions;
mod check;
mod codec;
mod deletes;
mod entries;
mod events;
mod gaps;
mod history;
mod live_cursor;
mod execution;
mod import;
mod key_set;
mod key_value;
mod last_keys;
mod layers;
mod lease_check;
mod ledger;
mod limited;
mod loading;
mod limits;
mod merge;
mod meter;
mod mirror;
mod mirror_writes;
mod operations;
mod page_counts;
mod plan;
mod query;
mod query_work;
mod range;
mod reader;
mod request;
mod scan;
mod selection;
mod state;
mod store;
mod table;
mod tally;
mod weight;
mod window;
mod writing;

#[cfg(test)]
mod tests;

pub use answer::{Answer, Event, EventKind, Events, KeyValue, OpResult, Ranged, Refusal, TxnResult};
pub use codec::{decode_outcome, encode_outcome};
pub use entries::{Described, describe, describe_tuple, live_key, value_length};
#[doc(hidden)]
pub(crate) use key_set::End;
pub use key_set::KeySet;
pub use limits::{
    ANSWER_BYTES_MAX, DELETE_COST_MAX, EXTENDED_ANSWER_BYTES_MAX, ITEM_BYTES, KEY_BYTES_MAX,
    LEASE_SIZE_BYTES, LEASES_MAX, TXN_OPS_MAX, TXN_PARTS_MAX, WORK_MAX,
};
#[doc(hidden)]
pub use mirror::{Mirror, MirrorCommand, MirrorQuery, MirrorStatus, Stage, Step};
pub use query::QueryRun;
pub use request::{
    Alarm, Command, Compare, DeleteRange, EventsQuery, Import, KeyRange, LeaseId, Op, Operand, Position, Put,
    Query, Range, Relation, Returned, RevisionBounds, Sort, SortTarget, Txn,
};
#[doc(hidden)]
pub use request::{Limited, Limits, PinnedRead};
pub use state::{MvccState, Progress};

// The parts of the engine that a pinned read names.
#[doc(hidden)]
pub use crate::engine::Pin;
#[doc(hidden)]
pub use crate::engine::table::{REFERENCE_BYTES, ValueRef};
