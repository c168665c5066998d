//! Every setting of `kvserver`, and of etcd 3.4 to 3.7. A new setting takes one row here, and its field in
//! [`distribkv_shard::config`].

#![allow(clippy::useless_conversion, reason = "one macro serves fields with and without `Option`")]

use distribkv_shard::config::{CompactionMode, Io, LogFormat};

use super::row::Kind::{Member, Number, Secret, Switch, Text, Unsupported};
use super::row::Protects::{NoLower, NoMoreNames, SameFile, StaysOn, Yes};
use super::row::*;

/// The rows under their headings in the help. `restore` and `tune` list only the first section.
pub const SECTIONS: [(&str, &[Row]); 4] = [
    ("Node options", NODE),
    ("Further options", FURTHER),
    ("TLS", TLS),
    ("Flags of etcd, in place of --peers and --id (also as ETCD_* variables)", ETCD),
];

pub fn rows() -> impl Iterator<Item = &'static Row> {
    SECTIONS.into_iter().flat_map(|(_, rows)| rows)
}

/// The row of a setting of etcd. The prefix `experimental-` makes no difference.
pub(super) fn etcd_row(name: &str) -> Option<&'static Row> {
    let name = name.strip_prefix("experimental-").unwrap_or(name);
    rows().find(|row| !name.is_empty() && row.etcd == name)
}

/// Whether a name without a row is one of etcd.
pub(super) fn is_ignored(name: &str) -> bool {
    name.starts_with("experimental-") || IGNORED.split(' ').any(|ignored| ignored == name)
}

#[rustfmt::skip]
const NODE: &[Row] = &[
    field!(node.id, COUNT).flag("id", "Id of this node: its position in --peers, from 1"),
    field!(cluster.peers, ADDRESSES)
        .flag("peers", "Addresses of all nodes, in the order of their ids. IPv6 needs brackets: [::1]:10001"),
    field!(node.data_dir, PATH).shared("data-dir", "Data directory [default: ./data/node-ID]").protects(Yes),
    Row::new("FILE", Text).flag("config", "Settings file in TOML: see tuning/settings.md. Flags override it"),
    Row::new("NAME|FILE", Text)
        .flag("profile", "Set of defaults: balanced, low-latency, throughput, dev, or a settings file \
         [default: balanced]"),
    field!(cluster.name, TEXT).flag("cluster-name", "Name that distinguishes this cluster from others"),
    field!(cluster.shards, COUNT)
        .flag("shards", "Number of shards (Raft groups), fixed when the cluster is created"),
    field!(node.cores, TEXT)
        .flag("cores", "CPUs to run on: auto (all that the process may use), a number of them, or a list \
         such as 0,2,4-7"),
    field!(node.memory_bytes, SIZE)
        .flag("memory-bytes", "Memory of this node, such as 2GiB [default: that of the host or the \
         container]"),
];

