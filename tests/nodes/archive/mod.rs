//! Archives in a directory: `kvctl archive`, and both restores. `tests/clients` has the tests with S3.

mod restores;
mod source;
mod writer;
