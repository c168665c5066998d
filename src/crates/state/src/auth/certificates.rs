//! Decides in which keyspaces a certificate counts. All keyspaces trust the same authorities, so a common
//! name alone does not show to which tenant a certificate belongs.
//!
//! Invariants:
//! - A certificate counts in a further keyspace only by the act of an operator.
//! - The state is decided when a user arrives. Deleting a user gives its certificate to no other one.
//! - Only an operator takes a certificate away, except an unshared [`Certificate::Provisional`] one.
//! - Adding a user has the same answer whether or not another tenant has the name.

use std::collections::{BTreeMap, BTreeSet};

use super::change::{Refusal, require};
use super::password::PasswordHash;
use super::policy::{Certificate, Policy, ROOT, User};

/// Whether the certificate of a new user counts even if it counts in another keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Sharing {
    /// A tenant adds the user.
    #[default]
    Refused,
    /// An operator restores the user, or adds it with a password of its own.
    Unasked,
    /// An operator adds the user, without a password or with that of its namesake.
    Allowed,
}

/// A name that needs an operator's attention. The keyspace `None` is `etcd`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Collision {
    pub name: String,
    /// The keyspaces in which the certificate counts.
    pub accepted: Vec<Option<u64>>,
    /// The keyspaces in which the user has a password, and its certificate does not count.
    pub password_only: Vec<Option<u64>>,
    /// The keyspaces in which the user has no way to log in.
    pub locked_out: Vec<Option<u64>>,
    /// Whether an operator has confirmed each of `accepted`.
    pub is_confirmed: bool,
}

/// The users with one name, and their keyspaces.
type Namesakes = Vec<(Option<u64>, User)>;

#[doc(hidden)]
impl Policy {
    /// Records an operator's decision on the certificate of a user.
    pub fn with_certificate(
        &self,
        keyspace: Option<u64>,
        name: &str,
        is_allowed: bool,
    ) -> Result<Self, Refusal> {
        require(name != ROOT, Refusal::RootIsProtected)?;
        require(keyspace.is_none() || !self.is_operator(name), Refusal::NameOfOperator)?;
        let namesakes = self.namesakes(|it| it == name);
        require(namesakes.values().flatten().any(|(id, _)| *id == keyspace), Refusal::UserNotFound)?;
        let state = if is_allowed { Certificate::Allowed } else { Certificate::Denied };
        let mut next = Self { revision: self.revision + 1, ..self.clone() };
        next.set_certificates(keyspace, &[(name.into(), state)]);
        Ok(next)
    }

    /// The password of the first user for which the certificate with this name counts.
    #[must_use]
    pub fn password_of_holder(&self, name: &str) -> Option<PasswordHash> {
        let users = self.namesakes(|it| it == name).into_values().flatten().map(|(_, user)| user);
        users.filter(|user| user.certificate() != Certificate::Denied).find_map(|user| user.password)
    }

    /// The names that several keyspaces have, or whose certificate is denied.
    #[must_use]
    pub fn collisions(&self) -> Vec<Collision> {
        let mut collisions = Vec::new();
        for (name, users) in self.namesakes(|name| name != ROOT) {
            let mut found = Collision { name, is_confirmed: true, ..Collision::default() };
            for (keyspace, user) in &users {
                match user.certificate() {
                    Certificate::Denied if user.password.is_some() => found.password_only.push(*keyspace),
                    Certificate::Denied => found.locked_out.push(*keyspace),
                    state => {
                        found.accepted.push(*keyspace);
                        found.is_confirmed &= state == Certificate::Allowed;
                    }
                }
            }
            if users.len() > 1 || found.accepted.is_empty() {
                collisions.push(found);
            }
        }
        collisions
    }

    /// Decides on the certificates of the users that a keyspace has just got.
    pub(super) fn assign_certificates(
        &mut self,
        keyspace: Option<u64>,
        new: &BTreeSet<String>,
        sharing: Sharing,
    ) {
        if new.is_empty() {
            return;
        }
        let mut states = BTreeMap::<_, Vec<_>>::new();
        for (name, mut holders) in self.namesakes(|name| name != ROOT && new.contains(name)) {
            let has_password = holders.iter().any(|(id, user)| *id == keyspace && user.password.is_some());
            holders.retain(|(id, user)| *id != keyspace && user.certificate() != Certificate::Denied);
            let yields = |user: &User| match user.certificate() {
                Certificate::Provisional => !has_password,
                Certificate::Assigned => !has_password && sharing == Sharing::Allowed,
                _ => false,
            };
            // Several holders are the decision of an operator.
            let is_taken = holders.len() > 1 || holders.iter().any(|(_, user)| !yields(user));
            if sharing != Sharing::Allowed && is_taken {
                states.entry(keyspace).or_default().push((name, Certificate::Denied));
                continue;
            }
            for (id, _) in holders.iter().filter(|(_, user)| yields(user)) {
                states.entry(*id).or_default().push((name.clone(), Certificate::Denied));
            }
            if has_password && keyspace.is_some() {
                let state = if sharing == Sharing::Refused {
                    Certificate::Provisional
                } else {
                    Certificate::Assigned
                };
                states.entry(keyspace).or_default().push((name, state));
            }
        }
        for (id, states) in states {
            self.set_certificates(id, &states);
        }
    }

    fn namesakes(&self, is_wanted: impl Fn(&str) -> bool) -> BTreeMap<String, Namesakes> {
        let own = self.users.iter().filter(|(name, _)| is_wanted(name));
        let mut found: BTreeMap<_, _> =
            own.map(|(name, user)| (name.clone(), vec![(None, user.clone())])).collect();
        for (id, tenant) in self.tenants.iter() {
            for (name, user) in tenant.users(&is_wanted) {
                found.entry(name).or_default().push((Some(*id), user));
            }
        }
        found
    }

    /// The users exist. A tenant's revision stays, because the tenant can read it.
    fn set_certificates(&mut self, keyspace: Option<u64>, states: &[(String, Certificate)]) {
        let set = |accounts: &mut Self| {
            for (name, state) in states {
                accounts.users.get_mut(name).expect("the caller found it").set_certificate(*state);
            }
        };
        let Some(id) = keyspace else { return set(self) };
        let mut accounts = self.tenants[&id].accounts();
        set(&mut accounts);
        self.put_tenant(id, accounts);
    }
}
