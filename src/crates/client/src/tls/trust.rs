//! The trusted CAs, and the decision whether they vouch for a certificate.
//!
//! webpki verifies signatures and chains. This module adds three rules that Go, and so etcd, has:
//! - A CA is trusted only between its own dates.
//! - `anyExtendedKeyUsage` allows every purpose.
//! - A certificate that is itself in the CA file needs no chain. This admits self-signed certificates.

use std::cell::Cell;

use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, TrustAnchor, UnixTime};
use rustls::{CertificateError, ExtendedKeyPurpose};
use webpki::{
    EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeId, KeyPurposeIdIter, KeyUsage,
    RequiredEkuNotFoundContext, VerifiedPath,
};

use super::certificate::{Certificate, date, next_expiry};
use super::error::TlsError;
use super::fault::{Fault, Fix};
use super::files::File;
use super::pem;

/// The encoded OIDs 1.3.6.1.5.5.7.3.1, 1.3.6.1.5.5.7.3.2 and 2.5.29.37.0.
const SERVER_AUTH: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 1];
const CLIENT_AUTH: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 2];
const ANY_USAGE: &[u8] = &[0x55, 0x1d, 0x25, 0];

/// The side of a connection that presents a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Server,
    Client,
}

impl Purpose {
    fn refusal(self) -> CertificateError {
        let required = match self {
            Self::Server => ExtendedKeyPurpose::ServerAuth,
            Self::Client => ExtendedKeyPurpose::ClientAuth,
        };
        CertificateError::InvalidPurposeContext { required, presented: Vec::new() }
    }
}

impl ExtendedKeyUsageValidator for Purpose {
    fn validate(&self, ids: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        let (oid, required) = match self {
            Self::Server => (SERVER_AUTH, KeyUsage::server_auth()),
            Self::Client => (CLIENT_AUTH, KeyUsage::client_auth()),
        };
        let ids = ids.collect::<Result<Vec<_>, _>>()?;
        if ids.is_empty() || [oid, ANY_USAGE].into_iter().any(|oid| ids.contains(&KeyPurposeId::new(oid))) {
            return Ok(());
        }
        let context = RequiredEkuNotFoundContext { required, present: Vec::new() };
        Err(webpki::Error::RequiredEkuNotFoundContext(context))
    }
}

/// The certificates that the other side has sent, and the time at which they are checked.
#[derive(Clone, Copy)]
pub(super) struct Presented<'a> {
    pub(super) leaf: &'a CertificateDer<'a>,
    pub(super) intermediates: &'a [CertificateDer<'a>],
    pub(super) now: UnixTime,
}

/// The trusted CAs; at least one.
#[derive(Debug)]
pub(super) struct Trust {
    cas: Vec<(CertificateDer<'static>, Certificate)>,
    /// The form of `cas` that webpki takes, in the same order.
    anchors: Vec<TrustAnchor<'static>>,
    /// The next expiry of a CA.
    pub(super) not_after: u64,
}

impl Trust {
    pub(super) fn parse(file: &File) -> Result<Self, TlsError> {
        Self::of_pem(&file.bytes).map_err(|reason| file.error(reason))
    }

    pub(super) fn of_pem(bytes: &[u8]) -> Result<Self, String> {
        let all = pem::certificates(bytes)?;
        let not_after = next_expiry(&all)?;
        let usable = all.into_iter().filter_map(|der| {
            let anchor = webpki::anchor_from_trusted_cert(&der).ok()?.to_owned();
            let parsed = Certificate::parse(&der).ok()?;
            Some(((der, parsed), anchor))
        });
        let (cas, anchors): (Vec<_>, Vec<_>) = usable.unzip();
        if cas.is_empty() {
            return Err("the file has no usable CA certificate".into());
        }
        Ok(Self { cas, anchors, not_after })
    }

    /// Whether one of these CAs is also in `other`, or is an intermediate CA directly below one of those.
    pub(super) fn is_trusted_by(&self, other: &Self) -> bool {
        self.cas.iter().any(|(_, ca)| {
            let is_intermediate = ca.issuer != ca.subject;
            let mut others = other.cas.iter().map(|(_, other)| other);
            others.any(|other| {
                other.public_key == ca.public_key || is_intermediate && ca.issuer == other.subject
            })
        })
    }

