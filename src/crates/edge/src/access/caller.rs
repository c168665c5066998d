//! The credentials of a call. A token takes precedence over the connection's certificate.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;

use distribkv_env::os::time::unix_time_ms;
use distribkv_state::auth::{Certificate, Claims, Denied, Policy, Rights, SessionKey, User, is_same_secret};

use super::error::AccessError;
use super::tokens::Tokens;
use super::{ClientInfo, Origin};

/// The client of a call, with its token. Cloning is cheap: it is a handle.
#[derive(Clone)]
pub(crate) struct Caller(Rc<Credentials>);

struct Credentials {
    client: ClientInfo,
    token: Option<Rc<str>>,
    /// The content of the token, once its signature is verified.
    claims: OnceCell<Claims>,
    /// The expiry of the token at its latest use, or 0 until it was accepted. It ends no stream.
    expires_ms: Cell<u64>,
    /// The user's key, with the revision of the policy that it was derived from.
    session_key: Cell<Option<(u64, SessionKey)>>,
}

impl Caller {
    pub(crate) fn new(client: ClientInfo, token: Option<Rc<str>>) -> Self {
        let (claims, expires_ms, session_key) = Default::default();
        Self(Rc::new(Credentials { client, token, claims, expires_ms, session_key }))
    }

    pub(crate) fn client(&self) -> &ClientInfo {
        &self.0.client
    }

    #[inline]
    pub(crate) fn is_stranger(&self) -> bool {
        self.0.client.origin == Origin::Stranger
    }

    /// The check while access control is off.
    #[inline]
    pub(super) fn check_origin(&self) -> Result<(), AccessError> {
        if self.is_stranger() { Err(AccessError::Stranger) } else { Ok(()) }
    }

    /// The kind of credential, and the user that it names. A token names one once its signature is verified.
    pub(crate) fn credential(&self) -> (&'static str, Option<&str>) {
        match (&self.0.token, self.0.client.common_name.as_deref()) {
            (Some(_), _) => ("token", self.0.claims.get().map(|claims| &*claims.user)),
            (None, Some(name)) => ("certificate", Some(name)),
            (None, None) => ("none", None),
        }
    }

    /// Checks the token of a new call, if there is one and the policy is enabled, and counts this use.
    pub(crate) fn accept_token(&self, policy: &Policy, tokens: &Tokens) -> Result<(), AccessError> {
        if !policy.is_enabled() {
            return Ok(());
        }
        let Some(token) = self.0.token.as_ref() else { return Ok(()) };
        let rights = self.claims(token, policy).and_then(|claims| rights_of(claims, policy));
        if rights.is_some() && self.renew(tokens) { Ok(()) } else { Err(AccessError::InvalidToken) }
    }

    /// Counts a use of the token, if there is a verified one. Returns false if it has expired.
    pub(crate) fn renew(&self, tokens: &Tokens) -> bool {
        let Some(claims) = self.0.claims.get() else { return true };
        let Some(expires_ms) = tokens.renew(claims, self.0.expires_ms.get()) else { return false };
        self.0.expires_ms.set(expires_ms);
        true
    }

    /// Whether the token has a valid signature, and has expired as far as this caller knows.
    pub(crate) fn is_expired(&self) -> bool {
        let expiry_of = |claims: &Claims| claims.expires_ms.max(self.0.expires_ms.get());
        self.0.claims.get().is_some_and(|claims| expiry_of(claims) <= unix_time_ms())
    }

    /// Checks a requirement if the policy is enabled, and else the origin.
    pub(crate) fn check(
        &self,
        policy: &Policy,
        requirement: impl FnOnce(Rights<'_>) -> Result<(), Denied>,
    ) -> Result<(), AccessError> {
        if !policy.is_enabled() {
            return self.check_origin();
        }
        let rights = match (&self.0.token, &self.0.client.common_name) {
            (Some(token), _) => self.rights_of_token(token, policy).ok_or(AccessError::InvalidToken)?,
            (None, Some(name)) => Rights::of(policy, name)
                .filter(|rights| rights.user().certificate() != Certificate::Denied)
                .ok_or_else(|| AccessError::UnknownCommonName(name.to_string()))?,
            (None, None) => return Err(AccessError::NoCredentials),
        };
        requirement(rights).map_err(|denied| AccessError::Denied(rights.name().to_owned(), denied))
    }

    /// The key for this caller's session ids. `rights` comes from [`Self::check`].
    pub(crate) fn session_key(&self, rights: Rights<'_>) -> SessionKey {
        let policy = rights.policy();
        let key = match self.0.session_key.get() {
            Some((revision, key)) if revision == policy.revision => key,
            _ => SessionKey::of(&policy.secret, rights.name()),
        };
        self.0.session_key.set(Some((policy.revision, key)));
        key
    }

    fn rights_of_token<'a>(&'a self, token: &str, policy: &'a Policy) -> Option<Rights<'a>> {
        let claims = self.claims(token, policy)?;
        // A call that began while access control was off has not passed `accept_token`.
        if self.0.expires_ms.get() == 0 {
            self.0.expires_ms.set(Some(claims.expires_ms).filter(|expiry| *expiry > unix_time_ms())?);
        }
        rights_of(claims, policy)
    }

    fn claims(&self, token: &str, policy: &Policy) -> Option<&Claims> {
        self.0.claims.get().or_else(|| {
            let claims = Claims::verify(token, &policy.secret)?;
            Some(self.0.claims.get_or_init(|| claims))
        })
    }
}

fn rights_of<'a>(claims: &'a Claims, policy: &'a Policy) -> Option<Rights<'a>> {
    let generation = User::plain_generation(claims.generation);
    Rights::of(policy, &claims.user)
        .filter(|rights| User::plain_generation(rights.user().generation) == generation)
}

/// The latest caller of a connection, so that a repeated token is verified only once.
pub(crate) struct Callers(Caller);

impl Callers {
    pub(crate) fn new(client: ClientInfo) -> Self {
        Self(Caller::new(client, None))
    }

    /// The caller of a new stream.
    pub(crate) fn of(&mut self, token: Option<&Rc<str>>) -> Caller {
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
