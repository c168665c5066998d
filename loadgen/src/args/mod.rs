//! Command-line options, and the settings after validation.
//!
//! Invariant: [`Settings::check`] validates everything before any connection is made. It reads the input
//! files, so that errors in them are reported at once, and opens the output files, so that a long run cannot
//! end without a place for its results. Invalid options exit with status 2.

#![allow(rustdoc::broken_intra_doc_links, rustdoc::invalid_html_tags, reason = "help texts are not Markdown")]

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use distribkv_base::input::{duration, path};
use distribkv_client::tls::TlsArgs;

mod compare;
mod distribution;
mod limit;
mod settings;
mod sizes;
mod workload;

pub use compare::{CompareSettings, CompareTarget, ROUNDS_MAX};
pub use distribution::KeyDistribution;
pub use limit::Limits;
pub use settings::{FindMax, Settings, TraceSettings};
pub use sizes::{SizeRange, VALUE_BYTES_MAX, ValueSizes, WeightedSize};
pub use workload::{Kind, Mix, Target, Workload};

/// Longest duration that an option accepts.
const SPAN_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// Measures throughput and latency of a distribKV cluster, of etcd, or of any gRPC server's health check.
///
/// Exit status: 0; 1 if no measured operation succeeded, the failures exceed --errors-max-percent, --load or
/// --preload could not write a key, --audit found a wrong response or had nothing to check, or --find-max
/// found no rate within the limits; 2 for invalid options; 3 if no endpoint could be reached.
/// --compare ends with the status of the first failed run, or with 1 if it is interrupted before the first
/// complete round.
#[derive(Clone, Debug, Parser)]
#[command(version)]
pub struct Args {
    /// Addresses to connect to, host:port, separated by commas. distribKV reports its other nodes; for etcd,
    /// list all nodes, and they receive calls in turn. Write IPv6 addresses in brackets: [::1]:10001.
    /// https:// turns TLS on, and http:// turns it off, separately for each side of --compare.
    #[arg(long, required = true, value_name = "HOST:PORT,...")]
    pub endpoints: Vec<String>,

    #[command(flatten)]
    pub tls: TlsArgs,

    /// Logs in as this user, on both sides of --compare, and again every 4 minutes. Without a password,
    /// loadgen takes it from LOADGEN_PASSWORD or asks for it.
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    pub user: Option<String>,

    /// The service to measure.
    ///
    /// kv: the key-value store, with one call per operation. pipeline: the same over Pipeline streams,
    /// without scans. health: the standard gRPC health check, at the given endpoints only. etcd: etcd's v3
    /// API, without append.
    #[arg(long, value_enum, default_value_t = Target::Kv)]
    pub target: Target,

    /// The operations: put, get, append, delete, mixed:<percent of gets>, cas, scan, ycsb-a ... ycsb-f.
    ///
    /// mixed: gets and puts. cas: compare-and-swap, a put on the condition that the key still has the
    /// revision that this thread last saw. If the condition fails, the operation counts as successful and as
    /// a conflict, and the thread learns the current revision. The first call for an existing key is
    /// therefore always a conflict. scan: up to --scan-length keys, starting at the chosen one.
    ///
    /// YCSB's core workloads, with their default key distributions: a: 50 % get, 50 % put, zipfian. b: 95 %
    /// get, 5 % put, zipfian. c: 100 % get, zipfian. d: 95 % get, 5 % insert, latest. e: 95 % scan, 5 %
    /// insert, zipfian. f: 50 % get, 50 % read-modify-write, zipfian. A read-modify-write is a get and then a
    /// put of the same key, measured as one operation and reported as get+put. Inserts write new keys after
    /// the last of --keys; the next run starts with the same new keys.
    ///
    /// A get or delete of a missing key counts as a successful operation and as not found. An append makes
    /// the value longer with every call; when a value reaches the limit of 1 MiB, further appends fail.
    /// Choose --keys so that keys * 1 MiB exceeds the amount of data to append.
    #[arg(long, value_name = "WORKLOAD")]
    pub workload: Option<Workload>,

