//! The policy: all users and roles of a cluster, and whether they are enforced.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::{Deref, DerefMut};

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
    /// Tokens of other generations are invalid. The three highest bits hold the certificate's state.
    pub generation: u64,
    /// The names of the granted roles.
    pub roles: BTreeSet<String>,
}

/// Whether a certificate with the name of a user logs in as that user.
///
/// It is stored in the generation, which earlier versions of nodes and archivers pass on unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Certificate {
    /// It does. All users of earlier versions have this state.
    Held = 0,
    /// It does, until another keyspace gets a user with this name and no password.
    Provisional = 1,
    /// It does, and an operator has confirmed that.
    Allowed = 2,
    /// It does not.
    Denied = 3,
    /// It does, until an operator adds a user with this name and no password to another keyspace.
    Assigned = 4,
}

const GENERATION_BITS: u32 = 61;
const GENERATION_MASK: u64 = (1 << GENERATION_BITS) - 1;

#[doc(hidden)]
impl User {
    #[must_use]
    pub fn certificate(&self) -> Certificate {
        match self.generation >> GENERATION_BITS {
            0 => Certificate::Held,
            1 => Certificate::Provisional,
            2 => Certificate::Allowed,
            4 => Certificate::Assigned,
            _ => Certificate::Denied,
        }
    }

    pub(super) fn set_certificate(&mut self, state: Certificate) {
        self.generation = Self::plain_generation(self.generation) | ((state as u64) << GENERATION_BITS);
    }

    /// A generation without the state of the certificate.
    #[must_use]
    pub fn plain_generation(generation: u64) -> u64 {
        generation & GENERATION_MASK
    }

    pub(super) fn set_generation(&mut self, generation: u64) {
        self.generation = (self.generation & !GENERATION_MASK) | Self::plain_generation(generation);
    }
}

/// The users and roles of one created keyspace. They stay encoded, so all copies of a policy share them.
#[derive(Clone, PartialEq, Eq)]
pub struct Tenant {
    /// Always valid.
    pub(super) encoded: Bytes,
    /// If they are stored as a separate part: the revision of the policy that wrote it.
    pub(super) part: Option<u64>,
}

impl fmt::Debug for Tenant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Tenant({} bytes)", self.encoded.len())
    }
}

/// The tenants by the ids of their keyspaces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tenants(BTreeMap<u64, Tenant>);

impl Deref for Tenants {
    type Target = BTreeMap<u64, Tenant>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Tenants {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl<T: Into<Tenant>> Extend<(u64, T)> for Tenants {
    fn extend<I: IntoIterator<Item = (u64, T)>>(&mut self, tenants: I) {
        self.0.extend(tenants.into_iter().map(|(id, tenant)| (id, tenant.into())));
    }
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
    pub tenants: Tenants,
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

    #[doc(hidden)]
    #[must_use]
    pub fn was_ever_enabled(&self) -> bool {
        self.is_enabled() || self.secret != Secret::default()
    }
}
