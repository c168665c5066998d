//! The TLS of a node: its flags, loading at the start, and the warnings about plain text.

use std::net::SocketAddr;
use std::path::PathBuf;

use distribkv::host::cluster_file;
use distribkv::host::exit::Exit;
use distribkv_base::input::path;
use distribkv_client::tls::{
    Files, NodeOptions, NodeTls, PeerPolicy, Protocols, Restrictions, start_reloading,
};
use distribkv_edge::connection::port::{Port, Role};
use distribkv_shard::config::{Node, Settings};

/// The TLS flags of a node.
#[derive(Debug, Default, clap::Args)]
pub struct TlsFlags {
    /// Certificate for clients (PEM), followed by its intermediate CAs. Clients must then use TLS. All TLS
    /// files are reloaded when they change.
    #[arg(long, value_name = "FILE", value_parser = path::parser(), help_heading = "TLS")]
    cert_file: Option<PathBuf>,
    /// Private key of --cert-file (PEM, not encrypted).
    #[arg(long, value_name = "FILE", value_parser = path::parser(), help_heading = "TLS")]
    key_file: Option<PathBuf>,
    /// Accept only clients with a certificate of one of these CAs (PEM).
    #[arg(long, value_name = "FILE", value_parser = path::parser(), help_heading = "TLS")]
    trusted_ca_file: Option<PathBuf>,
    /// Use the common name of a client's certificate as its user name. Needs --trusted-ca-file.
    #[arg(long, value_name = "BOOL", help_heading = "TLS")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    client_cert_auth: Option<bool>,
    /// Certificate for the links between nodes (PEM), valid as server and as client for this node's host in
    /// --peers. All nodes must then use TLS; see --peer-tls-optional.
    #[arg(long, value_name = "FILE", value_parser = path::parser(), help_heading = "TLS")]
    peer_cert_file: Option<PathBuf>,
    /// Private key of --peer-cert-file (PEM, not encrypted).
    #[arg(long, value_name = "FILE", value_parser = path::parser(), help_heading = "TLS")]
    peer_key_file: Option<PathBuf>,
    /// The CAs of the other nodes' certificates (PEM).
    #[arg(long, value_name = "FILE", value_parser = path::parser(), help_heading = "TLS")]
    peer_trusted_ca_file: Option<PathBuf>,
    /// Require a certificate from other nodes. --peer-trusted-ca-file implies it.
    #[arg(long, value_name = "BOOL", help_heading = "TLS")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    peer_client_cert_auth: Option<bool>,
    /// Accept only other nodes whose certificate has one of these common names.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', help_heading = "TLS")]
    peer_cert_allowed_cn: Option<Vec<String>>,
    /// Accept only other nodes whose certificate is valid for one of these host names or IP addresses.
    #[arg(long, value_name = "HOST,...", value_delimiter = ',', help_heading = "TLS")]
    peer_cert_allowed_hostname: Option<Vec<String>>,
    /// Use plain text with nodes that have no --peer-cert-file. To turn on TLS between nodes, restart them
    /// one by one with the peer files and this flag, then again without it. Only then are links protected.
    #[arg(long, value_name = "BOOL", help_heading = "TLS")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    peer_tls_optional: Option<bool>,
    /// Without --cert-file: serve clients with a self-signed certificate in DATA_DIR/fixtures/client.
    #[arg(long, value_name = "BOOL", help_heading = "TLS")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    auto_tls: Option<bool>,
    /// Without --peer-cert-file: encrypt links with a self-signed certificate. Peers are not verified.
    #[arg(long, value_name = "BOOL", help_heading = "TLS")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    peer_auto_tls: Option<bool>,
    /// Refuse the client certificates in this revocation list (DER or PEM).
    #[arg(long, value_name = "FILE", value_parser = path::parser(), help_heading = "TLS")]
    client_crl_file: Option<PathBuf>,
    /// Refuse the peer certificates in this revocation list (DER or PEM).
    #[arg(long, value_name = "FILE", value_parser = path::parser(), help_heading = "TLS")]
    peer_crl_file: Option<PathBuf>,
    /// Certificate for outgoing links, in place of --peer-cert-file. All nodes need one.
    #[arg(long, value_name = "FILE", value_parser = path::parser(), help_heading = "TLS")]
    peer_client_cert_file: Option<PathBuf>,
    /// Private key of --peer-client-cert-file.
    #[arg(long, value_name = "FILE", value_parser = path::parser(), help_heading = "TLS")]
    peer_client_key_file: Option<PathBuf>,
    /// Accept only clients whose certificate has one of these common names.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', help_heading = "TLS")]
    client_cert_allowed_cn: Option<Vec<String>>,
    /// Accept only clients whose certificate is valid for one of these hosts.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', help_heading = "TLS")]
    client_cert_allowed_hostname: Option<Vec<String>>,
    /// Allow only these cipher suites of TLS 1.2, as far as they are supported.
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', help_heading = "TLS")]
    cipher_suites: Option<Vec<String>>,
    /// Lowest version for clients and peers: TLS1.2, the default, or TLS1.3.
    #[arg(long, value_name = "VERSION", help_heading = "TLS")]
    tls_min_version: Option<String>,
    /// Highest version for clients and peers: TLS1.2, or TLS1.3, the default.
    #[arg(long, value_name = "VERSION", help_heading = "TLS")]
    tls_max_version: Option<String>,
}

