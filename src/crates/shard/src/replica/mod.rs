//! The replica of one Raft group on this node. `driver` connects the other parts, which do not know each
//! other.
//!
//! | module | content |
//! |---|---|
//! | `start`, `log_writer` | the recovered log and table; passing new records to the lane |
//! | `applying`, `state_machine` | applying committed entries; the state and its tables |
//! | `calls`, `serving`, `caller` | whether a call can be served now; proposals, reads and their answers |
//! | `proposals`, `reads`, `by_index`, `streams` | the waiting calls, and the order of pipelined ones |
//! | `expiry`, `leadership_balance` | a leader's timers: sessions, and moving to the preferred node |
//! | `reporter`, `lag`, `replication_timer` | reports to the other cores, health checks and metrics |

pub(crate) mod applying;
pub(crate) mod by_index;
pub(crate) mod calls;
mod driver;
pub(crate) mod lag;
pub(crate) mod leadership_balance;
pub(crate) mod log_writer;
pub(crate) mod proposals;
pub(crate) mod reads;
pub(crate) mod replication_timer;
pub(crate) mod reporter;
pub(crate) mod serving;
pub(crate) mod start;
pub(crate) mod state_machine;
pub(crate) mod repair;
mod throttle;

pub(crate) use driver::Replica;
