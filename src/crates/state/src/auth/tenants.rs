//! The users and roles of created keyspaces. Those at the top of a policy belong to the keyspace `etcd`.
//!
//! *Operators* are the users of `etcd` with the role `root`. They are valid in every keyspace, and their
//! names take precedence.
//!
//! Invariant: each keyspace has its own key for tokens, so no token is valid in two of them.

use super::change::{Change, Refusal, require, within};
use super::policy::{Mode, Policy, ROOT, User};
use super::token::keyspace_secret;

/// The most that the users and roles of one keyspace may take.
const TENANT_BYTES_MAX: usize = 64_000;
/// A keyspace may exceed the first size only while all together are below the second. So a thousand of them
/// leave room for each other, and for the operators.
const GUARANTEED_BYTES: usize = 500;
const SHARED_BYTES_MAX: usize = 400_000;

/// The costliest hash of a snapshot's user. It takes one of the node's threads for logins for a second.
const BCRYPT_COST_MAX: usize = 14;

#[doc(hidden)]
impl Policy {
    #[must_use]
    pub fn is_operator(&self, name: &str) -> bool {
        self.users.get(name).is_some_and(|user| user.roles.contains(ROOT))
    }

    /// Only the users and roles of one keyspace, as a policy for a separate cluster. `None` is `etcd`.
    #[must_use]
    pub fn accounts_of(&self, keyspace: Option<u64>) -> Self {
        let Some(own) = keyspace.map_or(Some(self), |id| self.tenants.get(&id)) else {
            return Self::default();
        };
        let mode = if own.is_operator(ROOT) { self.mode } else { Mode::Off };
        Self {
            mode,
            revision: own.revision,
            users: own.users.clone(),
            roles: own.roles.clone(),
            ..Self::default()
        }
    }

    /// The policy that the calls to a created keyspace are checked against.
    #[must_use]
    pub fn enforced_in(&self, keyspace: u64) -> Self {
        let mut own = self.accounts_of(Some(keyspace));
        for (name, operator) in self.users.iter().filter(|(_, user)| user.roles.contains(ROOT)) {
            own.users.insert(name.clone(), User { roles: [ROOT.into()].into(), ..operator.clone() });
        }
        Self { mode: self.mode, secret: keyspace_secret(&self.secret, keyspace), ..own }
    }

    /// Replaces the users and roles of a created keyspace by those of a snapshot.
    pub fn with_accounts(&self, keyspace: u64, mut accounts: Self) -> Result<Self, Refusal> {
        for user in accounts.users.values_mut() {
            user.generation = self.revision + 1;
            let cost = user.password.as_ref().and_then(|hash| hash.bcrypt_cost).unwrap_or(0);
            within(cost.into(), BCRYPT_COST_MAX, "as the bcrypt cost of a password")?;
        }
        self.with_tenant(keyspace, accounts)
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
        let (before, mut next) = (self.accounts_of(Some(keyspace)), self.clone());
        if (&before.users, &before.roles) == (&users, &roles) {
            return Ok(next);
        }
        let own = Self { revision: before.revision + 1, users, roles, ..Self::default() };
        let bytes = own.encode().len();
        next.tenants.insert(keyspace, own);
        next.revision += 1;
        if bytes > before.encode().len().max(GUARANTEED_BYTES) {
            within(bytes, TENANT_BYTES_MAX, "bytes of users and roles in one keyspace")?;
            let shared = next.tenants.values().map(|tenant| tenant.encode().len()).sum();
            within(shared, SHARED_BYTES_MAX, "bytes of users and roles in all keyspaces")?;
        }
        next.check().map(|()| next)
    }
}

impl Change {
    /// Like [`Self::apply`], for the users and roles of one keyspace. Only `etcd` changes the mode.
    #[doc(hidden)]
    pub fn apply_in(&self, keyspace: Option<u64>, current: &Policy) -> Result<Policy, Refusal> {
        // The certificate of a tenant's user would become an operator's.
        if let (None, Self::GrantRole { user, role }) = (keyspace, self)
            && role == ROOT
            && user != ROOT
        {
            let is_taken = current.tenants.values().any(|tenant| tenant.users.contains_key(user));
            require(current.is_operator(user) || !is_taken, Refusal::NameOfOperator)?;
        }
        let Some(keyspace) = keyspace else { return self.apply(current) };
        if let Self::AddUser { user, .. } | Self::SetPassword { user, .. } = self {
            require(user != ROOT && !current.is_operator(user), Refusal::NameOfOperator)?;
        }
        let mut own = current.tenants.get(&keyspace).cloned().unwrap_or_default();
        // No operator has this generation, so a token stays invalid if one takes its name later.
        self.clone().edit(&mut own, current.revision + 1)?;
        current.with_tenant(keyspace, own)
    }
}
