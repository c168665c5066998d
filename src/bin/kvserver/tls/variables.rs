//! The environment variables of etcd, for nodes that start in its place.
//!
//! Invariant: no variable is ignored silently. One with a flag of the same name sets it, unless a flag or a
//! file has. One that asks for a protection that the node lacks prevents the start. The others are logged.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;

use distribkv_base::input::duration::{Unit, parse_whole};
use distribkv_base::input::path;
use distribkv_shard::config::Node;

/// Protections that a node lacks: the variable, its values that ask for nothing, and the way out.
const UNSUPPORTED: &[(&str, &[&str], &str)] = &[
    ("ETCD_AUTO_TLS", FALSE, "a node creates no certificates; use --cert-file and --key-file"),
    ("ETCD_PEER_AUTO_TLS", FALSE, "a node creates no certificates; use --peer-cert-file"),
    ("ETCD_CA_FILE", &[], "use --trusted-ca-file"),
    ("ETCD_PEER_CA_FILE", &[], "use --peer-trusted-ca-file"),
    ("ETCD_CLIENT_CRL_FILE", &[], "there are no revocation lists; replace the CA instead"),
    ("ETCD_PEER_CRL_FILE", &[], "there are no revocation lists; use --peer-cert-allowed-cn"),
    ("ETCD_CLIENT_CERT_ALLOWED_HOSTNAME", &[], "restrict clients with a CA of their own, or with users"),
    ("ETCD_CIPHER_SUITES", &[], "the ciphers are fixed: ECDHE with AES-GCM or ChaCha20"),
    ("ETCD_TLS_MIN_VERSION", &["TLS1.2"], "a node always accepts TLS 1.2 and 1.3"),
    ("ETCD_HOST_WHITELIST", &["*"], "a node does not check the Host header; use TLS"),
    ("ETCD_CONFIG_FILE", &[], "a node does not read etcd's file, which may turn on TLS; use --config"),
    ("ETCD_ROOT_PASSWORD", &[], "use `kvctl user add root` and `kvctl auth enable`"),
    ("ETCD_ROOT_PASSWORD_FILE", &[], "use `kvctl user add root` and `kvctl auth enable`"),
];

/// Lists of URLs, in which `https://` asks for TLS.
const CLIENT_URLS: &[&str] = &[
    "ETCD_LISTEN_CLIENT_URLS",
    "ETCD_LISTEN_CLIENT_HTTP_URLS",
    "ETCD_ADVERTISE_CLIENT_URLS",
    "ETCD_LISTEN_METRICS_URLS",
];
const PEER_URLS: &[&str] =
    &["ETCD_LISTEN_PEER_URLS", "ETCD_INITIAL_ADVERTISE_PEER_URLS", "ETCD_INITIAL_CLUSTER"];

/// The booleans of Go.
const TRUE: &[&str] = &["1", "t", "T", "true", "TRUE", "True"];
const FALSE: &[&str] = &["0", "f", "F", "false", "FALSE", "False"];

