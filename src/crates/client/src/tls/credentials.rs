//! Validates the contents of certificate files, and builds the configurations of rustls from them.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig};

use super::certificate::{Certificate, next_expiry, now};
use super::error::TlsError;
use super::fault::{Fault, Fix, Holder, SUPPORTED_KEYS};
use super::files::{Contents, File};
use super::pem;
use super::protocols::Protocols;
use super::verifier::Verifier;

pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// A certificate chain with its private key.
pub(super) struct KeyPair {
    pub(super) certified: Arc<CertifiedKey>,
    /// The next expiry in the chain.
    pub(super) not_after: u64,
    pub(super) common_name: Option<String>,
}

impl KeyPair {
    /// `None` if there is neither a certificate nor a key.
    pub(super) fn of(contents: &Contents, holder: Holder) -> Result<Option<Self>, TlsError> {
        match (&contents.cert, &contents.key) {
            (Some(cert), Some(key)) => Self::parse(cert, key, holder).map(Some),
            (Some(cert), None) => Err(cert.error("the certificate is given without its key")),
            (None, Some(key)) => Err(key.error("the key is given without its certificate")),
            (None, None) => Ok(None),
        }
    }

    pub(super) fn parse(cert: &File, key: &File, holder: Holder) -> Result<Self, TlsError> {
        let in_cert = |reason| cert.error(reason);
        let chain = pem::certificates(&cert.bytes).map_err(in_cert)?;
        let leaf = Certificate::parse(&chain[0]).map_err(in_cert)?;
        leaf.check(now()).map_err(in_cert)?;
        let not_after = next_expiry(&chain).map_err(in_cert)?;
        let der = pem::private_key(&key.bytes).map_err(|reason| key.error(reason))?;
        let signer = provider().key_provider.load_private_key(der).map_err(|_| {
            key.error(format!("the key is not supported; use {SUPPORTED_KEYS}{}", Fix::Key.advice(holder)))
        })?;
        // `CertifiedKey::keys_match` fails for the forms of `unverifiable`.
        if signer.public_key().is_none_or(|public| public[..] != leaf.public_key[..]) {
            let cert = cert.path.display();
            return Err(key.error(format!("the key does not match the first certificate in {cert}")));
        }
        Ok(Self {
            certified: Arc::new(CertifiedKey::new(chain, signer)),
            not_after,
            common_name: leaf.common_name,
        })
    }

    /// Why distribKV would refuse this certificate, whatever its CA. Other programs may accept it.
    pub(super) fn unverifiable(&self) -> Option<Fault> {
        let error = webpki::EndEntityCert::try_from(self.certified.cert.first()?).err()?;
        Some(Fault::of_webpki(&error))
    }

    fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::new(SingleCertAndKey::from(Arc::clone(&self.certified)))
    }

    /// The configuration of a server that prefers the first of `protocols`.
    pub(super) fn server_config(
        &self,
        verifier: Arc<dyn ClientCertVerifier>,
        protocols: &[&[u8]],
        allowed: &Protocols,
    ) -> Arc<ServerConfig> {
        let mut config = ServerConfig::builder_with_provider(allowed.provider())
            .with_protocol_versions(&allowed.versions())
            .expect("each version has a suite")
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(self.resolver());
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Arc::new(config)
    }
}

/// The configuration of a client that offers one protocol.
pub(super) fn client_config(
    verifier: Arc<Verifier>,
    own: Option<&KeyPair>,
    protocol: &[u8],
    allowed: &Protocols,
) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(allowed.provider())
        .with_protocol_versions(&allowed.versions())
        .expect("each version has a suite")
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match own {
        Some(own) => builder.with_client_cert_resolver(own.resolver()),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![protocol.to_vec()];
    config.resumption = Resumption::disabled();
    Arc::new(config)
}
