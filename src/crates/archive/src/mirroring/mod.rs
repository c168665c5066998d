//! The procedures that load a [mirror](distribkv_state::mvcc::Mirror) and switch to it. They reach both
//! sides through traits, so kvctl and the simulator run the same decisions.
//!
//! | module | content |
//! |---|---|
//! | `peer` | the calls to a keyspace, and the reasons for a procedure to stop |
//! | `differences` | the comparison of two sorted sets of keys |
//! | `load` | makes the keys and leases of a mirror equal to those of a snapshot |
//! | `switch` | fences a source and seals its mirror; undoes that |
//!
//! Each procedure may be dropped at any point, and repeated.

mod differences;
mod load;
mod peer;
mod switch;

pub use differences::{Difference, Differences, Pages};
pub use load::{Snapshot, check_reload, load};
pub use peer::{Conflict, Peer, Session};
pub use switch::{End, Fence, KeyspaceFence, fence, unfence};
