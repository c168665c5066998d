//! The users and roles of a mirror, which are those of its source.
//!
//! In the keyspace `etcd`, the cluster's own operators stay. The source's users with the role `root` become
//! operators too, so the mirror records their names, and removes them when the source does.

use std::collections::BTreeSet;

use super::Sharing;
use super::change::{Refusal, require};
use super::policy::{Certificate, Mode, Policy, ROOT};
use super::tenants::check_cost;

#[doc(hidden)]
impl Policy {
    fn is_own_operator(&self, name: &str, copied: &[String]) -> bool {
        let is_required = name == ROOT && self.mode != Mode::Off;
        self.is_operator(name) && (is_required || !copied.iter().any(|it| it == name))
    }

    /// The users of a source that become operators. `copied` are those of the earlier copies.
    #[must_use]
    pub fn mirrored_operators(&self, accounts: &Self, copied: &[String]) -> Vec<String> {
        let is_new = |name: &&String| accounts.is_operator(name) && !self.is_own_operator(name, copied);
        accounts.users.keys().filter(is_new).cloned().collect()
    }

    /// Replaces the users and roles of `etcd`, except for the operators that are not `copied`.
    pub fn with_mirrored(&self, accounts: Self, copied: &[String]) -> Result<Self, Refusal> {
        let mut next = Self { revision: self.revision + 1, ..self.clone() };
        next.users.retain(|name, _| self.is_own_operator(name, copied));
        next.roles.retain(|role, _| next.users.values().any(|user| user.roles.contains(role)));
        next.roles.extend(accounts.roles);
        let mut new = BTreeSet::new();
        for (name, mut user) in accounts.users {
            if self.is_own_operator(&name, copied) {
                // Its certificate would be that of the operator.
                require(name == ROOT || user.roles.contains(ROOT), Refusal::NameOfOperator)?;
                continue;
            }
            check_cost(&user)?;
            if user.roles.contains(ROOT) && name != ROOT {
                require(self.is_operator(&name) || !self.has_tenant_user(&name), Refusal::NameOfOperator)?;
            }
            let (known, is_denied) = (self.users.get(&name), user.certificate() == Certificate::Denied);
            user.generation = known.map_or(0, |known| known.generation);
            if known.is_none_or(|known| known.password != user.password) {
                user.set_generation(next.revision);
            }
            if is_denied {
                user.set_certificate(Certificate::Denied);
            } else if known.is_none() {
                new.insert(name.clone());
            }
            next.users.insert(name, user);
        }
        next.assign_certificates(None, &new, Sharing::Unasked);
        if (&next.users, &next.roles) == (&self.users, &self.roles) {
            return Ok(self.clone());
        }
        next.check().map(|()| next)
    }
}