impl TlsFlags {
    /// The flags for the settings that differ from their defaults.
    pub fn of_settings(node: &Node) -> Self {
        let names = |names: &Vec<String>| Some(names.clone()).filter(|names| !names.is_empty());
        Self {
            cert_file: node.cert_file.clone(),
            key_file: node.key_file.clone(),
            trusted_ca_file: node.trusted_ca_file.clone(),
            client_cert_auth: node.client_cert_auth.then_some(true),
            peer_cert_file: node.peer_cert_file.clone(),
            peer_key_file: node.peer_key_file.clone(),
            peer_trusted_ca_file: node.peer_trusted_ca_file.clone(),
            peer_client_cert_auth: node.peer_client_cert_auth.then_some(true),
            peer_cert_allowed_cn: names(&node.peer_cert_allowed_cn),
            peer_cert_allowed_hostname: names(&node.peer_cert_allowed_hostname),
            peer_tls_optional: node.peer_tls_optional.then_some(true),
            auto_tls: node.auto_tls.then_some(true),
            peer_auto_tls: node.peer_auto_tls.then_some(true),
            client_crl_file: node.client_crl_file.clone(),
            peer_crl_file: node.peer_crl_file.clone(),
            peer_client_cert_file: node.peer_client_cert_file.clone(),
            peer_client_key_file: node.peer_client_key_file.clone(),
            client_cert_allowed_cn: names(&node.client_cert_allowed_cn),
            client_cert_allowed_hostname: names(&node.client_cert_allowed_hostname),
            cipher_suites: names(&node.cipher_suites),
            tls_min_version: node.tls_min_version.clone(),
            tls_max_version: node.tls_max_version.clone(),
        }
    }

    /// Overrides the settings that have a flag.
    pub fn apply(&self, node: &mut Node) {
        for (flag, setting) in [
            (&self.cert_file, &mut node.cert_file),
            (&self.key_file, &mut node.key_file),
            (&self.trusted_ca_file, &mut node.trusted_ca_file),
            (&self.peer_cert_file, &mut node.peer_cert_file),
            (&self.peer_key_file, &mut node.peer_key_file),
            (&self.peer_trusted_ca_file, &mut node.peer_trusted_ca_file),
            (&self.client_crl_file, &mut node.client_crl_file),
            (&self.peer_crl_file, &mut node.peer_crl_file),
            (&self.peer_client_cert_file, &mut node.peer_client_cert_file),
            (&self.peer_client_key_file, &mut node.peer_client_key_file),
        ] {
            *setting = flag.clone().or(setting.take());
        }
        node.client_cert_auth = self.client_cert_auth.unwrap_or(node.client_cert_auth);
        node.peer_client_cert_auth = self.peer_client_cert_auth.unwrap_or(node.peer_client_cert_auth);
        node.peer_tls_optional = self.peer_tls_optional.unwrap_or(node.peer_tls_optional);
        node.auto_tls = self.auto_tls.unwrap_or(node.auto_tls);
        node.peer_auto_tls = self.peer_auto_tls.unwrap_or(node.peer_auto_tls);
        node.tls_min_version = self.tls_min_version.clone().or(node.tls_min_version.take());
        node.tls_max_version = self.tls_max_version.clone().or(node.tls_max_version.take());
        for (flag, setting) in [
            (&self.peer_cert_allowed_cn, &mut node.peer_cert_allowed_cn),
            (&self.peer_cert_allowed_hostname, &mut node.peer_cert_allowed_hostname),
            (&self.client_cert_allowed_cn, &mut node.client_cert_allowed_cn),
            (&self.client_cert_allowed_hostname, &mut node.client_cert_allowed_hostname),
            (&self.cipher_suites, &mut node.cipher_suites),
        ] {
            *setting = flag.clone().unwrap_or(std::mem::take(setting));
        }
    }
}

