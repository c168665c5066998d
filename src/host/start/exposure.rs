//! Decides what each listener gives to other hosts, and refuses a start that the result makes useless.
//!
//! The edge enforces the rules by the address that a listener really has. So the checks here protect nothing.
//! They tell the operator at the start, instead of each client later.
//!
//! | a listener beyond loopback | accepts | unless the node has |
//! |---|---|---|
//! | for clients | a verified certificate, or a login | `--insecure`, or `http://` in its URL |
//! | for peers | a verified certificate | the same, `--peer-tls-optional` or `--peer-auto-tls` |

use std::net::SocketAddr;

use distribkv_cluster::config::Node;
use distribkv_edge::access::Exposure;
use distribkv_edge::scope::port::{Port, Role, is_local};

use super::answers::Step;
use super::directory::Directory;
use super::plan::Plan;
use super::setup::Setup;

/// The settings of a listener. `is_plain`: one of etcd's URLs asks for it without TLS.
pub(super) fn port(node: &Node, role: Role, is_plain: bool) -> Port {
    let allows_plain_text = is_plain && role != Role::Peers;
    let is_opted_out = node.insecure || (is_plain && role != Role::Metrics);
    let needs_certificate = node.trusted_ca_file.is_some() && !allows_plain_text;
    let has_weak_links = node.peer_tls_optional || node.peer_auto_tls;
    Port {
        role,
        allows_plain_text,
        is_open_to_clients: is_opted_out && !needs_certificate && role != Role::Peers,
        is_open_to_links: role.serves_links()
            && (has_weak_links || (is_opted_out && node.peer_cert_file.is_none())),
    }
}

/// The listeners of a node, with their IP addresses.
pub struct Listening<'a> {
    pub setup: &'a Setup,
    pub addresses: &'a [(SocketAddr, Port)],
}

impl Listening<'_> {
    /// The first listener beyond loopback with such a port.
    fn remote(&self, is_wanted: impl Fn(&Port) -> bool) -> Option<SocketAddr> {
        let found = self.addresses.iter().find(|(address, port)| !is_local(address) && is_wanted(port));
        found.map(|(address, _)| *address)
    }

    fn open_to_clients(&self) -> Option<SocketAddr> {
        self.remote(|port| port.role.serves_keys() && port.is_open_to_clients)
    }

    /// A listener that refuses all links, because the node cannot verify them.
    fn closed_to_links(&self) -> Option<SocketAddr> {
        let has_certificate = self.setup.settings.node.peer_cert_file.is_some();
        self.remote(|port| port.role.serves_links() && !port.is_open_to_links && !has_certificate)
    }

    /// The error if access control is off, for a node that then has no client at all.
    fn without_users(&self) -> Option<String> {
        let Setup { settings, listeners, has_root_password, .. } = self.setup;
        let has_socket_file =
            listeners.iter().any(|(at, port)| port.role.serves_keys() && at.address().is_none());
        let has_loopback = self.addresses.iter().any(|(at, port)| port.role.serves_keys() && is_local(at));
        let has_credentials = *has_root_password || settings.node.trusted_ca_file.is_some();
        if has_credentials || has_socket_file || has_loopback || self.open_to_clients().is_some() {
            return None;
        }
        let address = self.remote(|port| port.role.serves_keys())?;
        Some(format!(
            "other hosts can reach {address}, so it serves only a verified client certificate or a login, \
             and this node has neither a CA for clients nor access control. Set --root-password-file for \
             logins, or --certs-dir for certificates (see `kvctl cert create`), or --cert-file, --key-file \
             and --trusted-ca-file. To serve everyone, set --insecure"
        ))
    }

    #[must_use]
    pub fn exposure(&self) -> Exposure {
        let node = &self.setup.settings.node;
        let has_open_links = self.remote(|port| port.is_open_to_links).is_some();
        let has_weak_links = node.peer_tls_optional || node.peer_auto_tls;
        let opt_outs = [
            (node.insecure, "--insecure"),
            (!node.insecure && self.open_to_clients().is_some(), "http:// in a URL for clients"),
            (!node.insecure && has_open_links && !has_weak_links, "http:// in --listen-peer-urls"),
            (has_open_links && node.peer_tls_optional, "--peer-tls-optional"),
            (has_open_links && node.peer_auto_tls, "--peer-auto-tls"),
        ];
        Exposure {
            opt_outs: opt_outs.into_iter().filter_map(|(is_set, name)| is_set.then_some(name)).collect(),
            has_open_links,
            refuses_links: self.closed_to_links().is_some(),
            without_users: self.without_users(),
        }
    }

    /// The risks that the operator has accepted.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let has_certificate = self.setup.settings.node.cert_file.is_some();
        if let Some(address) = self.open_to_clients() {
            warnings.push(format!(
                "insecure: while access control is off, any host that reaches {address} can read and change \
                 all data"
            ));
        }
        if let Some(address) = self.remote(|port| port.is_open_to_links) {
            warnings.push(format!(
                "insecure: any host that reaches {address} can pose as a node, and bypass access control"
            ));
        }
        let is_plain = |port: &Port| port.role.serves_keys() && (port.allows_plain_text || !has_certificate);
        if let Some(address) = self.remote(is_plain) {
            warnings.push(format!(
                "serving clients on {address} without TLS: data and passwords are readable on the network; \
                 set --cert-file and --key-file, and use https in a URL"
            ));
        }
        warnings
    }
}

/// Refuses a start whose node could reach no peer, or would found a cluster that serves nobody. In any other
/// cluster, only the policy shows whether a client can log in.
///
/// `has_ambiguous_name`: see [`NodeTls`](distribkv_client::tls::NodeTls::has_ambiguous_name).
pub fn check(
    Plan { step, setup }: &Plan,
    addresses: &[(SocketAddr, Port)],
    directory: &Directory,
    has_ambiguous_name: bool,
) -> Result<(), String> {
    let listening = Listening { setup, addresses };
    let has_peers = match directory.catalog() {
        Some(catalog) if !matches!(step, Step::Restore) => catalog.listed().count() > 1,
        _ => setup.settings.cluster.peers.len() > 1 || (setup.origin.joins() && directory.node().is_none()),
    };
    let mut faults = Vec::from_iter(listening.without_users().filter(|_| matches!(step, Step::Found)));
    if let Some(address) = listening.closed_to_links().filter(|_| has_peers) {
        faults.push(format!(
            "other hosts can reach {address}, so it accepts only verified links from the other nodes. Set \
             --certs-dir (see `kvctl cert create`), or --peer-cert-file, --peer-key-file and \
             --peer-trusted-ca-file. To let any host pose as a node, set --insecure"
        ));
    }
    let needs_links_verified = |port: &Port| port.role.serves_links() && !setup.settings.node.insecure;
    if has_ambiguous_name && listening.remote(needs_links_verified).is_some() {
        faults.push(
            "clients and peers share a CA, and the common name in --peer-cert-file is a host, so a client's \
             certificate for a node's host would count as that node's. Use a separate CA for peers, or list \
             names that only nodes get in --peer-cert-allowed-cn or --peer-cert-allowed-hostname"
                .into(),
        );
    }
    if faults.is_empty() { Ok(()) } else { Err(faults.join(". Also, ")) }
}
