//! Decides which certificates the other side of a connection may present.
//!
//! A link bypasses access control, and many clusters have one CA for nodes and clients. The CA's signature is
//! therefore not enough for a peer: its certificate must also be a valid server certificate for the host of a
//! node, and have one of the allowed names, or without a list pass `node_names`. Both ends of a link check
//! the names.
//!
//! If this node opens its links with a certificate that is only for clients, so may its peers. One without a
//! member's host needs an allowed name, or the subject of this node's own.
//!
//! A node that reaches no leader may have missed new members. If it has a list of allowed names, that alone
//! decides meanwhile.
//!
//! A lone founder may have lost a cluster whose hosts it does not know. It accepts a node's certificate for
//! any host, and marks the session as that of an *outsider*, which gets no link.

use std::sync::{Arc, PoisonError, RwLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use webpki::EndEntityCert;

use super::certificate::Certificate;
use super::fault::{Fault, Fix, SUPPORTED_KEYS};
use super::node_names::NodeNames;
use super::revocation::Revoked;
use super::trust::{Presented, Purpose, Trust};

/// The hosts of the members. They change with the members.
#[derive(Debug, Default)]
pub(super) struct Hosts {
    pub(super) names: Vec<ServerName<'static>>,
    pub(super) may_be_outdated: bool,
    pub(super) accepts_any: bool,
}

pub(super) type NodeHosts = Arc<RwLock<Hosts>>;

/// The names that a certificate may have. An empty list allows all.
#[derive(Clone, Debug, Default)]
pub(super) struct AllowedNames {
    /// `peer` or `client`, as in the flags.
    pub(super) side: &'static str,
    pub(super) allowed_common_names: Vec<String>,
    pub(super) allowed_hosts: Vec<ServerName<'static>>,
}

impl AllowedNames {
    pub(super) fn has_list(&self) -> bool {
        !self.allowed_common_names.is_empty() || !self.allowed_hosts.is_empty()
    }

    fn check(&self, leaf: &CertificateDer<'_>) -> Result<(), Fault> {
        let side = self.side;
        let name = Certificate::parse(leaf).ok().and_then(|leaf| leaf.common_name).unwrap_or_default();
        if !self.allowed_common_names.is_empty() && !self.allowed_common_names.contains(&name) {
            let cause = format!("has the common name {name:?}, which is not in --{side}-cert-allowed-cn");
            return Err(Fault::new(cause, Fix::Unknown));
        }
        if !self.allowed_hosts.is_empty() && !self.allowed_hosts.iter().any(|host| has_host(leaf, host)) {
            let names = alt_names(leaf).join(", ");
            let cause =
                format!("has no name in --{side}-cert-allowed-hostname: its subjectAltName has [{names}]");
            return Err(Fault::new(cause, Fix::Unknown));
        }
        Ok(())
    }
}

/// Verifies clients and servers, or peers in both roles.
#[derive(Debug)]
pub(super) struct Verifier {
    pub(super) trust: Trust,
    /// Only for peers.
    pub(super) members: Option<NodeHosts>,
    pub(super) allowed: AllowedNames,
    /// Only for peers, if there is no list of allowed names.
    pub(super) node_names: Option<NodeNames>,
    pub(super) revoked: Revoked,
    /// The subject of this node's separate certificate for outgoing links, if no server could use that.
    pub(super) client_subject: Option<Vec<u8>>,
    /// Whether links are only encrypted, because each node has signed its own certificate.
    pub(super) accepts_all: bool,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    /// Accepts the certificates of these CAs.
    pub(super) fn new(trust: Trust) -> Self {
        let algorithms = rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms;
        let (members, allowed, node_names, revoked, client_subject) = Default::default();
        Self { trust, members, allowed, node_names, revoked, client_subject, accepts_all: false, algorithms }
    }

    pub(super) fn check_chain(
        &self,
        presented: Presented<'_>,
        purpose: Purpose,
    ) -> Result<(), CertificateError> {
        self.trust.verify(presented, purpose, self.algorithms.all)
    }

    /// The checks whose outcome a reload of the files can change.
    pub(super) fn check_trust(
        &self,
        presented: Presented<'_>,
        purpose: Purpose,
    ) -> Result<(), CertificateError> {
        self.check_chain(presented, purpose)?;
        Ok(self.revoked.check(presented)?)
    }

    pub(super) fn check_server(
        &self,
        presented: Presented<'_>,
        host: &ServerName<'_>,
    ) -> Result<(), CertificateError> {
        self.check_chain(presented, Purpose::Server)?;
        if has_host(presented.leaf, host) {
            return Ok(());
        }
        let (expected, presented) = (host.to_owned(), alt_names(presented.leaf));
        Err(CertificateError::NotValidForNameContext { expected, presented })
    }

    fn check_client(&self, presented: Presented<'_>) -> Result<(), CertificateError> {
        self.check_chain(presented, Purpose::Client)?;
        if self.is_outsider(presented) && !self.hears_outsider(presented) {
            return Err(CertificateError::ApplicationVerificationFailure);
        }
        self.check_lists(presented)
    }

    /// Whether a peer's certificate is not that of a member.
    pub(super) fn is_outsider(&self, presented: Presented<'_>) -> bool {
        !self.accepts_all && self.members.as_ref().is_some_and(|members| !self.is_node(presented, members))
    }

    fn hears_outsider(&self, presented: Presented<'_>) -> bool {
        let accepts_any =
            |hosts: &NodeHosts| hosts.read().unwrap_or_else(PoisonError::into_inner).accepts_any;
        self.members.as_ref().is_some_and(accepts_any) && self.check_chain(presented, Purpose::Server).is_ok()
    }

    fn is_node(&self, presented: Presented<'_>, members: &NodeHosts) -> bool {
        let hosts = members.read().unwrap_or_else(PoisonError::into_inner);
        let (leaf, has_list) = (presented.leaf, self.allowed.has_list());
        let is_member =
            (has_list && hosts.may_be_outdated) || hosts.names.iter().any(|it| has_host(leaf, it));
        drop(hosts);
        match &self.client_subject {
            Some(own) => {
                is_member
                    || has_list
                    || Certificate::parse(leaf).is_ok_and(|it| it.common_name.is_some() && it.subject == *own)
            }
            None => is_member && self.check_chain(presented, Purpose::Server).is_ok(),
        }
    }

    fn check_lists(&self, presented: Presented<'_>) -> Result<(), CertificateError> {
        self.revoked.check(presented)?;
        Ok(self.check_names(presented)?)
    }

    pub(super) fn check_names(&self, presented: Presented<'_>) -> Result<(), Fault> {
        if let Some(names) = &self.node_names {
            names.check(presented)?;
        }
        self.allowed.check(presented.leaf)
    }
}

fn has_host(leaf: &CertificateDer<'_>, host: &ServerName<'_>) -> bool {
    EndEntityCert::try_from(leaf).is_ok_and(|leaf| leaf.verify_is_valid_for_subject_name(host).is_ok())
        || has_short_wildcard(leaf, host)
}

/// webpki skips a wildcard before a single label, such as `*.etcd`. Go accepts it.
fn has_short_wildcard(leaf: &CertificateDer<'_>, host: &ServerName<'_>) -> bool {
    let ServerName::DnsName(name) = host else { return false };
    let domain = name.as_ref().split_once('.').map(|(_, domain)| domain);
    let Some(domain) = domain.filter(|it| !it.is_empty() && !it.contains('.')) else { return false };
    alt_names(leaf).iter().any(|name| name.eq_ignore_ascii_case(&format!("DNS:*.{domain}")))
}

fn alt_names(leaf: &CertificateDer<'_>) -> Vec<String> {
    Certificate::parse(leaf).map(|leaf| leaf.alt_names).unwrap_or_default()
}

/// The error for a signature of the handshake, which rustls reports like one in a chain.
fn wrong_signature(error: Error) -> Error {
    let Error::InvalidCertificate(_) = error else { return error };
    let cause = format!("has an unsupported key, or its holder signs with another key; use {SUPPORTED_KEYS}");
    CertificateError::from(Fault::new(cause, Fix::Key)).into()
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let presented = Presented { leaf, intermediates, now };
        if !self.accepts_all {
            self.check_server(presented, host)?;
            self.check_lists(presented)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, leaf, signature, &self.algorithms).map_err(wrong_signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, leaf, signature, &self.algorithms).map_err(wrong_signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for Verifier {
    // Given the names of the CAs, Go clients withhold a certificate of another CA. Both sides would then
    // report a missing certificate instead of a wrong one.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if !self.accepts_all {
            self.check_client(Presented { leaf, intermediates, now })?;
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls12_signature(self, message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        ServerCertVerifier::verify_tls13_signature(self, message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
