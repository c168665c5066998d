//! The global flags, and the connection that they describe. The doc comments of fields are help texts.

use std::ffi::OsString;
use std::time::Duration;

use distribkv_base::input::{address, password};
use distribkv_client::tls::{Files, TlsArgs};
use distribkv_client::{Clerk, Credentials, Options, Security};

use super::context::Context;
use super::failure::Failure;
use super::forwards;
use super::print::Format;
use super::values;
use super::values::{KEYSPACE_VARIABLE, KeyspaceName};

/// Separates the flags of all commands from a command's own flags, which the help lists first.
const GLOBAL_HEADING: &str = "Global options";
/// The variable that holds the endpoints if the flag is not given.
const ENDPOINTS_VARIABLE: &str = "KVCTL_ENDPOINTS";
const CONNECT_TO_VARIABLE: &str = "KVCTL_CONNECT_TO";
/// The endpoints of `kvserver local`.
const ENDPOINTS_DEFAULT: &str = "localhost:10001,localhost:10002,localhost:10003";
/// How long a node may go without sending data, if `--timeout` is not given. It sends none while it writes a
/// table, which takes minutes if the table is large.
const DATA_TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);

#[derive(Debug, clap::Args)]
pub struct GlobalArgs {
    /// Addresses of one or more nodes, as host:port, with IPv6 addresses in brackets. The client gets the
    /// other nodes from them [env: KVCTL_ENDPOINTS] [default:
    /// localhost:10001,localhost:10002,localhost:10003]
    // Not read by clap, which would show the variable's value in the help and the flag in every usage line.
    #[arg(long, value_name = "HOST:PORT,...", global = true)]
    #[arg(help_heading = GLOBAL_HEADING)]
    pub endpoints: Option<Vec<String>>,
    /// Reaches the node with the address NODE at TARGET, such as a forwarded port. Both are host:port. TLS
    /// still verifies the host of NODE [env: KVCTL_CONNECT_TO]
    #[arg(long, value_name = "NODE=TARGET,...", global = true)]
    #[arg(help_heading = GLOBAL_HEADING)]
    pub connect_to: Vec<String>,
    #[command(flatten)]
    pub tls: TlsArgs,
    /// Logs in as this user. Without a password, kvctl takes it from KVCTL_PASSWORD or asks for it [env:
    /// KVCTL_USER]
    #[arg(long, value_name = "NAME[:PASSWORD]", global = true)]
    #[arg(help_heading = GLOBAL_HEADING)]
    pub user: Option<String>,
    /// Output format: text, or json with one object per line
    #[arg(
        long,
        alias = "write-out",
        short_alias = 'w',
        value_enum,
        default_value_t = Format::Text,
        value_name = "FORMAT",
        hide_possible_values = true,
        global = true
    )]
    #[arg(help_heading = GLOBAL_HEADING)]
    pub output: Format,
    /// Timeout of the command: 500ms, 5s, 1m30s, or a number of seconds. For scan, export, import, delete
    /// --prefix, usage, import-etcd, backup, member and keyspace, the maximum time without progress; for
    /// watch, without a node [default: 10s]
    // An option, because backup has another default.
    #[arg(long, value_parser = values::duration, value_name = "TIME", global = true)]
    #[arg(help_heading = GLOBAL_HEADING)]
    pub timeout: Option<Duration>,
    /// The keyspace: native, whose keys are spread over all shards, etcd, which etcd clients see by default,
    /// or a created one [env: KVCTL_KEYSPACE] [default: native for get, put, delete, scan, export and import,
    /// otherwise etcd]
    #[arg(long, value_parser = KeyspaceName::parse, value_name = "NAME", global = true)]
    #[arg(help_heading = GLOBAL_HEADING)]
    pub keyspace: Option<KeyspaceName>,
}

