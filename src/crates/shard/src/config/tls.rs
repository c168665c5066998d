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
    for (setting, names) in [common_names, hosts] {
        if names.iter().any(String::is_empty) {
            return Err(invalid(setting, "has an empty name"));
        }
    }
    for ((setting, is_set), (needed, is_needed_set)) in [
        (cert, key),
        (key, cert),
        (ca, cert),
        (auth, ca),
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