#[rustfmt::skip]
const FURTHER: &[Row] = &[
    Row::new("HOST:PORT,...", Text)
        .flag("join", "Join a running cluster through one of these members, after `kvctl member add`. Give \
         the address that was added with --initial-advertise-peer-urls, and a name with --name: see \
         tuning/members.md"),
    Row::new("ID", Switch)
        .flag("recover", "Recover this node under its id, because its data directory is lost for good. The \
         lost directory must never be used again. It is needed for one start, and a restored cluster needs \
         its id: see tuning/recovery.md"),
    Row::new("FILE", Text)
        .flag("reset-root-password", "Set the lost password of the user root to the first line of this file. \
         Needed for one start"),
    field!(node.listen, ADDRESS)
        .flag("listen", "Address to listen on for clients and peers [default: this node's address in \
         --peers]"),
    field!(node.pin, NEGATED).flag("no-pin", "Do not pin executor threads to CPUs"),
    field!(node.io, choice::<Io>("auto|io_uring|epoll")).flag("io", "Kernel interface for files and sockets"),
    field!(node.segment_bytes, SIZE).flag("segment-bytes", "Size of a log segment"),
    field!(cluster.election_timeout_ms, MILLIS)
        .flag("election-timeout-ms", "Election timeout, or a duration such as 1s").etcd("election-timeout"),
    field!(cluster.heartbeat_ms, MILLIS)
        .flag("heartbeat-ms", "Time between two heartbeats of a leader").etcd("heartbeat-interval"),
    field!(node.auto_compaction_mode, choice::<CompactionMode>("periodic|revision"))
        .shared("auto-compaction-mode", "Unit of --auto-compaction-retention"),
    field!(node.auto_compaction_retention, TEXT)
        .shared("auto-compaction-retention", "History that the etcd keyspace keeps: hours, a duration or \
         revisions. With 0 only clients compact"),
    field!(node.max_request_bytes, SIZE)
        .shared("max-request-bytes", "Largest write request of the etcd API, at most 10MiB"),
    field!(node.max_txn_ops, COUNT)
        .shared("max-txn-ops", "Most conditions of an etcd Txn, and most operations in each branch"),
    field!(node.quota_backend_bytes, QUOTA)
        .shared("quota-backend-bytes", "Size of a keyspace at which writes raise a NOSPACE alarm [default: \
         no quota]"),
    field!(node.watch_progress_notify_interval_ms, interval(MILLIS))
        .shared("watch-progress-notify-interval", "Time between two progress notifications of an idle \
         watcher"),
    field!(node.auth_token_ttl_s, interval(SECONDS))
        .shared("auth-token-ttl", "Time after which an unused token expires").on_all_nodes(),
    field!(node.enable_grpc_gateway, SWITCH)
        .shared("enable-grpc-gateway", "Serve the etcd API as JSON under /v3 [default: true]"),
    field!(node.keyspace_port_offset, OFFSET)
        .flag("keyspace-port-offset", "Add this number to the port of each keyspace, if several nodes share \
         a host"),
    field!(node.log_format, choice::<LogFormat>("text|json")).shared("log-format", "Log format"),
    field!(node.log_level, TEXT)
        .shared("log-level", "error, warn, info, debug, trace, or a filter such as \
         info,distribkv::shard=debug"),
    // `kvserver local` and the tests set these.
    Row::new("PID", Number).flag("die-with-parent", ""),
    Row::new("N", Number).flag("nodes-on-host", ""),
    #[cfg(debug_assertions)]
    Row::new("NAME", Text).flag("planted-bug", ""),
    // Only TOML files have these.
    field!(cluster.lease_reads, SWITCH),
    field!(node.segment_bytes_min, SIZE),
    field!(node.batch_bytes_max, SIZE),
    field!(node.snapshot_bytes_max, SIZE),
    field!(node.snapshot_bytes_min, SIZE),
    field!(node.join_bytes_per_s, SIZE),
    field!(node.block_cache_bytes, SIZE),
    field!(node.heap_ready_bytes, SIZE),
    field!(node.disk_reserve_bytes, SIZE),
    field!(node.scrub_bytes_per_s, SIZE),
    field!(node.log_segments_max, COUNT),
    field!(node.snapshots_at_once_max, COUNT),
    field!(node.fetches_at_once_max, COUNT),
    field!(node.snapshot_keep_entries, COUNT),
    field!(node.calls_max, COUNT),
    field!(node.batch_delay_us, MICROS),
    field!(node.spin_us, MICROS),
    field!(node.snapshot_interval_s, SECONDS),
    field!(node.scrub_interval_s, SECONDS),
];

