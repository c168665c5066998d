//! `kvctl archive`. The crate `distribkv_archive` has the formats, the archiver and the restore.

pub mod args;
mod list;
mod run;
mod verify;

pub use list::{list, list_native};
pub use run::{Cluster, run};
pub use verify::verify;
