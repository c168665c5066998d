//! The TLS of a node. Clients and peers share a port, but have separate certificates and CAs. The protocols
//! that a connection offers (ALPN) select between them:
//!
//! ```text
//! offered             files    protocol
//! distribkv-peer      peer     link
//! h2, and any others  client   HTTP/2
//! http/1.1            client   HTTP/1.1, which has no gRPC
//! none                client   decided by the first decrypted bytes
//! ```
//!
//! All cores share one [`NodeTls`]. They read it only for handshakes.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};

use super::certificate::{Certificate, now};
use super::credentials::{KeyPair, client_config};
use super::error::TlsError;
use super::explain::Explainer;
use super::fault::{Fault, Holder};
use super::files::{Contents, Files, NodeFiles, Reloadable};
use super::handshake::{Handshake, Turn, server_name};
use super::node_names::NodeNames;
use super::open::OpenConnections;
use super::protocols::Protocols;
use super::revocation::Revoked;
use super::stream::Session;
use super::trust::{Presented, Purpose, Trust};
use super::verifier::{AllowedNames, Hosts, NodeHosts, Verifier};
use super::workers::Workers;

pub(super) const PEER_PROTOCOL: &[u8] = b"distribkv-peer";

/// HTTP/2 comes first: a proxy that offers both sends gRPC with the one that is chosen.
const CLIENT_PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1", b"http/1.0"];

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

/// Which peers a node accepts, if it has the files for links. The default is a certificate for a host in
/// [`NodeOptions::addresses`]. If a client could use it too, its common name must be like that of this node.
#[derive(Clone, Debug, Default)]
pub struct PeerPolicy {
    /// If not empty, the certificate of a peer must have one of these common names.
    pub allowed_common_names: Vec<String>,
    /// If not empty, the certificate of a peer must be valid for one of these host names or IP addresses.
    pub allowed_hosts: Vec<String>,
    /// Whether links with nodes that have no TLS use plain text, instead of failing.
    pub is_tls_optional: bool,
}

/// The further TLS settings of a node. The default restricts nothing.
#[derive(Clone, Debug, Default)]
#[doc(hidden)]
pub struct Restrictions {
    pub protocols: Protocols,
    pub client_crl: Option<PathBuf>,
    pub peer_crl: Option<PathBuf>,
    /// Like the lists of [`PeerPolicy`].
    pub client_common_names: Vec<String>,
    pub client_hosts: Vec<String>,
    /// The certificate and the key for outgoing links, if they are separate.
    pub peer_client: Files,
    /// Whether every certificate of a peer is accepted.
    pub are_peers_unverified: bool,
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
    peer_policy: Arc<PeerPolicy>,
    hosts: NodeHosts,
    are_peers_unverified: bool,
}

/// The TLS for clients, or that for peers. Each has its own threads, so that a burst of clients does not keep
/// a restarted node from its peers.
pub(super) struct Side {
    pub(super) configs: Reloadable<Configs>,
    pub(super) explainer: Arc<Explainer>,
    pub(super) workers: Workers,
    open: OpenConnections,
}

impl Side {
    pub(super) fn verifier(&self) -> Option<Arc<Verifier>> {
        self.configs.current().verifier.clone()
    }

    /// Ends the open connections whose certificates the current files refuse. Returns the reasons.
    pub(super) fn close_refused(&self, now: UnixTime) -> Vec<String> {
        let faults = self.verifier().map(|verifier| self.open.check(&verifier, now));
        faults.iter().flatten().map(|fault| self.explainer.fault(fault)).collect()
    }

    /// Keeps checking the certificate of a connection whose handshake has used these files.
    fn follow(&self, session: &mut Session, purpose: Purpose, used: &Configs) {
        if let Some(verifier) = used.verifier.as_ref().filter(|verifier| !verifier.accepts_all) {
            let chain = session.connection.peer_certificates().unwrap_or_default();
            session.verified = self.open.add(chain, purpose, verifier);
        }
    }

    /// Whether one of the current CAs has signed this certificate for a client.
    fn trusts_client(&self, presented: Presented<'_>) -> bool {
        self.verifier().is_some_and(|verifier| verifier.check_chain(presented, Purpose::Client).is_ok())
    }
}

pub(super) struct Configs {
    incoming: Arc<ServerConfig>,
    /// Only for peers.
    outgoing: Option<Arc<ClientConfig>>,
    /// `None`: clients need no certificate.
    verifier: Option<Arc<Verifier>>,
    warning: Option<String>,
    pub(super) expiries: Vec<Expiry>,
}

impl NodeTls {
    /// Reads and validates the files, and starts the threads for handshakes. Blocks.
    ///
    /// # Errors
    /// A file is missing, invalid or expired, or the other nodes would refuse the peer certificate.
    pub fn load(options: NodeOptions) -> Result<Self, TlsError> {
        Self::load_with(options, PeerPolicy::default())
    }

