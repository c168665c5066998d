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
mod kubernetes;
mod limit;
mod settings;
mod sizes;
mod workload;

pub use compare::{CompareSettings, CompareTarget, ROUNDS_MAX};
pub use distribution::KeyDistribution;
pub use kubernetes::{KubernetesArgs, KubernetesSettings, PhaseName};
pub use limit::Limits;
pub use settings::{FindMax, Settings, TraceSettings};
pub use sizes::{SizeRange, VALUE_BYTES_MAX, ValueSizes, WeightedSize};
pub use workload::{Kind, Mix, Target, Workload};

/// Longest duration that an option accepts.
const SPAN_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

const EXAMPLES: &str = "\
Examples:
  loadgen --endpoints localhost:10001
  loadgen --endpoints localhost:10001 --workload ycsb-a --preload --rate 5000 --html run.html
  loadgen --endpoints localhost:10001 --workload mixed:50 --audit
  loadgen --endpoints localhost:10001 --workload insert --ttl 5s --audit
  loadgen --endpoints localhost:10001 --target clerk --clients 64 --in-flight 64
  loadgen --endpoints localhost:10001 --find-max 'p99<5ms'
  loadgen --endpoints localhost:10001 --in-flight 256 --compare etcd@localhost:2379
  loadgen --endpoints localhost:10001 --target clerk --in-flight 1024 --compare pipeline@localhost:10001
  loadgen --endpoints localhost:10001 --target etcd --rate 1000 --watchers 100
  loadgen --endpoints localhost:10001 --target etcd --workload kubernetes --keys 250000 --duration 90s";

const EXIT_STATUS: &str = "\
Exit status:
  0  success
  1  no measured operation succeeded, or the failures exceed --errors-max-percent;
     --clients needs more open files than the limit allows;
     --load or --preload could not write a key;
     --audit found a wrong response, had nothing to check, or could not read the final values;
     --find-max found no rate within the limits;
     --workload kubernetes could not complete a phase, or lost a watcher or an event
  2  invalid options; the endpoint has another keyspace than --keyspace etcd;
     --workload kubernetes or --compact found keys of another program
  3  no endpoint could be reached
--compare ends with the status of the first failed run, or with 1 if it is interrupted before the first \
complete round.";

/// Measures throughput and latency of a distribKV cluster, of etcd, or of any gRPC server's health check
// `-h` shows only the first paragraph of each option.
#[derive(Clone, Debug, Parser)]
#[command(version, max_term_width = 110)]
#[command(long_version = distribkv_version::with_commit!())]
#[command(after_help = EXAMPLES, after_long_help = format!("{EXIT_STATUS}\n\n{EXAMPLES}"))]
pub struct Args {
    /// Addresses of the nodes, separated by commas
    ///
    /// distribKV reports its other nodes; for etcd, list all nodes, and they receive calls in turn. Write
    /// IPv6 addresses in brackets: [::1]:10001. https:// turns TLS on, and http:// turns it off, separately
    /// for each side of --compare.
    #[arg(long, required = true, value_name = "HOST:PORT,...", help_heading = "Connection")]
    pub endpoints: Vec<String>,

