//! A CA and its certificates, for `kvctl cert`, `kvserver local --tls` and tests.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair,
    KeyUsagePurpose,
};
use rustls::pki_types::DnsName;
use x509_parser::extensions::ParsedExtension;

use super::certificate::{Certificate, DAY_SECONDS, date, now};
use super::fault::Holder;
use super::files::File;
use super::{credentials, pem};

const CA_DAYS: i64 = 3650;

/// A CA with its key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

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

impl Subject<'_> {
    /// The common name that all nodes share. No client may have it.
    #[doc(hidden)]
    pub const NODE: &'static str = "node";

    /// Whether a certificate can name this host: an IP address, or a DNS name that may start with `*.`.
    #[doc(hidden)]
    #[must_use]
    pub fn is_host(host: &str) -> bool {
        match host.parse::<IpAddr>() {
            Ok(address) => !address.is_unspecified(),
            Err(_) => {
                !host.ends_with('.') && DnsName::try_from(host.strip_prefix("*.").unwrap_or(host)).is_ok()
            }
        }
    }
}

/// A host that the certificate in this file names, and `hosts` lacks. `None` also for an invalid file.
#[doc(hidden)]
#[must_use]
pub fn dropped_host(cert: &Path, hosts: &[String]) -> Option<String> {
    let der = pem::certificates(&fs::read(cert).ok()?).ok()?;
    let names = Certificate::parse(der.first()?).ok()?.alt_names;
    let plain =
        |host: &str| host.parse::<IpAddr>().map_or_else(|_| host.to_ascii_lowercase(), |it| it.to_string());
    let mut named = names.iter().filter_map(|name| Some(plain(name.split_once(':')?.1)));
    named.find(|name| hosts.iter().all(|host| plain(host) != *name))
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
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().map_err(io::Error::other)?;
        let pem = params.self_signed(&key).map_err(io::Error::other)?.pem();
        Ok(Self { issuer: Issuer::new(params, key), pem })
    }

    /// Reads a CA that stays valid for this number of days. It is the first certificate of its file.
    #[doc(hidden)]
    pub fn load(cert: &Path, key: &Path, days: u64) -> io::Result<Self> {
        let (cert, key) = (File::read(cert)?, File::read(key)?);
        let pair = credentials::KeyPair::parse(&cert, &key, Holder::Node)?;
        if pair.not_after < now() + days * DAY_SECONDS {
            let end = date(pair.not_after);
            let text =
                format!("the CA expires on {end}, within {days} days; pass fewer --days, or replace the CA");
            return Err(cert.error(text).into());
        }
        let der = pem::private_key(&key.bytes).map_err(|reason| key.error(reason))?;
        let signer = KeyPair::try_from(&der).map_err(|error| key.error(error))?;
        let params = params_of_ca(&pair.certified.cert[0], &signer).map_err(|reason| cert.error(reason))?;
        let text = String::from_utf8_lossy(&cert.bytes);
        if text.contains("PRIVATE KEY") {
            return Err(cert.error("the file must hold no key, because each node gets a copy").into());
        }
        Ok(Self { issuer: Issuer::new(params, signer), pem: text.into_owned() })
    }

    /// The certificate and the key of the CA itself.
    #[doc(hidden)]
    #[must_use]
    pub fn own(&self) -> Issued {
        Issued { cert: self.pem(), key: self.issuer.key().serialize_pem() }
    }

    /// The certificate of the CA, in PEM.
    #[must_use]
    pub fn pem(&self) -> String {
        self.pem.clone()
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
        let cert = params.signed_by(&key, &self.issuer).map_err(io::Error::other)?;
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
        replace(key, &self.key, 0o600)?;
        replace(cert, &self.cert, 0o644)
    }
}

/// Replaces a file atomically. The new one has this mode, and never follows a link.
fn replace(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let partial = path.with_added_extension("partial");
    // If the file of an interrupted run cannot be removed, creating it fails.
    let _ = fs::remove_file(&partial);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&partial)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(partial, path)
}

/// The fields of an existing CA that its certificates repeat: its subject, and the id of its key.
fn params_of_ca(der: &[u8], key: &KeyPair) -> Result<CertificateParams, String> {
    let (_, ca) = x509_parser::parse_x509_certificate(der).map_err(|error| error.to_string())?;
    if !ca.is_ca() {
        return Err("the certificate is not that of a CA".into());
    }
    let mut params = CertificateParams::default();
    params
        .distinguished_name
        .push(DnType::CommonName, Certificate::parse(der)?.common_name.unwrap_or_default());
    for extension in ca.extensions() {
        if let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() {
            params.key_identifier_method = KeyIdMethod::PreSpecified(id.0.to_vec());
        }
    }
    // Verifiers compare the bytes of the names.
    let sample = params.self_signed(key).map_err(|error| error.to_string())?;
    if Certificate::parse(sample.der())?.subject != ca.subject().as_raw() {
        return Err("the subject is not only a common name in UTF-8; use the tool that made this CA".into());
    }
    Ok(params)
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