    /// Like [`Self::load`], with rules for peers.
    ///
    /// # Errors
    /// As [`Self::load`], or an allowed host name is invalid.
    pub fn load_with(options: NodeOptions, policy: PeerPolicy) -> Result<Self, TlsError> {
        Self::load_restricted(options, policy, Restrictions::default())
    }

    /// Like [`Self::load_with`], with all settings.
    #[doc(hidden)]
    pub fn load_restricted(
        options: NodeOptions,
        policy: PeerPolicy,
        rules: Restrictions,
    ) -> Result<Self, TlsError> {
        let (client_cert_auth, peer_policy) = (options.client_cert_auth, Arc::new(policy));
        let are_peers_unverified = rules.are_peers_unverified;
        let mut tls = Self { client_cert_auth, peer_policy, are_peers_unverified, ..Self::default() };
        if options.clients != Files::default() {
            let explainer = Arc::new(Explainer::new("client", options.clients.clone()));
            let more = NodeFiles { crl: rules.client_crl.clone(), ..NodeFiles::default() };
            let rules = rules.clone();
            let build = move |contents: &Contents| client_configs(contents, &rules);
            let configs = Reloadable::load(&explainer.files, &more, Box::new(build))?;
            let (workers, open) = (Workers::start("tls-clients"), OpenConnections::new(true));
            tls.clients = Some(Arc::new(Side { configs, explainer, workers, open }));
        }
        if options.peers != Files::default() {
            let explainer = Arc::new(Explainer::new("peer", options.peers.clone()));
            let names = options.addresses.iter().map(|it| server_name(it)).collect::<Result<_, _>>()?;
            tls.hosts = Arc::new(RwLock::new(Hosts { names, ..Hosts::default() }));
            let PeerPolicy { allowed_common_names, allowed_hosts, .. } = &*tls.peer_policy;
            let more = NodeFiles { crl: rules.peer_crl.clone(), client: rules.peer_client.clone() };
            let peers = PeerRules {
                own_host: server_name(&options.own_address)?,
                members: Arc::clone(&tls.hosts),
                allowed: allowed_names("peer", allowed_common_names, allowed_hosts)?,
                explainer: Arc::clone(&explainer),
                clients: tls.clients.clone(),
                in_use: Mutex::default(),
                rules,
            };
            let configs = Reloadable::load(&explainer.files, &more, Box::new(move |it| peers.configs(it)))?;
            let (workers, open) = (Workers::start("tls-peers"), OpenConnections::new(false));
            tls.peers = Some(Arc::new(Side { configs, explainer, workers, open }));
        }
        Ok(tls)
    }

    /// Replaces [`NodeOptions::addresses`] for later handshakes. A host that no certificate can name is left
    /// out.
    #[doc(hidden)]
    pub fn set_addresses(&self, addresses: impl Iterator<Item = String>) {
        let hosts = addresses.filter_map(|address| server_name(&address).ok()).collect();
        self.hosts.write().unwrap_or_else(PoisonError::into_inner).names = hosts;
    }

    /// Sets whether the addresses may lack new members. Allowed names, if there are any, then decide alone.
    #[doc(hidden)]
    pub fn set_addresses_outdated(&self, may_be_outdated: bool) {
        self.hosts.write().unwrap_or_else(PoisonError::into_inner).may_be_outdated = may_be_outdated;
    }

    /// Sets whether a node's certificate for any host completes a handshake: see [`Session::is_of_outsider`].
    #[doc(hidden)]
    pub fn set_accepts_any_host(&self, accepts_any: bool) {
        self.hosts.write().unwrap_or_else(PoisonError::into_inner).accepts_any = accepts_any;
    }

    /// Whether clients must use TLS.
    #[must_use]
    pub fn is_for_clients(&self) -> bool {
        self.clients.is_some()
    }

    /// Whether links must use TLS.
    #[must_use]
    pub fn is_for_peers(&self) -> bool {
        self.peers.is_some() && !self.peer_policy.is_tls_optional
    }

    /// Whether only holders of a trusted certificate can open links.
    #[doc(hidden)]
    #[must_use]
    pub fn authenticates_peers(&self) -> bool {
        self.is_for_peers() && !self.are_peers_unverified
    }

    /// Whether a link should be opened in plain text after [`Self::connect_to_peer`] has failed like this.
    #[doc(hidden)]
    pub fn allows_plain_text_after(&self, error: &io::Error) -> bool {
        self.peer_policy.is_tls_optional && TlsError::of_io(error).is_some_and(|error| error.is_plain_text)
    }

