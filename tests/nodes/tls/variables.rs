//! The environment variables of etcd and etcdctl.

use std::process::Command;

use super::{AS_CLIENT, Pki, assert_exit};
use crate::processes::{Cluster, KVCTL, KVSERVER, die_with_parent_flag, free_port};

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
    cluster.launch(1, pki.command(with_variables(cluster.command(1), variables), "--key-file node.key"));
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

#[tokio::test]
async fn a_node_does_not_start_without_a_protection_that_a_variable_asks_for() {
    let pki = Pki::new();
    for (variable, reason) in [
        ("ETCD_CERT_FILE=node.crt", "needs --key-file"),
        ("ETCD_CLIENT_CERT_AUTH=1", "needs --trusted-ca-file"),
        ("ETCD_CLIENT_CERT_AUTH=yes", "neither true nor false"),
        ("ETCD_PEER_CERT_ALLOWED_HOSTNAME=kv1", "needs --peer-cert-file"),
        ("ETCD_AUTH_TOKEN_TTL=soon", "soon"),
        ("ETCD_CLIENT_CRL_FILE=crl.pem", "needs --trusted-ca-file"),
        ("ETCD_CLIENT_CERT_ALLOWED_CN=app", "needs --trusted-ca-file"),
        ("ETCD_PEER_CLIENT_CERT_FILE=node.crt", "needs --peer-client-key-file"),
        ("ETCD_BCRYPT_COST=12", "the cost is always 10"),
        ("ETCD_HOST_WHITELIST=kv1", "Host header"),
        ("ETCD_CONFIG_FILE=etcd.yaml", "--config"),
        ("ETCD_ROOT_PASSWORD_FILE=missing", "No such file"),
        ("ETCD_ADVERTISE_CLIENT_URLS=https://127.0.0.1:1", "set --cert-file"),
        ("ETCD_INITIAL_CLUSTER=a=https://127.0.0.1:1", "set --peer-cert-file"),
    ] {
        let flags = format!("{} --id 1 --peers 127.0.0.1:{}", die_with_parent_flag(), free_port());
        let exit = pki.spawn(with_variables(Command::new(KVSERVER), variable), &flags).wait_for_exit().await;
        exit.assert_error(2, &[variable.split('=').next().expect("a name"), reason]);
    }
    assert!(!pki.dir.path().join("data").exists());
}

#[tokio::test]
async fn kvctl_sends_no_password_if_only_etcdctl_would_use_tls() {
    let pki = Pki::new();
    let cluster = pki.cluster(1, "").await;
    for (variable, scheme, is_refused) in [
        ("ETCDCTL_CACERT=ca.crt", "", true),
        ("ETCDCTL_ENDPOINTS=https://127.0.0.1:1", "", true),
        ("ETCDCTL_CACERT=ca.crt", "http://", false),
        ("ETCDCTL_API=3", "", false),
    ] {
        let flags = format!("--endpoints {scheme}{} --user ann:secret put a b", cluster.node(1).address);
        let exit = pki.spawn(with_variables(Command::new(KVCTL), variable), &flags).wait_for_exit().await;
        let (code, text) = if is_refused { (2, "would be sent in plain text") } else { (0, "") };
        assert_exit(&exit, code, text);
    }
}
