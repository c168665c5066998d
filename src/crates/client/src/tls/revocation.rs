//! Revocation lists. The operator vouches for the file, so its signature and dates are not checked, as in
//! etcd. An expired list therefore locks no client out.

use std::collections::{BTreeMap, BTreeSet};

use super::error::TlsError;
use super::fault::{Fault, Fix};
use super::files::File;
use super::pem;
use super::trust::Presented;

/// The revoked serial numbers, by the file that has them.
#[derive(Debug, Default)]
pub(super) struct Revoked(BTreeMap<String, BTreeSet<Vec<u8>>>);

impl Revoked {
    /// Reads one list in DER, or any number in PEM.
    pub(super) fn parse(file: Option<&File>) -> Result<Self, TlsError> {
        let Some(file) = file else { return Ok(Self::default()) };
        let mut serials = BTreeSet::new();
        for der in pem::revocation_lists(&file.bytes).map_err(|reason| file.error(reason))? {
            let Ok(([], list)) = x509_parser::parse_x509_crl(&der) else {
                return Err(file.error("the revocation list is malformed"));
            };
            serials.extend(list.iter_revoked_certificates().map(|revoked| revoked.serial().to_bytes_be()));
        }
        Ok(Self([(file.path.display().to_string(), serials)].into()))
    }

    /// Refuses a chain in which any certificate has a revoked serial number.
    pub(super) fn check(&self, presented: Presented<'_>) -> Result<(), Fault> {
        for (file, serials) in &self.0 {
            for der in std::iter::once(presented.leaf).chain(presented.intermediates) {
                let parsed = x509_parser::parse_x509_certificate(der).ok();
                if parsed.is_none_or(|(_, parsed)| serials.contains(&parsed.serial.to_bytes_be())) {
                    return Err(Fault::new(format!("is revoked in {file}, or its CA is"), Fix::Unknown));
                }
            }
        }
        Ok(())
    }
}