    /// The weaknesses of the files that are in use.
    pub(super) fn warnings(&self) -> Vec<String> {
        self.sides().filter_map(|side| side.configs.current().warning.clone()).collect()
    }

    /// Whether the certificate of another program on a node's host could equal that of the node: it would
    /// have the same CA and the host as its common name, and no list of names excludes it.
    #[must_use]
    pub fn has_ambiguous_name(&self) -> bool {
        let verifier = |side: &Option<Arc<Side>>| side.as_ref()?.verifier();
        let (Some(clients), Some(peers)) = (verifier(&self.clients), verifier(&self.peers)) else {
            return false;
        };
        clients.trust.is_trusted_by(&peers.trust)
            && peers.node_names.as_ref().is_some_and(|names| names.is_ambiguous)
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
        self.accept_reporting(io, drop).await
    }

    /// Like [`Self::accept`], and reports which side the handshake waits for.
    #[doc(hidden)]
    pub async fn accept_reporting(
        &self,
        io: &mut (impl AsyncRead + AsyncWrite + Unpin),
        on_turn: impl Fn(Turn),
    ) -> io::Result<(Session, Remote)> {
        let unknown = Arc::new(Explainer::new("client", Files::default()));
        let mut handshake = Handshake::new(io, Workers::Caller, &unknown, on_turn);
        let hello = handshake.read_client_hello().await?;
        let offers =
            |protocol: &[u8]| hello.client_hello().alpn().into_iter().flatten().any(|name| name == protocol);
        let (is_peer, offers_http1) = (offers(PEER_PROTOCOL), offers(b"http/1.1"));
        let (side, if_missing) = match is_peer {
            true => (&self.peers, "a peer uses TLS, but this node has no --peer-cert-file"),
            false => (&self.clients, "a client uses TLS, but this node has no --cert-file"),
        };
        let Some(side) = side else {
            io.write_all(NO_TLS_ANSWER).await?;
            return Err(TlsError::new(if_missing).into());
        };
        handshake.workers = side.workers.clone();
        handshake.explainer = Arc::clone(&side.explainer);
        let configs = side.configs.current();
        let mut session = handshake.accept(hello, Arc::clone(&configs.incoming)).await?;
        side.follow(&mut session, Purpose::Client, &configs);
        session.offers_http1 = offers_http1;
        if is_peer && let Some(verifier) = &configs.verifier {
            let chain = session.connection.peer_certificates().filter(|chain| !chain.is_empty());
            session.is_of_outsider = chain.is_none_or(|chain| verifier.is_outsider(presented_chain(chain)));
        }
        let remote = if is_peer { Remote::Peer } else { self.client_of(&session) };
        Ok((session, remote))
    }

    fn client_of(&self, session: &Session) -> Remote {
        let chain = if self.client_cert_auth { session.connection.peer_certificates() } else { None };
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
        let configs = side.configs.current();
        let config = configs.outgoing.clone().expect("peers have one");
        let mut session =
            Handshake::new(io, side.workers.clone(), &side.explainer, drop).connect(config, address).await?;
        side.follow(&mut session, Purpose::Server, &configs);
        Ok(Some(session))
    }
}

fn client_configs(contents: &Contents, rules: &Restrictions) -> Result<Configs, TlsError> {
    let (Some(own), Some(cert)) = (KeyPair::of(contents, Holder::Node)?, &contents.cert) else {
        return Err(TlsError::new("a server needs a certificate and a key"));
    };
    let mut expiries =
        vec![Expiry { setting: "cert_file", path: cert.path.clone(), not_after: own.not_after }];
    let mut verifier = None;
    if let Some(ca) = &contents.ca {
        let trust = Trust::parse(ca)?;
        expiries.push(Expiry {
            setting: "trusted_ca_file",
            path: ca.path.clone(),
            not_after: trust.not_after,
        });
        verifier = Some(Arc::new(Verifier {
            allowed: allowed_names("client", &rules.client_common_names, &rules.client_hosts)?,
            revoked: Revoked::parse(contents.crl.as_ref())?,
            ..Verifier::new(trust)
        }));
    }
    let incoming = match verifier.clone() {
        Some(verifier) => own.server_config(verifier, CLIENT_PROTOCOLS, &rules.protocols),
        None => own.server_config(WebPkiClientVerifier::no_client_auth(), CLIENT_PROTOCOLS, &rules.protocols),
    };
    let warning = own.unverifiable().map(|fault| {
        let (file, fault) = (cert.path.display(), fault.describe(Holder::Node));
        format!("kvctl and other Rust clients will refuse the certificate {file}: it {fault}")
    });
    Ok(Configs { incoming, outgoing: None, verifier, warning, expiries })
}

