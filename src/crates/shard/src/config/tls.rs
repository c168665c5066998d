//! The relations between the TLS settings. The files themselves are checked when a node starts.

use super::{Invalid, Node, invalid};

/// Checks that no setting lacks another one that it needs. A node never falls back to less protection.
pub(super) fn validate(node: &Node) -> Result<(), Invalid> {
    let cert = ("--cert-file", node.cert_file.is_some());
    let key = ("--key-file", node.key_file.is_some());
    let ca = ("--trusted-ca-file", node.trusted_ca_file.is_some());
    let auth = ("--client-cert-auth", node.client_cert_auth);
    let peer_cert = ("--peer-cert-file", node.peer_cert_file.is_some());
    let peer_key = ("--peer-key-file", node.peer_key_file.is_some());
    let peer_ca = ("--peer-trusted-ca-file", node.peer_trusted_ca_file.is_some());
    let peer_auth = ("--peer-client-cert-auth", node.peer_client_cert_auth);
    let common_names = ("--peer-cert-allowed-cn", &node.peer_cert_allowed_cn);
    let hosts = ("--peer-cert-allowed-hostname", &node.peer_cert_allowed_hostname);
    let client_names = ("--client-cert-allowed-cn", &node.client_cert_allowed_cn);
    let client_hosts = ("--client-cert-allowed-hostname", &node.client_cert_allowed_hostname);
    let outgoing_cert = ("--peer-client-cert-file", node.peer_client_cert_file.is_some());
    let outgoing_key = ("--peer-client-key-file", node.peer_client_key_file.is_some());
    for (setting, names) in [common_names, hosts, client_names, client_hosts] {
        if names.iter().any(String::is_empty) {
            return Err(invalid(setting, "has an empty name"));
        }
    }
    for ((setting, is_set), (needed, is_needed_set)) in [
        (cert, key),
        (key, cert),
        (ca, cert),
        (auth, ca),
        (("--client-crl-file", node.client_crl_file.is_some()), ca),
        ((client_names.0, !client_names.1.is_empty()), ca),
        ((client_hosts.0, !client_hosts.1.is_empty()), ca),
        (("--peer-crl-file", node.peer_crl_file.is_some()), peer_ca),
        (outgoing_cert, outgoing_key),
        (outgoing_key, outgoing_cert),
        (outgoing_cert, peer_cert),
        (peer_cert, peer_key),
        (peer_cert, peer_ca),
        (peer_key, peer_cert),
        (peer_ca, peer_cert),
        (peer_auth, peer_ca),
        ((common_names.0, !common_names.1.is_empty()), peer_cert),
        ((hosts.0, !hosts.1.is_empty()), peer_cert),
        (("--peer-tls-optional", node.peer_tls_optional), peer_cert),
    ] {
        if is_set && !is_needed_set {
            return Err(invalid(setting, format!("needs {needed} as well")));
        }
    }
    Ok(())
}
