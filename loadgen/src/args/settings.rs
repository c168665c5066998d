//! The validated settings of a run.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::CommandFactory as _;
use clap::error::ErrorKind;
use distribkv_base::input::address;
use distribkv_base::keyspace::{NAME_RULE, is_name};
use distribkv_client::Security;

use super::compare::{self, CompareSettings, PAUSE};
use super::kubernetes::{self, KubernetesSettings};
use super::limit::Limits;
use super::{Args, Arrivals, KeyDistribution, Kind, Output, RouteTo, Target, ValueSizes, Workload};
use crate::audit::MARK_BYTES;
use crate::output::ReportFile;
use crate::protocol::batch;
use crate::protocol::login::Login;
use crate::protocol::method::Method;
use crate::workload::schedule::LATE_NS;
use crate::workload::trace::Trace;

/// Default number of concurrent calls in a closed loop.
const IN_FLIGHT_CLOSED: usize = 64;
/// The same when `--find-max` measures the maximum throughput.
const IN_FLIGHT_CEILING: usize = 256;
/// Default limit on outstanding calls in an open loop.
const IN_FLIGHT_OPEN: usize = 1024;
/// Default number of concurrent calls of `--workload kubernetes`.
const IN_FLIGHT_KUBERNETES: usize = 96;
/// Maximum of `--in-flight`.
const IN_FLIGHT_MAX: usize = 1 << 16;
/// Default of `--batch-size`.
const BATCH_SIZE: usize = 100;
/// Maximum number of connections to a node.
const CONNECTIONS_MAX: usize = 4096;
/// Maximum number of threads.
const THREADS_MAX: usize = 64;
/// Maximum number of keys. Twelve digits allow ten times as many, which leaves room for inserts.
const KEYS_MAX: u64 = 100_000_000_000;
/// Maximum arrival rate in calls per second.
const RATE_MAX: u64 = 100_000_000;
/// Maximum of `--gather`: a call that waits longer counts as late.
const GATHER_MAX: Duration = Duration::from_nanos(LATE_NS);
/// Time limit for writing one key of a load. It is longer than an election of leaders.
const KEY_TIME_MAX: Duration = Duration::from_secs(30);
/// Maximum length of a scan.
const SCAN_LENGTH_MAX: u32 = 100_000;

/// The validated options with their defaults. Clones share the output files.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Addresses to connect to, `host:port`.
    pub endpoints: Vec<String>,
    /// TLS and the keyspace.
    pub security: Security,
    /// The user and its token.
    pub login: Login,
    /// The service to measure.
    pub target: Target,
    /// The operations.
    pub workload: Workload,
    /// The time to live of every put.
    pub ttl: Option<Duration>,
    /// Whether every key is written once before the run.
    pub preload: bool,
    /// Whether responses are recorded and checked.
    pub audit: bool,
    /// Number of watchers on all keys.
    pub watchers: u32,
    /// Number of revisions that are written before a run and compacted during it.
    pub compact: Option<u64>,
    /// Which node receives a call.
    pub route: RouteTo,
    /// The trace of [`Workload::Trace`].
    pub trace: Option<TraceSettings>,
    /// Number of independent clients; `None` if each thread is one.
    pub clients: Option<usize>,
    /// Connections to each node: of each client with [`Self::clients`], otherwise of all threads together.
    pub connections: usize,
    /// Maximum number of operations in a call of [`Target::Batch`] or [`Target::Clerk`].
    pub batch_size: usize,
    /// Number of concurrent calls in a closed loop; maximum number of outstanding calls in an open loop.
    pub in_flight: usize,
    /// Arrival rate in calls per second; `None` for a closed loop.
    pub rate: Option<u64>,
    /// Arrival process of an open loop.
    pub arrivals: Arrivals,
    /// Time span in which the calls of an open loop are batched.
    pub gather: Duration,
    /// Length of the measured window.
    pub duration: Duration,
    /// Length of the warm-up.
    pub warmup: Duration,
    /// Timeout of a call.
    pub timeout: Duration,
    /// Number of keys.
    pub keys: u64,
    /// Distribution of the keys.
    pub key_distribution: KeyDistribution,
    /// Sizes of the values.
    pub value_sizes: ValueSizes,
    /// Maximum length of a scan.
    pub scan_length: u32,
    /// Number of threads.
    pub threads: usize,
    /// Format of the result.
    pub output: Output,
    /// File for the latency distribution, with its path.
    pub hgrm: Option<ReportFile>,
    /// File for the interval log.
    pub interval_log: Option<ReportFile>,
    /// File for the HTML report.
    pub html: Option<ReportFile>,
    /// Whether a terminal shows the live view.
    pub live: bool,
    /// Whether no progress is shown, because the run is one of several that are reported together.
    pub quiet: bool,
    /// The second side and the rounds of `--compare`.
    pub compare: Option<CompareSettings>,
    /// The search of `--find-max`.
    pub find_max: Option<FindMax>,
    /// The options of [`Workload::Kubernetes`].
    pub kubernetes: Option<KubernetesSettings>,
    /// Time limit for writing one key of a load. The load ends when a key exceeds it.
    pub key_time_max: Duration,
    /// Random seed for keys, values and arrivals.
    pub seed: u64,
    /// The position of a run in a comparison or a search, from 0.
    pub run_index: usize,
    /// Percentage of calls that may fail in a successful run.
    pub errors_max_percent: f64,
}

