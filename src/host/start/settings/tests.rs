//! Flags, variables and files become the settings of a node.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;

use distribkv_cluster::config::PROFILES;
use distribkv_edge::scope::port::Role;

use super::*;
use crate::host::start::directory::Content;
use crate::host::start::plan::place;
use crate::host::start::url::Place;

/// The node of a command line in an empty directory. `FILE` stands for a file with this text.
fn resolve(line: &str, text: &str) -> Result<Setup, String> {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&file, text).expect("it is writable");
    let line = line.replace("=FILE", &format!("={}", file.path().display()));
    let (environment, words): (Vec<_>, _) = line.split_whitespace().partition(|it| it.starts_with("ETCD_"));
    let (rest, flags) = split_flags(words.into_iter().map(Into::into).collect());
    assert!(rest.is_empty(), "left to the parser: {rest:?}");
    let pairs = environment.iter().filter_map(|pair| pair.split_once('='));
    let mut sources = Sources::read(variables(pairs.map(|(name, it)| (name.into(), it.into()))), flags)?;
    let setup = sources.merge(sources.has_member_variables())?;
    sources.check_protections(&setup)?;
    let store = Directory::store_of(&setup);
    let directory = Directory { store, content: Content::Empty, is_forced: false };
    sources.check_directory(&directory)?;
    place(&setup, &directory).map_err(|exit| exit.to_string())
}

/// Resolves a node, and asserts each `KEY=VALUE` of its settings.
#[track_caller]
fn assert_fields(line: &str, text: &str, expected: &str) -> Setup {
    let setup = resolve(line, text).expect(line);
    for (key, value) in expected.split_whitespace().map(|pair| pair.split_once('=').expect(pair)) {
        let found = ["cluster", "node"].iter().find_map(|it| setup.settings.value(&format!("{it}.{key}")));
        assert_eq!(found.expect(key).to_string().replace('"', ""), value, "{key} with {line}");
    }
    setup
}

#[test]
fn every_field_has_one_row() {
    let mut keys = Vec::new();
    for table in ["cluster", "node"] {
        // The error for an unknown key quotes that key, and then all known ones.
        let error = toml::from_str::<Settings>(&format!("{table}.unknown = 0")).expect_err("an unknown key");
        keys.extend(error.message().split('`').skip(3).step_by(2).map(|key| format!("{table}.{key}")));
    }
    let mut rows: Vec<_> = table::rows().map(|row| row.key).filter(|key| !key.is_empty()).collect();
    keys.sort();
    rows.sort_unstable();
    assert_eq!(keys, rows);
}

#[test]
fn each_kind_of_node_takes_a_valid_zone_from_a_flag_or_a_file() {
    for node in ["--id 1 --peers a:1", "--name a", "--name b --join a:1 --listen b:1"] {
        assert_fields(&format!("{node} --config=FILE"), "[node]\nzone = 7", "zone=7");
        assert_fields(&format!("{node} --profile=FILE --zone eu-1a"), "[node]\nzone = 'b'", "zone=eu-1a");
        for zone in ["a/b", "é", &"a".repeat(64)] {
            let error = resolve(&format!("{node} --zone {zone}"), "").expect_err(zone);
            assert!(error.starts_with("--zone") && error.contains("at most 63"), "{error}");
        }
    }
}

#[test]
fn values_have_units_and_lists_add_up() {
    let line = "--id 2 --peers a:1,http://b:2/, -peers c:3 --no-pin --election-timeout-ms 2s --heartbeat-ms \
                50 --memory-bytes 2GiB --quota-backend-bytes=500MB --data-dir ~/kv --profile dev";
    let expected = "election_timeout_ms=2000 heartbeat_ms=50 peers=[a:1,b:2,c:3] id=2 pin=false spin_us=0 \
                    memory_bytes=2147483648 quota_backend_bytes=500000000";
    let node = assert_fields(line, "", expected).settings.node;
    assert_eq!(node.data_dir, std::env::home_dir().map(|home| home.join("kv")));
    let bytes = OsStr::from_bytes(b"/data/\xff");
    let sources = Sources::read(Vec::new(), split_flags(vec!["--data-dir".into(), bytes.into()]).1);
    assert_eq!(
        sources.expect("valid").merge(false).expect("any bytes").settings.data_dir(),
        Path::new(bytes)
    );
}

