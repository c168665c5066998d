//! The replica of one Raft group on this node. It names neither API: its `service` does. `driver` connects
//! the other parts, which do not know each other.
//!
//! | module | content |
//! |---|---|
//! | `start`, `log_writer` | the recovered log and snapshot; passing new records to the lane |
//! | `calls`, `throttle` | whether a call can be served now |
//! | `proposals`, `by_index`, `applying` | the callers of entries; applying committed entries |
//! | `transfers`, `leadership_balance` | moving leadership, on request and to the preferred node |
//! | `leadership_hold` | keeping a leadership that was moved on request |
//! | `followers` | a leader's verdicts on the other replicas |
//! | `sleep` | the agreement of an idle group to stop its heartbeats |
//! | `repair` | digests, and the repair of a damaged replica |
//! | `reporter`, `lag`, `replication_timer` | reports to the other cores, health checks and metrics |

mod applying;
mod by_index;
mod calls;
mod driver;
mod followers;
mod lag;
mod leadership_balance;
mod leadership_hold;
mod log_writer;
mod proposals;
mod repair;
mod replication_timer;
mod reporter;
mod sleep;
mod throttle;
mod transfers;
pub(crate) mod start;

pub(crate) use driver::Replica;
