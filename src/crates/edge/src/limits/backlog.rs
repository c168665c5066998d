//! Limits the bytes that are stuck in the connections of a created keyspace: requests that paused streams do
//! not read, and output that the client does not accept. Flow control limits them only for each connection.

use std::cell::Cell;
use std::rc::Rc;

/// Each connection may have this backlog, whatever the others have.
pub(crate) const GUARANTEED_BYTES: usize = 16 << 10;

/// Output counts less than input, because any large answer on a slow network fills the buffer.
pub(crate) fn weight_of_output(bytes: usize) -> usize {
    bytes.min(GUARANTEED_BYTES) + bytes.saturating_sub(GUARANTEED_BYTES) / 4
}

/// The part of one connection.
pub(crate) struct Backlog {
    of_keyspace: Rc<Cell<usize>>,
    bytes: usize,
}

impl Backlog {
    pub(crate) fn new(of_keyspace: Rc<Cell<usize>>) -> Self {
        Self { of_keyspace, bytes: 0 }
    }

    /// Records its size. Returns false if it has grown beyond the limit of the keyspace.
    pub(crate) fn resize(&mut self, bytes: usize, keyspace_bytes_max: usize) -> bool {
        let before = std::mem::replace(&mut self.bytes, bytes);
        self.of_keyspace.update(|all| all - before + bytes);
        bytes <= before.max(GUARANTEED_BYTES) || self.of_keyspace.get() <= keyspace_bytes_max
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        self.of_keyspace.update(|all| all - self.bytes);
    }
}
