//! The TLS of a gRPC client, on tokio.

use std::future::poll_fn;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fmt, io};

use rustls::{ClientConfig, ProtocolVersion};
use tokio::io::{AsyncRead, AsyncWrite};

use super::credentials::{KeyPair, client_config};
use super::error::TlsError;
use super::explain::Explainer;
use super::fault::Holder;
use super::files::{Contents, Files, NodeFiles, Reloadable};
use super::handshake::Handshake;
use super::protocols::Protocols;
use super::stream::Stream;
use super::trust::Trust;
use super::verifier::Verifier;
use super::workers::Workers;

/// The CA bundles of Debian, Red Hat, SUSE and Alpine.
const SYSTEM_CAS: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// How long a client waits for the server to accept its certificate. A node answers at once, but a proxy may
/// stay silent until the first request.
const VERDICT_WAIT_MAX: Duration = Duration::from_millis(500);

/// The certificates of a client. Cheap to clone. The files are read again for each new connection, so a
/// long-running program uses renewed certificates.
#[derive(Clone)]
pub struct ClientTls {
    loaded: Arc<Reloadable<Loaded>>,
    /// The common name of the first certificate, and whether any connection has used another one.
    first_name: Option<Arc<str>>,
    was_renamed: Arc<AtomicBool>,
}

/// The first encrypted data of a client.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Opening {
    Http2,
    /// The name of a keyspace. The answer to it also shows whether the certificate was accepted.
    Preamble,
}

struct Loaded {
    config: Arc<ClientConfig>,
    explainer: Arc<Explainer>,
    common_name: Option<Arc<str>>,
}

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ClientTls").field(&self.loaded.current().explainer.files).finish()
    }
}

impl ClientTls {
    /// Reads and validates the files. Without a CA file, the client trusts the CAs of `SSL_CERT_FILE`, or
    /// else those of the system.
    ///
    /// # Errors
    /// A file is missing, invalid or expired.
    pub fn load(mut files: Files) -> Result<Self, TlsError> {
        files.ca = files.ca.or_else(system_cas);
        let for_build = files.clone();
        let build = move |contents: &Contents| build(contents, &for_build);
        let loaded = Arc::new(Reloadable::load(&files, &NodeFiles::default(), Box::new(build))?);
        let first_name = loaded.current().common_name.clone();
        Ok(Self { loaded, first_name, was_renamed: Arc::default() })
    }

    pub(crate) fn has_certificate(&self) -> bool {
        self.loaded.current().explainer.files.cert.is_some()
    }

    pub(crate) fn was_renamed(&self) -> bool {
        self.was_renamed.load(Ordering::SeqCst)
    }

    /// Performs the handshake on a connection to `address` (`host:port`). The caller limits the time.
    ///
    /// # Errors
    /// The connection failed, or one side refused the other: see [`TlsError::of_io`].
    pub async fn connect<IO: AsyncRead + AsyncWrite + Unpin>(
        &self,
        io: IO,
        address: &str,
    ) -> io::Result<Stream<IO>> {
        self.connect_as(Opening::Http2, io, address).await
    }

    pub(crate) async fn connect_as<IO: AsyncRead + AsyncWrite + Unpin>(
        &self,
        opening: Opening,
        mut io: IO,
        address: &str,
    ) -> io::Result<Stream<IO>> {
        let loaded = Arc::clone(&self.loaded);
        // While the files are being replaced, the previous ones are used.
        let _ = tokio::task::spawn_blocking(move || loaded.reload()).await;
        let loaded = self.loaded.current();
        self.was_renamed.fetch_or(loaded.common_name != self.first_name, Ordering::SeqCst);
        let handshake = Handshake::new(&mut io, Workers::Caller, &loaded.explainer, drop);
        let mut config = Arc::clone(&loaded.config);
        if opening == Opening::Preamble {
            Arc::make_mut(&mut config).alpn_protocols.clear();
        }
        let mut session = handshake.connect(config, address).await?;
        // In TLS 1.3, the client finishes before the server has checked its certificate. Without this wait,
        // a refusal would look like a lost request, whose outcome is unknown.
        if opening == Opening::Http2
            && session.connection.protocol_version() == Some(ProtocolVersion::TLSv1_3)
        {
            let verdict = poll_fn(|context| session.poll_first_record(&mut io, context));
            tokio::time::timeout(VERDICT_WAIT_MAX, verdict).await.unwrap_or(Ok(()))?;
        }
        let mut stream = Stream::plain(io);
        stream.encrypt(session);
        Ok(stream)
    }
}

fn system_cas() -> Option<PathBuf> {
    let named = std::env::var_os("SSL_CERT_FILE").filter(|path| !path.is_empty()).map(PathBuf::from);
    named.or_else(|| SYSTEM_CAS.into_iter().map(PathBuf::from).find(|path| path.is_file()))
}

fn build(contents: &Contents, files: &Files) -> Result<Loaded, TlsError> {
    let missing = || TlsError::new("this system has no CA certificates; name the CA's file (--cacert)");
    let trust = Trust::parse(contents.ca.as_ref().ok_or_else(missing)?)?;
    let own = KeyPair::of(contents, Holder::Client)?;
    let own_fault = own.as_ref().and_then(KeyPair::unverifiable);
    Ok(Loaded {
        config: client_config(Verifier::new(trust).into(), own.as_ref(), b"h2", &Protocols::default()),
        explainer: Arc::new(Explainer { own_fault, ..Explainer::new("server", files.clone()) }),
        common_name: own.and_then(|own| own.common_name).map(Arc::from),
    })
}
