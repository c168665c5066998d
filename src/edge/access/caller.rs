//! The credentials of a call. A token takes precedence over the connection's certificate.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;

use super::error::AccessError;
use crate::auth::{Claims, Denied, Policy, Rights, SessionKey, is_same_secret};
use crate::edge::client_info::ClientInfo;
use crate::env::os::time::unix_time_ms;

/// The client of a call, with its token. Cloning is cheap: it is a handle.
#[derive(Clone)]
pub(in crate::edge) struct Caller(Rc<Credentials>);

struct Credentials {
    client: ClientInfo,
    token: Option<Rc<str>>,
    /// The content of the token, once its signature is verified.
    claims: OnceCell<Claims>,
    /// The user's key, with the revision of the policy that it was derived from.
    session_key: Cell<Option<(u64, SessionKey)>>,
}

impl Caller {
    pub(in crate::edge) fn new(client: ClientInfo, token: Option<Rc<str>>) -> Self {
        Self(Rc::new(Credentials { client, token, claims: OnceCell::new(), session_key: Cell::new(None) }))
    }

    pub(in crate::edge) fn client(&self) -> &ClientInfo {
        &self.0.client
    }

    pub(super) fn has_token(&self) -> bool {
        self.0.token.is_some()
    }

    /// Whether the token has expired since it was verified. This refuses new calls, but ends no stream.
    pub(super) fn is_expired(&self) -> bool {
        self.0.claims.get().is_some_and(|claims| claims.expires_ms <= unix_time_ms())
    }

    /// Checks a requirement, if the policy is enabled.
    pub(in crate::edge) fn check(
        &self,
        policy: &Policy,
        requirement: impl FnOnce(Rights<'_>) -> Result<(), Denied>,
    ) -> Result<(), AccessError> {
        if !policy.is_enabled() {
            return Ok(());
        }
        let rights = match (&self.0.token, &self.0.client.common_name) {
            (Some(token), _) => self.rights_of_token(token, policy).ok_or(AccessError::InvalidToken)?,
            (None, Some(name)) => {
                Rights::of(policy, name).ok_or_else(|| AccessError::UnknownCommonName(name.to_string()))?
            }
            (None, None) => return Err(AccessError::NoCredentials),
        };
        requirement(rights).map_err(|denied| AccessError::Denied(rights.name().to_owned(), denied))
    }

    /// The key for this caller's session ids. `rights` comes from [`Self::check`].
    pub(super) fn session_key(&self, rights: Rights<'_>) -> SessionKey {
        let policy = rights.policy();
        let key = match self.0.session_key.get() {
            Some((revision, key)) if revision == policy.revision => key,
            _ => SessionKey::of(&policy.secret, rights.name()),
        };
        self.0.session_key.set(Some((policy.revision, key)));
        key
    }

    fn rights_of_token<'a>(&'a self, token: &str, policy: &'a Policy) -> Option<Rights<'a>> {
        let claims = match self.0.claims.get() {
            Some(claims) => claims,
            None => {
                let claims = Claims::verify(token, &policy.secret);
                let claims = claims.filter(|claims| claims.expires_ms > unix_time_ms())?;
                self.0.claims.get_or_init(|| claims)
            }
        };
        Rights::of(policy, &claims.user).filter(|rights| rights.user().generation == claims.generation)
    }
}

/// The latest caller of a connection, so that a repeated token is verified only once.
pub(in crate::edge) struct Callers(Caller);

impl Callers {
    pub(in crate::edge) fn new(client: ClientInfo) -> Self {
        Self(Caller::new(client, None))
    }

    /// The caller of a new stream.
    pub(in crate::edge) fn of(&mut self, token: Option<&Rc<str>>) -> Caller {
        let Self(latest) = self;
        let is_same = match (&latest.0.token, token) {
            (None, None) => true,
            // Behind a proxy, several users share a connection.
            (Some(old), Some(new)) => Rc::ptr_eq(old, new) || is_same_secret(old.as_bytes(), new.as_bytes()),
            (Some(_), None) | (None, Some(_)) => false,
        };
        if !is_same {
            *latest = Caller::new(latest.client().clone(), token.cloned());
        }
        latest.clone()
    }
}
