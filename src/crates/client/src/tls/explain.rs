//! Turns the errors of rustls into messages for operators. A message does not contain the current time, so
//! that repetitions can be recognized.

use std::path::PathBuf;

use rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

use super::certificate::date;
use super::error::TlsError;
use super::fault::{Fault, Fix, Holder};
use super::files::Files;

/// The facts about a connection that its errors mention.
#[derive(Debug)]
pub(super) struct Explainer {
    /// The other side: `client`, `server` or `peer`.
    pub(super) remote: &'static str,
    /// The files of this side.
    pub(super) files: Files,
    /// Why a node would refuse the certificate of this client, if its form shows that.
    pub(super) own_fault: Option<Fault>,
}

impl Explainer {
    pub(super) fn new(remote: &'static str, files: Files) -> Self {
        Self { remote, files, own_fault: None }
    }

    pub(super) fn explain(&self, error: &Error) -> TlsError {
        let remote = self.remote;
        let is_plain_text = *error == Error::InvalidMessage(InvalidMessage::InvalidContentType);
        let mut explained = TlsError::new(match error {
            Error::InvalidCertificate(fault) => format!("the {remote}'s certificate {}", self.fault(fault)),
            Error::NoCertificatesPresented => {
                format!("the {remote} sent no certificate; it needs one of a CA in {}", name(&self.files.ca))
            }
            Error::AlertReceived(alert) => self.alert(*alert),
            _ if is_plain_text => format!("the {remote} sent plain text: it does not use TLS"),
            Error::PeerIncompatible(_) => {
                format!("the {remote} supports no version, cipher or type of key that this side has")
            }
            Error::NoApplicationProtocol => format!("the {remote} offers neither HTTP/2 nor HTTP/1 (ALPN)"),
            Error::DecryptError => format!("a record of the {remote} cannot be decrypted"),
            Error::General(text) => text.clone(),
            Error::FailedToGetCurrentTime | Error::FailedToGetRandomBytes | Error::EncryptError => {
                error.to_string()
            }
            // The texts of the other errors contain the names of Rust types.
            _ => format!("the {remote} sent a malformed or unexpected message"),
        });
        explained.is_plain_text = is_plain_text;
        explained
    }

    /// Continues the sentence "the certificate …".
    pub(super) fn fault(&self, fault: &CertificateError) -> String {
        let holder = if self.remote == "client" { Holder::Client } else { Holder::Node };
        let reissue = Fix::Certificate.advice(holder);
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
                let is_local = self.remote == "server" && matches!(&*host, "localhost" | "127.0.0.1" | "::1");
                let forward = if is_local { "; for a forwarded port, see kvctl's --connect-to" } else { "" };
                format!(
                    "is not valid for the host {host}: its subjectAltName has [{names}]{reissue}{forward}"
                )
            }
            CertificateError::InvalidPurposeContext { required, .. } => {
                format!("does not allow {required} in its extendedKeyUsage{reissue}")
            }
            CertificateError::ApplicationVerificationFailure => {
                "is not that of a node: it is not a server certificate for any host in --peers or of a \
                 member. If it was added while this node was stopped, restart this node with --join and its \
                 address"
                    .into()
            }
            CertificateError::Other(other) if let Some(fault) = other.0.downcast_ref::<Fault>() => {
                fault.describe(holder)
            }
            _ => "is invalid".into(),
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
            AlertDescription::AccessDenied => {
                "it is not a server certificate for any host in --peers or of a member. If that node has \
                 missed a change of members, restart it with --join and the address of this one"
            }
            AlertDescription::BadCertificate => "it is not trusted, or not valid for this host name",
            AlertDescription::CertificateUnknown => match &self.own_fault {
                Some(fault) => &format!("it {}", fault.describe(Holder::Client)),
                None => &format!("the log of the {remote} has the reason"),
            },
            AlertDescription::HandshakeFailure
            | AlertDescription::ProtocolVersion
            | AlertDescription::InsufficientSecurity => {
                return format!("the {remote} supports no version, cipher or type of key that this side has");
            }
            AlertDescription::NoApplicationProtocol => {
                return format!("the {remote} speaks another protocol: it may be an etcd or a web server");
            }
            other => return format!("the {remote} ended the connection with the alert {}", u8::from(other)),
        };
        format!("the {remote} refused the certificate {}: {reason}", name(&self.files.cert))
    }
}

fn name(path: &Option<PathBuf>) -> String {
    path.as_ref().map_or_else(|| "(none)".into(), |path| path.display().to_string())
}
