//! Changes of the policy, their limits, and the rules that keep root able to log in.

use std::collections::BTreeSet;

use super::password::PasswordHash;
use super::policy::{Mode, Policy, ROOT, Secret, User};
use super::role::{Permission, Role};
use crate::mvcc::{End, KeyRange};

/// The longest name of a user or a role.
pub const NAME_BYTES_MAX: usize = 256;
/// The most roles of one user. A check visits each of them.
const USER_ROLES_MAX: usize = 64;
/// The largest encoded policy without its parts. With the list of these it fits into one value.
pub(super) const POLICY_BYTES_MAX: usize = 1_000_000;

/// A change of the policy.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Change {
    /// The first step of enabling. `has_root_certificate`: the caller has shown that root needs no password.
    PrepareEnable { has_root_certificate: bool },
    /// Takes the first step back.
    AbortEnable,
    /// The second step of enabling. It invalidates all earlier tokens.
    Enable { has_root_certificate: bool, secret: Secret },
    /// Turns access control off. Users and roles stay.
    Disable,
    /// Creates a user without roles.
    AddUser { user: String, password: Option<PasswordHash> },
    /// Removes a user.
    DeleteUser { user: String },
    /// Sets a password, which invalidates the user's tokens.
    SetPassword { user: String, password: PasswordHash },
    /// Gives a role to a user.
    GrantRole { user: String, role: String },
    /// Takes a role from a user.
    RevokeRole { user: String, role: String },
    /// Creates a role without permissions.
    AddRole { role: String },
    /// Removes a role, and takes it from all users.
    DeleteRole { role: String },
    /// Adds a range to a role, or replaces the permission of exactly this range.
    GrantPermission { role: String, keys: KeyRange, permission: Permission },
    /// Removes exactly this range from a role.
    RevokePermission { role: String, keys: KeyRange },
}

/// Why a change was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The name of a new user is empty.
    UserEmpty,
    /// The user exists already.
    UserExists,
    /// The user does not exist.
    UserNotFound,
    /// The name of a new role is empty.
    RoleEmpty,
    /// The role exists already.
    RoleExists,
    /// The role does not exist.
    RoleNotFound,
    /// The user does not have the role.
    RoleNotGranted,
    /// The role does not have this range.
    PermissionNotGranted,
    /// The range contains no key.
    EmptyRange,
    /// Enabling needs the user root.
    NoRootUser,
    /// Enabling needs the user root to have the role root.
    NoRootRole,
    /// Enabling needs a password or a certificate of root.
    NoRootLogin,
    /// Access control is on, and the change would remove root or its role.
    RootIsProtected,
    /// Another call took the first step of enabling back.
    EnableAborted,
    /// A size or a count exceeds its limit.
    Limit {
        /// The counted unit, in plural.
        unit: &'static str,
        /// The limit.
        max: usize,
    },
    /// The name of a user in a created keyspace is `root`, or that of another operator.
    #[doc(hidden)]
    NameOfOperator,
}

impl Change {
    /// Returns the changed policy. It keeps its revision if the change has no effect.
    pub fn apply(&self, current: &Policy) -> Result<Policy, Refusal> {
        let mut next = current.clone();
        let revision = current.revision + 1;
        self.clone().edit(&mut next, revision)?;
        next.check()?;
        // Each attempt to enable needs its own confirmations from the nodes.
        let is_attempt = matches!(self, Self::PrepareEnable { .. }) && !next.is_enabled();
        if is_attempt || next != *current {
            next.revision = revision;
        }
        Ok(next)
    }

