//! Conversion between gRPC messages and the types of the store.
//!
//! The functions have no state. [`request`] validates a client's message and finds its shard. [`answer`]
//! converts the shard's answer.

pub(crate) mod answer;
pub(crate) mod expiry;
pub(crate) mod request;