/// A setting that has a variable.
#[derive(PartialEq)]
enum Setting<'a> {
    File(&'a mut Option<PathBuf>),
    Switch(&'a mut bool),
    Names(&'a mut Vec<String>),
    Seconds(&'a mut u64),
}

impl Setting<'_> {
    fn set(&mut self, value: &OsString) -> Result<(), String> {
        let text = value.to_string_lossy();
        match self {
            Self::File(file) => **file = Some(path::expand(value.into())?),
            Self::Switch(switch) if TRUE.contains(&&*text) => **switch = true,
            Self::Switch(switch) if FALSE.contains(&&*text) => **switch = false,
            Self::Switch(_) => return Err(format!("{text:?} is neither true nor false")),
            Self::Names(names) => **names = text.split(',').map(str::to_owned).collect(),
            Self::Seconds(seconds) => **seconds = parse_whole(&text, Unit::Seconds)?,
        }
        Ok(())
    }
}

fn settings_of(node: &mut Node) -> BTreeMap<&'static str, Setting<'_>> {
    BTreeMap::from([
        ("ETCD_CERT_FILE", Setting::File(&mut node.cert_file)),
        ("ETCD_KEY_FILE", Setting::File(&mut node.key_file)),
        ("ETCD_TRUSTED_CA_FILE", Setting::File(&mut node.trusted_ca_file)),
        ("ETCD_CLIENT_CERT_AUTH", Setting::Switch(&mut node.client_cert_auth)),
        ("ETCD_PEER_CERT_FILE", Setting::File(&mut node.peer_cert_file)),
        ("ETCD_PEER_KEY_FILE", Setting::File(&mut node.peer_key_file)),
        ("ETCD_PEER_TRUSTED_CA_FILE", Setting::File(&mut node.peer_trusted_ca_file)),
        ("ETCD_PEER_CLIENT_CERT_AUTH", Setting::Switch(&mut node.peer_client_cert_auth)),
        ("ETCD_PEER_CERT_ALLOWED_CN", Setting::Names(&mut node.peer_cert_allowed_cn)),
        ("ETCD_PEER_CERT_ALLOWED_HOSTNAME", Setting::Names(&mut node.peer_cert_allowed_hostname)),
        ("ETCD_AUTH_TOKEN_TTL", Setting::Seconds(&mut node.auth_token_ttl_s)),
    ])
}

/// The variables `ETCD_*` that are not empty.
pub struct Variables(BTreeMap<String, OsString>);

impl Variables {
    pub fn of_process() -> Self {
        let named = std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value)));
        Self(named.filter(|(name, value)| name.starts_with("ETCD_") && !value.is_empty()).collect())
    }

    /// Sets the settings that still have their default. [`Self::check`] reports invalid values.
    pub fn apply(&self, node: &mut Node) {
        let mut defaults = Node::default();
        for ((name, mut setting), default) in
            settings_of(node).into_iter().zip(settings_of(&mut defaults).values())
        {
            if let Some(value) = self.0.get(name).filter(|_| setting == *default) {
                let _ = setting.set(value);
            }
        }
    }

    /// Compares the variables with the final settings, and returns the warnings.
    ///
    /// # Errors
    /// A variable is invalid, or the node would run without the protection that it asks for.
    pub fn check(&self, node: &Node) -> Result<Vec<String>, String> {
        let (mut warnings, mut ignored) = (Vec::new(), Vec::new());
        for (name, value) in &self.0 {
            let mut wanted = node.clone();
            let set = settings_of(&mut wanted).get_mut(name.as_str()).map(|setting| setting.set(value));
            if set.transpose().map_err(|reason| format!("{name}: {reason}"))?.is_none() {
                check_protection(name, &value.to_string_lossy(), node)?;
                ignored.push(name.as_str());
            } else if wanted != *node {
                warnings.push(format!("ignoring the variable {name}: a flag or a file sets another value"));
            }
        }
        if !ignored.is_empty() {
            warnings.push(format!("ignoring these variables of etcd: {}", ignored.join(", ")));
        }
        Ok(warnings)
    }

    /// The variable that stands for a flag, if it is set.
    pub fn of_flag(&self, flag: &str) -> Option<String> {
        let name = format!("ETCD_{}", flag.trim_start_matches('-').replace('-', "_").to_uppercase());
        self.0.contains_key(&name).then_some(name)
    }
}

fn check_protection(name: &str, value: &str, node: &Node) -> Result<(), String> {
    let asks_for_tls =
        |names: &[&str]| names.contains(&name) && (value.contains("https://") || value.contains("unixs://"));
    let advice = match UNSUPPORTED.iter().find(|(known, ..)| *known == name) {
        Some((_, harmless, advice)) if !harmless.contains(&value) => *advice,
        _ if asks_for_tls(CLIENT_URLS) && node.cert_file.is_none() => "set --cert-file and --key-file",
        _ if asks_for_tls(PEER_URLS) && node.peer_cert_file.is_none() => {
            "set --peer-cert-file, --peer-key-file and --peer-trusted-ca-file"
        }
        _ => return Ok(()),
    };
    Err(format!(
        "the variable {name} asks for a protection that this node would not give: {advice}. To start without \
         the protection, unset the variable"
    ))
}
