//! The state machine of the ordered keyspace, which the etcd API serves: keys with their history, and leases.

mod answer;
mod check;
mod codec;
mod limits;
mod request;
mod weight;

pub use answer::{Answer, Event, EventKind, Events, KeyValue, OpResult, Ranged, Refusal, TxnResult};
pub use codec::{decode_outcome, encode_outcome};
pub use limits::{ANSWER_BYTES_MAX, ITEM_BYTES, KEY_BYTES_MAX, TXN_OPS_MAX, TXN_PARTS_MAX};
pub use request::{
    Alarm, Command, Compare, DeleteRange, EventsQuery, KeyRange, LeaseId, Op, Operand, Position, Put, Query,
    Range, Relation, Returned, RevisionBounds, Sort, SortTarget, Txn,
};