#[test]
fn a_variable_removes_no_protection_of_a_toml_file_and_a_default_none_of_a_variable() {
    let text = "[node]\ncert_file = 'c'\nkey_file = 'k'\ntrusted_ca_file = 'ca'\nclient_cert_auth = false\n\
                auth_token_ttl_s = 7\nmemory_bytes = '1 GiB'\n[cluster]\npeers = 'h:1'";
    let line = "ETCD_TRUSTED_CA_FILE=other ETCD_CLIENT_CERT_AUTH=1 ETCD_AUTH_TOKEN_TTL=9 --id 1";
    let both = "trusted_ca_file=ca client_cert_auth=true memory_bytes=1073741824";
    assert_fields(&format!("{line} --profile=FILE"), text, &format!("{both} auth_token_ttl_s=9"));
    assert_fields(&format!("{line} --config=FILE"), text, &format!("{both} auth_token_ttl_s=7"));
}

/// A configuration file overrides the profile.
#[test]
fn the_example_configuration_overrides_no_setting_of_a_profile() {
    let table = |text: &str| text.parse::<toml::Table>().expect("a valid file");
    let file = table(include_str!("../../../../tuning/three-nodes.toml"));
    for profile in PROFILES.map(|(_, text)| table(text)) {
        for (name, section) in &file {
            let is_in_profile = |key: &&String| profile.get(name).is_some_and(|keys| keys.get(key).is_some());
            assert_eq!(section.as_table().expect("a section").keys().find(is_in_profile), None);
        }
    }
}

#[test]
fn founders_are_sorted_by_name_and_each_url_gets_a_listener() {
    let line = "-name b --initial-cluster c=http://h3:1,b=http://h2:1,a=http://h1:1,b=http://other:1 \
                --listen-peer-urls=http://0.0.0.0:1 --listen-client-urls http://h2:2,unix:///run/kv \
                --enable-pprof --snapshot-count 5 --experimental-new-thing=1 -election-timeout 500 \
                --quota-backend-bytes -1 --experimental-watch-progress-notify-interval=5s";
    let expected = "id=2 peers=[h1:1,h2:1,h3:1] election_timeout_ms=500 data_dir=b.etcd/member \
                    watch_progress_notify_interval_ms=5000";
    let Setup { listeners, members, warnings, .. } = assert_fields(line, "", expected);
    let (places, roles): (Vec<_>, Vec<_>) = listeners.into_iter().map(|(at, port)| (at, port.role)).unzip();
    let tcp = |address: &str| Place::Tcp(address.into());
    assert_eq!(places, [tcp("h2:2"), Place::Unix("/run/kv".into()), tcp("0.0.0.0:1")]);
    assert_eq!(roles, [Role::Clients, Role::Clients, Role::Peers]);
    assert_eq!(members[1].as_ref().expect("a member").peer_urls, ["http://h2:1", "http://other:1"]);
    let ignored = "--enable-pprof, --snapshot-count, --experimental-new-thing";
    assert_eq!(warnings, [format!("ignoring these settings of etcd: {ignored}")]);
}

#[test]
fn a_flag_overrides_the_file_and_the_file_a_variable() {
    let text = "\u{feff}name: 'file'\r\nmax-txn-ops: 200\r\nheartbeat-interval: 20\r\nwal-dir:\r\n\
                watch-progress-notify-interval: 5000000000\r\nlisten-client-urls: https://h:1\r\n\
                client-transport-security:\r\n  cert-file: c\r\n  key-file: k\r\n  \
                client-cert-auth: false\r\n\
                peer-transport-security:\r\n  auto-tls: false\r\nlog-outputs: [stderr]\r\n";
    let line = "ETCD_NAME=variable ETCD_MAX_TXN_OPS=100 ETCD_DATA_DIR=dir ETCD_LOG_FORMAT=console \
                --config-file=FILE --heartbeat-interval=30";
    let expected = "max_txn_ops=200 heartbeat_ms=30 watch_progress_notify_interval_ms=5000 \
                    data_dir=dir/member cert_file=c";
    assert_eq!(assert_fields(line, text, expected).members[0].as_ref().expect("a member").name, "file");
}

#[test]
fn a_file_may_have_merge_keys_any_letter_case_and_the_booleans_of_older_yaml() {
    let text = "ca: &ca {trusted-CA-file: ca, client-cert-auth: yes, key-file: other}\n\
                Client-Transport-Security: {cert-file: c, key-file: k, <<: [*ca], auto-tls: no}\n\
                Listen-Client-URLs: https://h:1\nproxy: off\n";
    assert_fields("--config-file=FILE", text, "trusted_ca_file=ca key_file=k client_cert_auth=true");
}

#[test]
fn flags_may_be_empty_zero_or_repeated_as_templates_write_them() {
    let line = "--listen-client-urls http://h:1,http://h:1 --listen-metrics-urls= --max-txn-ops=5 \
                --max-txn-ops=6 --watch-progress-notify-interval=0s";
    let setup = assert_fields(line, "", "max_txn_ops=6 watch_progress_notify_interval_ms=600000");
    assert_eq!(setup.listeners.len(), 2);
}

