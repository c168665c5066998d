//! The reasons for refusing a certificate, and the `openssl` commands that fix them.

use std::sync::Arc;

use rustls::{CertificateError, OtherError};

pub(super) const SUPPORTED_KEYS: &str = "RSA with 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519";
pub(super) const NEW_KEY: &str = "openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out KEY";
const NEW_CA: &str = "openssl req -x509 -newkey rsa:3072 -noenc -days 3650 -subj /CN=kv-ca -keyout CA.key \
                      -out CA.crt";
const ISSUE: &str = "openssl req -x509 -key KEY -CA CA.crt -CAkey CA.key -days 365 -subj /CN=NAME -addext \
                     basicConstraints=CA:FALSE -out NEW.crt";

/// The kind of a certificate's holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Holder {
    Client,
    Node,
}

/// What has to be replaced.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fix {
    /// No single command helps.
    Unknown,
    Certificate,
    Key,
    Ca,
}

impl Fix {
    /// The end of a message.
    pub(super) fn advice(self, holder: Holder) -> String {
        let first = match self {
            Self::Unknown => return String::new(),
            Self::Certificate => String::new(),
            Self::Key => format!("create a key with `{NEW_KEY}`, then "),
            Self::Ca => format!("create a CA with `{NEW_CA}`, then "),
        };
        let extension = match holder {
            Holder::Client => "extendedKeyUsage=clientAuth",
            Holder::Node => "subjectAltName=DNS:HOST,IP:ADDRESS",
        };
        format!(
            "; use kvctl cert create, or for your own CA {first}issue a new certificate with `{ISSUE} \
             -addext {extension}`"
        )
    }
}

/// A reason that rustls has no error for.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{cause}")]
pub(super) struct Fault {
    /// Continues the sentence "the certificate …".
    cause: String,
    fix: Fix,
}

impl Fault {
    pub(super) fn new(cause: impl Into<String>, fix: Fix) -> Self {
        Self { cause: cause.into(), fix }
    }

    /// The cause and the fix.
    pub(super) fn describe(&self, holder: Holder) -> String {
        format!("{self}{}", self.fix.advice(holder))
    }

    pub(super) fn of_webpki(error: &webpki::Error) -> Self {
        use webpki::Error;
        let (cause, fix) = match error {
            Error::UnsupportedCertVersion => {
                ("is not X.509 version 3, or one of its intermediate CAs is not", Fix::Certificate)
            }
            Error::UnsupportedCriticalExtension => (
                "has a critical extension that cannot be checked, such as certificatePolicies, or one of its \
                 intermediate CAs has",
                Fix::Certificate,
            ),
            Error::CaUsedAsEndEntity => {
                ("is that of a CA (CA:TRUE), and is not itself in the file of trusted CAs", Fix::Certificate)
            }
            Error::UnsupportedSignatureAlgorithmContext(_) => {
                ("is signed with an unsupported algorithm, such as SHA-1", Fix::Certificate)
            }
            Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => {
                ("is signed by a CA with an unsupported type of key", Fix::Ca)
            }
            Error::EmptyEkuExtension => ("has an empty extendedKeyUsage", Fix::Certificate),
            Error::InvalidCertValidity => ("expires before it becomes valid", Fix::Certificate),
            Error::EndEntityUsedAsCa => ("is signed by a certificate that lacks CA:TRUE", Fix::Certificate),
            Error::NameConstraintViolation => {
                ("has a name that the nameConstraints of its CA forbid", Fix::Certificate)
            }
            Error::PathLenConstraintViolated
            | Error::MaximumPathDepthExceeded
            | Error::MaximumPathBuildCallsExceeded
            | Error::MaximumSignatureChecksExceeded => ("has too many intermediate CAs", Fix::Certificate),
            _ => ("is malformed, or one of its CAs is", Fix::Certificate),
        };
        Self::new(cause, fix)
    }
}

impl From<Fault> for CertificateError {
    fn from(fault: Fault) -> Self {
        Self::Other(OtherError(Arc::new(fault)))
    }
}
