//! Decides which certificates may open a link.
//!
//! A link bypasses access control, and many clusters have one CA for nodes and clients. The CA's signature is
//! therefore not enough: the certificate must also be a valid server certificate for the host of a node.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerifier as _};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use super::credentials::{Trust, provider};

#[derive(Debug)]
pub(super) struct PeerVerifier {
    as_client: Arc<dyn ClientCertVerifier>,
    as_server: Arc<WebPkiServerVerifier>,
    hosts: Vec<ServerName<'static>>,
}

impl PeerVerifier {
    pub(super) fn new(trust: &Trust, hosts: Vec<ServerName<'static>>) -> Self {
        let as_server = WebPkiServerVerifier::builder_with_provider(Arc::clone(&trust.roots), provider())
            .build()
            .expect("there is a CA, and no revocation list");
        Self { as_client: trust.client_verifier(), as_server, hosts }
    }

    /// Checks the chain of this node, which runs on `host`, as the other nodes will.
    pub(super) fn check_own(
        &self,
        chain: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let (leaf, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        self.as_server.verify_server_cert(leaf, intermediates, host, &[], now)?;
        self.as_client.verify_client_cert(leaf, intermediates, now).map(|_| ())
    }
}

impl ClientCertVerifier for PeerVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.as_client.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.as_client.verify_client_cert(leaf, intermediates, now)?;
        let is_for = |host| self.as_server.verify_server_cert(leaf, intermediates, host, &[], now).is_ok();
        match self.hosts.iter().any(is_for) {
            true => Ok(verified),
            false => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.as_client.verify_tls12_signature(message, leaf, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.as_client.verify_tls13_signature(message, leaf, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.as_client.supported_verify_schemes()
    }
}