impl GlobalArgs {
    /// Loads the certificates, and may ask for a password. The first call opens the connections.
    pub fn connect(self, keyspace: KeyspaceName, options: Options) -> Result<Context, Failure> {
        let endpoints = endpoints(self.endpoints, std::env::var_os(ENDPOINTS_VARIABLE))?;
        let tls = self.tls.or_variables("KVCTL");
        let user = self.user.or_else(|| std::env::var("KVCTL_USER").ok().filter(|user| !user.is_empty()));
        if user.is_some() {
            tls.check_login(endpoints.scheme).map_err(Failure::usage)?;
        }
        let anonymous_tls = tls.cert.is_some().then(|| Files { ca: tls.cacert.clone(), ..Files::default() });
        let tls = tls.load(endpoints.scheme).map_err(Failure::usage)?;
        let has_tls = tls.is_some();
        let mut security = Security::default().with_tls(tls).with_credentials(credentials(user)?);
        let of_variable = std::env::var(CONNECT_TO_VARIABLE).unwrap_or_default();
        security = forwards::add(security, CONNECT_TO_VARIABLE, &[of_variable])?;
        security = forwards::add(security, "--connect-to", &self.connect_to)?;
        let variable = std::env::var_os(KEYSPACE_VARIABLE).unwrap_or_default();
        let named = self.keyspace.or_else(|| KeyspaceName::parse(variable.to_string_lossy().trim()).ok());
        if let KeyspaceName::Created(name) = &keyspace {
            security = security.with_keyspace(name);
        } else if matches!(named, Some(KeyspaceName::Etcd | KeyspaceName::Native)) {
            // The native keys share the endpoints and the users of `etcd`.
            security = security.with_keyspace(KeyspaceName::Etcd.name());
        }
        let clerk = Clerk::connect_secure(endpoints.addresses, options.clone(), security.clone())
            .map_err(Failure::usage)?;
        Ok(Context {
            etcd: (keyspace != KeyspaceName::Native).then(|| clerk.keyspace()),
            clerk,
            keyspace,
            is_keyspace_named: named.is_some(),
            format: self.output,
            timeout: options.timeout,
            data_timeout: self.timeout.unwrap_or(DATA_TIMEOUT_DEFAULT),
            has_tls,
            anonymous_tls,
            options,
            security,
        })
    }
}

/// The endpoints of the flag, or else of the environment variable if it is not empty, or else of `kvserver
/// local`.
fn endpoints(flag: Option<Vec<String>>, variable: Option<OsString>) -> Result<address::Endpoints, Failure> {
    let variable = variable.map(|value| value.to_string_lossy().into_owned());
    let (setting, texts) = match (flag, variable.filter(|value| !value.trim().is_empty())) {
        (Some(flag), _) => ("--endpoints", flag),
        (None, Some(variable)) => (ENDPOINTS_VARIABLE, vec![variable]),
        (None, None) => ("--endpoints", vec![ENDPOINTS_DEFAULT.to_owned()]),
    };
    address::parse_endpoints(&texts).map_err(|fault| Failure::usage(format!("{setting} {fault}")))
}

fn credentials(user: Option<String>) -> Result<Option<Credentials>, Failure> {
    let Some(user) = user else { return Ok(None) };
    let (name, password) = password::of_user(&user, "KVCTL_PASSWORD").map_err(Failure::usage)?;
    Ok(Some(Credentials::new(name, password)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_come_from_the_flag_the_variable_or_the_default() {
        let read = |flag: Option<&str>, variable: Option<&str>| {
            endpoints(flag.map(|flag| vec![flag.to_owned()]), variable.map(OsString::from))
        };
        let of = |flag, variable| read(flag, variable).expect("valid addresses").addresses;
        assert_eq!(of(Some("a:1"), Some("b:2")), ["a:1"]);
        assert_eq!(of(None, Some("b:2,c:3")), ["b:2", "c:3"]);
        assert_eq!(of(Some("http://a:1/, [::1]:2,"), None), ["a:1", "[::1]:2"]);
        for unset in [None, Some(""), Some(" ")] {
            assert_eq!(of(None, unset), ["localhost:10001", "localhost:10002", "localhost:10003"]);
        }
        let refused = |flag, variable| read(flag, variable).expect_err("an invalid address").to_string();
        assert!(refused(Some("a"), None).starts_with("--endpoints \"a\": the port is missing"));
        assert!(refused(None, Some("a:1,b:0")).starts_with("KVCTL_ENDPOINTS \"b:0\": the port"));
    }
}
