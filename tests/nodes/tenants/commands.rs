//! `kvctl keyspace`, and the clients that select a keyspace by name.
