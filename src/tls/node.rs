//! The TLS of a node. Clients and peers share a port, but have separate certificates and CAs. The protocols
//! that a connection offers (ALPN) select between them:
//!
//! ```text
//! offered             files    protocol
//! distribkv-peer      peer     link
//! h2                  client   gRPC
//! http/1.1 and h2     client   HTTP/1.1: curl, browsers, Prometheus
//! none                client   decided by the first decrypted bytes
//! ```
//!
//! All cores share one [`NodeTls`]. They read it only for handshakes.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::UnixTime;
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};

use super::certificate::{Certificate, now};
use super::credentials::{KeyPair, Trust};
use super::error::TlsError;
use super::explain::Explainer;
use super::files::{Contents, Files, Reloadable};
use super::handshake::{Handshake, server_name};
use super::peer_verifier::PeerVerifier;
use super::stream::Session;
use super::workers::Workers;

pub(super) const PEER_PROTOCOL: &[u8] = b"distribkv-peer";

/// HTTP/1 comes first: the pages are not served over HTTP/2, and gRPC clients do not offer HTTP/1.
const CLIENT_PROTOCOLS: &[&[u8]] = &[b"http/1.1", b"http/1.0", b"h2"];

/// The answer to a handshake if TLS is off. TLS libraries recognize plain text, and report it.
const NO_TLS_ANSWER: &[u8] = b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";

/// The TLS settings of a node.
#[derive(Clone, Debug, Default)]
pub struct NodeOptions {
    /// The files for clients; none: plain text. With a CA, every client needs a certificate.
    pub clients: Files,
    /// Whether the common name of a client's certificate identifies its user.
    pub client_cert_auth: bool,
    /// The files for links: all or none.
    pub peers: Files,
    /// The addresses of all nodes.
    pub addresses: Vec<String>,
    /// The address of this node.
    pub own_address: String,
}

/// When a file that is in use expires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// `cert_file`, `trusted_ca_file`, `peer_cert_file` or `peer_trusted_ca_file`.
    pub setting: &'static str,
    /// The file.
    pub path: PathBuf,
    /// Seconds since 1970. With several certificates in the file: the next expiry when it was loaded.
    pub not_after: u64,
}

/// The verified other side of an accepted connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Remote {
    /// Another node.
    Peer,
    /// A client.
    Client {
        /// The common name of its certificate, with [`NodeOptions::client_cert_auth`].
        common_name: Option<String>,
        /// Whether HTTP/2 was negotiated.
        is_http2: bool,
    },
}

/// The certificates of a node. The default is plain text for clients and peers.
#[derive(Clone, Default)]
pub struct NodeTls {
    pub(super) clients: Option<Arc<Side>>,
    pub(super) peers: Option<Arc<Side>>,
    client_cert_auth: bool,
}

/// The TLS for clients, or that for peers.
pub(super) struct Side {
    pub(super) configs: Reloadable<Configs>,
    pub(super) explainer: Arc<Explainer>,
    workers: Workers,
}

pub(super) struct Configs {
    incoming: Arc<ServerConfig>,
    /// Only for peers.
    outgoing: Option<Arc<ClientConfig>>,
    pub(super) expiries: Vec<Expiry>,
}

impl NodeTls {
    /// Reads and validates the files. Blocks.
    ///
    /// # Errors
    /// A file is missing, invalid or expired, or the other nodes would refuse the peer certificate.
    pub fn load(options: NodeOptions) -> Result<Self, TlsError> {
        let mut tls = Self { client_cert_auth: options.client_cert_auth, ..Self::default() };
        if options.clients != Files::default() {
            let explainer = Arc::new(Explainer { remote: "client", files: options.clients.clone() });
            let configs = Reloadable::load(&explainer.files, Box::new(client_configs))?;
            tls.clients = Some(Arc::new(Side { configs, explainer, workers: Workers::Clients }));
        }
        if options.peers != Files::default() {
            let explainer = Arc::new(Explainer { remote: "peer", files: options.peers.clone() });
            let for_build = Arc::clone(&explainer);
            let build = move |contents: &Contents| peer_configs(contents, &options, &for_build);
            let configs = Reloadable::load(&explainer.files, Box::new(build))?;
            tls.peers = Some(Arc::new(Side { configs, explainer, workers: Workers::Peers }));
        }
        Ok(tls)
    }

    /// Whether clients must use TLS.
    #[must_use]
    pub fn is_for_clients(&self) -> bool {
        self.clients.is_some()
    }

    /// Whether links must use TLS.
    #[must_use]
    pub fn is_for_peers(&self) -> bool {
        self.peers.is_some()
    }

    /// The expiry of each certificate file.
    #[must_use]
    pub fn expiries(&self) -> Vec<Expiry> {
        self.sides().flat_map(|side| side.configs.current().expiries.clone()).collect()
    }

