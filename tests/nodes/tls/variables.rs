//! The environment variables of etcd and etcdctl.

use std::process::Command;

use super::{AS_CLIENT, KVCTL, Pki, assert_exit};
use crate::processes::Cluster;

/// Adds variables in the form `NAME=VALUE NAME=VALUE`.
fn with_variables(mut command: Command, variables: &str) -> Command {
    command.envs(variables.split_whitespace().filter_map(|pair| pair.split_once('=')));
    command
}

#[tokio::test]
async fn the_variables_of_etcd_turn_on_tls() {
    let variables = "ETCD_CERT_FILE=node.crt ETCD_KEY_FILE=other.key ETCD_TRUSTED_CA_FILE=ca.crt \
                     ETCD_CLIENT_CERT_AUTH=true ETCD_PEER_CERT_FILE=node.crt ETCD_PEER_KEY_FILE=node.key \
                     ETCD_PEER_TRUSTED_CA_FILE=ca.crt ETCD_PEER_CERT_ALLOWED_CN=kv1,kv2 ETCD_AUTO_TLS=false \
                     ETCD_CLIENT_CRL_FILE= ETCD_LISTEN_CLIENT_URLS=https://127.0.0.1:1";
    let (pki, mut cluster) = (Pki::new(), Cluster::new(1, &["--shards", "1"]));
    let process = pki.spawn(with_variables(cluster.command(1), variables), "--key-file node.key");
    cluster.nodes[0].process = Some(process);
    cluster.wait_until_ready(1).await;
    let node = cluster.node(1);
    for (flags, code, part) in
        [("", 3, "requires TLS"), ("--cacert ca.crt", 3, "requires a client certificate"), (AS_CLIENT, 1, "")]
    {
        assert_exit(
            &pki.run(KVCTL, &format!("--endpoints {} {flags} get a", node.address)).await,
            code,
            part,
        );
    }
    assert!(!super::peers::opens_link(&pki, "node", &node.address));
    for line in [
        "which is not in --peer-cert-allowed-cn",
        "ignoring the variable ETCD_KEY_FILE: a flag or a file sets another value",
        "ETCD_LISTEN_CLIENT_URLS",
    ] {
        node.process().wait_for_line(line).await;
    }
}
