//! etcd's snapshot files: a database of bbolt, followed by its SHA-256.
//!
//! | module | content |
//! |---|---|
//! | `page` | the format of bbolt's pages |
//! | `tree_reader`, `tree_writer` | visits the entries of a file; writes a file in one direction |
//! | `schema` | etcd's buckets and their values |
//! | `contents`, `writer` | the keys, leases, users and roles of a file, in both directions |
//! | `roles` | the grants that mean something else in etcd |
//!
//! The only crate for bbolt maps the file and trusts its pages, and cannot write to a stream. Here every
//! offset is checked, and no function does IO of its own.

mod contents;
mod page;
mod roles;
mod schema;
mod tree_reader;
mod tree_writer;
mod writer;

pub use contents::{Contents, HashCheck, Step};
pub use page::{MAGIC_END, is_snapshot};
pub use tree_reader::{ReadAt, SnapshotError};
pub use writer::{Plan, SnapshotWriter};

#[cfg(test)]
mod tests;
