//! The input buffers of a core. A connection has one only during its turn, or while it holds unprocessed
//! bytes. A reused buffer has bytes of other connections, which are overwritten before they are read.

use std::cell::RefCell;

use distribkv_base::http2::frame::HEAD_BYTES;

use crate::limits::EdgeLimits;

/// The smallest size of a buffer.
const BUFFER_BYTES_MIN: usize = 64 << 10;
/// Unused buffers that are kept, so that they need not be zeroed again.
const SPARE_BUFFERS_MAX: usize = 16;

/// The unused buffers of a core.
#[derive(Default)]
pub(crate) struct InputBuffers(RefCell<Vec<Box<[u8]>>>);

impl InputBuffers {
    /// Returns a buffer with room for a whole frame.
    pub(super) fn take(&self, limits: &EdgeLimits) -> Box<[u8]> {
        let bytes = BUFFER_BYTES_MIN.max(HEAD_BYTES + limits.frame_bytes_max as usize);
        self.0.borrow_mut().pop().unwrap_or_else(|| vec![0; bytes].into())
    }

    pub(super) fn release(&self, buffer: Box<[u8]>) {
        let mut spare = self.0.borrow_mut();
        if spare.len() < SPARE_BUFFERS_MAX {
            spare.push(buffer);
        }
    }
}