#[test]
fn a_node_with_peers_ignores_the_variables_of_an_etcd_beside_it() {
    let line = "ETCD_NAME=a ETCD_DATA_DIR=/etcd ETCD_HEARTBEAT_INTERVAL=50 ETCD_FORCE_NEW_CLUSTER=1 \
                --id 1 --peers h:1 --listen-metrics-urls http://h:2";
    let setup = assert_fields(line, "", "data_dir=./data/node-1 heartbeat_ms=100");
    assert_eq!(setup.listeners.len(), 2);
    assert!(setup.warnings[0].contains("ETCD_DATA_DIR"), "{:?}", setup.warnings);
}

#[test]
fn a_wrong_setting_is_named_with_its_cause() {
    for (line, cause) in [
        ("--name a --initial-cluster b=http://h:1", "a is not in --initial-cluster, which has b"),
        ("--name a --initial-cluster http://h:1", "is not NAME=URL"),
        ("--name a --initial-cluster a=http://h:1,b=http://h:1", "--initial-cluster: names h:1 twice"),
        (
            "--initial-cluster default=http://[::1]:1 --initial-advertise-peer-urls http://127.0.0.2:1",
            "lacks",
        ),
        ("--listen-client-urls localhost:1", "--listen-client-urls: \"localhost:1\" is no URL"),
        ("--listen-client-urls https://h:1", "set --cert-file"),
        ("--name --max-txn-ops 5", "--name needs a value"),
        ("--name a --cert-file c --key-file k", "no listener uses it"),
        ("--name a --peers h:1 --id 1", "use one kind"),
        ("--name a --force-new-cluster=maybe", "neither true nor false"),
        ("--name a --initial-cluster=", "a is not in --initial-cluster"),
        ("--id 1 --peers h:1 --cert-file=", "--cert-file is empty"),
        ("--name a --peer-auto-tls --peer-trusted-ca-file ca", "verifies no peer"),
        ("--name a --initial-cluster-state old", "neither new nor existing"),
        ("--name a --bcrypt-cost 14", "the cost is always 10"),
        ("--id 4 --peers a:1,b:2,c:3", "--id: is 4"),
        ("--id 1 --peers a:1,b", "--peers: \"b\": the port is missing"),
        ("--id 1 --peers=", "--peers: \"\": there is no address"),
        ("--listen https://a:1", "--listen: \"https://a:1\": omit https://"),
        ("--heartbeat-ms fast", "500ms"),
        ("--memory-bytes 2X", "2GiB"),
        ("--data-dir=~bob/kv", "./~bob/kv"),
        ("--profile fast", "low-latency, throughput"),
        ("ETCD_CONFIG_FILE=FILE --id 1 --peers h:1", "ETCD_CONFIG_FILE is not followed"),
        ("ETCD_NAME=a ETCD_DISCOVERY_SRV=example.org", "variable ETCD_DISCOVERY_SRV"),
        ("ETCD_NAME=a ETCD_MAX_TXN_OPS=many", "variable ETCD_MAX_TXN_OPS: invalid value"),
        ("ETCD_NAME=a ETCD_ELECTION_TIMEOUT=1", "(variable ETCD_ELECTION_TIMEOUT): is 1"),
    ] {
        let error = resolve(line, "").expect_err(line);
        assert!(error.contains(cause), "{line}: {error}");
    }
}

#[test]
fn settings_beside_a_file_apply_if_they_lose_nothing() {
    let text = "data-dir: unused\nlisten-client-urls: https://h:1\n\
                discovery-config: {token: '', client: {}}\n\
                client-transport-security: {cert-file: c, key-file: k, trusted-ca-file: ca}";
    let flags = "--data-dir other --listen-client-urls https://h:2 --trusted-ca-file ca --client-cert-auth";
    assert_fields(&format!("--config-file=FILE {flags}"), text, "data_dir=other/member");
}

#[test]
fn values_are_read_as_etcd_reads_them() {
    let text = "name: a\nmax-txn-ops: 5\nname: 2\nmax-txn-ops: 1_000\nquota-backend-bytes: 8.589934592e+09\n\
                max-request-bytes: 33554432\nauth-token: jwt,priv-key=k,ttl=10m\n";
    let line = "--config-file=FILE --cert-file= --auth-token-ttl=0 --listen-client-urls http://[127.0.0.1]:0";
    let expected = "max_txn_ops=1000 quota_backend_bytes=8589934592 max_request_bytes=10485760 \
                    auth_token_ttl_s=600 cert_file=null";
    let Setup { own, listeners, warnings, .. } = assert_fields(line, text, expected);
    assert_eq!((own.name, warnings.len()), (Some("2".into()), 3));
    assert_eq!(listeners[0].0, Place::Tcp("127.0.0.1:0".into()));
}
