//! Which members hold which shard. Pure.
//!
//! | module | content |
//! |---|---|
//! | `rows` | the holders of each group, in the catalog |
//! | `announcement` | what each node tells the others about itself |
//! | `verdicts`, `links` | what follows from that for each replica; the cut links |
//! | `stops` | whether the groups survive a stop of members |
//! | `duties` | the replicas and votes that a node needs to be ready |
//! | `changes` | the requests of an operator, and their refusals |
//! | `model`, `leaders` | the moves and the preferred leaders that even out the cluster |
//! | `plan` | which of those moves may begin now |
//! | `healing` | the controller's timers for dead members, failed holders and stalled destinations |
//! | `moves` | the controller's steps: begin, end and cancel a move |
//! | `first_rows` | the rows and the configurations with which a restored cluster begins |
//! | `copies` | the copy of each group that a restore takes from surviving nodes |
//!
//! Each shard has a [`Row`]. The *shared groups*, system and etcd keyspaces, have a replica on every member,
//! and one common row that names their voters. Without placement, each row is derived from the members.
//!
//! ```text
//! not listed ─► wanted ◄─► leaving ─ the group has settled on the row's revision ─► not listed
//! ```
//!
//! Invariants:
//! 1. A holder stays listed, with the same `since`, until its group has settled without it.
//! 2. A node is listed again only after it has adopted the row that lacks it. Otherwise it could vote with
//!    its old replica, and then drop that.
//! 3. No exchange of holders lowers the number of zones of a shard, or raises its most holders in one zone.
//! 4. Without new faults, the moves end.

mod announcement;
mod changes;
mod copies;
mod duties;
mod healing;
mod first_rows;
mod leaders;
mod links;
mod member_set;
mod model;
mod moves;
mod plan;
mod rows;
mod stops;
#[cfg(test)]
mod tests;
mod verdicts;

pub use announcement::{
    Announcement, Announcements, Fault, FaultKind, Health, LedShard, STANDSTILL_TIMEOUTS, Site,
    ZONE_BYTES_MAX, is_valid_zone, shard_bytes,
};
pub use changes::{PlacementChange, PlacementRefusal};
pub use copies::{CopyChoice, CopyRole, CopyRules, Lack, ReplicaCopy};
pub use duties::{Duty, Vote};
pub use first_rows::FirstRows;
pub use healing::{Overdue, Timers};
pub use links::Links;
pub use model::{Move, Purpose};
pub use moves::Observed;
pub use plan::{Obstacle, Plan, Survival};
pub use rows::{Holder, Placement, Replicas, Row};
pub use stops::{Shortfall, Stop};
pub use verdicts::{Verdict, Verdicts};
