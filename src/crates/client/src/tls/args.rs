//! The TLS flags of client programs.

use std::path::PathBuf;

use distribkv_base::input::address::Scheme;
use distribkv_base::input::path;

use super::client::ClientTls;
use super::error::TlsError;
use super::files::Files;

/// `--cacert`, `--cert` and `--key`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct TlsArgs {
    /// Use TLS, and verify servers with the CAs in this PEM file instead of those of the system
    #[arg(long, value_name = "FILE", value_parser = path::parser(), global = true)]
    #[arg(help_heading = "TLS")]
    pub cacert: Option<PathBuf>,
    /// Use TLS, and identify this client with the certificate in this PEM file
    #[arg(long, value_name = "FILE", value_parser = path::parser(), global = true)]
    #[arg(help_heading = "TLS")]
    pub cert: Option<PathBuf>,
    /// The private key of --cert, as a PEM file
    // Subcommands have arguments with the id `key`.
    #[arg(id = "tls_key", long = "key", value_name = "FILE", value_parser = path::parser(), global = true)]
    #[arg(help_heading = "TLS")]
    pub key: Option<PathBuf>,
}

impl TlsArgs {
    /// Takes missing flags from the variables `PREFIX_CACERT`, `PREFIX_CERT` and `PREFIX_KEY`.
    #[must_use]
    pub fn or_variables(self, prefix: &str) -> Self {
        let variable = |name| {
            let value = std::env::var_os(format!("{prefix}_{name}")).filter(|value| !value.is_empty())?;
            Some(path::expand(value.clone().into()).unwrap_or_else(|_| value.into()))
        };
        self.or(Self { cacert: variable("CACERT"), cert: variable("CERT"), key: variable("KEY") })
    }

    /// Refuses a login in plain text while a variable of etcdctl asks for TLS. These variables are not
    /// followed, because they may describe another cluster.
    pub fn check_login(&self, scheme: Option<Scheme>) -> Result<(), String> {
        let value = |name: &str| std::env::var_os(name).unwrap_or_default();
        let mut names = ["ETCDCTL_CACERT", "ETCDCTL_CERT", "ETCDCTL_KEY"].into_iter();
        let of_endpoints =
            Some("ETCDCTL_ENDPOINTS").filter(|name| value(name).to_string_lossy().contains("https://"));
        match names.find(|name| !value(name).is_empty()).or(of_endpoints) {
            Some(name) if scheme.is_none() && self.files() == Files::default() => Err(format!(
                "the password would be sent in plain text, because {name} is only for etcdctl; use --cacert \
                 for TLS, or http:// in --endpoints"
            )),
            _ => Ok(()),
        }
    }

    fn files(&self) -> Files {
        Files { cert: self.cert.clone(), key: self.key.clone(), ca: self.cacert.clone() }
    }

    /// Takes missing flags from `other`.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self {
            cacert: self.cacert.or(other.cacert),
            cert: self.cert.or(other.cert),
            key: self.key.or(other.key),
        }
    }

    /// The TLS for endpoints with this scheme. Without a scheme, any of the flags turns TLS on.
    ///
    /// # Errors
    /// As [`ClientTls::load`].
    pub fn load(&self, scheme: Option<Scheme>) -> Result<Option<ClientTls>, TlsError> {
        let files = self.files();
        let is_on = scheme.map_or(files != Files::default(), |scheme| scheme == Scheme::Https);
        is_on.then(|| ClientTls::load(files)).transpose()
    }
}
