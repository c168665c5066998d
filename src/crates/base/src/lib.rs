//! What the server, the client and the load generator of distribKV have in common.
//!
//! | module | content |
//! |---|---|
//! | [`ids`] | the numbers of nodes, shards, terms and entries, each with its own type |
//! | [`slot`] | the mapping from keys to slots and shards |
//! | [`codec`] | the byte reader and writer of the binary formats |
//! | [`http2`] | frames and HPACK |
//! | [`input`] | parsers of addresses, durations and paths |
//! | [`size`] | sizes in texts for people |
//! | [`memory`], [`node_memory`] | the limits that follow from the memory of a node; the count of its use |
//! | [`keyspace`] | the names of keyspaces, and the preamble that selects one |
//! | `level` | the levels of finalization, and their features |
//! | `sentences` | the texts by which a Clerk recognizes refusals |
//! | [`planted`] | bugs that tests plant on purpose |
//!
//! This crate is internal to distribKV, and may change in any release.

pub mod codec;
pub mod http2;
pub mod ids;
pub mod input;
pub mod keyspace;
#[doc(hidden)]
pub mod level;
pub mod memory;
pub mod node_memory;
pub mod planted;
#[doc(hidden)]
pub mod sentences;
pub mod size;
pub mod slot;