    /// The service to measure
    #[arg(long, value_enum, default_value_t = Target::Kv, help_heading = "Connection")]
    #[arg(default_value_ifs([
        ("keyspace", clap::builder::ArgPredicate::IsPresent, "etcd"),
        ("ttl", clap::builder::ArgPredicate::IsPresent, "clerk"),
        ("workload", "increment".into(), "clerk"),
    ]))]
    pub target: Target,

    /// The etcd keyspace of distribKV to use; implies --target etcd
    ///
    /// With the port of a keyspace in --endpoints, --target etcd is enough.
    #[arg(long, value_name = "NAME", help_heading = "Connection")]
    pub keyspace: Option<String>,

    /// Log in as this user
    ///
    /// loadgen logs in on both sides of --compare, and again every 4 minutes. Without a password, it takes it
    /// from LOADGEN_PASSWORD or asks for it.
    #[arg(long, value_name = "NAME[:PASSWORD]", help_heading = "Connection")]
    pub user: Option<String>,

    /// Which node receives a call; etcd and health checks always use the endpoints; not for --target clerk
    #[arg(long, value_enum, default_value_t = RouteTo::Leader, value_name = "ROUTE")]
    #[arg(help_heading = "Connection")]
    pub route: RouteTo,

    /// Independent clients, each with its own connections or its own Clerk [default: one per thread]
    ///
    /// --in-flight or --rate is divided among them, so with --clients 64 --in-flight 64 each makes one call
    /// at a time, like 64 programs. No write to a socket, no batch and no session has calls of two clients.
    /// With --rate each client has its own schedule. If its share of --in-flight is outstanding, its calls
    /// wait, and their latency includes the wait.
    ///
    /// The clients are divided among the threads. Their number must be at least --threads and at most
    /// --in-flight, whose default grows to it.
    #[arg(long, value_name = "N", help_heading = "Connection")]
    pub clients: Option<usize>,

    /// Connections to each node, which share the calls; for many programs, use --clients [default: one per
    /// thread or client]
    ///
    /// More connections are not more clients: up to 16 calls that are ready together go to the same
    /// connection, and leave in one write. Separate programs cannot do that, so they cost the server more.
    ///
    /// The connections are divided among the threads; with --clients, each client has this many. One is what
    /// gRPC clients use. One core of a node serves a connection, with up to 1024 concurrent calls; more calls
    /// wait in loadgen. Not for --target clerk.
    #[arg(long, value_name = "N", help_heading = "Connection")]
    pub connections: Option<usize>,

    /// Most operations in one call of --target batch, up to 1024 [default: 100]
    ///
    /// The operations of one shard that are ready together share a call, and none waits for more. So
    /// --in-flight, which counts operations, must be about this number times the shards to fill the calls. A
    /// call also ends before its request, or an answer with the largest --value-size, would exceed 4 MiB.
    ///
    /// With --target clerk, the default is 1. A larger number calls `get_many` and `put_many`, with keys of
    /// any shards. In a comparison of clerk with batch, the option applies only to batch.
    #[arg(long, value_name = "N", help_heading = "Connection")]
    pub batch_size: Option<usize>,

    #[command(flatten)]
    pub tls: TlsArgs,

    /// put, get, append, delete, insert, increment, mixed:<percent of gets>, cas, scan, ycsb-a to ycsb-f, or
    /// kubernetes [default: put]
    ///
    /// insert: puts of new keys. increment: adds 1 to one of --keys counters, whose names begin with sum-
    /// instead of key-; it implies --target clerk.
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
    /// kubernetes: the requests of a Kubernetes API server, in --phases, for --target etcd. Its defaults are
    /// --value-size 4096, --in-flight 96 and --timeout 60s, and it has no warm-up. It compacts the history,
    /// so it refuses a keyspace with keys of other programs.
    ///
    /// A get or delete of a missing key counts as a successful operation and as not found. An append makes
    /// the value longer with every call; when a value reaches the limit of 1 MiB, further appends fail.
    /// Choose --keys so that keys * 1 MiB exceeds the amount of data to append.
    #[arg(long, value_name = "WORKLOAD", help_heading = "Workload")]
    pub workload: Option<Workload>,

    /// Give every put this time to live, also those of --load and --preload; implies --target clerk
    #[arg(long, value_parser = parse_span, value_name = "SPAN", conflicts_with_all = ["trace", "batch_size"])]
    #[arg(help_heading = "Workload")]
    pub ttl: Option<Duration>,

    /// Number of keys
    #[arg(long, default_value_t = 100_000, value_name = "N", help_heading = "Workload")]
    pub keys: u64,

    /// uniform, zipfian, latest, hotset or sequential [default: uniform, or that of the YCSB workload]
    ///
    /// uniform: all keys are equally likely. zipfian, or zipfian:<constant>: a few hot keys, spread over all
    /// shards, receive most calls; YCSB's constant is 0.99, a smaller one is more even. latest, or
    /// latest:<constant>: zipfian by age, newest first: the keys that this thread has inserted, then the last
    /// of --keys. hotset:<percent of keys>:<percent of calls>, such as hotset:10:90. sequential: all keys in
    /// order, repeatedly.
    #[arg(long, value_name = "DISTRIBUTION", help_heading = "Workload")]
    pub key_distribution: Option<KeyDistribution>,

    /// Bytes of a written or appended value
    ///
    /// One size: 256; a range: 64..1024 (uniform) or zipfian:64..1024 (mostly small); or sizes with weights:
    /// 64:90,1024:9,16384:1.
    #[arg(long, default_value = "256", value_name = "SIZES", help_heading = "Workload")]
    #[arg(default_value_if("workload", "kubernetes", "4096"))]
    pub value_size: ValueSizes,

    /// Each scan asks for 1 to this many keys, uniformly distributed
    #[arg(long, default_value_t = 100, value_name = "N", help_heading = "Workload")]
    pub scan_length: u32,

    /// Write every key once before the run
    ///
    /// This is not measured, and uses --in-flight concurrent calls (with --rate: at most 64).
    #[arg(long, conflicts_with = "trace", help_heading = "Workload")]
    pub preload: bool,

    /// Only write every key once; --workload, --rate, --duration and --warmup do not apply
    #[arg(long, conflicts_with_all = ["workload", "rate", "duration", "warmup", "trace", "preload"])]
    #[arg(help_heading = "Workload")]
    pub load: bool,

    /// Replay the operations of a text file instead of a workload
    ///
    /// One operation per line: get KEY, put KEY SIZE, append KEY SIZE or delete KEY, with the size in bytes.
    /// Empty lines and lines that begin with # are skipped. The file is kept in memory: at most 10000000
    /// operations and 256 MiB of keys. Thread i of m takes the operations i, i + m, i + 2m and so on. After
    /// its last operation the trace starts over.
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    #[arg(conflicts_with_all = ["workload", "keys", "key_distribution", "value_size"])]
    #[arg(help_heading = "Workload")]
    pub trace: Option<PathBuf>,

    /// End after one pass through the trace
    ///
    /// The run ends after --duration if that is shorter. Operations during --warmup are not measured.
    #[arg(long, requires = "trace", help_heading = "Workload")]
    pub trace_once: bool,

    /// Random seed for keys, values and arrivals. Each further run of --compare or --find-max adds 1
    #[arg(long, default_value_t = 1, value_name = "N", help_heading = "Workload")]
    pub seed: u64,

    /// Concurrent calls of all clients together [default: 64]; with --rate, their maximum [default: 1024]
    #[arg(long, value_name = "N", help_heading = "Rate and duration")]
    pub in_flight: Option<usize>,

    /// Calls per second (open loop); without it the loop is closed
    ///
    /// Latency counts from the scheduled time of a call, which avoids coordinated omission. The report counts
    /// calls sent more than 1 ms late, and calls dropped because they waited longer than --timeout.
    #[arg(long, value_name = "N", group = "schedule", help_heading = "Rate and duration")]
    pub rate: Option<u64>,

    /// Find the highest rate within latency limits: 'p99<5ms', 'p99.9<=10ms,max<1s'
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
    #[arg(help_heading = "Rate and duration")]
    pub find_max: Option<Limits>,

    /// Arrival process of --rate and --find-max
    #[arg(long, value_enum, default_value_t = Arrivals::Constant, requires = "schedule")]
    #[arg(value_name = "ARRIVALS", help_heading = "Rate and duration")]
    pub arrivals: Arrivals,

    /// Batch the calls that become due within this time
    ///
    /// For --rate and --find-max; up to 1ms, and 0 sends each call on its own. Latency includes the wait,
    /// service time does not. Calls that are further apart do not wait. With --clients the default is 0.
    #[arg(long, default_value = "100us", value_parser = parse_span, requires = "schedule")]
    #[arg(default_value_if("clients", clap::builder::ArgPredicate::IsPresent, "0"))]
    #[arg(value_name = "SPAN", help_heading = "Rate and duration")]
    pub gather: Duration,

    /// Length of the measured window
    ///
    /// For example 10s, 500ms, 1m30s, or a number of seconds. Latency covers the calls that start in the
    /// window, throughput those that end in it.
    #[arg(long, default_value = "10s", value_parser = parse_span, value_name = "SPAN")]
    #[arg(help_heading = "Rate and duration")]
    pub duration: Duration,

    /// Length of the warm-up before the window
    ///
    /// For --find-max it must be longer than a call takes, so that responses arrive at the full rate when the
    /// window begins.
    #[arg(long, default_value = "2s", value_parser = parse_span, value_name = "SPAN")]
    #[arg(help_heading = "Rate and duration")]
    pub warmup: Duration,

    /// Timeout of a call
    ///
    /// It is sent to the server as grpc-timeout. Operations of a Pipeline carry no timeout; loadgen stops
    /// waiting for them. With --target clerk it covers all attempts of a call.
    #[arg(long, default_value = "5s", value_parser = parse_span, value_name = "SPAN")]
    #[arg(default_value_if("workload", "kubernetes", "60s"), help_heading = "Rate and duration")]
    pub timeout: Duration,

    /// Number of threads, each with its own connections or its share of --clients
    #[arg(long, default_value_t = 1, value_name = "N", help_heading = "Rate and duration")]
    pub threads: usize,

    /// Check that the server's responses are linearizable
    ///
    /// Checks every operation on a sample of the keys, during the whole run and also with --load, and then
    /// reads the final value of each. The history must be linearizable, with every write executed exactly
    /// once. The sample is all keys if there are up to 4096, otherwise about that many. Inserted keys join it
    /// at the same share, which is halved whenever the sample reaches 8192 keys. The result states what was
    /// checked and found. Scans are not checked. No other client may write to the keys meanwhile. Written
    /// values begin with a mark, so they must have at least 16 bytes.
    ///
    /// With --ttl, no key may expire early, return, or outlive a later put of its shard. The audit then also
    /// reads keys during the run: one for 100 operations, and at most 100 a second. Without --ttl, no key of
    /// an earlier run may expire.
    #[arg(long, help_heading = "Checks")]
    pub audit: bool,

    /// Exit with 1 if more of the measured calls fail
    #[arg(long, default_value_t = 1.0, value_name = "PERCENT", help_heading = "Checks")]
    pub errors_max_percent: f64,

    /// Compare with a second target and print the ratios
    ///
    /// For example etcd@localhost:2379. TARGET is a value of --target; by default both targets are of the
    /// same type. All other settings apply to both, except that a health check has no workload; comparing
    /// with one shows how much the other side's operations cost. --batch-size, --connections and --route
    /// apply to the sides whose target has them. Each round runs both sides, each with --warmup and
    /// --duration, and the order alternates, so that drift affects both sides equally. Both clusters stay up
    /// all the time, so each also bears the idle load of the other. A ratio is the median of the rounds'
    /// ratios. To see the measurement noise, compare a cluster with itself. --preload loads each side once,
    /// before the rounds.
    #[arg(long, value_name = "[TARGET@]HOST:PORT,...")]
    #[arg(conflicts_with_all = ["load", "audit", "trace_once", "hgrm", "interval_log"])]
    #[arg(help_heading = "Comparison")]
    pub compare: Option<CompareTarget>,

    /// Number of rounds, up to 1000
    ///
    /// From 6 rounds on, each ratio has a confidence interval of at least 95 % for its median.
    #[arg(long, default_value_t = 5, requires = "compare", value_name = "N", help_heading = "Comparison")]
    pub rounds: usize,

    /// Run the second side without --watchers and --compact
    ///
    /// With the same endpoints on both sides, the ratios show the cost of these options.
    #[arg(long, requires = "compare", help_heading = "Comparison")]
    pub baseline: bool,

    /// Replace --cacert for the second side
    #[arg(long, requires = "compare", value_name = "FILE", value_parser = path::parser())]
    #[arg(help_heading = "Comparison")]
    pub compare_cacert: Option<PathBuf>,

    /// Replace --cert for the second side
    #[arg(long, requires = "compare", value_name = "FILE", value_parser = path::parser())]
    #[arg(help_heading = "Comparison")]
    pub compare_cert: Option<PathBuf>,

    /// Replace --key for the second side
    #[arg(long, requires = "compare", value_name = "FILE", value_parser = path::parser())]
    #[arg(help_heading = "Comparison")]
    pub compare_key: Option<PathBuf>,

    /// Replace --keyspace for the second side; etcd works with any server
    #[arg(long, requires = "compare", value_name = "NAME", help_heading = "Comparison")]
    pub compare_keyspace: Option<String>,

    /// Watchers on the prefix of all keys, up to 100000
    ///
    /// Each has its own stream and reads every event. The result states how many events arrived, and how
    /// late.
    #[arg(long, default_value_t = 0, value_name = "N", conflicts_with_all = ["load", "trace"])]
    #[arg(value_parser = clap::value_parser!(u32).range(..=100_000), help_heading = "With --target etcd")]
    pub watchers: u32,

    /// Compact this many revisions during the run. A keyspace with keys of other programs is refused
    ///
    /// Writes at least this many revisions before each run, in passes over all --keys, and compacts them when
    /// the measured window begins.
    #[arg(long, value_name = "REVISIONS", conflicts_with_all = ["load", "trace", "audit", "find_max"])]
    #[arg(help_heading = "With --target etcd")]
    pub compact: Option<u64>,

    #[command(flatten)]
    pub kubernetes: KubernetesArgs,

    /// Format of the result on standard output
    #[arg(long, value_enum, default_value_t = Output::Table, help_heading = "Output")]
    pub output: Output,

    /// Write a page with charts that needs no network
    #[arg(long, value_name = "FILE", value_parser = path::parser(), help_heading = "Output")]
    pub html: Option<PathBuf>,

    /// Write the latency percentiles in HdrHistogram's format (.hgrm, milliseconds)
    #[arg(long, value_name = "FILE", value_parser = path::parser(), help_heading = "Output")]
    pub hgrm: Option<PathBuf>,

    /// Write a histogram of every second in HdrHistogram's interval log format (.hlog)
    ///
    /// Lines without a tag hold the latency, and those with the tag `service` the service time. The warm-up
    /// has the tags `warmup` and `warmup-service`.
    #[arg(long, value_name = "FILE", value_parser = path::parser(), help_heading = "Output")]
    pub interval_log: Option<PathBuf>,

    /// Print a line per second instead of the live view on a terminal
    #[arg(long, help_heading = "Output")]
    pub no_live: bool,
}