fn allowed_names(
    side: &'static str,
    common_names: &[String],
    hosts: &[String],
) -> Result<AllowedNames, TlsError> {
    let hosts = hosts.iter().map(|host| {
        let invalid = |_| format!("--{side}-cert-allowed-hostname: {host:?} is no host name or IP address");
        ServerName::try_from(host.trim_end_matches('.').to_owned()).map_err(invalid).map_err(TlsError::new)
    });
    let allowed_hosts = hosts.collect::<Result<_, _>>()?;
    Ok(AllowedNames { side, allowed_common_names: common_names.to_vec(), allowed_hosts })
}

/// The settings for links that are not in files.
struct PeerRules {
    own_host: ServerName<'static>,
    members: NodeHosts,
    allowed: AllowedNames,
    explainer: Arc<Explainer>,
    clients: Option<Arc<Side>>,
    /// The verifier of the files in use, if it accepts the name of this node.
    in_use: Mutex<Option<Arc<Verifier>>>,
    rules: Restrictions,
}

impl PeerRules {
    /// Refuses a new certificate whose name would cost this node its links at their next handshake. The other
    /// nodes most likely have the rules that have accepted its present one.
    fn replace(&self, verifier: &Arc<Verifier>, own: Presented<'_>) -> Result<(), Fault> {
        let mut in_use = self.in_use.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(previous) = &*in_use {
            previous.check_names(own)?;
        }
        *in_use = verifier.check_names(own).is_ok().then(|| Arc::clone(verifier));
        Ok(())
    }

    fn configs(&self, contents: &Contents) -> Result<Configs, TlsError> {
        let own = KeyPair::of(contents, Holder::Node)?;
        let (Some(own), Some(cert), Some(ca)) = (own, &contents.cert, &contents.ca) else {
            return Err(TlsError::new("links need a certificate, a key and a CA"));
        };
        let separate = contents.client_cert.as_ref().zip(contents.client_key.as_ref());
        let separate = separate.map(|(cert, key)| KeyPair::parse(cert, key, Holder::Node)).transpose()?;
        let client = separate.as_ref().unwrap_or(&own);
        let client_cert = contents.client_cert.as_ref().unwrap_or(cert);
        let subject_of = |pair: &KeyPair| {
            Certificate::parse(presented(pair).leaf)
                .ok()
                .filter(|it| !it.allows_server || it.alt_names.is_empty())
                .map(|it| it.subject)
        };
        let needs_names = !self.allowed.has_list() && !self.rules.are_peers_unverified;
        let own_names = [&own, client].map(|pair| presented(pair).leaf);
        let clients = self.clients.clone().filter(|_| needs_names);
        let node_names =
            clients.map(|clients| NodeNames::new(&own_names, Box::new(move |it| clients.trusts_client(it))));
        let verifier = Arc::new(Verifier {
            node_names,
            members: Some(Arc::clone(&self.members)),
            allowed: self.allowed.clone(),
            revoked: Revoked::parse(contents.crl.as_ref())?,
            client_subject: separate.as_ref().and_then(subject_of),
            accepts_all: self.rules.are_peers_unverified,
            ..Verifier::new(Trust::parse(ca)?)
        });
        // As the other nodes will check them. Their lists of names and revocations are unknown here.
        if !verifier.accepts_all {
            let reason = |fault| format!("the peer certificate {}", self.explainer.fault(&fault));
            verifier.check_server(presented(&own), &self.own_host).map_err(|it| cert.error(reason(it)))?;
            verifier
                .check_chain(presented(client), Purpose::Client)
                .map_err(|it| client_cert.error(reason(it)))?;
            self.replace(&verifier, presented(client)).map_err(|it| client_cert.error(reason(it.into())))?;
        }
        let expiry = |setting, path: &PathBuf, not_after| Expiry { setting, path: path.clone(), not_after };
        let mut expiries = vec![
            expiry("peer_cert_file", &cert.path, own.not_after),
            expiry("peer_trusted_ca_file", &ca.path, verifier.trust.not_after),
        ];
        expiries.extend(
            separate.as_ref().map(|it| expiry("peer_client_cert_file", &client_cert.path, it.not_after)),
        );
        let protocols = &self.rules.protocols;
        Ok(Configs {
            incoming: own.server_config(Arc::<Verifier>::clone(&verifier), &[PEER_PROTOCOL], protocols),
            outgoing: Some(client_config(Arc::clone(&verifier), Some(client), PEER_PROTOCOL, protocols)),
            verifier: Some(verifier),
            warning: None,
            expiries,
        })
    }
}

fn presented(own: &KeyPair) -> Presented<'_> {
    presented_chain(&own.certified.cert)
}

fn presented_chain<'a>(chain: &'a [CertificateDer<'static>]) -> Presented<'a> {
    let now = UnixTime::since_unix_epoch(Duration::from_secs(now()));
    Presented { leaf: &chain[0], intermediates: &chain[1..], now }
}
