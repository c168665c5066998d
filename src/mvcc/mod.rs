//! The state machine of the ordered keyspace, which the etcd API serves: keys with their history, and leases.

mod answer;
mod request;

pub use answer::{Answer, Event, EventKind, Events, KeyValue, OpResult, Ranged, Refusal, TxnResult};
pub use request::{
    Alarm, Command, Compare, DeleteRange, EventsQuery, KeyRange, LeaseId, Op, Operand, Position, Put, Query,
    Range, Relation, Returned, RevisionBounds, Sort, SortTarget, Txn,
};