/// Settings of `--find-max`.
#[derive(Clone, Debug)]
pub struct FindMax {
    pub limits: Limits,
    /// Maximum number of outstanding calls in a trial.
    pub in_flight: usize,
    /// Pause between two runs.
    pub pause: Duration,
}

/// A trace to replay.
#[derive(Clone, Debug)]
pub struct TraceSettings {
    /// Path of its file.
    pub path: PathBuf,
    /// The operations.
    pub trace: Arc<Trace>,
    /// Whether the run ends after one pass.
    pub once: bool,
}

impl Settings {
    /// Whether `--batch-size` has an effect.
    pub fn has_batches(&self) -> bool {
        self.target == Target::Batch || (self.target == Target::Clerk && self.batch_size > 1)
    }

    /// Validates the options. The error prints a message and sets the exit status.
    pub fn check(args: Args) -> Result<Self, clap::Error> {
        let kubernetes = kubernetes::checked(&args).map_err(|text| usage_error(&text))?;
        if let Some(against) = &args.compare {
            return compare::checked(&args, against);
        }
        check_ranges(&args)?;
        check_clients(&args)?;
        check_target(&args)?;
        let workload = workload_of(&args)?;
        check_ttl_and_increments(&args, workload)?;
        let (endpoints, security) = endpoints_of(&args)?;
        let in_flight = args.in_flight.unwrap_or(default_in_flight(&args));
        let find_max = args.find_max.clone().map(|limits| FindMax {
            limits,
            in_flight: args.in_flight.unwrap_or(IN_FLIGHT_OPEN.max(clients_of(&args))),
            pause: PAUSE,
        });
        let trace = match &args.trace {
            None => None,
            Some(path) => Some(TraceSettings {
                path: path.clone(),
                trace: Arc::new(trace_of(path, &args)?),
                once: args.trace_once,
            }),
        };
        check_audit(&args, workload, trace.as_ref().map(|replayed| &*replayed.trace))?;
        Ok(Self {
            endpoints,
            security,
            login: Login::of(args.user.as_deref()).map_err(|text| usage_error(&text))?,
            target: args.target,
            workload,
            ttl: args.ttl,
            preload: args.preload,
            audit: args.audit,
            watchers: args.watchers,
            compact: args.compact,
            route: args.route,
            trace,
            clients: args.clients,
            connections: connections_of(&args),
            batch_size: args.batch_size.unwrap_or(if args.target == Target::Clerk { 1 } else { BATCH_SIZE }),
            in_flight,
            rate: args.rate,
            arrivals: args.arrivals,
            gather: args.gather,
            duration: args.duration,
            warmup: if args.load { Duration::ZERO } else { args.warmup },
            timeout: args.timeout,
            keys: args.keys,
            key_distribution: args.key_distribution.unwrap_or(workload.key_distribution()),
            value_sizes: args.value_size,
            scan_length: args.scan_length,
            threads: args.threads,
            output: args.output,
            hgrm: args.hgrm.map(open_for_writing).transpose()?,
            interval_log: args.interval_log.map(open_for_writing).transpose()?,
            html: args.html.map(open_for_writing).transpose()?,
            live: !args.no_live,
            quiet: false,
            compare: None,
            find_max,
            kubernetes,
            key_time_max: KEY_TIME_MAX,
            seed: args.seed,
            run_index: 0,
            errors_max_percent: args.errors_max_percent,
        })
    }