    /// Write every key once, then end. --workload, --rate, --duration and --warmup do not apply.
    #[arg(long, conflicts_with_all = ["workload", "rate", "duration", "warmup", "trace", "preload"])]
    pub load: bool,

    /// Write every key once before the run, not measured, with --in-flight concurrent calls (with --rate: at
    /// most 64).
    #[arg(long, conflicts_with = "trace")]
    pub preload: bool,

    /// Replay the operations of a text file instead of a workload.
    ///
    /// One operation per line: get KEY, put KEY SIZE, append KEY SIZE or delete KEY, with the size in bytes.
    /// Empty lines and lines that begin with # are skipped. The file is kept in memory: at most 10000000
    /// operations and 256 MiB of keys. Thread i of m takes the operations i, i + m, i + 2m and so on. After
    /// its last operation the trace starts over.
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    #[arg(conflicts_with_all = ["workload", "keys", "key_distribution", "value_size"])]
    pub trace: Option<PathBuf>,

    /// End after one pass through the trace, or after --duration if that is shorter. Operations during
    /// --warmup are not measured.
    #[arg(long, requires = "trace")]
    pub trace_once: bool,

    /// Check that the server's responses are linearizable.
    ///
    /// Records every operation on a sample of the keys, from the start of the run and also with --load. The
    /// sample is all keys if there are up to 4096, otherwise about that many. After the run the last value of
    /// each key is read, and the history is checked: it must be linearizable, with every write executed
    /// exactly once. The result states what was checked and found. At most 524288 operations (64 MiB) are
    /// recorded; then recording ends, the last values are not read, and the result says so. Scans are not
    /// checked. No other client may write to the keys meanwhile. Written values begin with a mark, so they
    /// must have at least 16 bytes.
    #[arg(long)]
    pub audit: bool,

    /// Compare with a second target and print the ratios of the two: [TARGET@]HOST:PORT,...
    ///
    /// For example etcd@localhost:2379. TARGET is a value of --target; by default both targets are of the
    /// same type. All other settings apply to both, except that a health check has no workload; comparing
    /// with one shows how much the other side's operations cost. Each round runs both sides, each with
    /// --warmup and --duration, and the order alternates, so that drift affects both sides equally. Both
    /// clusters stay up all the time, so each also bears the idle load of the other. A ratio is the median of
    /// the rounds' ratios. To see the measurement noise, compare a cluster with itself. --preload loads each
    /// side once, before the rounds.
    #[arg(long, value_name = "[TARGET@]HOST:PORT,...")]
    #[arg(conflicts_with_all = ["load", "audit", "trace_once", "hgrm", "interval_log"])]
    pub compare: Option<CompareTarget>,

    /// Replaces --cacert for the second side of --compare.
    #[arg(long, requires = "compare", value_name = "FILE", value_parser = path::parser())]
    pub compare_cacert: Option<PathBuf>,

    /// Replaces --cert for the second side of --compare.
    #[arg(long, requires = "compare", value_name = "FILE", value_parser = path::parser())]
    pub compare_cert: Option<PathBuf>,

    /// Replaces --key for the second side of --compare.
    #[arg(long, requires = "compare", value_name = "FILE", value_parser = path::parser())]
    pub compare_key: Option<PathBuf>,

    /// Rounds of --compare, up to 1000. From 6 rounds on, each ratio has a confidence interval of at least
    /// 95 % for its median.
    #[arg(long, default_value_t = 5, requires = "compare", value_name = "N")]
    pub rounds: usize,

    /// With --target etcd: this many watchers on the prefix of all keys, up to 100000. Each has its own
    /// stream and reads every event. The result states how many events arrived, and how late.
    #[arg(long, default_value_t = 0, value_name = "N", conflicts_with_all = ["load", "trace"])]
    #[arg(value_parser = clap::value_parser!(u32).range(..=100_000))]
    pub watchers: u32,

