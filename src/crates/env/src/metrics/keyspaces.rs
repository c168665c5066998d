//! The state of each created keyspace on one node. Only operators see it, so it is no part of `/metrics`.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde::Serialize;

/// The value of the labels `group` and `scope` for the sums over all created keyspaces.
pub const KEYSPACES: &str = "keyspaces";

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
    /// 0: it has none.
    pub quota_bytes: u64,
    /// The port on which this node serves it now.
    pub bound_port: Option<u16>,
    pub port_error: Option<String>,
    pub watchers: u64,
    pub connections: u64,
    pub calls: u64,
}

impl KeyspaceReadings {
    /// Adds the values of another core.
    pub(super) fn merge(&mut self, mut other: Self) {
        if other.revision > self.revision {
            std::mem::swap(self, &mut other);
        }
        self.watchers += other.watchers;
        self.connections += other.connections;
        self.calls += other.calls;
    }
}

type Value = fn(&KeyspaceReadings) -> u64;

/// The end of the name, the help text and the value of each series.
const SERIES: [(&str, &str, Value); 12] = [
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
    ("calls_total", "Its calls to this node.", |it| it.calls),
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
            _ = writeln!(text, "{name}{{keyspace=\"{keyspace}\"}} {}", value(readings));
        }
    }
    text
}
