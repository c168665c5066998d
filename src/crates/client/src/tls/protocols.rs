//! The versions and cipher suites that one side allows, with the names that etcd's settings use.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::version::{TLS12, TLS13};
use rustls::{SupportedCipherSuite, SupportedProtocolVersion};

use super::error::TlsError;

/// Has at least one suite, and only those of allowed versions. The default allows all.
#[derive(Clone, Debug)]
pub struct Protocols(Arc<CryptoProvider>);

impl Default for Protocols {
    fn default() -> Self {
        Self(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
    }
}

impl Protocols {
    /// As in Go, `suites` restricts only TLS 1.2. Empty values restrict nothing.
    ///
    /// # Errors
    /// A version is unknown, or nothing remains.
    pub fn new(min: &str, max: &str, suites: &[String]) -> Result<Self, TlsError> {
        let min = version("min", min, &TLS12)?;
        let max = version("max", max, &TLS13)?;
        if min == &TLS13 && max == &TLS12 {
            return Err(TlsError::new("--tls-min-version is above --tls-max-version"));
        }
        if let Some(name) = suites.iter().find(|name| !name.starts_with("TLS_")) {
            return Err(TlsError::new(format!("--cipher-suites: {name:?} is no name of a cipher suite")));
        }
        let mut provider = rustls::crypto::aws_lc_rs::default_provider();
        let all = &mut provider.cipher_suites;
        all.retain(|suite| [min, max].contains(&suite.version()));
        let is_listed = |suite: &SupportedCipherSuite| {
            suites.is_empty() || suites.iter().any(|name| has_name(suite, name))
        };
        if min == &TLS12 && !all.iter().any(is_listed) {
            let own = all.iter().map(name_of).collect::<Vec<_>>().join(", ");
            return Err(TlsError::new(format!("--cipher-suites has none of the supported suites: {own}")));
        }
        all.retain(|suite| suite.version() == &TLS13 || is_listed(suite));
        Ok(Self(Arc::new(provider)))
    }

    /// Whether the suite of this name is in use.
    #[must_use]
    pub fn has_suite(&self, name: &str) -> bool {
        self.0.cipher_suites.iter().any(|suite| has_name(suite, name))
    }

    pub(super) fn provider(&self) -> Arc<CryptoProvider> {
        Arc::clone(&self.0)
    }

    pub(super) fn versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        self.0.cipher_suites.iter().map(SupportedCipherSuite::version).collect()
    }
}

fn version(
    bound: &str,
    text: &str,
    default: &'static SupportedProtocolVersion,
) -> Result<&'static SupportedProtocolVersion, TlsError> {
    match text {
        "" => Ok(default),
        "TLS1.2" => Ok(&TLS12),
        "TLS1.3" => Ok(&TLS13),
        _ => Err(TlsError::new(format!("--tls-{bound}-version: {text:?} is neither TLS1.2 nor TLS1.3"))),
    }
}

fn name_of(suite: &SupportedCipherSuite) -> String {
    suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_")
}

/// Go also has the ChaCha20 suites without the name of their hash.
fn has_name(suite: &SupportedCipherSuite, name: &str) -> bool {
    let own = name_of(suite);
    own == name || own.replace("POLY1305_SHA256", "POLY1305") == name
}