    /// The settings of the preload: every key is written once, without audit, output files or warm-up.
    pub fn for_preload(&self) -> Self {
        let closed = IN_FLIGHT_CLOSED.max(self.clients.unwrap_or(self.threads)).min(self.in_flight);
        let in_flight = if self.rate.is_some() { closed } else { self.in_flight };
        let preload = false;
        let audit = false;
        let rate = None;
        let workload = Workload::Load;
        let plain = Self { watchers: 0, compact: None, ..self.without_files() };
        Self { workload, preload, audit, rate, in_flight, warmup: Duration::ZERO, ..plain }
    }

    /// The settings of one of several runs. With the keys of an earlier run, it would measure the cache.
    pub fn for_run(&self, run_index: usize) -> Self {
        Self { seed: self.seed.wrapping_add(run_index as u64), run_index, ..self.clone() }
    }

    /// The same settings without output files.
    pub fn without_files(&self) -> Self {
        Self { hgrm: None, interval_log: None, html: None, ..self.clone() }
    }
}

fn default_in_flight(args: &Args) -> usize {
    let calls = match (args.rate, &args.find_max) {
        _ if args.workload == Some(Workload::Kubernetes) => IN_FLIGHT_KUBERNETES,
        (None, None) => IN_FLIGHT_CLOSED,
        (None, Some(_)) => IN_FLIGHT_CEILING,
        (Some(_), _) => IN_FLIGHT_OPEN,
    };
    calls.max(clients_of(args))
}

fn clients_of(args: &Args) -> usize {
    args.clients.unwrap_or(args.threads)
}

fn connections_of(args: &Args) -> usize {
    args.connections.unwrap_or(if args.clients.is_some() { 1 } else { args.threads })
}

/// Opens an output file without truncating it; its content is replaced when the report is ready.
fn open_for_writing(path: PathBuf) -> Result<ReportFile, clap::Error> {
    match File::options().write(true).create(true).truncate(false).open(&path) {
        Ok(file) => Ok(ReportFile { path, file: Arc::new(file) }),
        Err(error) => Err(usage_error(&format!("{}: {error}", path.display()))),
    }
}

/// Checks that all numbers are within their limits.
fn check_ranges(args: &Args) -> Result<(), clap::Error> {
    let in_flight = args.in_flight.unwrap_or(args.threads);
    let connections = connections_of(args);
    let ranges = [
        ("--threads", args.threads as u64, 1, THREADS_MAX as u64),
        ("--clients", clients_of(args) as u64, 1, IN_FLIGHT_MAX as u64),
        ("--connections", connections as u64, 1, CONNECTIONS_MAX as u64),
        ("--in-flight", in_flight as u64, 1, IN_FLIGHT_MAX as u64),
        ("--batch-size", args.batch_size.unwrap_or(1) as u64, 1, batch::OPERATIONS_MAX as u64),
        ("--keys", args.keys, 1, KEYS_MAX),
        ("--scan-length", u64::from(args.scan_length), 1, u64::from(SCAN_LENGTH_MAX)),
        ("--rate", args.rate.unwrap_or(1), 1, RATE_MAX),
    ];
    for (name, value, min, max) in ranges {
        if !(min..=max).contains(&value) {
            return Err(usage_error(&format!("{name} {value} is outside the range {min} to {max}")));
        }
    }
    if args.clients.is_none() && args.threads > connections.min(in_flight) {
        return Err(usage_error("--threads exceeds --connections or --in-flight: each thread needs one"));
    }
    if args.duration.min(args.timeout) < Duration::from_millis(1) {
        return Err(usage_error("--duration and --timeout must be at least 1ms"));
    }
    if args.gather > GATHER_MAX {
        return Err(usage_error(&format!(
            "--gather {:?} exceeds {GATHER_MAX:?}, after which a call counts as late",
            args.gather
        )));
    }
    if !(0.0..=100.0).contains(&args.errors_max_percent) {
        return Err(usage_error("--errors-max-percent must be between 0 and 100"));
    }
    Ok(())
}

