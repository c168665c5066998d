//! Access control as data: users, roles, permissions, passwords and tokens.
//!
//! | module | content |
//! |---|---|
//! | `policy`, `change`, `codec` | all users and roles as one value; its changes and limits; its format |
//! | `tenants` | the users and roles of created keyspaces |
//! | `parts` | the division of a large policy into several values |
//! | `certificates` | the keyspaces in which a certificate counts |
//! | `role` | the permissions of a role |
//! | `rights` | the permissions that each request of both APIs needs |
//! | `password`, `token` | bcrypt and Argon2id hashes; signed tokens |
//! | `renewals` | the expiry of tokens that are in use |
//! | `session` | session ids that work only for their user |
//! | `throttle` | the rate limit of failed logins |
//!
//! There is no IO here. Time, salts and secrets are arguments. `edge::access` stores the policy in the system
//! group and enforces it.
//!
//! Invariants:
//! - While access control is on, the user `root` exists and has the role `root`, which permits everything.
//! - The `Debug` form of a type never contains a secret or a password hash.

mod certificates;
mod change;
mod codec;
mod mirrored;
mod parts;
mod password;
mod policy;
mod renewals;
mod rights;
mod role;
mod session;
mod tenants;
mod throttle;
mod token;

pub use certificates::{Collision, Sharing};
pub use change::{Change, NAME_BYTES_MAX, Refusal};
pub use codec::UnreadablePolicy;
pub use parts::{Head, PARTS_PER_CALL_MAX, part_key};
pub use password::{PasswordHash, check_password, is_same_secret};
pub use policy::{Certificate, Mode, POLICY_KEY, Policy, ROOT, Secret, Tenant, Tenants, User};
pub use renewals::{Renewals, TokenId};
pub use rights::{Denied, Rights};
pub use role::{Action, Permission, Role};
pub use session::SessionKey;
pub use throttle::Throttle;
pub use token::{Claims, password_tag};

#[cfg(test)]
mod tests;
