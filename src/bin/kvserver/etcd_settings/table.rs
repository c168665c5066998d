//! Every setting of etcd 3.4 to 3.7, and its meaning for a node.
//!
//! The name is that of the flag. Its variable is `ETCD_` and the name in capitals. The prefix `experimental-`
//! makes no difference.

/// The booleans of Go.
pub const TRUE: &[&str] = &["1", "t", "T", "true", "TRUE", "True"];
pub const FALSE: &[&str] = &["0", "f", "F", "false", "FALSE", "False"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Meaning {
    /// `kvserver` has a flag of this name.
    Own,
    /// The same, with a boolean value.
    OwnSwitch,
    /// `kvserver` has a flag of another name.
    Renamed(&'static str),
    /// It names the members or their URLs: see `members`.
    Member,
    /// It names the file with further settings.
    ConfigFile,
    /// It asks for an action at the start, or has a syntax of its own: see `values`.
    Special,
    /// It has no meaning here, or the node does at least what it asks for.
    Ignored,
    /// It concerns security or durability, and the node cannot do what it asks for. It has the values that
    /// ask for nothing, and the way out.
    Unsupported(&'static [&'static str], &'static str),
}

/// Whether a variable applies to a node with `--peers`, which may share its environment with an etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    AllNodes,
    EtcdMembers,
}

use Meaning::{ConfigFile, Ignored, Member, Own, OwnSwitch, Renamed, Special, Unsupported};
use Scope::{AllNodes, EtcdMembers};

const TABLE: &[(&str, Scope, Meaning)] = &[
    (
        "cert-file key-file trusted-ca-file peer-cert-file peer-key-file peer-trusted-ca-file \
         peer-cert-allowed-cn peer-cert-allowed-hostname auth-token-ttl client-crl-file peer-crl-file \
         client-cert-allowed-hostname cipher-suites tls-min-version",
        AllNodes,
        Own,
    ),
    ("client-cert-auth peer-client-cert-auth auto-tls peer-auto-tls", AllNodes, OwnSwitch),
    ("enable-grpc-gateway", EtcdMembers, OwnSwitch),
    (
        "data-dir auto-compaction-mode auto-compaction-retention max-request-bytes max-txn-ops \
         quota-backend-bytes watch-progress-notify-interval log-level log-format client-cert-allowed-cn \
         tls-max-version peer-client-cert-file peer-client-key-file",
        EtcdMembers,
        Own,
    ),
    ("election-timeout", EtcdMembers, Renamed("election-timeout-ms")),
    ("heartbeat-interval", EtcdMembers, Renamed("heartbeat-ms")),
    (
        "name initial-cluster initial-cluster-state initial-cluster-token initial-advertise-peer-urls \
         advertise-client-urls listen-client-urls listen-client-http-urls listen-peer-urls \
         listen-metrics-urls",
        EtcdMembers,
        Member,
    ),
    ("config-file", AllNodes, ConfigFile),
    ("root-password root-password-file", AllNodes, Special),
    ("auth-token force-new-cluster", EtcdMembers, Special),
    ("ca-file", AllNodes, Unsupported(&[], "use --trusted-ca-file")),
    ("peer-ca-file", AllNodes, Unsupported(&[], "use --peer-trusted-ca-file")),
    ("host-whitelist", AllNodes, Unsupported(&["*"], "a node does not check the Host header; use TLS")),
    ("bcrypt-cost", EtcdMembers, Unsupported(&["4", "5", "6", "7", "8", "9", "10"], "the cost is always 10")),
    (
        "discovery discovery-srv discovery-endpoints discovery-token",
        EtcdMembers,
        Unsupported(&[], "each node would found a cluster of its own; use --initial-cluster"),
    ),
    ("proxy", EtcdMembers, Unsupported(&["off"], "a node is no proxy, and would found a cluster")),
    (
        "backend-batch-interval backend-batch-limit backend-bbolt-freelist-type \
         bootstrap-defrag-threshold-megabytes client-cert-file client-key-file compact-hash-check-enabled \
         compact-hash-check-time compaction-batch-limit compaction-sleep-interval corrupt-check-time cors \
         debug discovery-cacert discovery-cert discovery-dial-timeout discovery-fallback \
         discovery-insecure-skip-tls-verify discovery-insecure-transport discovery-keepalive-time \
         discovery-keepalive-timeout discovery-key discovery-password discovery-proxy \
         discovery-request-timeout discovery-srv-name discovery-user distributed-tracing-address \
         distributed-tracing-instance-id distributed-tracing-sampling-rate distributed-tracing-service-name \
         downgrade-check-time enable-distributed-tracing enable-lease-checkpoint \
         enable-lease-checkpoint-persist enable-log-rotation enable-pprof enable-v2 enable-v2v3 \
         feature-gates grpc-keepalive-interval grpc-keepalive-min-time grpc-keepalive-timeout \
         initial-corrupt-check initial-election-tick-advance log-output log-outputs log-package-levels \
         log-rotation-config-json logger max-concurrent-streams max-learners max-snapshots max-wals \
         memory-mlock metrics peer-skip-client-san-verification pre-vote proxy-dial-timeout \
         proxy-failure-wait proxy-read-timeout proxy-refresh-interval proxy-write-timeout raft-read-timeout \
         raft-write-timeout self-signed-cert-validity snapshot-catchup-entries snapshot-count \
         socket-reuse-address socket-reuse-port stop-grpc-service-on-defrag strict-reconfig-check \
         txn-mode-write-with-shared-buffer unsafe-no-fsync v2-deprecation wal-dir warning-apply-duration \
         warning-unary-request-duration",
        EtcdMembers,
        Ignored,
    ),
];

/// A row of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Row {
    pub name: &'static str,
    pub scope: Scope,
    pub meaning: Meaning,
}

impl Row {
    /// Whether its value is a boolean that matters.
    pub fn is_switch(self) -> bool {
        self.meaning == OwnSwitch || self.name == "force-new-cluster"
    }

    /// Whether its value is a number.
    pub fn is_number(self) -> bool {
        ["-bytes", "-ops", "-timeout", "-interval", "-ttl", "-cost"]
            .iter()
            .any(|end| self.name.ends_with(end))
    }

    /// Whether the flag of `kvserver` refuses an empty value, which etcd takes for none.
    pub fn may_be_empty(self) -> bool {
        self.meaning == Own && !self.is_number() && self.name != "log-level"
    }

    pub fn named(name: &str) -> Option<Self> {
        let name = name.strip_prefix("experimental-").unwrap_or(name);
        Self::all().find(|row| row.name == name)
    }

    pub fn all() -> impl Iterator<Item = Self> {
        TABLE.iter().flat_map(|&(names, scope, meaning)| {
            names.split(' ').map(move |name| Self { name, scope, meaning })
        })
    }

    /// The name of the flag of `kvserver` that has its meaning.
    pub fn own_name(self) -> Option<&'static str> {
        match self.meaning {
            Own | OwnSwitch => Some(self.name),
            Renamed(name) => Some(name),
            Member | ConfigFile | Special | Ignored | Unsupported(..) => None,
        }
    }
}