/// Checks that the calls and the threads can be divided among `--clients`.
fn check_clients(args: &Args) -> Result<(), clap::Error> {
    let (Some(clients), threads) = (args.clients, args.threads) else { return Ok(()) };
    if let Some(in_flight) = args.in_flight.filter(|in_flight| *in_flight < clients) {
        return Err(usage_error(&format!(
            "--clients {clients} exceeds --in-flight {in_flight}: each client needs a call"
        )));
    }
    if threads > clients {
        return Err(usage_error(&format!(
            "--threads {threads} exceeds --clients {clients}: each thread needs a client"
        )));
    }
    Ok(())
}

/// Refuses the options that have no effect on the target.
fn check_target(args: &Args) -> Result<(), clap::Error> {
    if !matches!(args.target, Target::Batch | Target::Clerk) && args.batch_size.is_some() {
        return Err(usage_error("--batch-size needs --target batch or clerk"));
    }
    if args.target == Target::Clerk && (args.connections.is_some() || args.route == RouteTo::Any) {
        return Err(usage_error(
            "--target clerk cannot be combined with --connections or --route any: each Clerk chooses \
             its nodes and opens its connections",
        ));
    }
    Ok(())
}

/// The workload, if the target supports it.
fn workload_of(args: &Args) -> Result<Workload, clap::Error> {
    if args.target != Target::Etcd && (args.watchers > 0 || args.compact.is_some()) {
        return Err(usage_error("--watchers and --compact need --target etcd"));
    }
    if args.target == Target::Health {
        return match (args.load || args.preload, args.workload, &args.trace) {
            (false, None, None) => Ok(Workload::Check),
            (_, _, _) => Err(usage_error(
                "--target health cannot be combined with --workload, --load, --preload or --trace",
            )),
        };
    }
    if args.load {
        return Ok(Workload::Load);
    }
    if args.trace.is_some() {
        return Ok(Workload::Trace);
    }
    let workload = args.workload.unwrap_or(Workload::Put);
    if args.target == Target::Etcd && workload.has(Kind::Append) {
        return Err(usage_error("--target etcd does not support --workload append"));
    }
    if matches!(args.target, Target::Pipeline | Target::Batch) && workload.has(Kind::Scan) {
        return Err(usage_error(&format!(
            "--target {} does not support scans, as in --workload {workload}: use --target kv",
            args.target
        )));
    }
    Ok(workload)
}

fn check_ttl_and_increments(args: &Args, workload: Workload) -> Result<(), clap::Error> {
    if args.target != Target::Clerk && (args.ttl.is_some() || workload == Workload::Increment) {
        return Err(usage_error("--ttl and --workload increment need --target clerk"));
    }
    if workload == Workload::Increment && args.preload {
        return Err(usage_error("--workload increment creates its counters: omit --preload"));
    }
    let has_puts = [Kind::Put, Kind::Insert, Kind::ReadModifyWrite].iter().any(|kind| workload.has(*kind));
    match args.ttl {
        Some(Duration::ZERO) => Err(usage_error("--ttl must be longer than 0")),
        Some(_) if !has_puts && !args.load => {
            Err(usage_error(&format!("--ttl applies to plain puts, and --workload {workload} has none")))
        }
        Some(_) | None => Ok(()),
    }
}

