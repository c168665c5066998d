//! The policy: all users and roles of a cluster, and whether they are enforced.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;

use super::password::PasswordHash;
use super::role::Role;

/// The key of the policy in the system group.
pub const POLICY_KEY: Bytes = Bytes::from_static(b"auth/policy");
/// The name of the administrator, and of the role that permits everything.
pub const ROOT: &str = "root";

/// Whether access control is on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Every call is permitted.
    Off,
    /// Like `Off`, but `On` may follow. A node that starts in this mode must ask the leader before it serves.
    Enabling,
    /// Calls need a user with the permission.
    On,
}

/// The key that signs tokens.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(pub [u8; 32]);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// `None`: the user logs in by certificate only.
    pub password: Option<PasswordHash>,
    /// The revision that created the user, set the password or enabled access control, whichever is latest.
    /// Tokens of other generations are invalid.
    pub generation: u64,
    /// The names of the granted roles.
    pub roles: BTreeSet<String>,
}

/// All users and roles. A [`Change`](super::Change) makes the next policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// 1 for a new cluster, plus one for each change.
    pub revision: u64,
    /// Whether the policy is enforced.
    pub mode: Mode,
    /// Replaced whenever access control is enabled.
    pub secret: Secret,
    /// The users by name.
    pub users: BTreeMap<String, User>,
    /// The roles by name. The role `root` can be granted without an entry here.
    pub roles: BTreeMap<String, Role>,
    /// By the id of each created keyspace: its users and roles, and the revision of these.
    #[doc(hidden)]
    pub tenants: BTreeMap<u64, Policy>,
}

impl Default for Policy {
    fn default() -> Self {
        let (users, roles, tenants) = Default::default();
        Self { revision: 1, mode: Mode::Off, secret: Secret::default(), users, roles, tenants }
    }
}

impl Policy {
    /// Replaces the key for tokens after a restore, alike on all nodes. It depends on the salts of the
    /// passwords, so a published hash of the source does not reveal it.
    #[doc(hidden)]
    pub fn derive_secret(&mut self, source_hash: &[u8; 32]) {
        if self.is_enabled() {
            let secret = digest(&SHA256, &[&self.encode()[..], source_hash].concat());
            self.secret.0.copy_from_slice(secret.as_ref());
        }
    }

    /// Whether access control is on.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.mode == Mode::On
    }
}
