//! The state of a core, as the calls of one connection see it.

pub(crate) mod binding;
pub(crate) mod counters;
pub(crate) mod drain;
pub(crate) mod freshness;
pub(crate) mod options;
pub(crate) mod refusals;
pub(crate) mod selection;
pub(crate) mod served_keyspace;
pub mod port;
pub mod source;