#[rustfmt::skip]
const TLS: &[Row] = &[
    field!(node.cert_file, PATH).protects(Yes).on_all_nodes()
        .shared("cert-file", "Certificate for clients (PEM), followed by its intermediate CAs. Clients must \
         then use TLS. All TLS files are reloaded when they change"),
    field!(node.key_file, PATH).protects(Yes).on_all_nodes()
        .shared("key-file", "Private key of --cert-file (PEM, not encrypted)"),
    field!(node.trusted_ca_file, PATH).protects(SameFile).on_all_nodes()
        .shared("trusted-ca-file", "Accept only clients with a certificate of one of these CAs (PEM)"),
    field!(node.client_cert_auth, SWITCH).protects(StaysOn).on_all_nodes()
        .shared("client-cert-auth", "Use the common name of a client's certificate as its user name. Needs \
         --trusted-ca-file"),
    field!(node.client_cert_allowed_cn, NAMES).protects(NoMoreNames)
        .shared("client-cert-allowed-cn", "Accept only clients with one of these common names"),
    field!(node.client_cert_allowed_hostname, NAMES).protects(NoMoreNames).on_all_nodes()
        .shared("client-cert-allowed-hostname", "Accept only clients with a certificate for one of these \
         hosts"),
    field!(node.client_crl_file, PATH).protects(SameFile).on_all_nodes()
        .shared("client-crl-file", "Refuse the client certificates in this revocation list (DER or PEM)"),
    field!(node.auto_tls, SWITCH).protects(Yes).on_all_nodes()
        .shared("auto-tls", "Without --cert-file: generate a certificate in DATA_DIR/fixtures/client"),
    field!(node.peer_cert_file, PATH).protects(Yes).on_all_nodes()
        .shared("peer-cert-file", "Certificate for the links between nodes (PEM), valid as server and as \
         client for this node's host in --peers. All nodes must then use TLS; see --peer-tls-optional"),
    field!(node.peer_key_file, PATH).protects(Yes).on_all_nodes()
        .shared("peer-key-file", "Private key of --peer-cert-file (PEM, not encrypted)"),
    field!(node.peer_trusted_ca_file, PATH).protects(SameFile).on_all_nodes()
        .shared("peer-trusted-ca-file", "The CAs of the other nodes' certificates (PEM)"),
    field!(node.peer_client_cert_auth, SWITCH).protects(Yes).on_all_nodes()
        .shared("peer-client-cert-auth", "Require a certificate from other nodes. --peer-trusted-ca-file \
         implies it"),
    field!(node.peer_cert_allowed_cn, NAMES).protects(NoMoreNames).on_all_nodes()
        .shared("peer-cert-allowed-cn", "Accept only other nodes with one of these common names"),
    field!(node.peer_cert_allowed_hostname, NAMES).protects(NoMoreNames).on_all_nodes()
        .shared("peer-cert-allowed-hostname", "Accept only other nodes with a certificate for one of these \
         hosts"),
    field!(node.peer_crl_file, PATH).protects(SameFile).on_all_nodes()
        .shared("peer-crl-file", "Refuse the peer certificates in this revocation list (DER or PEM)"),
    field!(node.peer_client_cert_file, PATH).protects(Yes)
        .shared("peer-client-cert-file", "Certificate for outgoing links, in place of --peer-cert-file. All \
         nodes need one"),
    field!(node.peer_client_key_file, PATH).protects(Yes)
        .shared("peer-client-key-file", "Private key of --peer-client-cert-file"),
    field!(node.peer_auto_tls, SWITCH).protects(Yes).on_all_nodes()
        .shared("peer-auto-tls", "Without --peer-cert-file: encrypt links with a generated certificate. \
         Peers are not verified"),
    field!(node.peer_tls_optional, SWITCH).protects(Yes)
        .flag("peer-tls-optional", "Use plain text with nodes that have no --peer-cert-file. To turn on TLS \
         between nodes, restart them one by one with the peer files and this flag, then again without it. \
         Only then are links protected"),
    field!(node.cipher_suites, NAMES).protects(NoMoreNames).on_all_nodes()
        .shared("cipher-suites", "Allow only these cipher suites of TLS 1.2, as far as they are supported"),
    field!(node.tls_min_version, TEXT).protects(NoLower).on_all_nodes()
        .shared("tls-min-version", "Lowest version for clients and peers: TLS1.2, the default, or TLS1.3"),
    field!(node.tls_max_version, TEXT).protects(Yes)
        .shared("tls-max-version", "Highest version for clients and peers: TLS1.2, or TLS1.3, the default"),
];