/// Checks that the workload can be audited.
fn check_audit(args: &Args, workload: Workload, trace: Option<&Trace>) -> Result<(), clap::Error> {
    if !args.audit {
        return Ok(());
    }
    if [Workload::Check, Workload::Scan].contains(&workload) {
        return Err(usage_error("--audit supports neither health checks nor scans"));
    }
    let size_min = trace.map_or(args.value_size.min(), Trace::size_min);
    if (size_min as usize) < MARK_BYTES {
        return Err(usage_error(&format!(
            "--audit needs values of at least {MARK_BYTES} bytes, but some have {size_min}"
        )));
    }
    Ok(())
}

/// Reads a trace and checks that it suits the target and the threads.
fn trace_of(path: &Path, args: &Args) -> Result<Trace, clap::Error> {
    let named = |why: &dyn std::fmt::Display| usage_error(&format!("--trace {}: {why}", path.display()));
    let file = File::open(path).map_err(|error| named(&error))?;
    let trace = Trace::read(file).map_err(|error| named(&error))?;
    if trace.len() < args.threads {
        return Err(named(&format!("it has {} operations, fewer than --threads", trace.len())));
    }
    if args.target == Target::Etcd && trace.has(Method::Append) {
        return Err(named(&"it has append operations, which etcd does not support"));
    }
    Ok(trace)
}

fn endpoints_of(args: &Args) -> Result<(Vec<String>, Security), clap::Error> {
    let endpoints = address::parse_endpoints(&args.endpoints);
    let endpoints = endpoints.map_err(|fault| usage_error(&format!("--endpoints {fault}")))?;
    let tls = args.tls.load(endpoints.scheme).map_err(|error| usage_error(&error.to_string()))?;
    let security = Security::default().with_tls(tls);
    let Some(keyspace) = &args.keyspace else { return Ok((endpoints.addresses, security)) };
    if !is_name(keyspace) {
        return Err(usage_error(&format!("keyspace {keyspace:?}: {NAME_RULE}")));
    }
    if args.target.has_routing() {
        return Err(usage_error("a keyspace needs --target etcd"));
    }
    Ok((endpoints.addresses, security.with_keyspace(keyspace)))
}

