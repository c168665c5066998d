//! How a client protects its connections and proves its identity.

use crate::login::Credentials;
use crate::tls::{ClientTls, Files, TlsError};

/// The security settings of a client. The default is plain text without credentials.
///
/// ```no_run
/// use distribkv_client::{Clerk, Options, Security};
/// use distribkv_client::tls::{ClientTls, Files};
///
/// # fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let tls = ClientTls::load(Files {
///     ca: Some("ca.crt".into()),
///     cert: Some("client.crt".into()),
///     key: Some("client.key".into()),
/// })?;
/// let clerk = Clerk::connect_secure(["kv1:10001"], Options::default(), Security::default().with_tls(tls))?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Security {
    /// An error: the CAs of the system cannot be read, which every connection reports.
    pub(super) tls: Option<Result<ClientTls, TlsError>>,
    pub(super) credentials: Option<Credentials>,
}

impl Security {
    /// Uses TLS for all connections; with `None`, plain text.
    #[must_use]
    pub fn with_tls(mut self, tls: impl Into<Option<ClientTls>>) -> Self {
        self.tls = tls.into().map(Ok);
        self
    }

    /// Logs in as this user if access control is on, and again whenever the token is refused.
    #[must_use]
    pub fn with_credentials(mut self, credentials: impl Into<Option<Credentials>>) -> Self {
        self.credentials = credentials.into();
        self
    }

    /// Turns TLS on with the CAs of the system, unless it is on.
    pub(super) fn require_tls(&mut self) {
        self.tls.get_or_insert_with(|| ClientTls::load(Files::default()));
    }
}
