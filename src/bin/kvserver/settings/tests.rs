//! etcd's flags, variables and file become the settings of a node.

use clap::CommandFactory as _;
use distribkv_edge::connection::port::Role;

use super::*;
use crate::args::{Cli, EtcdArgs};
use crate::etcd_settings::{Place, split_flags, variables};

fn resolve(environment: &str, line: &str) -> Result<NodeSettings, String> {
    let (own, flags) = split_flags(format!("kvserver {line}").split_whitespace().map(Into::into).collect());
    let pairs = environment.split_whitespace().filter_map(|pair| pair.split_once('='));
    let variables = variables(pairs.map(|(name, value)| (name.into(), value.into())));
    let own = distribkv::flags::with_two_dashes(own, &Cli::command());
    let mut node = Cli::try_parse_from(own).map_err(|error| error.to_string())?.node;
    node.etcd = EtcdArgs { flags, variables, is_program_name: false };
    let resolved = node.resolve()?;
    resolved.etcd.check_protections(&resolved.settings.node, &resolved.topology).map(|()| resolved)
}

#[test]
fn founders_are_sorted_by_name_and_each_url_gets_a_listener() {
    let line = "-name b --initial-cluster c=http://h3:1,b=http://h2:1,a=http://h1:1,b=http://other:1 \
                --listen-peer-urls=http://0.0.0.0:1 --listen-client-urls http://h2:2,unix:///run/kv \
                --enable-pprof --snapshot-count 5 --experimental-new-thing=1 -election-timeout 500 \
                --quota-backend-bytes -1 --experimental-watch-progress-notify-interval=5s";
    let NodeSettings { settings, topology, notices, .. } = resolve("", line).expect("valid flags");
    assert_eq!(
        (settings.node.id, &settings.cluster.peers[..]),
        (2, &["h1:1", "h2:1", "h3:1"].map(String::from)[..])
    );
    assert_eq!(
        (settings.cluster.election_timeout_ms, settings.node.watch_progress_notify_interval_ms),
        (500, 5000)
    );
    assert_eq!(settings.data_dir(), PathBuf::from("b.etcd/member"));
    let listeners: Vec<_> = topology.listeners.into_iter().map(|(place, port)| (place, port.role)).collect();
    let (tcp, unix) = (|address: &str| Place::Tcp(address.into()), Place::Unix("/run/kv".into()));
    assert_eq!(
        listeners,
        [(tcp("h2:2"), Role::Clients), (unix, Role::Clients), (tcp("0.0.0.0:1"), Role::Peers)]
    );
    assert_eq!(topology.members[1].as_ref().expect("a member").peer_urls, ["http://h2:1", "http://other:1"]);
    assert_eq!(
        notices,
        ["ignoring these settings of etcd: --enable-pprof, --snapshot-count, --experimental-new-thing"]
    );
}

#[test]
fn a_flag_overrides_the_file_and_the_file_a_variable() {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let text = "\u{feff}name: 'file'\r\nmax-txn-ops: 200\r\nheartbeat-interval: 20\r\nwal-dir:\r\n\
                watch-progress-notify-interval: 5000000000\r\nlisten-client-urls: https://h:1\r\n\
                client-transport-security:\r\n  cert-file: c\r\n  key-file: k\r\n  \
                client-cert-auth: false\r\n\
                peer-transport-security:\r\n  auto-tls: false\r\nlog-outputs: [stderr]\r\n";
    std::fs::write(&file, text).expect("it is writable");
    let environment = "ETCD_NAME=variable ETCD_MAX_TXN_OPS=100 ETCD_DATA_DIR=dir ETCD_LOG_FORMAT=console";
    let line = format!("--config-file {} --heartbeat-interval=30", file.path().display());
    let NodeSettings { settings: Settings { cluster, node }, topology, .. } =
        resolve(environment, &line).expect("valid");
    assert_eq!(
        (node.max_txn_ops, cluster.heartbeat_ms, node.watch_progress_notify_interval_ms),
        (200, 30, 5000)
    );
    assert_eq!((node.data_dir, node.cert_file), (Some("dir/member".into()), Some("c".into())));
    assert_eq!(topology.members[0].as_ref().expect("a member").name, "file");
}

#[test]
fn a_file_may_have_merge_keys_and_the_booleans_of_older_yaml() {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let text = "ca: &ca {trusted-ca-file: ca, client-cert-auth: yes, key-file: other}\n\
                client-transport-security: {cert-file: c, key-file: k, <<: [*ca], auto-tls: no}\n\
                listen-client-urls: https://h:1\nproxy: off\n";
    std::fs::write(&file, text).expect("it is writable");
    let node = resolve("", &format!("--config-file {}", file.path().display())).expect("valid").settings.node;
    assert_eq!((node.trusted_ca_file, node.key_file), (Some("ca".into()), Some("k".into())));
    assert!(node.client_cert_auth);
    let beside = resolve(&format!("ETCD_CONFIG_FILE={}", file.path().display()), "--id 1 --peers h:1");
    assert!(beside.expect_err("the file is that of an etcd").contains("ETCD_CONFIG_FILE is not followed"));
}

