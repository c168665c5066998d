//! Turns the errors of rustls into messages for operators. A message does not contain the current time, so
//! that repetitions can be recognized.

use std::path::PathBuf;

use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

use super::certificate::date;
use super::error::TlsError;
use super::files::Files;

/// The facts about a connection that its errors mention.
#[derive(Debug)]
pub(super) struct Explainer {
    /// The other side: `client`, `server` or `peer`.
    pub(super) remote: &'static str,
    /// The files of this side.
    pub(super) files: Files,
}

impl Explainer {
    pub(super) fn explain(&self, error: &Error) -> TlsError {
        let remote = self.remote;
        TlsError::new(match error {
            Error::InvalidCertificate(fault) => format!("the {remote}'s certificate {}", self.fault(fault)),
            Error::NoCertificatesPresented => {
                format!("the {remote} sent no certificate; it needs one of a CA in {}", name(&self.files.ca))
            }
            Error::AlertReceived(alert) => self.alert(*alert),
            Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
                format!("the {remote} sent plain text: it does not use TLS")
            }
            Error::PeerIncompatible(reason) => {
                format!("the {remote} offers no supported version or cipher of TLS 1.2 or 1.3 ({reason:?})")
            }
            other => other.to_string(),
        })
    }

    /// Continues the sentence "the certificate …".
    pub(super) fn fault(&self, fault: &CertificateError) -> String {
        match fault {
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                format!("is not signed by a CA in {}", name(&self.files.ca))
            }
            CertificateError::ExpiredContext { not_after, .. } => {
                format!("expired on {}", date(not_after.as_secs()))
            }
            CertificateError::NotValidYetContext { not_before, .. } => {
                format!("is not valid before {}; check the clocks", date(not_before.as_secs()))
            }
            CertificateError::NotValidForNameContext { expected, presented } => {
                let (host, names) = (expected.to_str(), presented.join(", "));
                format!("is not valid for the host {host}: its subjectAltName has [{names}]")
            }
            CertificateError::InvalidPurposeContext { required, .. } => {
                format!("does not allow {required} in its extendedKeyUsage")
            }
            CertificateError::ApplicationVerificationFailure => {
                "is not that of a node: it is not a server certificate for any host in --peers".into()
            }
            // rustls does not export the type of this error.
            CertificateError::Other(other) if format!("{other:?}").contains("CaUsedAsEndEntity") => {
                "is that of a CA; issue one with basicConstraints=CA:FALSE".into()
            }
            other => format!("is invalid: {other}"),
        }
    }

    fn alert(&self, alert: AlertDescription) -> String {
        let remote = self.remote;
        let reason = match alert {
            AlertDescription::CertificateRequired | AlertDescription::BadCertificate
                if self.files.cert.is_none() =>
            {
                return format!("the {remote} requires a client certificate (--cert and --key)");
            }
            AlertDescription::UnknownCA | AlertDescription::DecryptError => "it does not trust its CA",
            AlertDescription::CertificateExpired => "it has expired, or is not valid yet",
            AlertDescription::UnsupportedCertificate => "its extendedKeyUsage does not allow this use",
            AlertDescription::AccessDenied => "it is not a server certificate for any host in --peers",
            AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => {
                "it is not trusted, or not valid for this host name"
            }
            other => return format!("the {remote} ended the connection with the alert {other:?}"),
        };
        format!("the {remote} refused the certificate {}: {reason}", name(&self.files.cert))
    }
}

fn name(path: &Option<PathBuf>) -> String {
    path.as_ref().map_or_else(|| "(none)".into(), |path| path.display().to_string())
}
