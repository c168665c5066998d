//! The flags that connect to the source of an import or a mirror.

use std::path::PathBuf;
use std::time::Duration;

use distribkv_base::input::{address, password, path};
use distribkv_client::tls::TlsArgs;
use distribkv_client::{Clerk, Credentials, Options, Security};

use crate::failure::Failure;

#[derive(Debug, clap::Args)]
pub struct SourceFlags {
    /// Like --cacert, for the source
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    pub source_cacert: Option<PathBuf>,
    /// Like --cert, for the source
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    pub source_cert: Option<PathBuf>,
    /// Like --key, for the source
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    pub source_key: Option<PathBuf>,
    /// The user in the source. A missing password comes from KVCTL_SOURCE_PASSWORD, or else from a prompt
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    pub source_user: Option<String>,
}

impl SourceFlags {
    pub fn has_credentials(&self) -> bool {
        self.source_user.is_some() || self.source_cert.is_some()
    }

    /// A client of the source. It gets none of the target's certificates or credentials.
    pub fn connect(&self, source: &str, keyspace: Option<&str>, timeout: Duration) -> Result<Clerk, Failure> {
        let endpoints =
            address::parse_endpoints(&[source]).map_err(|fault| Failure::Address("SOURCE", fault))?;
        let tls = TlsArgs {
            cacert: self.source_cacert.clone(),
            cert: self.source_cert.clone(),
            key: self.source_key.clone(),
        };
        let user = self.source_user.as_ref().map(|user| password::of_user(user, "KVCTL_SOURCE_PASSWORD"));
        let user = user
            .transpose()
            .map_err(|text| Failure::Password(text.replacen("--user", "--source-user", 1)))?;
        let mut security = Security::default()
            .with_tls(tls.load(endpoints.scheme).map_err(Failure::Tls)?)
            .with_credentials(user.map(|(name, password)| Credentials::new(name, password)));
        if let Some(name) = keyspace {
            security = security.with_keyspace(name);
        }
        let options = Options { timeout, ..Options::default() };
        Clerk::connect_secure(endpoints.addresses, options, security).map_err(Failure::Endpoint)
    }
}
