//! Validates the contents of certificate files, and builds the configurations of rustls from them.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::certificate::{Certificate, date, now};
use super::error::TlsError;
use super::files::{Contents, File};
use super::pem;

pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// A certificate chain with its private key.
pub(super) struct KeyPair {
    pub(super) certified: Arc<CertifiedKey>,
    /// The next expiry in the chain.
    pub(super) not_after: u64,
}

impl KeyPair {
    /// `None` if there is neither a certificate nor a key.
    pub(super) fn of(contents: &Contents) -> Result<Option<Self>, TlsError> {
        match (&contents.cert, &contents.key) {
            (Some(cert), Some(key)) => Self::parse(cert, key).map(Some),
            (Some(cert), None) => Err(cert.error("the certificate is given without its key")),
            (None, Some(key)) => Err(key.error("the key is given without its certificate")),
            (None, None) => Ok(None),
        }
    }

    fn parse(cert: &File, key: &File) -> Result<Self, TlsError> {
        let in_cert = |reason| cert.error(reason);
        let chain = pem::certificates(&cert.bytes).map_err(in_cert)?;
        Certificate::parse(&chain[0]).and_then(|leaf| leaf.check(now())).map_err(in_cert)?;
        let not_after = next_expiry(&chain).map_err(in_cert)?;
        let der = pem::private_key(&key.bytes).map_err(|reason| key.error(reason))?;
        let signer = provider().key_provider.load_private_key(der).map_err(|_| {
            key.error("the key is not supported; use RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519")
        })?;
        let certified = CertifiedKey::new(chain, signer);
        certified.keys_match().map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => {
                key.error(format!("the key does not match the first certificate in {}", cert.path.display()))
            }
            other => cert.error(other),
        })?;
        Ok(Self { certified: Arc::new(certified), not_after })
    }

    fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::new(SingleCertAndKey::from(Arc::clone(&self.certified)))
    }

    /// The configuration of a server that prefers the first of `protocols`.
    pub(super) fn server_config(
        &self,
        verifier: Arc<dyn ClientCertVerifier>,
        protocols: &[&[u8]],
    ) -> Arc<ServerConfig> {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default versions")
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(self.resolver());
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Arc::new(config)
    }
}

/// The trusted CAs; at least one.
pub(super) struct Trust {
    pub(super) roots: Arc<RootCertStore>,
    /// The next expiry of a CA.
    pub(super) not_after: u64,
}

impl Trust {
    pub(super) fn parse(file: &File) -> Result<Self, TlsError> {
        let mut cas = pem::certificates(&file.bytes).map_err(|reason| file.error(reason))?;
        let not_after = next_expiry(&cas).map_err(|reason| file.error(reason))?;
        // rustls does not check the dates of a trusted CA.
        cas.retain(|ca| Certificate::parse(ca).is_ok_and(|ca| ca.not_after >= not_after));
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(cas);
        if roots.is_empty() {
            return Err(file.error("the file has no usable CA certificate"));
        }
        Ok(Self { roots: Arc::new(roots), not_after })
    }

    /// Requires a client certificate of one of the CAs.
    pub(super) fn client_verifier(&self) -> Arc<dyn ClientCertVerifier> {
        // Given the names of the CAs, Go clients withhold a certificate of another CA. Both sides would then
        // report a missing certificate instead of a wrong one.
        WebPkiClientVerifier::builder_with_provider(Arc::clone(&self.roots), provider())
            .clear_root_hint_subjects()
            .build()
            .expect("there is a CA, and no revocation list")
    }

    pub(super) fn client_config(&self, own: Option<&KeyPair>, protocol: &[u8]) -> Arc<ClientConfig> {
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default versions")
            .with_root_certificates(Arc::clone(&self.roots));
        let mut config = match own {
            Some(own) => builder.with_client_cert_resolver(own.resolver()),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![protocol.to_vec()];
        config.resumption = Resumption::disabled();
        Arc::new(config)
    }
}

/// The earliest expiry in the future. Bundles often keep certificates that have expired.
fn next_expiry(certificates: &[CertificateDer<'_>]) -> Result<u64, String> {
    let parsed = certificates.iter().filter_map(|der| Certificate::parse(der).ok());
    let (times, now) = (parsed.map(|parsed| parsed.not_after).collect::<Vec<_>>(), now());
    let last = times.iter().max().ok_or("the certificate is malformed")?;
    let next = times.iter().copied().filter(|time| *time >= now).min();
    next.ok_or_else(|| format!("the certificate expired on {}", date(*last)))
}
