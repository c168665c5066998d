//! The users and roles of created keyspaces. Those at the top of a policy belong to the keyspace `etcd`.
//!
//! *Operators* are the users of `etcd` with the role `root`. They are valid in every keyspace, and their
//! names take precedence.
//!
//! Invariant: each keyspace has its own key for tokens, so no token is valid in two of them.

use std::collections::BTreeSet;

use super::certificates::Sharing;
use super::change::{Change, POLICY_BYTES_MAX, Refusal, require, within};
use super::policy::{Certificate, Mode, Policy, ROOT, Tenant, User};
use super::token::keyspace_secret;

/// The most that the users and roles of one keyspace may take.
const TENANT_BYTES_MAX: usize = 64_000;
/// A keyspace that exceeds the first size stays in the head of the policy only while all that are there are
/// below the second. So a thousand of them leave room for the operators.
const GUARANTEED_BYTES: usize = 500;
const SHARED_BYTES_MAX: usize = 400_000;

/// The costliest hash of a snapshot's user. It takes one of the node's threads for logins for a second.
const BCRYPT_COST_MAX: usize = 14;

pub(super) fn check_cost(user: &User) -> Result<(), Refusal> {
    let cost = user.password.as_ref().and_then(|hash| hash.bcrypt_cost).unwrap_or(0);
    within(cost.into(), BCRYPT_COST_MAX, "as the bcrypt cost of a password")
}

#[doc(hidden)]
impl Policy {
    /// Whether a created keyspace has a user with this name.
    pub(super) fn has_tenant_user(&self, user: &str) -> bool {
        self.tenants.values().any(|tenant| !tenant.users(|name| name == user).is_empty())
    }

    #[must_use]
    pub fn is_operator(&self, name: &str) -> bool {
        self.users.get(name).is_some_and(|user| user.roles.contains(ROOT))
    }

    /// Only the users and roles of one keyspace, as a policy for a separate cluster. `None` is `etcd`.
    #[must_use]
    pub fn accounts_of(&self, keyspace: Option<u64>) -> Self {
        let mut own = self.restorable_accounts(keyspace);
        // These states would reveal the names of other keyspaces' users.
        for user in own.users.values_mut() {
            user.set_certificate(Certificate::Held);
        }
        own
    }

    /// Like [`Self::accounts_of`], with the states of certificates. Only operators may see them.
    #[must_use]
    pub fn restorable_accounts(&self, keyspace: Option<u64>) -> Self {
        let own = self.stored_accounts(keyspace);
        Self { mode: if own.is_operator(ROOT) { self.mode } else { Mode::Off }, ..own }
    }

    /// Like [`Self::restorable_accounts`], for a copy that may become a cluster. Access control stays on.
    /// That needs a `root`, which gets no password, because a tenant must not see the hash of an operator.
    #[must_use]
    pub fn protected_accounts(&self, keyspace: Option<u64>) -> Self {
        let mut own = self.restorable_accounts(keyspace);
        if self.is_enabled() && !own.is_enabled() {
            own.users
                .insert(ROOT.into(), User { password: None, generation: 1, roles: [ROOT.into()].into() });
            own.mode = Mode::On;
        }
        own
    }

    /// Removes the `root` that [`Self::protected_accounts`] adds. In a created keyspace it has no effect.
    pub fn remove_root_without_password(&mut self) {
        if self.users.get(ROOT).is_some_and(|root| root.password.is_none()) {
            self.users.remove(ROOT);
        }
    }

    fn stored_accounts(&self, keyspace: Option<u64>) -> Self {
        match keyspace {
            Some(id) => self.tenants.get(&id).map(Tenant::accounts).unwrap_or_default(),
            None => Self {
                revision: self.revision,
                users: self.users.clone(),
                roles: self.roles.clone(),
                ..Self::default()
            },
        }
    }

    /// All that [`Self::enforced_in`] depends on.
    #[must_use]
    pub fn reduced_to(&self, keyspace: u64) -> Self {
        let mut reduced = Self { mode: self.mode, secret: self.secret.clone(), ..Self::default() };
        reduced.users.extend(self.operators());
        reduced.tenants.extend(self.tenants.get(&keyspace).map(|tenant| (keyspace, tenant.clone())));
        reduced
    }

    /// The policy that the calls to a created keyspace are checked against.
    #[must_use]
    pub fn enforced_in(&self, keyspace: u64) -> Self {
        let mut own = self.stored_accounts(Some(keyspace));
        own.users.extend(self.operators());
        Self { mode: self.mode, secret: keyspace_secret(&self.secret, keyspace), ..own }
    }

    fn operators(&self) -> impl Iterator<Item = (String, User)> {
        let operators = self.users.iter().filter(|(_, user)| user.roles.contains(ROOT));
        operators.map(|(name, user)| (name.clone(), User { roles: [ROOT.into()].into(), ..user.clone() }))
    }

    /// The users of a snapshot whose certificates would be those of operators. Every etcd has a `root`, and
    /// an equal salted hash shows that a user is a copy of the operator.
    #[must_use]
    pub fn operators_among(&self, accounts: &Self) -> Vec<String> {
        let collides = |(name, operator): &(String, User)| {
            let is_other = |user: &User| user.password.is_none() || user.password != operator.password;
            name != ROOT && accounts.users.get(name).is_some_and(is_other)
        };
        self.operators().filter(collides).map(|(name, _)| name).collect()
    }

