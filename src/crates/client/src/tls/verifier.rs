//! Decides which certificates the other side of a connection may present.
//!
//! A link bypasses access control, and many clusters have one CA for nodes and clients. The CA's signature is
//! therefore not enough for a peer: its certificate must also be a valid server certificate for the host of a
//! node, and have one of the allowed names. Both ends of a link check the names.
//!
//! A node that reaches no leader may have missed new members. If it has a list of allowed names, that alone
//! decides meanwhile.

use std::sync::{Arc, PoisonError, RwLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use webpki::EndEntityCert;

use super::certificate::Certificate;
use super::fault::{Fault, Fix, SUPPORTED_KEYS};
use super::trust::{Presented, Purpose, Trust};

/// The hosts of the members. They change with the members.
#[derive(Debug, Default)]
pub(super) struct Hosts {
    pub(super) names: Vec<ServerName<'static>>,
    pub(super) may_be_outdated: bool,
}

pub(super) type NodeHosts = Arc<RwLock<Hosts>>;

/// The names that identify a node. An empty list of allowed names allows all.
#[derive(Clone, Debug)]
pub(super) struct PeerNames {
    pub(super) hosts: NodeHosts,
    pub(super) allowed_common_names: Vec<String>,
    pub(super) allowed_hosts: Vec<ServerName<'static>>,
}

impl PeerNames {
    fn may_be_member(&self, leaf: &CertificateDer<'_>) -> bool {
        let hosts = self.hosts.read().unwrap_or_else(PoisonError::into_inner);
        let has_list = !self.allowed_common_names.is_empty() || !self.allowed_hosts.is_empty();
        (has_list && hosts.may_be_outdated) || hosts.names.iter().any(|host| has_host(leaf, host))
    }

    fn check_allowed(&self, leaf: &CertificateDer<'_>) -> Result<(), Fault> {
        let name = Certificate::parse(leaf).ok().and_then(|leaf| leaf.common_name).unwrap_or_default();
        if !self.allowed_common_names.is_empty() && !self.allowed_common_names.contains(&name) {
            let cause = format!("has the common name {name:?}, which is not in --peer-cert-allowed-cn");
            return Err(Fault::new(cause, Fix::Unknown));
        }
        if !self.allowed_hosts.is_empty() && !self.allowed_hosts.iter().any(|host| has_host(leaf, host)) {
            let names = alt_names(leaf).join(", ");
            let cause =
                format!("has no name in --peer-cert-allowed-hostname: its subjectAltName has [{names}]");
            return Err(Fault::new(cause, Fix::Unknown));
        }
        Ok(())
    }
}

/// Verifies clients and servers, or peers in both roles.
#[derive(Debug)]
pub(super) struct Verifier {
    pub(super) trust: Trust,
    peers: Option<PeerNames>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    pub(super) fn new(trust: Trust, peers: Option<PeerNames>) -> Arc<Self> {
        let algorithms = rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms;
        Arc::new(Self { trust, peers, algorithms })
    }

    /// Checks the chain of this node, which runs on `host`, as the other nodes will. Their lists of allowed
    /// names are unknown here.
    pub(super) fn check_own(
        &self,
        own: Presented<'_>,
        host: &ServerName<'_>,
    ) -> Result<(), CertificateError> {
        self.check_server(own, host)?;
        self.trust.verify(own, Purpose::Client, self.algorithms.all)
    }

    fn check_server(&self, presented: Presented<'_>, host: &ServerName<'_>) -> Result<(), CertificateError> {
        self.trust.verify(presented, Purpose::Server, self.algorithms.all)?;
        if has_host(presented.leaf, host) {
            return Ok(());
        }
        let (expected, presented) = (host.to_owned(), alt_names(presented.leaf));
        Err(CertificateError::NotValidForNameContext { expected, presented })
    }

    fn check_client(&self, presented: Presented<'_>) -> Result<(), CertificateError> {
        self.trust.verify(presented, Purpose::Client, self.algorithms.all)?;
        let Some(peers) = &self.peers else { return Ok(()) };
        let is_node = peers.may_be_member(presented.leaf)
            && self.trust.verify(presented, Purpose::Server, self.algorithms.all).is_ok();
        if !is_node {
            return Err(CertificateError::ApplicationVerificationFailure);
        }
        Ok(peers.check_allowed(presented.leaf)?)
    }
}

fn has_host(leaf: &CertificateDer<'_>, host: &ServerName<'_>) -> bool {
    EndEntityCert::try_from(leaf).is_ok_and(|leaf| leaf.verify_is_valid_for_subject_name(host).is_ok())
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
        self.check_server(Presented { leaf, intermediates, now }, host)?;
        if let Some(peers) = &self.peers {
            peers.check_allowed(leaf).map_err(CertificateError::from)?;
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
        self.check_client(Presented { leaf, intermediates, now })?;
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
