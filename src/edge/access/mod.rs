//! Enforces access control. [`crate::auth`] defines the policy, `tuning/access-control.md` is the manual.
//!
//! ```text
//! Auth service ─ compare-and-swap ─► system group ─ poll ─► NodeAccess ─► Access of each core ─► checks
//!       ▲                              │      ▲                 │
//!       └── waits for confirmations ───┘      └── confirms ─────┘
//! ```
//!
//! | module | content |
//! |---|---|
//! | `store` | the policy and the nodes' confirmations in the system group |
//! | `node`, `passwords` | shared by the cores of a node: the current policy; logins and their limits |
//! | `caller`, `checks`, `error` | the credentials of a call; the checks of one core; their failures |
//! | `methods` | the requirement of each method, which is checked before its request is read |
//!
//! Invariants:
//! - A node that does not know the policy serves no keys.
//! - A check uses the newest policy of its node, also within a stream that was opened earlier.
//! - With access control off, a check is one atomic load.

mod caller;
mod checks;
mod error;
mod methods;
mod node;
mod passwords;
mod store;

pub(super) use caller::{Caller, Callers};
pub(super) use checks::Access;
pub use error::AccessError;
pub use node::{Knowledge, NodeAccess, Stored};
pub(super) use passwords::{Login, random_bytes};
pub use store::PolicyStore;
