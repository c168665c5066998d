//! Configures a client of S3 from the `AWS_*` variables, and keeps their secrets out of errors.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::{Certificate, ClientOptions, RetryConfig};

use super::errors;
use crate::key_file::read_keys;

const KEY_ID: &str = "AWS_ACCESS_KEY_ID";
const SECRETS: [&str; 5] =
    [KEY_ID, "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_TOKEN", "AWS_SSE_CUSTOMER_KEY_BASE64"];
/// The first one that is set applies.
const ENDPOINTS: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
/// Without any of these, the client asks the metadata service of the instance for credentials.
const CREDENTIAL_SOURCES: [&str; 5] = [
    KEY_ID,
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_SKIP_SIGNATURE",
];
const SET_KEYS: &str = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
const READ_TIMEOUT: &str = "AWS_READ_TIMEOUT";
const SILENCE_DEFAULT: Duration = Duration::from_secs(60);
/// Shorter parts of a secret could be ordinary words.
const SECRET_PIECE_MIN: usize = 8;
const CAUSE_CHARS_MAX: usize = 400;

/// The variables that are not empty.
pub(crate) struct Variables(BTreeMap<String, String>);

impl Variables {
    pub(crate) fn new(all: impl IntoIterator<Item = (impl AsRef<OsStr>, impl AsRef<OsStr>)>) -> Self {
        let mut variables = BTreeMap::new();
        for (name, value) in all {
            let (name, value) = (name.as_ref().to_string_lossy(), value.as_ref().to_string_lossy());
            // A secret from a file often ends with a newline.
            if name.starts_with("AWS_") && !value.trim().is_empty() {
                variables.insert(name.into(), value.trim().into());
            }
        }
        Self(variables)
    }

    /// Returns the settings of the bucket, and those of the connections to it.
    pub(super) fn configure(&self, bucket: &str) -> Result<(AmazonS3Builder, ClientOptions), String> {
        self.check()?;
        let mut builder = AmazonS3Builder::new();
        let mut options = self.options()?;
        for (name, value) in &self.0 {
            match name.to_ascii_lowercase().parse() {
                Ok(AmazonS3ConfigKey::Client(key)) => options = options.with_config(key, value),
                Ok(key) => builder = builder.with_config(key, value),
                Err(_) => {}
            }
        }
        let builder = builder
            .with_bucket_name(bucket)
            .with_client_options(options.clone().with_read_timeout(self.silence_max()?))
            .with_retry(RetryConfig { max_retries: 0, ..Default::default() })
            // Not every server has bulk deletes, and an object took a request of its own to write anyway.
            .with_disable_bulk_delete(true);
        Ok((builder, options))
    }

    pub(super) fn silence_max(&self) -> Result<Duration, String> {
        let time = self.0.get(READ_TIMEOUT).map_or(Ok(SILENCE_DEFAULT), |it| humantime::parse_duration(it));
        time.map_err(|error| format!("{READ_TIMEOUT}: {error}"))
    }

    pub(super) fn ca_bundle(&self) -> Option<&str> {
        self.0.get("AWS_CA_BUNDLE").map(String::as_str)
    }

    /// Whether it is a directory bucket of Amazon, which supports neither MD5 nor `start-after`.
    pub(super) fn is_express(&self) -> bool {
        self.0.get("AWS_S3_EXPRESS").is_some_and(|it| is_true(it))
    }

    pub(super) fn sends_md5(&self) -> bool {
        !self.is_express() && !self.0.contains_key("AWS_CHECKSUM_ALGORITHM")
    }

    fn check(&self) -> Result<(), String> {
        for name in SECRETS.into_iter().chain(ENDPOINTS).chain(["AWS_REGION", "AWS_DEFAULT_REGION"]) {
            if self.0.get(name).is_some_and(|value| value.contains(char::is_control)) {
                return Err(format!("{name} contains a control character"));
            }
        }
        if self.uses_instance_role() && self.0.contains_key("AWS_PROFILE") {
            return Err(format!(
                "AWS_PROFILE is not read: {SET_KEYS}, as `aws configure export-credentials --format env` \
                 prints them"
            ));
        }
        let is_disabled =
            self.0.get("AWS_EC2_METADATA_DISABLED").is_some_and(|it| it.eq_ignore_ascii_case("true"));
        if self.uses_instance_role() && is_disabled {
            return Err(format!("there are no credentials: {SET_KEYS}"));
        }
        Ok(())
    }

    fn uses_instance_role(&self) -> bool {
        !CREDENTIAL_SOURCES.iter().any(|name| self.0.contains_key(*name))
    }

    fn options(&self) -> Result<ClientOptions, String> {
        let mut options = ClientOptions::new().with_timeout_disabled();
        if let Some((name, endpoint)) = ENDPOINTS.iter().find_map(|name| self.0.get_key_value(*name)) {
            let is_plain = endpoint.starts_with("http://");
            let port = endpoint.split('/').nth(2).and_then(|host| host.rsplit(']').next()?.split_once(':'));
            if !(is_plain || endpoint.starts_with("https://"))
                || port.is_some_and(|(_, port)| port.parse::<u16>().is_err())
                || endpoint.contains(['@', '?', '#', ' '])
            {
                return Err(format!(
                    "{name} must be a URL such as https://s3.example:9000, without credentials"
                ));
            }
            // A host without certificates could not create the client otherwise.
            let needs_no_tls = is_plain && self.0.contains_key(KEY_ID);
            options = options.with_allow_http(is_plain).with_no_system_certificates(needs_no_tls);
        }
        if let Some(path) = self.ca_bundle() {
            let pem = read_keys(path.as_ref()).map_err(|error| format!("AWS_CA_BUNDLE {path}: {error}"))?;
            let certificates = Certificate::from_pem_bundle(pem.as_bytes()).ok().filter(|it| !it.is_empty());
            for certificate in
                certificates.ok_or_else(|| format!("AWS_CA_BUNDLE {path} has no certificate"))?
            {
                options = options.with_root_certificate(certificate);
            }
        }
        Ok(options)
    }

    /// The cause of an error in one line, without secrets, and with a remedy if one is known.
    pub(crate) fn cause_of(&self, error: &object_store::Error) -> String {
        let mut cause = errors::cause_of(error);
        for name in SECRETS {
            if let Some(secret) = self.0.get(name) {
                // The letters and digits between its other characters survive any escaping.
                let pieces = secret
                    .split(|it: char| !it.is_ascii_alphanumeric())
                    .filter(|it| it.len() >= SECRET_PIECE_MIN);
                for piece in [secret.as_str()].into_iter().chain(pieces) {
                    cause = cause.replace(piece, &format!("[{name}]"));
                }
            }
        }
        let mut cause: String = cause.chars().filter(|it| !it.is_control()).take(CAUSE_CHARS_MAX).collect();
        if self.uses_instance_role() && errors::is_of_metadata_service(error) {
            cause += &format!("; this host has no role of an instance, so {SET_KEYS}");
        } else if let Some(remedy) = errors::remedy_for(&cause) {
            cause += &format!("; {remedy}");
        }
        cause
    }
}

/// The spellings that `object_store` accepts.
pub(super) fn is_true(value: &str) -> bool {
    ["1", "true", "on", "yes", "y"].iter().any(|it| value.eq_ignore_ascii_case(it))
}
