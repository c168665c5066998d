//! A throwaway CA, for `kvserver local --tls` and for tests. Its key exists only in memory.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose,
};

use super::certificate::{DAY_SECONDS, now};

const CA_DAYS: i64 = 3650;

/// A CA with a new key.
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

/// The holder of a certificate.
#[derive(Clone, Copy, Debug)]
pub struct Subject<'a> {
    /// The common name.
    pub name: &'a str,
    /// The host names and IP addresses of a node. Without any, the certificate is for a client only.
    pub hosts: &'a [&'a str],
    /// Days until the certificate expires. Negative: it has expired.
    pub days: i64,
}

/// A certificate and its key, in PEM.
pub struct Issued {
    /// The certificate.
    pub cert: String,
    /// The private key.
    pub key: String,
}

impl Authority {
    /// Creates a CA with this common name.
    ///
    /// # Errors
    /// The system provides no random numbers.
    pub fn new(name: &str) -> io::Result<Self> {
        let mut params = params_of(Subject { name, hosts: &[], days: CA_DAYS })?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let issuer = KeyPair::generate().and_then(|key| CertifiedIssuer::self_signed(params, key));
        issuer.map(Self).map_err(io::Error::other)
    }

    /// The certificate of the CA, in PEM.
    #[must_use]
    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Issues a certificate for a new key.
    ///
    /// # Errors
    /// A host name is invalid.
    pub fn issue(&self, subject: Subject<'_>) -> io::Result<Issued> {
        let mut params = params_of(subject)?;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !subject.hosts.is_empty() {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let key = KeyPair::generate().map_err(io::Error::other)?;
        let cert = params.signed_by(&key, &self.0).map_err(io::Error::other)?;
        Ok(Issued { cert: cert.pem(), key: key.serialize_pem() })
    }
}

impl Issued {
    /// A certificate that is signed with its own new key.
    #[doc(hidden)]
    pub fn self_signed(subject: Subject<'_>) -> io::Result<Self> {
        let key = KeyPair::generate().map_err(io::Error::other)?;
        let cert = params_of(subject)?.self_signed(&key).map_err(io::Error::other)?;
        Ok(Self { cert: cert.pem(), key: key.serialize_pem() })
    }

    /// Writes `NAME.crt` and `NAME.key` into a directory. Only the owner can read the key.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn write(&self, dir: &Path, name: &str) -> io::Result<()> {
        self.write_to(&dir.join(format!("{name}.crt")), &dir.join(format!("{name}.key")))
    }

    /// Like [`Self::write`], with the paths of both files.
    #[doc(hidden)]
    pub fn write_to(&self, cert: &Path, key: &Path) -> io::Result<()> {
        fs::write(cert, &self.cert)?;
        // An existing file would keep its mode. If it cannot be removed, creating it fails.
        let _ = fs::remove_file(key);
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(key)?.write_all(self.key.as_bytes())
    }
}

fn params_of(subject: Subject<'_>) -> io::Result<CertificateParams> {
    let hosts: Vec<String> = subject.hosts.iter().map(ToString::to_string).collect();
    let mut params = CertificateParams::new(hosts).map_err(io::Error::other)?;
    let in_days = |days: i64| {
        let seconds = now().saturating_add_signed(days * DAY_SECONDS.cast_signed());
        rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds)
    };
    params.distinguished_name.push(DnType::CommonName, subject.name);
    params.not_before = in_days(subject.days.min(0) - 1);
    params.not_after = in_days(subject.days);
    Ok(params)
}
