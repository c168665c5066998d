//! The relations between the TLS settings. The files themselves are checked when a node starts.

use super::{Invalid, Node, invalid, place::key_of};

/// Each setting that needs others.
const NEEDS: [(&str, &[&str]); 17] = [
    ("--cert-file", &["--key-file"]),
    ("--key-file", &["--cert-file"]),
    ("--trusted-ca-file", &["--cert-file"]),
    ("--client-cert-auth", &["--trusted-ca-file"]),
    ("--client-crl-file", &["--trusted-ca-file"]),
    ("--client-cert-allowed-cn", &["--trusted-ca-file"]),
    ("--client-cert-allowed-hostname", &["--trusted-ca-file"]),
    ("--peer-crl-file", &["--peer-trusted-ca-file"]),
    ("--peer-client-cert-file", &["--peer-client-key-file", "--peer-cert-file"]),
    ("--peer-client-key-file", &["--peer-client-cert-file"]),
    ("--peer-cert-file", &["--peer-key-file", "--peer-trusted-ca-file"]),
    ("--peer-key-file", &["--peer-cert-file"]),
    ("--peer-trusted-ca-file", &["--peer-cert-file"]),
    ("--peer-client-cert-auth", &["--peer-trusted-ca-file"]),
    ("--peer-cert-allowed-cn", &["--peer-cert-file"]),
    ("--peer-cert-allowed-hostname", &["--peer-cert-file"]),
    ("--peer-tls-optional", &["--peer-cert-file"]),
];

/// Checks that no setting lacks another one that it needs. A node never falls back to less protection.
pub(super) fn validate(node: &Node) -> Result<(), Invalid> {
    let value = |node: &Node, flag| node.value(&key_of(flag)).expect("each of these flags has a field");
    let unset = Node::default();
    let is_set = |flag| value(node, flag) != value(&unset, flag);
    for (setting, _) in NEEDS {
        if value(node, setting).as_array().is_some_and(|names| names.contains(&"".into())) {
            return Err(invalid(setting, "has an empty name"));
        }
    }
    for (setting, needed) in NEEDS {
        if let (true, Some(missing)) = (is_set(setting), needed.iter().find(|flag| !is_set(flag))) {
            return Err(invalid(setting, format!("needs {missing} as well")));
        }
    }
    Ok(())
}
