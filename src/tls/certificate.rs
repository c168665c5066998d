//! The fields of a certificate that rustls does not expose. Times are seconds since 1970.

use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Version;

use crate::env::os::time::unix_time_ms;

pub(super) const DAY_SECONDS: u64 = 86_400;

pub(super) struct Certificate {
    /// `None` if the subject has no common name, or more than one.
    pub(super) common_name: Option<String>,
    pub(super) not_before: u64,
    pub(super) not_after: u64,
    is_version_3: bool,
}

impl Certificate {
    pub(super) fn parse(der: &[u8]) -> Result<Self, String> {
        let parsed = x509_parser::parse_x509_certificate(der);
        let (_, parsed) = parsed.map_err(|error| format!("a certificate is malformed: {error}"))?;
        let mut names = parsed.subject().iter_common_name();
        let name = names.next().filter(|_| names.next().is_none()).and_then(|name| name.as_str().ok());
        let seconds = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
        Ok(Self {
            common_name: name.filter(|name| !name.is_empty()).map(str::to_owned),
            not_before: seconds(parsed.validity().not_before),
            not_after: seconds(parsed.validity().not_after),
            is_version_3: parsed.version() == X509Version::V3,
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
        if !self.is_version_3 {
            return Err("the certificate is not X.509 version 3; issue it with an extension, such as \
                        subjectAltName or extendedKeyUsage"
                .into());
        }
        Ok(())
    }
}

pub(super) fn now() -> u64 {
    unix_time_ms() / 1000
}

/// Formats a time as `2030-01-31 12:00:00 UTC`.
pub(super) fn date(seconds: u64) -> String {
    let Ok(time) = ASN1Time::from_timestamp(seconds.cast_signed()) else { return seconds.to_string() };
    let time = time.to_datetime();
    format!("{} {:02}:{:02}:{:02} UTC", time.date(), time.hour(), time.minute(), time.second())
}
