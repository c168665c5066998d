//! Reading durable entries: their index, the caches, the scrub, and read errors of the disk.

pub(crate) mod bad_sectors;
pub(crate) mod batch_cache;
pub mod index;
pub(crate) mod open_files;
pub mod read_only;
pub(crate) mod reader;
pub(crate) mod scrub;
pub(crate) mod segment_file;