/// Arrival process of an open loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Arrivals {
    /// Constant intervals.
    Constant,
    /// Random intervals of a Poisson process, like those of many independent clients.
    Poisson,
}

/// Which node receives a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RouteTo {
    /// The leader of the key's shard, at its advertised address, if it is known and connected.
    Leader,
    /// The given endpoints in turn, which forward the call.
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
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn both_helps_have_headings_and_examples() {
        let mut command = Args::command();
        let without_heading = command.get_arguments().find(|option| option.get_help_heading().is_none());
        assert_eq!(without_heading, None);
        for help in [command.render_help(), command.render_long_help()].map(|help| help.to_string()) {
            for heading in ["Connection", "TLS", "Workload", "Comparison", "Output", "Examples"] {
                assert!(help.contains(&format!("\n{heading}:\n")), "no {heading} in {help}");
            }
        }
    }

    #[test]
    fn the_examples_are_valid() {
        for line in EXAMPLES.lines().skip(1) {
            let words = line.split_whitespace().map(|word| word.trim_matches('\''));
            // The check would create the page.
            let args = Args { html: None, ..Args::try_parse_from(words).expect(line) };
            Settings::check(args).expect(line);
        }
    }

    #[test]
    fn spans() {
        assert_eq!(parse_span("1.5s"), Ok(Duration::from_millis(1500)));
        assert_eq!(parse_span("0"), Ok(Duration::ZERO));
        assert_eq!(parse_span("10"), Ok(Duration::from_secs(10)));
        assert_eq!(parse_span("7d"), Ok(SPAN_MAX));
        assert!(parse_span("169h").is_err() && parse_span_with_unit("10").is_err());
    }
}