    pub(super) fn edit(self, policy: &mut Policy, generation: u64) -> Result<(), Refusal> {
        match self {
            Self::PrepareEnable { .. } | Self::AbortEnable | Self::Enable { .. } if policy.is_enabled() => {}
            Self::PrepareEnable { has_root_certificate } => {
                require(root_of(policy)?.password.is_some() || has_root_certificate, Refusal::NoRootLogin)?;
                policy.mode = Mode::Enabling;
            }
            Self::Enable { has_root_certificate, secret } => {
                require(policy.mode == Mode::Enabling, Refusal::EnableAborted)?;
                Self::PrepareEnable { has_root_certificate }.edit(policy, generation)?;
                (policy.mode, policy.secret) = (Mode::On, secret);
                for user in policy.users.values_mut() {
                    user.set_generation(generation);
                }
            }
            Self::AbortEnable | Self::Disable => policy.mode = Mode::Off,
            Self::AddUser { user, password } => {
                check_name(&user, Refusal::UserEmpty)?;
                let new = User { password, generation, roles: BTreeSet::new() };
                require(policy.users.insert(user, new).is_none(), Refusal::UserExists)?;
            }
            Self::DeleteUser { user } => {
                require(policy.users.remove(&user).is_some(), Refusal::UserNotFound)?
            }
            Self::SetPassword { user, password } => {
                let user = policy.users.get_mut(&user).ok_or(Refusal::UserNotFound)?;
                user.password = Some(password);
                user.set_generation(generation);
            }
            Self::GrantRole { user, role } => {
                let user = policy.users.get_mut(&user).ok_or(Refusal::UserNotFound)?;
                require(role == ROOT || policy.roles.contains_key(&role), Refusal::RoleNotFound)?;
                user.roles.insert(role);
                within(user.roles.len(), USER_ROLES_MAX, "roles of one user")?;
            }
            Self::RevokeRole { user, role } => {
                let user = policy.users.get_mut(&user).ok_or(Refusal::UserNotFound)?;
                require(user.roles.remove(&role), Refusal::RoleNotGranted)?;
            }
            Self::AddRole { role } => {
                check_name(&role, Refusal::RoleEmpty)?;
                require(policy.roles.insert(role, Role::default()).is_none(), Refusal::RoleExists)?;
            }
            Self::DeleteRole { role } => {
                require(role != ROOT || !policy.is_enabled(), Refusal::RootIsProtected)?;
                policy.roles.remove(&role).ok_or(Refusal::RoleNotFound)?;
                for user in policy.users.values_mut() {
                    user.roles.retain(|name| *name != role);
                }
            }
            Self::GrantPermission { role, keys, permission } => {
                let role = policy.roles.get_mut(&role).ok_or(Refusal::RoleNotFound)?;
                require(End::of(&keys).is_above(std::cmp::max(&keys.key[..], &[0])), Refusal::EmptyRange)?;
                let mut granted = role.granted().clone();
                granted.insert(keys, permission);
                *role = Role::new(granted);
            }
            Self::RevokePermission { role, keys } => {
                let role = policy.roles.get_mut(&role).ok_or(Refusal::RoleNotFound)?;
                let mut granted = role.granted().clone();
                granted.remove(&keys).ok_or(Refusal::PermissionNotGranted)?;
                *role = Role::new(granted);
            }
        }
        Ok(())
    }
}

impl Policy {
    /// Checks the size, and that root can administer a policy that is enforced.
    #[doc(hidden)]
    pub fn check(&self) -> Result<(), Refusal> {
        if self.is_enabled() {
            root_of(self).map_err(|_| Refusal::RootIsProtected)?;
        }
        within(self.inline_bytes(), POLICY_BYTES_MAX, "bytes of users and roles")
    }
}

/// The user root, if it has the role root.
fn root_of(policy: &Policy) -> Result<&User, Refusal> {
    let root = policy.users.get(ROOT).ok_or(Refusal::NoRootUser)?;
    require(root.roles.contains(ROOT), Refusal::NoRootRole).map(|()| root)
}

fn check_name(name: &str, if_empty: Refusal) -> Result<(), Refusal> {
    require(!name.is_empty(), if_empty)?;
    within(name.len(), NAME_BYTES_MAX, "bytes in a name")
}

pub(super) fn within(value: usize, max: usize, unit: &'static str) -> Result<(), Refusal> {
    require(value <= max, Refusal::Limit { unit, max })
}

pub(super) fn require(condition: bool, otherwise: Refusal) -> Result<(), Refusal> {
    if condition { Ok(()) } else { Err(otherwise) }
}
