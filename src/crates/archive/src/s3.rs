//! Configures a client of S3 from the `AWS_*` variables, and keeps their secrets out of errors.

use std::collections::BTreeMap;
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::{Certificate, ClientOptions, RetryConfig};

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
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const RETRIES_MAX: usize = 6;
/// Shorter parts of a secret could be ordinary words.
const SECRET_PIECE_MIN: usize = 8;
const CAUSE_CHARS_MAX: usize = 400;

/// The variables that are not empty.
pub(crate) struct Variables(BTreeMap<String, String>);

impl Variables {
    pub(crate) fn read() -> Self {
        let mut variables = BTreeMap::new();
        for (name, value) in std::env::vars_os() {
            let (name, value) = (name.to_string_lossy(), value.to_string_lossy());
            // A secret from a file often ends with a newline.
            if name.starts_with("AWS_") && !value.trim().is_empty() {
                variables.insert(name.into(), value.trim().into());
            }
        }
        Self(variables)
    }

    pub(crate) fn connect(&self, bucket: &str) -> Result<AmazonS3, String> {
        self.check()?;
        let retry =
            RetryConfig { max_retries: RETRIES_MAX, retry_timeout: REQUEST_TIMEOUT, ..Default::default() };
        let mut builder = AmazonS3Builder::new().with_client_options(self.options()?).with_retry(retry);
        for (name, value) in &self.0 {
            if let Ok(key) = name.to_ascii_lowercase().parse() {
                builder = builder.with_config(key, value);
            }
        }
        builder.with_bucket_name(bucket).build().map_err(|error| self.cause_of(&error))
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
        let mut options = ClientOptions::new().with_timeout(REQUEST_TIMEOUT);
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
        if let Some(path) = self.0.get("AWS_CA_BUNDLE") {
            let pem = std::fs::read(path).map_err(|error| format!("AWS_CA_BUNDLE {path}: {error}"))?;
            let certificates = Certificate::from_pem_bundle(&pem).ok().filter(|it| !it.is_empty());
            for certificate in
                certificates.ok_or_else(|| format!("AWS_CA_BUNDLE {path} has no certificate"))?
            {
                options = options.with_root_certificate(certificate);
            }
        }
        Ok(options)
    }

    /// The cause of an error in one line. The body of a refusal may repeat the signed request with its token,
    /// so only its code and its message are kept.
    pub(crate) fn cause_of(&self, error: &object_store::Error) -> String {
        let text = error.to_string();
        let element = |name| text.split_once(&format!("<{name}>"))?.1.split('<').next();
        let status = text.split_once("status code: ").and_then(|(_, rest)| rest.split(':').next());
        let mut cause = match (element("Code"), status) {
            (Some(code), _) => format!("{code}: {}", element("Message").unwrap_or_default()),
            (None, Some(status)) => format!("the server answered {status}"),
            (None, None) => without_retries(&text, root_of(error)),
        };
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
        if self.uses_instance_role() && text.contains("/latest/") {
            cause += &format!("; this host has no role of an instance, so {SET_KEYS}");
        } else if cause.contains("UnknownIssuer") {
            cause += "; name the server's CA in AWS_CA_BUNDLE";
        } else if cause.contains("InvalidContentType") {
            cause += "; a server without TLS needs http:// in AWS_ENDPOINT_URL";
        }
        cause
    }
}

/// The innermost cause of an error.
pub(crate) fn root_of(error: &object_store::Error) -> &(dyn std::error::Error + 'static) {
    let mut root: &(dyn std::error::Error + 'static) = error;
    while let Some(source) = root.source() {
        root = source;
    }
    root
}

/// The server and the failure, which stay the same from one attempt to the next.
fn without_retries(text: &str, root: &dyn std::error::Error) -> String {
    match text.split_once("://").and_then(|(_, rest)| rest.split(['/', ' ']).next()) {
        Some(server) => format!("{}: {root}", server.rsplit('@').next().unwrap_or_default()),
        None => root.to_string(),
    }
}

/// Whether only other credentials or settings can help.
pub(crate) fn is_refusal(error: &object_store::Error) -> bool {
    let text = error.to_string();
    [
        "status code: 401",
        "status code: 403",
        "NoSuchBucket",
        "AuthorizationHeaderMalformed",
        "configured region",
    ]
    .iter()
    .any(|sign| text.contains(sign))
}
