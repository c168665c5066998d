//! The source of `import-etcd` or of a mirror: its flags, and the revisions that follow it.

use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use distribkv_archive::source::AHEAD;
use distribkv_base::ids::Revision;
use distribkv_base::input::{address, password, path};
use distribkv_client::keyspace::KeyRange;
use distribkv_client::tls::TlsArgs;
use distribkv_client::wire::etcdserverpb as pb;
use distribkv_client::{Clerk, Credentials, Options, Security};

use super::context::Context;
use super::failure::Failure;
use super::forwards;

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
    /// Like --connect-to, for the source
    #[arg(long, value_name = "NODE=TARGET,...")]
    pub source_connect_to: Vec<String>,
}

pub const CERTIFICATE_DROPPED: &str = "the source is read with a client certificate, and the target needs \
    neither a certificate nor a login, so every client could read and change the keys. Start its nodes with \
    --client-cert-auth, or run `kvctl auth enable`. --allow-public copies anyway";

impl SourceFlags {
    pub fn has_credentials(&self) -> bool {
        self.source_user.is_some() || self.source_cert.is_some()
    }

    /// Whether the source is read with a certificate, and the target also serves clients without one.
    pub async fn is_stricter_than(&self, target: &Context) -> bool {
        self.source_cert.is_some() && !Box::pin(target.requires_certificate()).await
    }

    /// A client of the source. It gets none of the target's certificates or credentials.
    pub fn connect(&self, source: &str, keyspace: Option<&str>, timeout: Duration) -> Result<Clerk, Failure> {
        let endpoints = parse_source(source)?;
        let tls = TlsArgs {
            cacert: self.source_cacert.clone(),
            cert: self.source_cert.clone(),
            key: self.source_key.clone(),
        };
        let user = self.source_user.as_ref().map(|user| password::of_user(user, "KVCTL_SOURCE_PASSWORD"));
        let user =
            user.transpose().map_err(|text| Failure::usage(text.replacen("--user", "--source-user", 1)))?;
        let mut security = Security::default()
            .with_tls(tls.load(endpoints.scheme).map_err(Failure::usage)?)
            .with_credentials(user.map(|(name, password)| Credentials::new(name, password)));
        security = forwards::add(security, "--source-connect-to", &self.source_connect_to)?;
        if let Some(name) = keyspace {
            security = security.with_keyspace(name);
        }
        let options = Options { timeout, ..Options::default() };
        Clerk::connect_secure(endpoints.addresses, options, security).map_err(Failure::usage)
    }
}

pub fn parse_source(source: &str) -> Result<address::Endpoints, Failure> {
    address::parse_endpoints(&[source]).map_err(|fault| Failure::usage(format!("SOURCE {fault}")))
}

pub fn all_keys(revision: Revision) -> pb::RangeRequest {
    let KeyRange { key, range_end } = KeyRange::of_prefix(b"");
    pb::RangeRequest { key, range_end, revision: revision.0.cast_signed(), ..Default::default() }
}

/// The distance of the target's revisions from the source's. It grows by 1000 a second, so that a repeated
/// import into a new cluster also starts above the revisions that the first one has issued at a lower rate.
/// It stays below the distance of a restore, so that a backup from before the import continues above it.
pub fn revision_gap() -> i64 {
    let start_of_2026 = UNIX_EPOCH + Duration::from_secs(1_767_225_600);
    let since = SystemTime::now().duration_since(start_of_2026).unwrap_or_default();
    since.as_millis().clamp(1 << 32, (AHEAD / 2).into()).try_into().expect("it is clamped")
}
