//! Finds certificates and keys in PEM files. Accepts a byte-order mark, CRLF, indentation, and text between
//! the sections.

use distribkv_base::input::text::without_mark;
use rustls::pki_types::pem::{Error, PemObject};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

/// The first bytes of binary certificates and keys: an ASN.1 sequence.
const DER_PREFIX: &[u8] = &[0x30];

/// All certificates of a file; at least one.
pub(super) fn certificates(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    sections(bytes, "certificate")
}

fn sections<T: PemObject>(bytes: &[u8], kind: &str) -> Result<Vec<T>, String> {
    let text = normalized(bytes)?;
    let found: Result<Vec<_>, _> = T::pem_slice_iter(text.as_bytes()).collect();
    let found = found.and_then(|found| if found.is_empty() { Err(Error::NoItemsFound) } else { Ok(found) });
    found.map_err(|error| describe(&error, kind, &text))
}

/// The revocation lists of a file; at least one. etcd has them in binary form.
pub(super) fn revocation_lists(bytes: &[u8]) -> Result<Vec<CertificateRevocationListDer<'static>>, String> {
    if bytes.starts_with(DER_PREFIX) {
        return Ok(vec![bytes.to_vec().into()]);
    }
    sections(bytes, "revocation list")
}

/// The first private key of a file: PKCS#1, PKCS#8 or SEC1.
pub(super) fn private_key(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    let text = normalized(bytes)?;
    let labelled = PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| {
        if text.contains("BEGIN ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
            return "the key is encrypted; decrypt it with `openssl pkey -in FILE -out NEW`".into();
        }
        describe(&error, "private key", &text)
    })?;
    // The contents decide the format: some tools write PKCS#8 under the label of PKCS#1.
    Ok(PrivateKeyDer::try_from(labelled.secret_der().to_vec()).unwrap_or(labelled))
}

fn normalized(bytes: &[u8]) -> Result<String, String> {
    let text = String::from_utf8_lossy(without_mark(bytes)?);
    if bytes.starts_with(DER_PREFIX) && !text.contains("-----BEGIN") {
        return Err(
            "the file is binary; convert a certificate with `openssl x509 -inform DER -in FILE -out \
                    NEW`, a key with `openssl pkey -inform DER -in FILE -out NEW`, and PKCS#12 with `openssl \
                    pkcs12 -noenc -in FILE -out NEW`"
                .into(),
        );
    }
    // Concatenated files may have a mark each, and no final newline.
    let text = text.replace('\u{feff}', "").replace("----------BEGIN", "-----\n-----BEGIN");
    Ok(text.lines().flat_map(|line| [line.trim(), "\n"]).collect())
}

fn describe(error: &Error, wanted: &str, text: &str) -> String {
    let first_label = text.lines().find_map(|line| line.strip_prefix("-----BEGIN ")?.split('-').next());
    match (error, first_label) {
        (Error::NoItemsFound, Some(label)) => format!("the file has no {wanted}; it starts with a {label}"),
        (Error::NoItemsFound, None) => format!("the file has no {wanted} in PEM format"),
        (Error::MissingSectionEnd { .. }, _) => "the file is truncated: an END line is missing".into(),
        // The text of the error may quote parts of a key.
        _ => "the file is not valid PEM".into(),
    }
}
