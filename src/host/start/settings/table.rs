//! Every setting of `kvserver`, and of etcd 3.4 to 3.7. A new setting takes one row here, and its field in
//! [`distribkv_cluster::config`].

use Kind::{Interval, List, Member, Number, Quota, Secret, Switch, Text, Unsupported};
use Protects::{NoLower, NoMoreNames, SameFile, StaysOn, Yes};

/// A setting. A name that it lacks is empty.
pub struct Row {
    /// The path of its field, as in a TOML file. Without one, the start reads the value by its flag.
    pub key: &'static str,
    pub flag: &'static str,
    /// The name of etcd's flag. Its variable is `ETCD_` and the name in capitals.
    pub etcd: &'static str,
    /// Whether a node with `--peers`, which may share its environment with an etcd, follows the variable.
    pub is_for_all_nodes: bool,
    /// A flag without a text is not listed in the help.
    pub help: &'static str,
    pub kind: Kind,
    pub protects: Protects,
}

/// The type of a value, with its placeholder in the help. The reader of its field parses units and names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A setting of etcd counts as unset if it is empty.
    Text(&'static str),
    /// Like a text. Repeated flags add up.
    List(&'static str),
    /// A text that is never printed.
    Secret,
    Number(&'static str),
    /// A number that counts as unset if it is 0, as in etcd.
    Interval(&'static str),
    /// A size that counts as 0 if it is negative, as in etcd.
    Quota,
    /// Its flag needs no value. One that begins with `no-` has the opposite of its field.
    Switch(&'static str),
    /// It names the members or their URLs, and so makes a node a member in etcd's sense.
    Member(&'static str),
    /// The node cannot do what it asks for. It has the values that ask for nothing, and the remedy.
    Unsupported(&'static [&'static str], &'static str),
    /// A setting of etcd without an effect on a running node.
    Ignored,
}

/// Whether a setting protects data or access, and which other value is weaker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protects {
    No,
    Yes,
    SameFile,
    StaysOn,
    NoMoreNames,
    NoLower,
}

/// A setting that only TOML files have, until it gets a flag.
const fn key(key: &'static str) -> Row {
    flag("", Secret, "").sets(key)
}

const fn flag(flag: &'static str, kind: Kind, help: &'static str) -> Row {
    Row { key: "", flag, etcd: "", is_for_all_nodes: false, help, kind, protects: Protects::No }
}

/// A flag that etcd has too.
const fn shared(name: &'static str, kind: Kind, help: &'static str) -> Row {
    flag(name, kind, help).etcd(name)
}

impl Row {
    const fn sets(self, key: &'static str) -> Self {
        Self { key, ..self }
    }

    const fn etcd(self, etcd: &'static str) -> Self {
        Self { etcd, ..self }
    }

    const fn on_all_nodes(self) -> Self {
        Self { is_for_all_nodes: true, ..self }
    }

    const fn protects(self, protects: Protects) -> Self {
        Self { protects, ..self }
    }
}

const TEXT: Kind = Text("TEXT");
const PATH: Kind = Text("PATH");
const NAMES: Kind = List("NAME,...");
const N: Kind = Number("N");
const SIZE: Kind = Number("SIZE");
const BOOL: Kind = Switch("BOOL");
const UNUSED: Row = flag("", Kind::Ignored, "");
/// Only a conversion reads it.
const WAL_DIR: Row = shared("wal-dir", Kind::Ignored, "");
const DISCOVERY: Kind = Unsupported(&[], "each node would found a cluster of its own; use --initial-cluster");

/// The rows under their headings in the help. `restore` and `tune` list only the first section.
pub const SECTIONS: [(&str, &[Row]); 4] = [
    ("Node options", NODE),
    ("Further options", FURTHER),
    ("Security", SECURITY),
    ("Flags of etcd, in place of --peers and --id (also as ETCD_* variables)", ETCD),
];

pub fn rows() -> impl Iterator<Item = &'static Row> {
    SECTIONS.into_iter().flat_map(|(_, rows)| rows)
}

/// The row of a setting of etcd. The prefix `experimental-` makes no difference.
pub(super) fn etcd_row(name: &str) -> &'static Row {
    let name = name.strip_prefix("experimental-").unwrap_or(name);
    rows().chain([&WAL_DIR]).find(|row| !name.is_empty() && row.etcd == name).unwrap_or(&UNUSED)
}

/// The row of a flag of `kvserver` or of etcd.
pub(super) fn flag_row(name: &str) -> Option<&'static Row> {
    let is_of_etcd = name.starts_with("experimental-") || IGNORED.split(' ').any(|ignored| ignored == name);
    let own = rows().find(|row| !name.is_empty() && [row.flag, row.etcd].contains(&name));
    own.or(is_of_etcd.then(|| etcd_row(name)))
}

#[rustfmt::skip]
const NODE: &[Row] = &[
    flag("id", N, "Id of this node: its position in --peers, from 1").sets("node.id"),
    flag("peers", List("HOST:PORT,..."), "Addresses of all nodes, in the order of their ids. IPv6 needs \
        brackets: [::1]:10001").sets("cluster.peers"),
    shared("data-dir", PATH, "Data directory [default: ./data/node-ID]").sets("node.data_dir").protects(Yes),
    flag("config", Text("FILE"), "Settings file in TOML: see tuning/settings.md. Flags override it"),
    flag("profile", Text("NAME|FILE"), "Set of defaults: balanced, low-latency, throughput, dev, \
        lease-reads, or a settings file [default: balanced]"),
    flag("cluster-name", TEXT, "Name that distinguishes this cluster from others").sets("cluster.name"),
    flag("shards", N, "Number of shards (Raft groups), fixed when the cluster is created")
        .sets("cluster.shards"),
    flag("cores", TEXT, "CPUs to run on: auto (all that the process may use), a number of them, or a list \
        such as 0,2,4-7").sets("node.cores"),
    flag("memory-bytes", SIZE, "Memory of this node, such as 2GiB [default: that of the host or the \
        container]").sets("node.memory_bytes"),
];

#[rustfmt::skip]
const FURTHER: &[Row] = &[
    flag("join", Text("HOST:PORT,..."), "Join a running cluster through one of these members, after `kvctl \
        member add`. Give the address that was added with --initial-advertise-peer-urls, and a name with \
        --name: see tuning/members/add.md"),
    flag("serve-alone", Switch(""), "Resume a node that has stopped with exit code 22, because another \
        cluster lists it. Needed for one start: see tuning/recovery/lone-founder.md"),
    flag("recover", Switch("CLUSTER_ID"), "Recover this node under its id, because its data directory is \
        lost for good. The lost directory must never be used again. It is needed for one start. In a \
        restored cluster, pass the cluster's id: see tuning/recovery/lost-node.md"),
    flag("reset-root-password", Text("FILE"), "Set the lost password of the user root to the first line of \
        this file. Needed for one start"),
    flag("listen", Text("HOST:PORT"), "Address to listen on for clients and peers [default: this node's \
        address in --peers]").sets("node.listen"),
    flag("zone", Text("NAME"), "Rack or availability zone of this node. Placement spreads the replicas of \
        each shard over the zones: see tuning/placement.md").sets("node.zone"),
    flag("no-pin", Switch(""), "Do not pin executor threads to CPUs").sets("node.pin"),
    flag("io", Text("auto|io_uring|epoll"), "Kernel interface for files and sockets").sets("node.io"),
    flag("segment-bytes", SIZE, "Size of a log segment").sets("node.segment_bytes"),
    flag("election-timeout-ms", Number("MS"), "Election timeout, or a duration such as 1s")
        .sets("cluster.election_timeout_ms").etcd("election-timeout"),
    flag("heartbeat-ms", Number("MS"), "Time between two heartbeats of a leader")
        .sets("cluster.heartbeat_ms").etcd("heartbeat-interval"),
    shared("auto-compaction-mode", Text("periodic|revision"), "Unit of --auto-compaction-retention")
        .sets("node.auto_compaction_mode"),
    shared("auto-compaction-retention", TEXT, "History that the etcd keyspace keeps: hours, a duration or \
        revisions. With 0 only clients compact").sets("node.auto_compaction_retention"),
    shared("max-request-bytes", SIZE, "Largest write request of the etcd API, at most 10MiB")
        .sets("node.max_request_bytes"),
    shared("max-txn-ops", N, "Most conditions of an etcd Txn, and most operations in each branch")
        .sets("node.max_txn_ops"),
    shared("quota-backend-bytes", Quota, "Size of a keyspace at which writes raise a NOSPACE alarm [default: \
        no quota]").sets("node.quota_backend_bytes"),
    shared("watch-progress-notify-interval", Interval("MS"), "Time between two progress notifications of an \
        idle watcher").sets("node.watch_progress_notify_interval_ms"),
    shared("auth-token-ttl", Interval("S"), "Time after which an unused token expires")
        .sets("node.auth_token_ttl_s").on_all_nodes(),
    shared("enable-grpc-gateway", BOOL, "Serve the etcd API as JSON under /v3 [default: true]")
        .sets("node.enable_grpc_gateway").on_all_nodes(),
    flag("keyspace-port-offset", N, "Add this number to the port of each keyspace, if several nodes share a \
        host").sets("node.keyspace_port_offset"),
    shared("log-format", Text("text|json"), "Log format").sets("node.log_format"),
    shared("log-level", TEXT, "error, warn, info, debug, trace, or a filter such as \
        info,distribkv::shard=debug").sets("node.log_level"),
    // `kvserver local` and the tests set these.
    flag("die-with-parent", Number("PID"), ""),
    flag("nodes-on-host", N, ""),
    #[cfg(debug_assertions)]
    flag("planted-bug", Text("NAME"), ""),
    // Only TOML files have these.
    key("cluster.lease_reads"), key("node.segment_bytes_min"), key("node.batch_bytes_max"),
    key("node.snapshot_bytes_max"), key("node.snapshot_bytes_min"), key("node.join_bytes_per_s"),
    key("node.block_cache_bytes"), key("node.heap_ready_bytes"), key("node.disk_reserve_bytes"),
    key("node.scrub_bytes_per_s"), key("node.log_segments_max"), key("node.snapshots_at_once_max"),
    key("node.fetches_at_once_max"), key("node.snapshot_keep_entries"), key("node.calls_max"),
    key("node.batch_delay_us"), key("node.spin_us"), key("node.snapshot_interval_s"),
    key("node.scrub_interval_s"),
];

#[rustfmt::skip]
const SECURITY: &[Row] = &[
    flag("certs-dir", PATH, "This node's directory from `kvctl cert create`. Clients and other nodes then \
        need a certificate of its CA. The flags below override it"),
    shared("root-password-file", PATH, "If access control is off, give the user root the password in the \
        first line of this file, and turn it on")
        .sets("node.root_password_file").protects(Yes).on_all_nodes(),
    flag("insecure", BOOL, "Let every host that reaches this node use it without credentials, and join as a \
        node. TLS and access control still apply if they are on. Also DISTRIBKV_INSECURE=1")
        .sets("node.insecure").on_all_nodes(),
    shared("cert-file", PATH, "Certificate for clients (PEM), followed by its intermediate CAs. Clients must \
        then use TLS. All TLS files are reloaded when they change")
        .sets("node.cert_file").protects(Yes).on_all_nodes(),
    shared("key-file", PATH, "Private key of --cert-file (PEM, not encrypted)")
        .sets("node.key_file").protects(Yes).on_all_nodes(),
    shared("trusted-ca-file", PATH, "Accept only clients with a certificate of one of these CAs (PEM)")
        .sets("node.trusted_ca_file").protects(SameFile).on_all_nodes(),
    shared("client-cert-auth", BOOL, "Use the common name of a client's certificate as its user name. Needs \
        --trusted-ca-file").sets("node.client_cert_auth").protects(StaysOn).on_all_nodes(),
    shared("client-cert-allowed-cn", NAMES, "Accept only clients with one of these common names")
        .sets("node.client_cert_allowed_cn").protects(NoMoreNames).on_all_nodes(),
    shared("client-cert-allowed-hostname", NAMES, "Accept only clients with a certificate for one of these \
        hosts").sets("node.client_cert_allowed_hostname").protects(NoMoreNames).on_all_nodes(),
    shared("client-crl-file", PATH, "Refuse the client certificates in this revocation list (DER or PEM)")
        .sets("node.client_crl_file").protects(SameFile).on_all_nodes(),
    shared("auto-tls", BOOL, "Without --cert-file: generate a certificate in DATA_DIR/fixtures/client")
        .sets("node.auto_tls").protects(Yes).on_all_nodes(),
    shared("peer-cert-file", PATH, "Certificate for the links between nodes (PEM), valid as server and as \
        client for this node's host in --peers. All nodes must then use TLS; see --peer-tls-optional")
        .sets("node.peer_cert_file").protects(Yes).on_all_nodes(),
    shared("peer-key-file", PATH, "Private key of --peer-cert-file (PEM, not encrypted)")
        .sets("node.peer_key_file").protects(Yes).on_all_nodes(),
    shared("peer-trusted-ca-file", PATH, "The CAs of the other nodes' certificates (PEM)")
        .sets("node.peer_trusted_ca_file").protects(SameFile).on_all_nodes(),
    shared("peer-client-cert-auth", BOOL, "Require a certificate from other nodes. --peer-trusted-ca-file \
        implies it").sets("node.peer_client_cert_auth").protects(Yes).on_all_nodes(),
    shared("peer-cert-allowed-cn", NAMES, "Accept only other nodes with one of these common names")
        .sets("node.peer_cert_allowed_cn").protects(NoMoreNames).on_all_nodes(),
    shared("peer-cert-allowed-hostname", NAMES, "Accept only other nodes with a certificate for one of these \
        hosts").sets("node.peer_cert_allowed_hostname").protects(NoMoreNames).on_all_nodes(),
    shared("peer-crl-file", PATH, "Refuse the peer certificates in this revocation list (DER or PEM)")
        .sets("node.peer_crl_file").protects(SameFile).on_all_nodes(),
    shared("peer-client-cert-file", PATH, "Certificate for outgoing links, in place of --peer-cert-file. All \
        nodes need one").sets("node.peer_client_cert_file").protects(Yes).on_all_nodes(),
    shared("peer-client-key-file", PATH, "Private key of --peer-client-cert-file")
        .sets("node.peer_client_key_file").protects(Yes).on_all_nodes(),
    shared("peer-auto-tls", BOOL, "Without --peer-cert-file: encrypt links with a generated certificate. \
        Peers are not verified").sets("node.peer_auto_tls").protects(Yes).on_all_nodes(),
    flag("peer-tls-optional", BOOL, "Use plain text with nodes that have no --peer-cert-file. To turn on TLS \
        between nodes, restart them one by one with the peer files and this flag, then again without it. \
        Only then are links protected").sets("node.peer_tls_optional").protects(Yes),
    shared("cipher-suites", NAMES, "Allow only these cipher suites of TLS 1.2, as far as they are \
        supported").sets("node.cipher_suites").protects(NoMoreNames).on_all_nodes(),
    shared("tls-min-version", TEXT, "Lowest version for clients and peers: TLS1.2, the default, or TLS1.3")
        .sets("node.tls_min_version").protects(NoLower).on_all_nodes(),
    shared("tls-max-version", TEXT, "Highest version for clients and peers: TLS1.2, or TLS1.3, the default")
        .sets("node.tls_max_version").protects(Yes).on_all_nodes(),
];

#[rustfmt::skip]
const ETCD: &[Row] = &[
    shared("name", Member("NAME"), "Name of this member [default: default]"),
    shared("listen-client-urls", Member("URLS"), "Listeners for clients [default: http://localhost:2379]"),
    shared("advertise-client-urls", Member("URLS"), "Client URLs in the member list"),
    shared("listen-peer-urls", Member("URLS"), "Listeners for other members [default: \
        http://localhost:2380]"),
    shared("initial-advertise-peer-urls", Member("URLS"), "URLs at which other members reach this one"),
    shared("listen-client-http-urls", Member("URLS"), "Listeners for JSON and the status page"),
    shared("listen-metrics-urls", Member("URLS"), "Listeners for metrics and probes"),
    shared("initial-cluster", Member("NAME=URL,..."), "All members, for an empty data directory"),
    shared("initial-cluster-state", Member("new|existing"), "Whether an empty directory founds a cluster or \
        joins one [default: new]"),
    shared("initial-cluster-token", Member("TOKEN"), "As --cluster-name [default: etcd-cluster]"),
    shared("config-file", Member("FILE"), "Settings of etcd in YAML").on_all_nodes(),
    shared("force-new-cluster", BOOL, "Continue alone with the data of this member"),
    shared("root-password", Secret, "").on_all_nodes(),
    shared("auth-token", Secret, "").on_all_nodes(),
    shared("ca-file", Unsupported(&[], "use --trusted-ca-file"), "").on_all_nodes(),
    shared("peer-ca-file", Unsupported(&[], "use --peer-trusted-ca-file"), "").on_all_nodes(),
    shared("host-whitelist", Unsupported(&["*"], "a node does not check the Host header; use TLS"), "")
        .on_all_nodes(),
    shared("bcrypt-cost", Unsupported(&["4", "5", "6", "7", "8", "9", "10"], "the cost is always 10"), "")
        .on_all_nodes(),
    shared("proxy", Unsupported(&["off"], "a node is no proxy, and would found a cluster"), ""),
    shared("discovery", DISCOVERY, ""),
    shared("discovery-srv", DISCOVERY, ""),
    shared("discovery-endpoints", DISCOVERY, ""),
    shared("discovery-token", DISCOVERY, ""),
];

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
