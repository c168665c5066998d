//! Snapshots on their way between nodes.
//!
//! ```text
//!   served ─► server: verified parts ─► link ─► receiver: part files ─► verified ─► manifest
//! ```
//!
//! A *salt* identifies the content of a table. A *generation* is the number in the name of its file. The
//! files of a transfer are named by their salts, and get generations of their own when they are installed.

pub(crate) mod advance;
pub(crate) mod join_pace;
pub mod listing;
pub(crate) mod progress;
mod read_back;
pub(crate) mod receiver;
pub(crate) mod served;
pub(crate) mod server;