    /// Replaces the users and roles of a created keyspace by restored ones. Denied certificates stay so.
    pub fn with_accounts(&self, keyspace: u64, mut accounts: Self) -> Result<Self, Refusal> {
        require(self.operators_among(&accounts).is_empty(), Refusal::NameOfOperator)?;
        let mut new = BTreeSet::new();
        for (name, user) in &mut accounts.users {
            let is_denied = user.certificate() == Certificate::Denied;
            user.generation = self.revision + 1;
            if is_denied {
                user.set_certificate(Certificate::Denied);
            } else {
                new.insert(name.clone());
            }
            check_cost(user)?;
        }
        let mut next = self.with_tenant(keyspace, accounts)?;
        next.assign_certificates(Some(keyspace), &new, Sharing::Unasked);
        Ok(next)
    }

    /// Takes later users and roles of a keyspace from a snapshot, which lacks the states of certificates.
    pub fn adopt(&mut self, keyspace: Option<u64>, mut accounts: Self) {
        let (before, mut new) = (self.stored_accounts(keyspace), BTreeSet::new());
        if keyspace.is_some() {
            accounts.remove_root_without_password();
        }
        for (name, user) in &mut accounts.users {
            if let Some(known) = before.users.get(name) {
                user.set_certificate(known.certificate());
            } else {
                new.insert(name.clone());
            }
        }
        match keyspace {
            Some(id) => self.put_tenant(id, accounts),
            None => {
                (self.revision, self.users, self.roles) = (accounts.revision, accounts.users, accounts.roles)
            }
        }
        self.assign_certificates(keyspace, &new, Sharing::Refused);
    }

    /// Makes a part of each tenant of a restored policy, if they exceed their room in the head.
    pub fn divide_if_large(&mut self) {
        let excess = |tenant: &Tenant| tenant.encoded.len().saturating_sub(GUARANTEED_BYTES);
        let shared: usize = self.tenants.values().map(excess).sum();
        if shared > SHARED_BYTES_MAX || self.inline_bytes() > POLICY_BYTES_MAX {
            for tenant in self.tenants.values_mut() {
                tenant.part = Some(self.revision);
            }
        }
    }

    /// Removes the users and roles of deleted keyspaces.
    #[must_use]
    pub fn without_tenants(&self, deleted: &[u64]) -> Self {
        let mut next = self.clone();
        next.tenants.retain(|id, _| !deleted.contains(id));
        next.revision += u64::from(next.tenants.len() < self.tenants.len());
        next
    }

    fn with_tenant(&self, keyspace: u64, Self { users, roles, .. }: Self) -> Result<Self, Refusal> {
        let (before, mut next) = (self.stored_accounts(Some(keyspace)), self.clone());
        if (&before.users, &before.roles) == (&users, &roles) {
            return Ok(next);
        }
        let own = Self { revision: before.revision + 1, users, roles, ..Self::default() };
        let bytes = own.encode().len();
        next.revision += 1;
        next.put_tenant(keyspace, own);
        let mut fits = next.check().is_ok();
        if bytes > before.encode().len().max(GUARANTEED_BYTES) {
            within(bytes, TENANT_BYTES_MAX, "bytes of users and roles in one keyspace")?;
            let inline = next.tenants.values().filter(|tenant| tenant.part.is_none());
            fits &= inline.map(|tenant| tenant.encoded.len()).sum::<usize>() <= SHARED_BYTES_MAX;
        }
        if !fits {
            next.tenants.get_mut(&keyspace).expect("it was just added").part = Some(next.revision);
            next.check()?;
        }
        Ok(next)
    }
}

#[doc(hidden)]
impl Change {
    /// [`Self::apply_on`] without a request to share certificates.
    pub fn apply_in(&self, keyspace: Option<u64>, current: &Policy) -> Result<Policy, Refusal> {
        self.apply_on(Sharing::default(), keyspace, current)
    }

    /// Like [`Self::apply`], for the users and roles of one keyspace. Only `etcd` changes the mode.
    pub fn apply_on(
        &self,
        sharing: Sharing,
        keyspace: Option<u64>,
        current: &Policy,
    ) -> Result<Policy, Refusal> {
        let mut next = self.edit_accounts(keyspace, current)?;
        if let Self::AddUser { user, .. } = self {
            next.assign_certificates(keyspace, &[user.clone()].into(), sharing);
        }
        Ok(next)
    }

    fn edit_accounts(&self, keyspace: Option<u64>, current: &Policy) -> Result<Policy, Refusal> {
        // The certificate of a tenant's user would become an operator's.
        if let (None, Self::GrantRole { user, role }) = (keyspace, self)
            && role == ROOT
            && user != ROOT
        {
            require(current.is_operator(user) || !current.has_tenant_user(user), Refusal::NameOfOperator)?;
        }
        let Some(keyspace) = keyspace else { return self.apply(current) };
        if let Self::AddUser { user, .. } | Self::SetPassword { user, .. } = self {
            require(user != ROOT && !current.is_operator(user), Refusal::NameOfOperator)?;
        }
        let mut own = current.stored_accounts(Some(keyspace));
        // No operator has this generation, so a token stays invalid if one takes its name later.
        self.clone().edit(&mut own, current.revision + 1)?;
        current.with_tenant(keyspace, own)
    }
}