/// Loads the certificates of a node, and keeps them up to date.
pub fn start(settings: &Settings, own_address: &str) -> Result<NodeTls, Exit> {
    let node = settings.node.clone();
    let suites = node.cipher_suites.iter().map(|name| name.trim().to_owned());
    let mut suites: Vec<_> = suites.filter(|name| !name.is_empty()).collect();
    let (min, max) = (node.tls_min_version.unwrap_or_default(), node.tls_max_version.unwrap_or_default());
    let protocols = Protocols::new(&min, &max, &suites).map_err(|error| Exit::Usage(error.to_string()))?;
    suites.retain(|name| !protocols.has_suite(name));
    if !suites.is_empty() {
        tracing::warn!("not using these of --cipher-suites: {}", suites.join(", "));
    }
    let restrictions = Restrictions {
        protocols,
        client_crl: node.client_crl_file,
        peer_crl: node.peer_crl_file,
        client_common_names: node.client_cert_allowed_cn,
        client_hosts: node.client_cert_allowed_hostname,
        peer_client: Files { cert: node.peer_client_cert_file, key: node.peer_client_key_file, ca: None },
        are_peers_unverified: node.peer_auto_tls,
    };
    let policy = PeerPolicy {
        allowed_common_names: node.peer_cert_allowed_cn,
        allowed_hosts: node.peer_cert_allowed_hostname,
        is_tls_optional: node.peer_tls_optional,
    };
    let options = NodeOptions {
        clients: Files { cert: node.cert_file, key: node.key_file, ca: node.trusted_ca_file },
        client_cert_auth: node.client_cert_auth,
        peers: Files { cert: node.peer_cert_file, key: node.peer_key_file, ca: node.peer_trusted_ca_file },
        addresses: settings.cluster.peers.clone(),
        own_address: own_address.to_owned(),
    };
    let tls = NodeTls::load_restricted(options, policy, restrictions)
        .map_err(|error| Exit::Usage(error.to_string()))?;
    start_reloading(&tls).map_err(|source| Exit::Io { what: "watching the TLS files".into(), source })?;
    Ok(tls)
}

/// The warnings for a node that other hosts can reach in plain text.
pub fn plain_text_warnings(settings: &Settings, addresses: &[(SocketAddr, Port)]) -> Vec<String> {
    let mut warnings = Vec::new();
    if settings.node.peer_tls_optional {
        warnings.push(
            "accepting peers in plain text: any host that reaches this port can pose as a node and bypass \
             access control; once all nodes have --peer-cert-file, restart them without --peer-tls-optional"
                .into(),
        );
    }
    if settings.node.peer_auto_tls {
        warnings.push(
            "--peer-auto-tls only encrypts: any host that reaches the port for peers can pose as a node"
                .into(),
        );
    }
    let exposed = |is_wanted: &dyn Fn(Port) -> bool| {
        let remote = addresses.iter().filter(|(address, _)| !address.ip().to_canonical().is_loopback());
        remote.into_iter().find(|(_, port)| is_wanted(*port)).map(|(address, _)| address)
    };
    let is_plain = |port: Port| port.allows_plain_text || settings.node.cert_file.is_none();
    if let Some(address) =
        exposed(&|port| matches!(port.role, Role::All | Role::Clients | Role::Http) && is_plain(port))
    {
        warnings.push(format!(
            "serving clients on {address} without TLS: data and passwords are readable on the network; set \
             --cert-file and --key-file, and use https in a URL"
        ));
    }
    let has_members = matches!(cluster_file::stored_members(&settings.data_dir()), Ok(Some(_)));
    let has_plain_links =
        settings.node.peer_cert_file.is_none() && (settings.cluster.peers.len() > 1 || has_members);
    if let Some(address) = exposed(&|port| matches!(port.role, Role::All | Role::Peers) && has_plain_links) {
        warnings.push(format!(
            "accepting peers on {address} without TLS: any host that reaches this port can pose as a node \
             and bypass access control; set --peer-cert-file, --peer-key-file and --peer-trusted-ca-file"
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_text_is_reported_unless_the_node_listens_on_loopback() {
        let warnings = |node: &str, address: &str| {
            let text = format!("[cluster]\npeers = 'a:1,b:1'\n[node]\n{node}");
            let settings = Settings::of_layers(&[("test".into(), text)]).expect("valid settings");
            plain_text_warnings(&settings, &[(address.parse().expect("an address"), Port::default())])
        };
        assert!(warnings("", "127.0.0.1:1").is_empty() && warnings("", "[::1]:1").is_empty());
        assert_eq!(warnings("", "0.0.0.0:1").len(), 2);
        assert!(warnings("cert_file = 'a'", "10.0.0.1:1").concat().starts_with("accepting peers"));
        assert!(warnings("cert_file = 'a'\npeer_cert_file = 'a'", "10.0.0.1:1").is_empty());
    }
}