    /// Checks everything but the names of the certificate.
    pub(super) fn verify(
        &self,
        presented: Presented<'_>,
        purpose: Purpose,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
    ) -> Result<(), CertificateError> {
        let Presented { leaf, intermediates, now } = presented;
        let parsed = EndEntityCert::try_from(leaf).map_err(|error| Fault::of_webpki(&error))?;
        if let Some((_, listed)) = self.cas.iter().find(|(der, _)| der[..] == leaf[..]) {
            return check_listed(listed, purpose, now);
        }
        let outdated_ca = Cell::new(None);
        let check_ca = |path: &VerifiedPath<'_>| {
            let at = self.anchors.iter().position(|anchor| std::ptr::eq(anchor, path.anchor()));
            let (_, ca) = &self.cas[at.ok_or(webpki::Error::UnknownIssuer)?];
            if (ca.not_before..=ca.not_after).contains(&now.as_secs()) {
                return Ok(());
            }
            outdated_ca.set(Some(ca));
            // webpki continues with other paths, for example to a renewed copy of the CA.
            Err(webpki::Error::UnknownIssuer)
        };
        let verified = parsed.verify_for_usage(
            algorithms,
            &self.anchors,
            intermediates,
            now,
            purpose,
            None,
            Some(&check_ca),
        );
        match (verified, outdated_ca.get()) {
            (Ok(_), _) => Ok(()),
            (Err(_), Some(ca)) => Err(outdated(ca, now).into()),
            (Err(error), None) => Err(self.refusal(&error, presented, purpose)),
        }
    }

    /// The variant of the result selects the alert that the other side gets.
    fn refusal(&self, error: &webpki::Error, presented: Presented<'_>, purpose: Purpose) -> CertificateError {
        match *error {
            webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer,
            webpki::Error::InvalidSignatureForPublicKey if self.has_signer_with_short_key(presented) => {
                Fault::new("is signed by a CA whose RSA key has less than 2048 bits", Fix::Ca).into()
            }
            webpki::Error::InvalidSignatureForPublicKey => CertificateError::BadSignature,
            webpki::Error::CertExpired { time, not_after } => {
                CertificateError::ExpiredContext { time, not_after }
            }
            webpki::Error::CertNotValidYet { time, not_before } => {
                CertificateError::NotValidYetContext { time, not_before }
            }
            webpki::Error::RequiredEkuNotFoundContext(_) => purpose.refusal(),
            _ => Fault::of_webpki(error).into(),
        }
    }

    /// webpki does not distinguish a short key from a wrong signature.
    fn has_signer_with_short_key(&self, presented: Presented<'_>) -> bool {
        let chain = std::iter::once(presented.leaf).chain(presented.intermediates);
        let chain: Vec<_> = chain.filter_map(|der| Certificate::parse(der).ok()).collect();
        let mut signers = self.cas.iter().map(|(_, ca)| ca).chain(chain.iter().skip(1));
        signers
            .any(|signer| signer.has_short_key && chain.iter().any(|signed| signed.issuer == signer.subject))
    }
}

/// Checks a certificate that is itself in the CA file.
fn check_listed(listed: &Certificate, purpose: Purpose, time: UnixTime) -> Result<(), CertificateError> {
    let at = |seconds| UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds));
    if time.as_secs() > listed.not_after {
        return Err(CertificateError::ExpiredContext { time, not_after: at(listed.not_after) });
    }
    if time.as_secs() < listed.not_before {
        return Err(CertificateError::NotValidYetContext { time, not_before: at(listed.not_before) });
    }
    let is_allowed = if purpose == Purpose::Server { listed.allows_server } else { listed.allows_client };
    if is_allowed { Ok(()) } else { Err(purpose.refusal()) }
}

fn outdated(ca: &Certificate, now: UnixTime) -> Fault {
    let reason = match now.as_secs() > ca.not_after {
        true => format!("expired on {}", date(ca.not_after)),
        false => format!("is not valid before {}; check the clocks", date(ca.not_before)),
    };
    Fault::new(format!("is signed by a CA that {reason}"), Fix::Unknown)
}
