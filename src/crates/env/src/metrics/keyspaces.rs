//! The state of each created keyspace on one node. Only operators see it, so it is no part of `/metrics`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::num::NonZeroU64;
use std::time::Duration;

use serde::Serialize;

use super::histogram::micros_of;

/// The value of the labels `group` and `scope` for the sums over all created keyspaces.
pub const KEYSPACES: &str = "keyspaces";
/// The help text of its series names this duration.
const SLOW_CALL: Duration = Duration::from_millis(100);

/// One keyspace. The core of its replica provides all but the sums at the end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct KeyspaceReadings {
    pub core: u32,
    /// The leader, if the replica reaches one.
    pub leader: Option<u32>,
    pub is_leader: bool,
    pub revision: u64,
    pub keys: u64,
    /// The size that counts against the quota.
    pub bytes: u64,
    pub leases: u64,
    pub has_alarm: bool,
    pub mirror: MirrorReadings,
    /// 0: it has none.
    pub quota_bytes: u64,
    /// The port on which this node serves it now.
    pub bound_port: Option<u16>,
    pub port_error: Option<String>,
    pub watchers: u64,
    pub connections: u64,
    /// The estimated CPU time of its work, and the time that this has waited for its share of a core.
    pub core_micros: u64,
    pub core_wait_micros: u64,
    #[serde(flatten)]
    pub work: KeyspaceWork,
    #[serde(skip)]
    pub limits: RateLimits,
}

/// A mirror or a fenced source. The default is that of any other keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct MirrorReadings {
    /// The number of its stage, as in [`Metric::MirrorStage`](super::Metric::MirrorStage).
    pub stage: u64,
    /// 0 also if it is unknown.
    pub lag_micros: u64,
    pub lag_revisions: u64,
    pub loads: u64,
    pub is_switching: bool,
}

/// The limits of a keyspace for one second on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RateLimits {
    pub calls: Option<NonZeroU64>,
    pub bytes: Option<NonZeroU64>,
}

/// The counters of a keyspace. It has no histogram, which would add 30 series for each keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct KeyspaceWork {
    pub calls: u64,
    pub refused_calls: u64,
    pub received_bytes: u64,
    pub sent_bytes: u64,
    /// The waits for a rate limit.
    pub delays: u64,
    pub delay_micros: u64,
    /// The finished calls that name keys.
    kv_calls: u64,
    slow_kv_calls: u64,
    kv_micros: u64,
}

impl KeyspaceWork {
    /// Counts a finished call that names keys.
    pub fn record_latency(&mut self, took: Duration) {
        self.kv_calls += 1;
        self.slow_kv_calls += u64::from(took > SLOW_CALL);
        self.kv_micros += micros_of(took);
    }

    fn merge(&mut self, other: &Self) {
        self.calls += other.calls;
        self.refused_calls += other.refused_calls;
        self.received_bytes += other.received_bytes;
        self.sent_bytes += other.sent_bytes;
        self.delays += other.delays;
        self.delay_micros += other.delay_micros;
        self.kv_calls += other.kv_calls;
        self.slow_kv_calls += other.slow_kv_calls;
        self.kv_micros += other.kv_micros;
    }
}

impl KeyspaceReadings {
    /// Adds the values of another core.
    pub(super) fn merge(&mut self, mut other: Self) {
        if other.revision > self.revision {
            std::mem::swap(self, &mut other);
        }
        self.watchers += other.watchers;
        self.connections += other.connections;
        self.core_micros += other.core_micros;
        self.core_wait_micros += other.core_wait_micros;
        self.work.merge(&other.work);
    }
}

type Value = fn(&KeyspaceReadings) -> u64;

/// The end of the name, the help text and the value of each series. Times are in microseconds.
const SERIES: [(&str, &str, Value); 29] = [
    ("has_leader", "1 if this node reaches its leader.", |it| it.leader.is_some().into()),
    ("is_leader", "1 if this node leads it.", |it| it.is_leader.into()),
    ("current_revision", "Its newest revision.", |it| it.revision),
    ("live_keys", "Its keys.", |it| it.keys),
    ("used_bytes", "Its keys, their readable history, and its leases.", |it| it.bytes),
    ("quota_bytes", "The size at which it refuses writes; 0: none.", |it| it.quota_bytes),
    ("alarm", "1 if it has a NOSPACE alarm.", |it| it.has_alarm.into()),
    ("live_leases", "Its leases.", |it| it.leases),
    ("port_failed", "1 if this node cannot listen on its port.", |it| it.port_error.is_some().into()),
    ("watchers", "Its watchers on this node.", |it| it.watchers),
    ("connections", "Its connections to this node.", |it| it.connections),
    ("calls_total", "Its calls to this node.", |it| it.work.calls),
    ("refused_calls_total", "Those refused by a rate limit or an overload.", |it| it.work.refused_calls),
    ("received_bytes_total", "The bytes of its requests.", |it| it.work.received_bytes),
    ("sent_bytes_total", "The bytes of its responses.", |it| it.work.sent_bytes),
    ("kv_calls_total", "Its finished Ranges, Puts, DeleteRanges and Txns.", |it| it.work.kv_calls),
    ("slow_kv_calls_total", "Those that took over 100 ms.", |it| it.work.slow_kv_calls),
    ("kv_seconds_total", "The time that they took, including delays.", |it| it.work.kv_micros),
    ("delays_total", "The waits of its calls and streams for a rate limit.", |it| it.work.delays),
    ("delay_seconds_total", "The time of these waits.", |it| it.work.delay_micros),
    ("core_seconds_total", "The estimated CPU time of its work.", |it| it.core_micros),
    ("core_wait_seconds_total", "The waits of that work for its share of a core.", |it| it.core_wait_micros),
    ("call_rate_limit", "Its limit on calls a second; 0: none.", |it| it.limits.calls.map_or(0, u64::from)),
    ("byte_rate_limit", "Its limit on bytes a second; 0: none.", |it| it.limits.bytes.map_or(0, u64::from)),
    ("mirror_stage", "Its stage, as in distribkv_mirror_stage; 0: it is no mirror.", |it| it.mirror.stage),
    ("mirror_lag_seconds", "The time since it last had all writes of its source.", |it| it.mirror.lag_micros),
    ("mirror_lag_revisions", "The revisions that it is known to lack.", |it| it.mirror.lag_revisions),
    ("mirror_loads", "The loads that it has begun.", |it| it.mirror.loads),
    ("mirror_switching", "1 from the fence until the promotion.", |it| it.mirror.is_switching.into()),
];

/// The answer to `/metrics/keyspaces`. The name of a keyspace needs no escaping.
#[must_use]
pub fn encode(keyspaces: &BTreeMap<String, KeyspaceReadings>) -> String {
    let mut text = String::new();
    for (name, help, value) in SERIES {
        let name = format!("distribkv_keyspace_{name}");
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
        for (keyspace, readings) in keyspaces {
            let value = value(readings);
            _ = write!(text, "{name}{{keyspace=\"{keyspace}\"}} ");
            _ = match name.contains("_seconds") {
                true => writeln!(text, "{}.{:06}", value / 1_000_000, value % 1_000_000),
                false => writeln!(text, "{value}"),
            };
        }
    }
    text
}
