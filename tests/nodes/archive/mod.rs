//! Archives in a directory: `kvctl archive`, and both restores. `tests/clients` has the tests with S3.

mod clocks;
mod losses;
mod restores;
mod site;
mod source;
mod source_kinds;
mod whole_cluster;
mod writer;
