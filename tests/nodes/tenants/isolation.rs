//! What the root of one keyspace can see and change.
