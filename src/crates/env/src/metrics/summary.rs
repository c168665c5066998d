//! What the status page shows of a node. Nodes send it to each other as JSON, and the page gets it unchanged.
//! Unknown fields are ignored and missing ones are empty, so that different versions understand each other.
//!
//! Counters are totals since the start. The page computes rates from two summaries.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::catalog::Metric;
use super::health::Problem;
use super::histogram::Histogram;
use super::keyspaces::KEYSPACES;
use super::readings::Readings;

/// A summary lists this number of hashed shards from the first, and at most as many others with a problem.
pub const SHARDS_LISTED: usize = 64;

/// The status codes that report a problem of the cluster and not of the request.
const SERVER_ERRORS: [&str; 6] =
    ["Unknown", "DeadlineExceeded", "ResourceExhausted", "Internal", "Unavailable", "DataLoss"];

/// The series that the page needs apart from their totals, with their label `group`.
const SINGLE_SERIES: [(Metric, &str); 4] = [
    (Metric::Keys, KEYSPACES),
    (Metric::LiveBytes, KEYSPACES),
    (Metric::LedKeys, "hashed"),
    (Metric::LedBytes, "hashed"),
];

/// The state of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeSummary {
    /// The version of the program.
    pub version: String,
    /// The age of the process when the values were read.
    pub uptime_ms: u64,
    /// Every counter and gauge by its name, combined over its labels. Times are in microseconds. Each
    /// [`Problem`] has an entry too, as have the keys and the size of the created keyspaces and led shards.
    pub totals: BTreeMap<String, u64>,
    /// The methods that were called, as `service/method`, and the operations of Pipelines.
    pub calls: BTreeMap<String, CallSummary>,
    /// The durable writes of the log.
    pub fsync: Histogram,
    /// Some replicas; see [`SHARDS_LISTED`].
    pub replicas: Vec<ReplicaSummary>,
}

/// The finished calls of one method.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CallSummary {
    /// Whether the calls are streams, whose duration is up to the client.
    pub is_stream: bool,
    /// The calls that failed because of the cluster.
    pub errors: u64,
    /// The durations of all calls.
    pub latency: Histogram,
}

/// The state of a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicaSummary {
    /// Its Raft group.
    pub shard: u32,
    /// `leader`, `follower`, `candidate`, `recovering` or `damaged`.
    pub role: String,
    /// Whether it is in contact with a leader, or as the leader with a quorum.
    pub is_serving: bool,
    /// The leader that it knows.
    pub leader: Option<u32>,
    pub term: u64,
    /// Its last applied entry.
    pub applied: u64,
    /// Live keys.
    pub keys: u64,
    /// Bytes of keys and values.
    pub bytes: u64,
    /// The received part of a table that it fetches.
    pub fetched_percent: Option<u64>,
}

impl NodeSummary {
    /// Summarizes the readings of this node.
    #[must_use]
    pub fn of(readings: &Readings, replicas: Vec<ReplicaSummary>, uptime_ms: u64) -> Self {
        let total = |metric: &Metric| Some((metric.name().to_owned(), readings.total(*metric)?));
        let problems = Problem::ALL.map(|problem| (problem.series(), readings.problem_count(problem)));
        let series = SINGLE_SERIES.into_iter().filter_map(|(metric, group)| {
            Some((format!("{}{{group=\"{group}\"}}", metric.name()), readings.get(metric, &[group])?))
        });
        let fsync = readings.histograms(Metric::FsyncSeconds).next();
        Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_ms,
            totals: Metric::ALL.iter().filter_map(total).chain(problems).chain(series).collect(),
            calls: calls_of(readings),
            fsync: fsync.map(|(_, histogram)| histogram.clone()).unwrap_or_default(),
            replicas,
        }
    }
}

fn calls_of(readings: &Readings) -> BTreeMap<String, CallSummary> {
    let errors = |metric, labels: &[String]| {
        let is_error = |of: &[String]| SERVER_ERRORS.contains(&of[0].as_str()) && of[1..] == *labels;
        readings.numbers(metric).filter(|(of, _)| is_error(of)).map(|(_, count)| count).sum()
    };
    let mut calls = BTreeMap::new();
    for (labels, latency) in readings.histograms(Metric::CallSeconds) {
        let [method, service, kind] = &labels[..] else { continue };
        let (errors, latency) = (errors(Metric::CallsHandled, labels), latency.clone());
        calls.insert(
            format!("{service}/{method}"),
            CallSummary { is_stream: kind != "unary", errors, latency },
        );
    }
    for (labels, latency) in readings.histograms(Metric::OperationSeconds) {
        let (errors, latency) = (errors(Metric::Operations, labels), latency.clone());
        calls.insert(format!("Pipeline/{}", labels[0]), CallSummary { is_stream: false, errors, latency });
    }
    calls
}