    /// With --target etcd: write at least this many revisions before each run, in passes over all --keys, and
    /// compact them when the measured window begins. This discards the history of all keys of the server.
    #[arg(long, value_name = "REVISIONS", conflicts_with_all = ["load", "trace", "audit", "find_max"])]
    pub compact: Option<u64>,

    /// Run the side of --compare without --watchers and --compact. With the same endpoints on both sides, the
    /// ratios show the cost of these options.
    #[arg(long, requires = "compare")]
    pub baseline: bool,

    /// Which node receives a call: the leader of its key, at its advertised address, or the given endpoints
    /// in turn, which forward it. etcd and health checks always use the endpoints.
    #[arg(long, value_enum, default_value_t = RouteTo::Leader, value_name = "ROUTE")]
    pub route: RouteTo,

    /// Connections to each node, divided among the threads [default: one per thread, like gRPC clients]. One
    /// core of a node serves a connection, with up to 1024 concurrent calls; more calls wait in loadgen.
    #[arg(long, value_name = "N")]
    pub connections: Option<usize>,

    /// Number of concurrent calls over all connections (closed loop, default 64). With --rate, the maximum
    /// number of outstanding calls (default 1024).
    #[arg(long, value_name = "N")]
    pub in_flight: Option<usize>,

    /// Arrival rate in calls per second (open loop). Latency counts from the scheduled time of a call, which
    /// avoids coordinated omission. The report counts calls sent more than 1 ms late, and calls dropped
    /// because they waited longer than --timeout.
    #[arg(long, value_name = "N", group = "schedule")]
    pub rate: Option<u64>,

    /// Find the highest rate that stays within latency limits: 'p99<5ms', 'p99.9<=10ms,max<1s'.
    ///
    /// First a closed loop (--in-flight, 256 by default) measures the maximum throughput. Then trials run in
    /// an open loop, each at its own rate for --warmup and --duration, until the highest passing and the
    /// lowest failing rate are 3 % apart. A trial passes if its latencies are within the limits (failed calls
    /// count as slower than any other), at most --errors-max-percent of its calls failed, and its throughput
    /// was at least 98 % of the scheduled calls. A failed trial is repeated once before it counts; the
    /// highest passing rate is confirmed by a trial of twice the duration. At most 29 runs.
    ///
    /// Statistics: mean, max, and percentiles such as p50, p99 or p99.9, of latencies from the scheduled
    /// time.
    #[arg(long, value_name = "LIMIT,...", group = "schedule")]
    #[arg(conflicts_with_all = ["load", "audit", "trace_once", "hgrm", "interval_log", "compare"])]
    pub find_max: Option<Limits>,

    /// Arrival process of --rate and --find-max: constant intervals, or random ones (a Poisson process), like
    /// those of many independent clients.
    #[arg(long, value_enum, default_value_t = Arrivals::Constant, requires = "schedule")]
    #[arg(value_name = "ARRIVALS")]
    pub arrivals: Arrivals,

    /// Batch the calls of --rate or --find-max that become due within this time, up to 1ms; 0 sends each call
    /// on its own. Latency includes the wait, service time does not. Calls that are further apart do not
    /// wait.
    #[arg(long, default_value = "100us", value_parser = parse_span, requires = "schedule")]
    #[arg(value_name = "SPAN")]
    pub gather: Duration,

    /// Length of the measured window: 10s, 500ms, 1m30s, or a number of seconds. Latency covers the calls
    /// that start in the window, throughput those that end in it.
    #[arg(long, default_value = "10s", value_parser = parse_span, value_name = "SPAN")]
    pub duration: Duration,

    /// Length of the warm-up before the measured window. For --find-max it must be longer than a call takes,
    /// so that responses arrive at the full rate when the window begins.
    #[arg(long, default_value = "2s", value_parser = parse_span, value_name = "SPAN")]
    pub warmup: Duration,

    /// Timeout of a call, sent to the server as grpc-timeout. Operations of a Pipeline carry no timeout;
    /// loadgen stops waiting for them.
    #[arg(long, default_value = "5s", value_parser = parse_span, value_name = "SPAN")]
    pub timeout: Duration,

