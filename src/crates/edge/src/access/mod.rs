//! Enforces access control. [`distribkv_state::auth`] defines the policy, `tuning/access-control/` is the
//! manual.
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
//! | `accounts` | the one copy of each tenant's users and roles on a node |
//! | `tokens`, `token_exchange` | the expiry of tokens in use; its copy in the system group |
//! | `caller`, `checks`, `error` | the credentials of a call; the checks of one core; their failures |
//! | `methods` | the requirement of each method, and how fresh a policy its check needs |
//! | `client_info`, `etcd_error` | the facts that a connection provides; the failures in the words of etcd |
//! | `exposure` | what the settings of the node open to other hosts |
//! | `audit` | the audit log |
//!
//! Invariants:
//! - A node that does not know the policy serves no keys. Calls wait for it within their deadline.
//! - A write or a linearizable read is checked against every change that was committed before it arrived.
//! - A check uses the newest policy of its node, also within a stream that was opened earlier.
//! - With access control off, a check is one atomic load. An [`Origin::Stranger`] then fails every check.

mod accounts;
mod caller;
mod checks;
mod error;
mod exposure;
mod first_root;
mod methods;
mod node;
mod passwords;
mod store;
mod token_exchange;
mod tokens;
pub(crate) mod audit;
mod client_info;
pub(crate) mod etcd_error;

pub(super) use caller::{Caller, Callers};
pub(super) use checks::Access;
pub(crate) use checks::check_request;
pub use client_info::{ClientInfo, Origin};
pub use distribkv_state::auth::POLICY_KEY;
pub use error::AccessError;
pub use exposure::Exposure;
pub use first_root::create_root;
pub(crate) use methods::{Freshness, Requirement, may_be_linearizable};
pub use node::{NodeAccess, NodePolicy, Stored};
pub(super) use passwords::Login;
pub use store::PolicyStore;
pub use token_exchange::share_renewals;