#[test]
fn flags_may_be_empty_zero_or_repeated_as_templates_write_them() {
    let line = "--listen-client-urls http://h:1,http://h:1 --listen-metrics-urls= --max-txn-ops=5 \
                --max-txn-ops=6 --watch-progress-notify-interval=0s";
    let NodeSettings { settings: Settings { node, .. }, topology, .. } = resolve("", line).expect("valid");
    assert_eq!((node.max_txn_ops, node.watch_progress_notify_interval_ms), (6, 600_000));
    assert_eq!(topology.listeners.len(), 2);
}

#[test]
fn a_node_with_peers_ignores_the_variables_of_an_etcd_beside_it() {
    let environment = "ETCD_NAME=a ETCD_DATA_DIR=/etcd ETCD_HEARTBEAT_INTERVAL=50 ETCD_FORCE_NEW_CLUSTER=1";
    let resolved =
        resolve(environment, "--id 1 --peers h:1 --listen-metrics-urls http://h:2").expect("valid");
    assert_eq!((resolved.settings.node.data_dir, resolved.settings.cluster.heartbeat_ms), (None, 100));
    assert_eq!(resolved.topology.listeners.len(), 2);
    assert!(resolved.notices[0].contains("ETCD_DATA_DIR"), "{:?}", resolved.notices);
}

#[test]
fn a_wrong_setting_is_named_with_its_cause() {
    for (environment, line, cause) in [
        ("", "--name a --initial-cluster b=http://h:1", "a is not in --initial-cluster, which has b"),
        ("", "--name a --initial-cluster http://h:1", "is not NAME=URL"),
        ("", "--name a --initial-cluster a=http://h:1,b=http://h:1", "--initial-cluster: names h:1 twice"),
        (
            "",
            "--initial-cluster default=http://127.0.0.1:1 --initial-advertise-peer-urls http://127.0.0.2:1",
            "lacks",
        ),
        ("", "--listen-client-urls localhost:1", "--listen-client-urls: \"localhost:1\" is no URL"),
        ("", "--listen-client-urls https://h:1", "set --cert-file"),
        ("", "--name --max-txn-ops 5", "--name needs a value"),
        ("", "--name a --cert-file c --key-file k", "no listener uses it"),
        ("", "--name a --peers h:1 --id 1", "use one kind"),
        ("", "--name a --force-new-cluster=maybe", "neither true nor false"),
        ("", "--name a --initial-cluster=", "a is not in --initial-cluster"),
        ("", "--id 1 --peers h:1 --cert-file=", "--cert-file is empty"),
        ("", "--name a --peer-auto-tls --peer-trusted-ca-file ca", "verifies no peer"),
        ("", "--name a --initial-cluster-state old", "neither new nor existing"),
        ("", "--name a --bcrypt-cost 14", "the cost is always 10"),
        ("", "--nmae a", "--nmae"),
        ("ETCD_NAME=a ETCD_DISCOVERY_SRV=example.org", "", "variable ETCD_DISCOVERY_SRV"),
        ("ETCD_NAME=a ETCD_MAX_TXN_OPS=many", "", "variable ETCD_MAX_TXN_OPS: invalid value"),
        ("ETCD_NAME=a ETCD_ELECTION_TIMEOUT=1", "", "(variable ETCD_ELECTION_TIMEOUT): is 1"),
    ] {
        let error = resolve(environment, line).expect_err(line);
        assert!(error.contains(cause), "{environment} {line}: {error}");
    }
}

fn resolve_file(text: &str, environment: &str, flags: &str) -> Result<NodeSettings, String> {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&file, text).expect("it is writable");
    resolve(environment, &format!("--config-file {} {flags}", file.path().display()))
}

#[test]
fn the_keys_of_a_file_have_any_letter_case() {
    let text = "Listen-Client-URLs: https://h:1\n\
                Client-Transport-Security: {cert-file: c, key-file: k, trusted-CA-file: ca}";
    assert_eq!(resolve_file(text, "", "").expect("valid").settings.node.trusted_ca_file, Some("ca".into()));
}

#[test]
fn settings_beside_a_file_apply_if_they_lose_nothing() {
    let text = "data-dir: unused\nlisten-client-urls: https://h:1\n\
                discovery-config: {token: '', client: {}}\n\
                client-transport-security: {cert-file: c, key-file: k, trusted-ca-file: ca}";
    let flags = "--data-dir other --listen-client-urls https://h:2 --trusted-ca-file ca --client-cert-auth";
    assert_eq!(
        resolve_file(text, "", flags).expect("valid").settings.data_dir(),
        PathBuf::from("other/member")
    );
}

#[test]
fn values_are_read_as_etcd_reads_them() {
    let text = "name: a\nmax-txn-ops: 5\nname: 2\nmax-txn-ops: 1_000\nquota-backend-bytes: 8.589934592e+09\n\
                max-request-bytes: 33554432\nauth-token: jwt,priv-key=k,ttl=10m\n";
    let flags = "--cert-file= --auth-token-ttl=0 --listen-client-urls http://[127.0.0.1]:0";
    let NodeSettings { settings: Settings { node, .. }, topology, notices, .. } =
        resolve_file(text, "", flags).expect("valid");
    assert_eq!(
        (node.max_txn_ops, node.quota_backend_bytes, node.max_request_bytes),
        (1000, 8 << 30, 10 << 20)
    );
    assert_eq!((node.auth_token_ttl_s, node.cert_file, topology.own.name), (600, None, Some("2".into())));
    assert_eq!((&topology.listeners[0].0, notices.len()), (&Place::Tcp("127.0.0.1:0".into()), 3));
}