/// An error for invalid options, in clap's format.
pub fn usage_error(why: &str) -> clap::Error {
    Args::command().error(ErrorKind::ValueValidation, why)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    fn check(line: &str) -> Result<Settings, clap::Error> {
        let words =
            ["loadgen", "--endpoints", "a:1, http://b:2/,"].into_iter().chain(line.split_whitespace());
        Settings::check(Args::try_parse_from(words)?)
    }

    #[test]
    fn defaults() {
        let settings = check("").expect("the defaults pass");
        assert_eq!(settings.endpoints, ["a:1", "b:2"]);
        assert_eq!((settings.target, settings.workload), (Target::Kv, Workload::Put));
        assert_eq!((settings.in_flight, settings.rate), (64, None));
        assert_eq!((settings.connections, settings.threads), (1, 1));
        assert_eq!(check("--threads 3").expect("threads").connections, 3);
        assert_eq!((settings.duration, settings.warmup), (Duration::from_secs(10), Duration::from_secs(2)));
        assert_eq!(settings.value_sizes, ValueSizes::Fixed(256));
        assert_eq!(check("--rate 10").expect("an open loop").in_flight, 1024);
    }

    #[test]
    fn the_time_for_batching_sends_is_limited() {
        let gather = |line: &str| check(line).expect(line).gather;
        assert_eq!(gather("--rate 10"), Duration::from_micros(100));
        assert_eq!(gather("--rate 10 --gather 0"), Duration::ZERO);
        assert_eq!(gather("--rate 10 --clients 2"), Duration::ZERO);
        assert_eq!(gather("--rate 10 --clients 2 --gather 50us"), Duration::from_micros(50));
        assert_eq!(gather("--rate 10 --gather 1ms --arrivals poisson"), Duration::from_millis(1));
        assert_eq!(gather("--find-max p99<5ms --gather 200us"), Duration::from_micros(200));
        let (one, other) = ("--rate 10 --gather 50us", "--compare b:1");
        let settings = check(&format!("{one} {other}")).expect("a comparison");
        let other = settings.compare.expect("--compare is set").other;
        assert_eq!((settings.gather, other.gather), (gather(one), gather(one)));
    }

    #[test]
    fn a_search_has_limits_on_outstanding_calls() {
        let wanted = |line: &str| {
            let settings = check(line).expect(line);
            let wanted = settings.find_max.expect("--find-max is set");
            (settings.in_flight, wanted.in_flight, wanted.limits.to_string())
        };
        assert_eq!(wanted("--find-max p99<5ms --arrivals poisson"), (256, 1024, "p99<5ms".into()));
        assert_eq!(wanted("--find-max p99<5ms --in-flight 9"), (9, 9, "p99<5ms".into()));
    }

    #[test]
    fn every_client_gets_a_call_and_a_connection_by_default() {
        let settings = check("--clients 100 --threads 3").expect("a fleet");
        assert_eq!((settings.in_flight, settings.connections), (100, 1));
        assert_eq!(check("--clients 8").expect("a fleet").in_flight, 64);
        let search = check("--clients 2000 --find-max p99<5ms").expect("a search");
        assert_eq!((search.in_flight, search.find_max.expect("--find-max is set").in_flight), (2000, 2000));
        let comparison = check("--clients 8 --connections 2 --compare clerk@b:1").expect("a comparison");
        let other = comparison.compare.expect("--compare is set").other;
        assert_eq!((comparison.connections, other.clients, other.connections), (2, Some(8), 1));
    }

    #[test]
    fn impossible_fleets_are_refused() {
        let cases = [
            ("--clients 0", "--clients 0 is outside the range"),
            ("--clients 65537", "--clients 65537 is outside the range"),
            ("--clients 9 --in-flight 8", "--clients 9 exceeds --in-flight 8"),
            ("--clients 2 --threads 3", "--threads 3 exceeds --clients 2"),
        ];
        for (line, message) in cases {
            let refused = check(line).expect_err(line);
            assert!(refused.exit_code() == 2 && refused.to_string().contains(message), "{line}: {refused}");
        }
    }

    #[test]
    fn workloads() {
        let workload = |line: &str| check(line).expect(line).workload;
        assert_eq!(workload("--workload mixed:95"), Workload::Mixed(95));
        assert_eq!(workload("--target health"), Workload::Check);
        assert_eq!(workload("--target pipeline"), Workload::Put);
        assert_eq!(workload("--target etcd --workload cas"), Workload::Cas);
        assert_eq!(workload("--load"), Workload::Load);
        for line in ["--workload increment", "--workload insert --ttl 1s", "--load --ttl 1s"] {
            assert_eq!(check(line).expect(line).target, Target::Clerk);
        }
    }

    #[test]
    fn workloads_have_default_key_distributions() {
        let chosen = |line: &str| check(line).expect(line).key_distribution;
        assert_eq!(chosen("--workload put"), KeyDistribution::Uniform);
        assert_eq!(chosen("--workload ycsb-a"), KeyDistribution::ZIPFIAN);
        assert_eq!(chosen("--workload ycsb-d"), KeyDistribution::LATEST);
        assert_eq!(chosen("--workload ycsb-d --key-distribution uniform"), KeyDistribution::Uniform);
    }

    #[test]
    fn a_preload_is_a_load_without_results() {
        let settings =
            check("--preload --workload ycsb-b --rate 100 --keys 7 --hgrm /dev/null").expect("good");
        let load = settings.for_preload();
        assert_eq!((load.workload, load.preload, load.rate, load.keys), (Workload::Load, false, None, 7));
        assert_eq!(load.warmup, Duration::ZERO);
        assert!(settings.hgrm.is_some() && load.hgrm.is_none());
        assert_eq!(load.in_flight, 64);
        assert_eq!(check("--preload --in-flight 9").expect("good").for_preload().in_flight, 9);
    }

    #[test]
    fn options_that_a_target_lacks_are_refused() {
        let cases = [
            ("--batch-size 10", "--batch-size needs --target batch"),
            ("--target batch --batch-size 0", "outside the range 1 to 1024"),
            ("--target batch --batch-size 1025", "outside the range 1 to 1024"),
            ("--target batch --workload scan", "--target batch does not support scans"),
            ("--target batch --keyspace other", "a keyspace needs --target etcd"),
            ("--target clerk --connections 2", "cannot be combined with --connections"),
            ("--target clerk --route any", "--route any"),
            ("--target clerk --keyspace other", "a keyspace needs --target etcd"),
            ("--target clerk --watchers 1", "need --target etcd"),
            ("--target kv --ttl 1s", "need --target clerk"),
            ("--target etcd --workload increment", "need --target clerk"),
            ("--ttl 1s --compare pipeline@b:1", "need --target clerk"),
            ("--ttl 0", "longer than 0"),
            ("--ttl 1s --workload cas", "applies to plain puts"),
            ("--ttl 1s --workload increment", "applies to plain puts"),
            ("--ttl 1s --batch-size 9", "cannot be used with"),
            ("--workload increment --preload", "omit --preload"),
        ];
        for (line, message) in cases {
            let refused = check(line).expect_err(line);
            assert!(refused.exit_code() == 2 && refused.to_string().contains(message), "{line}: {refused}");
        }
    }

    #[test]
    fn invalid_options() {
        let lines = [
            "--workload mixed:101",
            "--workload scans",
            "--workload mixed",
            "--target health --workload get",
            "--target health --load",
            "--target health --preload",
            "--target etcd --workload append",
            "--target pipeline --workload scan",
            "--target pipeline --workload ycsb-e",
            "--load --rate 5",
            "--load --preload",
            "--in-flight 0",
            "--in-flight 70000",
            "--threads 8 --connections 4",
            "--threads 3 --in-flight 2",
            "--duration 0",
            "--duration 0s",
            "--duration 1000h",
            "--duration x",
            "--timeout 0ms",
            "--value-size 1048577",
            "--value-size 9..8",
            "--key-distribution hotset",
            "--keys 0",
            "--scan-length 0",
            "--rate 0",
            "--arrivals poisson",
            "--gather 50us",
            "--gather 0",
            "--load --gather 50us",
            "--rate 9 --gather 1001us",
            "--rate 9 --gather 1",
            "--rate 9 --gather -1us",
            "--find-max p99<5ms --gather 2ms",
            "--find-max p99",
            "--find-max p99<5",
            "--find-max p99<5ms --rate 9",
            "--find-max p99<5ms --load",
            "--find-max p99<5ms --audit",
            "--find-max p99<5ms --hgrm /dev/null",
            "--find-max p99<5ms --compare b:1",
            "--trace-once",
            "--trace /nowhere/at/all",
            "--trace /dev/null",
            "--trace /dev/null --workload put",
            "--errors-max-percent 101",
            "--audit --target health",
            "--audit --workload scan",
            "--audit --value-size 15..99",
            "--audit --value-size 8:1,256:99",
            "--route follower",
            "--hgrm /nowhere/at/all",
            "--interval-log /nowhere/at/all",
            "--html /nowhere/at/all",
            "--endpoints c",
            "--endpoints :1",
            "--endpoints c:0",
            "--endpoints grpc://c:1",
            "--endpoints c:1,,d:1",
        ];
        for line in lines {
            let refused = check(line).expect_err(line);
            assert_eq!(refused.exit_code(), 2, "{line}: {refused}");
        }
    }
}
