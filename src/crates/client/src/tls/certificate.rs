//! The fields of a certificate that rustls does not expose. Times are seconds since 1970.

use std::time::{SystemTime, UNIX_EPOCH};

use std::net::IpAddr;

use rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;
use x509_parser::public_key::PublicKey;
use x509_parser::time::ASN1Time;

pub(super) const DAY_SECONDS: u64 = 86_400;

const RSA_BYTES_MIN: usize = 2048 / 8;
const MALFORMED: &str = "the certificate is malformed";

#[derive(Debug)]
pub(super) struct Certificate {
    /// The last common name of the subject, as in etcd.
    pub(super) common_name: Option<String>,
    pub(super) issuer_name: Option<String>,
    /// The hosts in `subjectAltName`, as openssl writes them.
    pub(super) alt_names: Vec<String>,
    /// The subject, the issuer and the public key in DER.
    pub(super) subject: Vec<u8>,
    pub(super) issuer: Vec<u8>,
    pub(super) public_key: Vec<u8>,
    /// Whether the key is RSA with less than 2048 bits.
    pub(super) has_short_key: bool,
    /// The purposes that `extendedKeyUsage` allows.
    pub(super) allows_server: bool,
    pub(super) allows_client: bool,
    pub(super) not_before: u64,
    pub(super) not_after: u64,
}

impl Certificate {
    pub(super) fn parse(der: &[u8]) -> Result<Self, String> {
        let (_, parsed) = x509_parser::parse_x509_certificate(der).map_err(|_| MALFORMED)?;
        let name = parsed.subject().iter_common_name().last().and_then(|name| name.as_str().ok());
        let issuer_name = parsed.issuer().iter_common_name().last().and_then(|name| name.as_str().ok());
        let alt_names = parsed.subject_alternative_name().ok().flatten();
        let alt_names = alt_names.iter().flat_map(|names| &names.value.general_names);
        let (allows_server, allows_client) = match parsed.extended_key_usage() {
            Ok(Some(usage)) => {
                (usage.value.any || usage.value.server_auth, usage.value.any || usage.value.client_auth)
            }
            Ok(None) => (true, true),
            Err(_) => (false, false),
        };
        let key = parsed.public_key();
        let has_short_key =
            matches!(key.parsed(), Ok(PublicKey::RSA(rsa)) if rsa.modulus.len() < RSA_BYTES_MIN);
        let seconds = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
        Ok(Self {
            common_name: name.filter(|name| !name.is_empty()).map(str::to_owned),
            issuer_name: issuer_name.map(str::to_owned),
            alt_names: alt_names.filter_map(host_of).collect(),
            subject: parsed.subject().as_raw().to_vec(),
            issuer: parsed.issuer().as_raw().to_vec(),
            public_key: key.raw.to_vec(),
            has_short_key,
            allows_server,
            allows_client,
            not_before: seconds(parsed.validity().not_before),
            not_after: seconds(parsed.validity().not_after),
        })
    }

    /// Checks that the certificate can be presented at this time.
    pub(super) fn check(&self, now: u64) -> Result<(), String> {
        if now > self.not_after {
            return Err(format!("the certificate expired on {}", date(self.not_after)));
        }
        if now < self.not_before {
            let from = date(self.not_before);
            return Err(format!("the certificate is not valid before {from}; check the clock"));
        }
        Ok(())
    }
}

fn host_of(name: &GeneralName<'_>) -> Option<String> {
    match *name {
        GeneralName::DNSName(name) => Some(format!("DNS:{}", name.escape_default())),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            let address = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()?;
            Some(format!("IP:{address}"))
        }
        _ => None,
    }
}

/// The earliest expiry in the future. Bundles often keep certificates that have expired.
pub(super) fn next_expiry(certificates: &[CertificateDer<'_>]) -> Result<u64, String> {
    let parsed = certificates.iter().filter_map(|der| Certificate::parse(der).ok());
    let times = parsed.map(|parsed| parsed.not_after).collect::<Vec<_>>();
    let now = now();
    let last = times.iter().max().ok_or(MALFORMED)?;
    let next = times.iter().copied().filter(|time| *time >= now).min();
    next.ok_or_else(|| format!("the certificate expired on {}", date(*last)))
}

pub(super) fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Formats a time as `2030-01-31 12:00:00 UTC`.
pub(super) fn date(seconds: u64) -> String {
    let Ok(time) = ASN1Time::from_timestamp(seconds.cast_signed()) else { return seconds.to_string() };
    let time = time.to_datetime();
    format!("{} {:02}:{:02}:{:02} UTC", time.date(), time.hour(), time.minute(), time.second())
}