#[rustfmt::skip]
const ETCD: &[Row] = &[
    Row::new("NAME", Member).shared("name", "Name of this member [default: default]"),
    Row::new("URLS", Member)
        .shared("listen-client-urls", "Listeners for clients [default: http://localhost:2379]"),
    Row::new("URLS", Member).shared("advertise-client-urls", "Client URLs in the member list"),
    Row::new("URLS", Member)
        .shared("listen-peer-urls", "Listeners for other members [default: http://localhost:2380]"),
    Row::new("URLS", Member)
        .shared("initial-advertise-peer-urls", "URLs at which other members reach this one"),
    Row::new("URLS", Member).shared("listen-client-http-urls", "Listeners for JSON and the status page"),
    Row::new("URLS", Member).shared("listen-metrics-urls", "Listeners for metrics and probes"),
    Row::new("NAME=URL,...", Member).shared("initial-cluster", "All members, for an empty data directory"),
    Row::new("new|existing", Member)
        .shared("initial-cluster-state", "Whether an empty directory founds a cluster or joins one [default: \
         new]"),
    Row::new("TOKEN", Member).shared("initial-cluster-token", "As --cluster-name [default: etcd-cluster]"),
    Row::new("FILE", Member).shared("config-file", "Settings of etcd in YAML").on_all_nodes(),
    Row::new("BOOL", Switch).shared("force-new-cluster", "Continue alone with the data of this member"),
    Row::new("", Secret).shared("root-password", "").on_all_nodes(),
    Row::new("", Text).shared("root-password-file", "").on_all_nodes(),
    Row::new("", Secret).shared("auth-token", ""),
    Row::new("", Unsupported(&[], "use --trusted-ca-file")).shared("ca-file", "").on_all_nodes(),
    Row::new("", Unsupported(&[], "use --peer-trusted-ca-file")).shared("peer-ca-file", "").on_all_nodes(),
    Row::new("", Unsupported(&["*"], "a node does not check the Host header; use TLS"))
        .shared("host-whitelist", "").on_all_nodes(),
    Row::new("", Unsupported(&["4", "5", "6", "7", "8", "9", "10"], "the cost is always 10"))
        .shared("bcrypt-cost", ""),
    Row::new("", Unsupported(&["off"], "a node is no proxy, and would found a cluster")).shared("proxy", ""),
    DISCOVERY.shared("discovery", ""),
    DISCOVERY.shared("discovery-srv", ""),
    DISCOVERY.shared("discovery-endpoints", ""),
    DISCOVERY.shared("discovery-token", ""),
];

const DISCOVERY: Row =
    Row::new("", Unsupported(&[], "each node would found a cluster of its own; use --initial-cluster"));

/// The settings of etcd that have no meaning here, or that ask for no more than a node does.
const IGNORED: &str = "\
    backend-batch-interval backend-batch-limit backend-bbolt-freelist-type \
    bootstrap-defrag-threshold-megabytes client-cert-file client-key-file compact-hash-check-enabled \
    compact-hash-check-time compaction-batch-limit compaction-sleep-interval corrupt-check-time cors debug \
    discovery-cacert discovery-cert discovery-dial-timeout discovery-fallback \
    discovery-insecure-skip-tls-verify discovery-insecure-transport discovery-keepalive-time \
    discovery-keepalive-timeout discovery-key discovery-password discovery-proxy discovery-request-timeout \
    discovery-srv-name discovery-user distributed-tracing-address distributed-tracing-instance-id \
    distributed-tracing-sampling-rate distributed-tracing-service-name downgrade-check-time \
    enable-distributed-tracing enable-lease-checkpoint enable-lease-checkpoint-persist enable-log-rotation \
    enable-pprof enable-v2 enable-v2v3 feature-gates grpc-keepalive-interval grpc-keepalive-min-time \
    grpc-keepalive-timeout initial-corrupt-check initial-election-tick-advance log-output log-outputs \
    log-package-levels log-rotation-config-json logger max-concurrent-streams max-learners max-snapshots \
    max-wals memory-mlock metrics peer-skip-client-san-verification pre-vote proxy-dial-timeout \
    proxy-failure-wait proxy-read-timeout proxy-refresh-interval proxy-write-timeout raft-read-timeout \
    raft-write-timeout self-signed-cert-validity snapshot-catchup-entries snapshot-count \
    socket-reuse-address socket-reuse-port stop-grpc-service-on-defrag strict-reconfig-check \
    txn-mode-write-with-shared-buffer unsafe-no-fsync v2-deprecation wal-dir warning-apply-duration \
    warning-unary-request-duration";