    pub(super) fn sides(&self) -> impl Iterator<Item = &Arc<Side>> {
        self.clients.iter().chain(&self.peers)
    }

    /// Performs the handshake of an incoming connection.
    ///
    /// # Errors
    /// The connection failed, or one side refused the other. The other side has been sent the reason.
    pub async fn accept(
        &self,
        io: &mut (impl AsyncRead + AsyncWrite + Unpin),
    ) -> io::Result<(Session, Remote)> {
        let unknown = Arc::new(Explainer { remote: "client", files: Files::default() });
        let mut handshake = Handshake::new(io, Workers::Clients, &unknown);
        let hello = handshake.read_client_hello().await?;
        let is_peer = hello.client_hello().alpn().into_iter().flatten().any(|name| name == PEER_PROTOCOL);
        let (side, if_missing) = match is_peer {
            true => (&self.peers, "a peer uses TLS, but this node has no --peer-cert-file"),
            false => (&self.clients, "a client uses TLS, but this node has no --cert-file"),
        };
        let Some(side) = side else {
            io.write_all(NO_TLS_ANSWER).await?;
            return Err(TlsError::new(if_missing).into());
        };
        handshake.workers = side.workers;
        handshake.explainer = Arc::clone(&side.explainer);
        let session = handshake.accept(hello, Arc::clone(&side.configs.current().incoming)).await?;
        let remote = if is_peer { Remote::Peer } else { self.client_of(&session) };
        Ok((session, remote))
    }

    fn client_of(&self, session: &Session) -> Remote {
        let chain = session.connection.peer_certificates().filter(|_| self.client_cert_auth);
        let common_name = chain.and_then(|chain| Certificate::parse(chain.first()?).ok()?.common_name);
        Remote::Client { common_name, is_http2: session.connection.alpn_protocol() == Some(b"h2") }
    }

    /// Performs the handshake of a link to the node at `address`. `None`: links use plain text.
    ///
    /// # Errors
    /// The connection failed, or the peer is refused. If the peer refuses this node, the first read fails.
    pub async fn connect_to_peer(
        &self,
        io: &mut (impl AsyncRead + AsyncWrite + Unpin),
        address: &str,
    ) -> io::Result<Option<Session>> {
        let Some(side) = &self.peers else { return Ok(None) };
        let config = side.configs.current().outgoing.clone().expect("`peer_configs` sets it");
        Handshake::new(io, side.workers, &side.explainer).connect(config, address).await.map(Some)
    }
}

fn client_configs(contents: &Contents) -> Result<Configs, TlsError> {
    let (Some(own), Some(cert)) = (KeyPair::of(contents)?, &contents.cert) else {
        return Err(TlsError::new("a server needs a certificate and a key"));
    };
    let mut expiries =
        vec![Expiry { setting: "cert_file", path: cert.path.clone(), not_after: own.not_after }];
    let mut verifier = WebPkiClientVerifier::no_client_auth();
    if let Some(ca) = &contents.ca {
        let trust = Trust::parse(ca)?;
        expiries.push(Expiry {
            setting: "trusted_ca_file",
            path: ca.path.clone(),
            not_after: trust.not_after,
        });
        verifier = trust.client_verifier();
    }
    Ok(Configs { incoming: own.server_config(verifier, CLIENT_PROTOCOLS), outgoing: None, expiries })
}

fn peer_configs(
    contents: &Contents,
    options: &NodeOptions,
    explainer: &Explainer,
) -> Result<Configs, TlsError> {
    let (Some(own), Some(cert), Some(ca)) = (KeyPair::of(contents)?, &contents.cert, &contents.ca) else {
        return Err(TlsError::new("links need a certificate, a key and a CA"));
    };
    let trust = Trust::parse(ca)?;
    let hosts = options.addresses.iter().map(|address| server_name(address)).collect::<Result<_, _>>()?;
    let verifier = PeerVerifier::new(&trust, hosts);
    let now = UnixTime::since_unix_epoch(Duration::from_secs(now()));
    let checked = verifier.check_own(&own.certified.cert, &server_name(&options.own_address)?, now);
    checked.map_err(|error| match error {
        rustls::Error::InvalidCertificate(fault) => {
            cert.error(format!("the peer certificate {}", explainer.fault(&fault)))
        }
        other => cert.error(other),
    })?;
    Ok(Configs {
        incoming: own.server_config(Arc::new(verifier), &[PEER_PROTOCOL]),
        outgoing: Some(trust.client_config(Some(&own), PEER_PROTOCOL)),
        expiries: vec![
            Expiry { setting: "peer_cert_file", path: cert.path.clone(), not_after: own.not_after },
            Expiry { setting: "peer_trusted_ca_file", path: ca.path.clone(), not_after: trust.not_after },
        ],
    })
}
