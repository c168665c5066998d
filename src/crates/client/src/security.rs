//! How a client protects its connections, proves its identity and selects its keyspace.

use std::io;

use distribkv_base::input::address::are_same;
use distribkv_base::keyspace::DEFAULT_NAME;
use tokio::net::TcpStream;

use crate::identify::{Ask, identify};
use crate::login::Credentials;
use crate::preamble;
use crate::tls::{ClientTls, Files, Opening, Stream, TlsError};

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
    keyspace: Option<String>,
    /// Addresses of nodes, each with the address that its connections go to.
    connect_to: Vec<(String, String)>,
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

    /// Selects an etcd keyspace for all connections. They reach only its keys, leases and users, and refuse
    /// the native API. If no node has the keyspace, calls fail with the reason.
    ///
    /// The name `etcd` works with any server. An endpoint whose port or TLS server name belongs to another
    /// keyspace gets no calls. Without a name, the endpoints decide.
    #[must_use]
    pub fn with_keyspace(mut self, name: impl Into<String>) -> Self {
        self.keyspace = Some(name.into());
        self
    }

    /// Opens the connections for the node at `address` to `target`, such as a forwarded port. Both are
    /// `host:port`. The host of `address` is not resolved, but the certificate must still be valid for it.
    #[must_use]
    pub fn with_connect_to(mut self, address: impl Into<String>, target: impl Into<String>) -> Self {
        self.connect_to.push((address.into(), target.into()));
        self
    }

    /// The last target that [`Self::with_connect_to`] has set for an address.
    pub(super) fn target_of(&self, address: &str) -> Option<&str> {
        self.connect_to.iter().rfind(|(named, _)| are_same(named, address)).map(|(_, target)| target.as_str())
    }

    /// The created keyspace that connections select by name.
    #[must_use]
    pub fn keyspace(&self) -> Option<&str> {
        self.keyspace.as_deref().filter(|name| *name != DEFAULT_NAME)
    }

    pub(super) fn names_keyspace(&self) -> bool {
        self.keyspace.is_some()
    }

    /// Whether `etcd` is selected by name. That sends no preamble, so the client checks the server's id.
    #[doc(hidden)]
    #[must_use]
    pub fn names_default_keyspace(&self) -> bool {
        self.keyspace.as_deref() == Some(DEFAULT_NAME)
    }

    /// Completes [`Self::negotiate`] on a connection that no Clerk owns, with the same errors.
    #[doc(hidden)]
    pub async fn confirm_keyspace(&self, server: &mut impl Ask) -> io::Result<()> {
        if !self.names_default_keyspace() {
            return Ok(());
        }
        preamble::refuse_created(identify(server).await.map_err(io::Error::other)?)
    }

    /// Whether connections use TLS.
    #[must_use]
    pub fn has_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Prepares a connection to `address` for HTTP/2. The caller limits the time. An error of the kind
    /// `NotFound` means that the server does not serve the keyspace.
    #[doc(hidden)]
    pub async fn negotiate(&self, tcp: TcpStream, address: &str) -> io::Result<Stream<TcpStream>> {
        let mut stream = match self.tls.clone().transpose()? {
            None => Stream::plain(tcp),
            Some(tls) if self.keyspace().is_some() => tls.connect_as(Opening::Preamble, tcp, address).await?,
            Some(tls) => tls.connect(tcp, address).await?,
        };
        if let Some(name) = self.keyspace() {
            preamble::select(&mut stream, name).await?;
        }
        Ok(stream)
    }

    /// Turns TLS on with the CAs of the system, unless it is on.
    pub(super) fn require_tls(&mut self) {
        self.tls.get_or_insert_with(|| ClientTls::load(Files::default()));
    }
}