    /// Number of keys.
    #[arg(long, default_value_t = 100_000, value_name = "N")]
    pub keys: u64,

    /// Distribution of the keys [default: uniform, or that of the YCSB workload].
    ///
    /// uniform: all keys are equally likely. zipfian, or zipfian:<constant>: a few hot keys, spread over all
    /// shards, receive most calls; YCSB's constant is 0.99, a smaller one is more even. latest, or
    /// latest:<constant>: zipfian by age, newest first: the keys that this thread has inserted, then the last
    /// of --keys. hotset:<percent of keys>:<percent of calls>, such as hotset:10:90. sequential: all keys in
    /// order, repeatedly.
    #[arg(long, value_name = "DISTRIBUTION")]
    pub key_distribution: Option<KeyDistribution>,

    /// Size of written and appended values in bytes: 256; 64..1024 (uniform); zipfian:64..1024 (mostly
    /// small); or sizes with weights: 64:90,1024:9,16384:1.
    #[arg(long, default_value = "256", value_name = "SIZES")]
    pub value_size: ValueSizes,

    /// Maximum length of a scan; each scan asks for 1 to this many keys, uniformly distributed.
    #[arg(long, default_value_t = 100, value_name = "N")]
    pub scan_length: u32,

    /// Number of threads, each with its own connections.
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub threads: usize,

    /// Format of the result on standard output.
    #[arg(long, value_enum, default_value_t = Output::Table)]
    pub output: Output,

    /// Also write the latency distribution to a file in HdrHistogram's percentile format (.hgrm,
    /// milliseconds).
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    pub hgrm: Option<PathBuf>,

    /// Also write a histogram of every second to a file in HdrHistogram's interval log format (.hlog):
    /// latency, and service time with the tag `service`. The warm-up has the tags `warmup` and
    /// `warmup-service`.
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    pub interval_log: Option<PathBuf>,

    /// Also write a report with charts to a file: a single HTML page that needs no network.
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    pub html: Option<PathBuf>,

    /// Print a line per second instead of the live view on a terminal.
    #[arg(long)]
    pub no_live: bool,

    /// Random seed for keys, values and arrivals.
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub seed: u64,

    /// Percentage of measured calls that may fail; above it the exit status is 1.
    #[arg(long, default_value_t = 1.0, value_name = "PERCENT")]
    pub errors_max_percent: f64,
}

/// Arrival process of an open loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Arrivals {
    /// Constant intervals.
    Constant,
    /// Random intervals of a Poisson process.
    Poisson,
}

/// Which node receives a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RouteTo {
    /// The leader of the key's shard, if it is known and connected.
    Leader,
    /// The given endpoints in turn.
    Any,
}

impl fmt::Display for RouteTo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Leader => "leader",
            Self::Any => "any",
        })
    }
}

/// Format of the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// A table for people.
    Table,
    /// One JSON object for programs.
    Json,
}

/// Parses a duration of up to a week; a number without a unit is in seconds.
fn parse_span(text: &str) -> Result<Duration, String> {
    duration::parse(text).and_then(checked_span)
}

/// Like [`parse_span`], but a unit is required.
fn parse_span_with_unit(text: &str) -> Result<Duration, String> {
    duration::parse_with_unit(text).and_then(checked_span)
}

fn checked_span(span: Duration) -> Result<Duration, String> {
    if span <= SPAN_MAX { Ok(span) } else { Err("it is longer than a week".into()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans() {
        assert_eq!(parse_span("1.5s"), Ok(Duration::from_millis(1500)));
        assert_eq!(parse_span("0"), Ok(Duration::ZERO));
        assert_eq!(parse_span("10"), Ok(Duration::from_secs(10)));
        assert_eq!(parse_span("7d"), Ok(SPAN_MAX));
        assert!(parse_span("169h").is_err() && parse_span_with_unit("10").is_err());
    }
}
