//! A single run: connects to the cluster, starts the engines, shows progress and reports the result.
//!
//! The supervisor has its own thread and runtime. It refreshes the routing table and prints progress, so that
//! the engines only make calls.

use std::future::poll_fn;
use std::io;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::sync::{mpsc, watch};
use tokio::task::unconstrained;
use tokio::time::{Instant, sleep_until};

use crate::args::{Output, Settings, Target, Workload};
use crate::audit;
use crate::engine::Engine;
use crate::engine::shared::Shared;
use crate::engine::transport::ConnectionCount;
use crate::guard;
use crate::interrupt;
use crate::open_files;
use crate::output;
use crate::protocol::control::{Control, ControlError, ServerInfo};
use crate::protocol::method::Method;
use crate::protocol::routing::Routing;
use crate::protocol::status::Failure;
use crate::report::Report;
use crate::report::header::{self, header};
use crate::report::host::Host;
use crate::report::html::{self, RunView};
use crate::report::json;
use crate::report::live;
use crate::report::monitor::{Monitor, title};
use crate::report::record::{self, Measurement, Record, SharedRecord, Total};
use crate::report::{hgrm, warnings};
use crate::workload::engine_thread::EngineThread;
use crate::workload::etcd_activity::Activity;

/// Interval between two requests for the routing table.
const REFRESH_EVERY: Duration = Duration::from_secs(1);
/// Minimum pause between two requests for it, however many refreshes the engines ask for.
const REFRESH_PAUSE: Duration = Duration::from_millis(100);
/// Threads for the lookups and certificate checks of an engine's `--clients`. Each dial would start one.
const DIAL_THREADS_MAX: usize = 4;

/// The run failed, see [`Report::verdict`].
pub const EXIT_FAILED: u8 = 1;
/// The options do not suit the server.
const EXIT_REFUSED: u8 = 2;
/// No endpoint could be reached.
const EXIT_UNREACHABLE: u8 = 3;

/// Runs the load and writes the result.
pub fn run(settings: Settings) -> ExitCode {
    let settings = &Arc::new(settings);
    output::write_stderr(header(settings, &Host::here()));
    let outcome = runtime().map_err(RunError::Io).and_then(|runtime| runtime.block_on(supervise(settings)));
    match outcome {
        Ok(measurement) => finish(&Report { settings, measurement: &measurement }),
        Err(error) => {
            output::log(error.message(settings));
            ExitCode::from(error.exit_code())
        }
    }
}

/// Why a run has no result.
#[derive(Debug)]
pub enum RunError {
    /// No endpoint responded.
    Unreachable(ControlError),
    /// The login failed, with this message.
    Login(String),
    /// The run would change the data of other programs, for this reason.
    Refused(String),
    /// No engine could connect to any node.
    NoConnection,
    /// This many keys could not be written before the run.
    Unwritten { missing: u64, cause: Option<&'static str> },
    /// The watchers or the compaction failed, for this reason.
    Activity(String),
    /// A signal arrived before the measurement began.
    Interrupted,
    /// The system refused a timer, a thread or a socket.
    Io(io::Error),
}

impl RunError {
    /// Describes the error for a run with these settings.
    pub fn message(&self, settings: &Settings) -> String {
        match self {
            Self::Unreachable(error) => {
                format!("none of {} could be reached: {error}", settings.endpoints.join(","))
            }
            Self::NoConnection if settings.target == Target::Clerk => {
                "the Clerk could not connect".to_owned()
            }
            Self::NoConnection => {
                "could not connect to any node of the routing table; behind a proxy, use --route any"
                    .to_owned()
            }
            Self::Login(message) | Self::Refused(message) => message.clone(),
            Self::Unwritten { missing, cause } => {
                let cause = cause.map(|it| format!(": {it}")).unwrap_or_default();
                format!("--preload: {missing} keys could not be written{cause}")
            }
            Self::Activity(reason) => reason.clone(),
            Self::Interrupted => "interrupted before the measurement began".to_owned(),
            Self::Io(error) => error.to_string(),
        }
    }

    /// The exit code of the process.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Refused(_) => EXIT_REFUSED,
            Self::Unreachable(_) | Self::Login(_) | Self::NoConnection => EXIT_UNREACHABLE,
            Self::Unwritten { .. } | Self::Activity(_) | Self::Interrupted | Self::Io(_) => EXIT_FAILED,
        }
    }
}

/// Creates a runtime on the current thread.
pub fn runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

/// Like [`runtime`], for an engine.
fn engine_runtime(settings: &Settings) -> io::Result<Runtime> {
    match settings.clients {
        Some(_) => Builder::new_current_thread().enable_all().max_blocking_threads(DIAL_THREADS_MAX).build(),
        None => runtime(),
    }
}

/// Writes the results to standard output and to the files.
fn finish(report: &Report<'_>) -> ExitCode {
    let Report { settings, measurement } = *report;
    let mut failures = Vec::new();
    failures.extend(report.verdict().err());
    let log = settings.interval_log.as_ref().zip(measurement.log_error.as_ref());
    failures.extend(log.map(|(log, error)| format!("{}: {error}", log.path.display())));
    if let Some(file) = &settings.hgrm {
        failures
            .extend(output::write_report(file, |to| hgrm::write(&measurement.total.latency_ns(), to)).err());
    }
    let page = || html::page(&title(settings), &[view_of(report)]);
    failures.extend(output::write_page(settings.html.as_ref(), page).err());
    let printed = match settings.output {
        Output::Table => output::write_stdout(&report.table()),
        Output::Json => {
            output::write_stderr(report.notes());
            output::write_stdout(&format!("{}\n", json::of(report)))
        }
    };
    failures.extend(printed.err());
    for failure in failures.iter() {
        output::log(failure);
    }
    if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_FAILED) }
}

/// The run as the HTML report shows it.
fn view_of<'a>(report: &Report<'a>) -> RunView<'a> {
    let Report { settings, measurement } = *report;
    let mut warnings = warnings::of_report(settings, &measurement.total);
    warnings.extend(measurement.total.audit.as_ref().and_then(|audit| audit.verdict().err()));
    RunView {
        label: settings.target.to_string(),
        facts: json::facts(report),
        measurement,
        warmup_s: settings.warmup.as_secs_f64(),
        rate: settings.rate,
        warnings,
    }
}

/// Connects to the cluster, runs the preload if requested, and runs the workload.
pub async fn supervise(settings: &Arc<Settings>) -> Result<Measurement, RunError> {
    let reached = unless_interrupted(reach(settings)).await?;
    output::write_stderr(header::row("server", &header::server(reached.server_info.as_ref())));
    let mut has_pending_writes = false;
    if settings.preload {
        has_pending_writes = preload(settings, reached.routing.clone()).await?;
    }
    measure(settings, reached, has_pending_writes).await
}

/// Runs a step of the preparation, which a signal abandons.
pub async fn unless_interrupted<T>(step: impl Future<Output = Result<T, RunError>>) -> Result<T, RunError> {
    tokio::select! {
        biased;
        () = interrupt::nth(1) => Err(RunError::Interrupted),
        outcome = step => outcome,
    }
}

/// A cluster that responded.
pub struct Reached {
    /// Requests routing tables.
    control: Control,
    /// The initial routing table.
    pub routing: Routing,
    /// Name, version and profile of the server, if it reports them.
    pub server_info: Option<ServerInfo>,
}

/// Connects to the cluster and reads its routing table.
pub async fn reach(settings: &Settings) -> Result<Reached, RunError> {
    guard::check_endpoints(settings).await?;
    settings.login.log_in(&settings.endpoints, &settings.security).await.map_err(RunError::Login)?;
    let mut control = Control::new(settings);
    let routing = first_routing(settings, &mut control).await?;
    guard::check_keys(settings).await?;
    let server_info = control.server_info(settings.target).await;
    Ok(Reached { control, routing, server_info })
}

/// Makes one run on a cluster that responded. With `has_pending_writes`, writes that were sent before the run
/// may still take effect during it.
pub async fn measure(
    settings: &Arc<Settings>,
    reached: Reached,
    has_pending_writes: bool,
) -> Result<Measurement, RunError> {
    let Reached { control, routing, server_info } = reached;
    if let Some(revisions) = settings.compact {
        write_history(settings, &routing, revisions).await?;
    }
    let measurement = run_engines(settings, control, routing, has_pending_writes).await?;
    Ok(Measurement { server_info, ..measurement })
}

/// Writes all keys repeatedly, until there are this many new revisions.
async fn write_history(settings: &Settings, routing: &Routing, revisions: u64) -> Result<(), RunError> {
    let passes = revisions.div_ceil(settings.keys);
    if !settings.quiet {
        output::write_stderr(header::row(
            "history",
            &format!("writing {} keys {passes} times", settings.keys),
        ));
    }
    let load = Arc::new(Settings { quiet: true, in_flight: settings.in_flight, ..settings.for_preload() });
    for _ in 0..passes {
        let pass = run_engines(&load, Control::new(&load), routing.clone(), false).await?;
        if pass.total.is_interrupted {
            return Err(RunError::Interrupted);
        }
        if let missing @ 1.. = load.keys.saturating_sub(pass.total.operations()) {
            return Err(RunError::Activity(format!("--compact: {missing} keys could not be written")));
        }
    }
    Ok(())
}

/// Reads the initial routing table; a target without one gets a table of its endpoints.
async fn first_routing(settings: &Settings, control: &mut Control) -> Result<Routing, RunError> {
    if settings.target.has_routing() {
        return control.first_routing().await.map_err(RunError::Unreachable);
    }
    control.reach().await.map_err(RunError::Unreachable)?;
    Ok(Routing::any_of(&settings.endpoints))
}

/// Writes every key once, as a run of its own. Returns whether a retried write may still take effect.
pub async fn preload(settings: &Settings, routing: Routing) -> Result<bool, RunError> {
    let load = Arc::new(settings.for_preload());
    let destination = format!("{} at {}", load.target, load.endpoints[0]);
    output::write_stderr(header::row("preloading", &format!("{} keys, to {destination}", load.keys)));
    let measurement = run_engines(&load, Control::new(&load), routing, false).await?;
    let Measurement { total, duration_s, .. } = measurement;
    let method = load.target.method(Method::Put);
    let (written, errors) = (total.operations(), total.failures());
    let summary = format!("{written} keys in {duration_s:.1} s, {errors} writes retried");
    output::write_stderr(header::row("preloaded", &summary));
    match load.keys - written.min(load.keys) {
        _ if total.is_interrupted => Err(RunError::Interrupted),
        0 => Ok(total.errors.keys().any(|kind| !audit::is_not_executed(method, Failure::of(*kind)))),
        missing => Err(RunError::Unwritten { missing, cause: warnings::of_missing_batch(&load, &total) }),
    }
}

/// Runs the engines, and the audit if requested. With `has_pending_writes`, writes that were sent before the
/// run may still take effect during it.
async fn run_engines(
    settings: &Arc<Settings>,
    control: Control,
    routing: Routing,
    has_pending_writes: bool,
) -> Result<Measurement, RunError> {
    let nodes = routing.nodes.len();
    let shared = Arc::new(Shared::new(routing));
    // A Clerk also connects to the endpoints, which may be other names of the nodes.
    let addresses =
        if settings.target == Target::Clerk { shared.addresses(&settings.endpoints).len() } else { nodes };
    open_files::reserve(settings, addresses).map_err(RunError::Io)?;
    let preparing = async { Activity::prepare(settings).await.map_err(RunError::Activity) };
    let mut activity = unless_interrupted(preparing).await?;
    let mut engines = Engines::start(settings, &shared).map_err(RunError::Io)?;
    let connected = match engines.connected().await {
        Ok(connected) => connected,
        Err(error) => {
            engines.abandon();
            return Err(RunError::Io(error));
        }
    };
    if connected.up == 0 && shared.stopped_ns().is_none() {
        engines.abandon();
        return Err(RunError::NoConnection);
    }
    if !settings.quiet {
        output::write_stderr(header::row("connected", &format!("{} up", connected.up)));
    }
    let auditor = audit::Auditor::start(settings, &shared, has_pending_writes).map_err(RunError::Io)?;
    let start_ns = shared.now_ns();
    engines.start.send_replace(Some(start_ns));
    activity.start();
    let mut monitor = Monitor::begin(settings, &shared, engines.records.clone());
    supervise_engines(settings, &shared, control, &mut engines, &mut monitor).await;
    let end_ns = shared.now_ns();
    let mut total = engines.join().map_err(RunError::Io)?;
    total.unconnected = (connected.total - connected.up) as u64;
    let (series, log_error) = monitor.end();
    let duration_s = duration_s(settings, start_ns, end_ns, shared.stopped_ns());
    total.activity = activity.finish().await.map_err(RunError::Activity)?;
    total.is_interrupted = interrupt::has_arrived();
    if let Some(auditor) = auditor {
        total.audit = Some(auditor.finish().await);
    }
    Ok(Measurement { total, duration_s, series, log_error, server_info: None, host: Host::here() })
}

/// Length of the measured window: as configured, or shorter if interrupted. A load is measured as a whole.
fn duration_s(settings: &Settings, start_ns: u64, end_ns: u64, stopped_ns: Option<u64>) -> f64 {
    let ran = Duration::from_nanos(stopped_ns.unwrap_or(u64::MAX).min(end_ns).saturating_sub(start_ns));
    if settings.workload == Workload::Load {
        return ran.as_secs_f64();
    }
    ran.saturating_sub(settings.warmup).min(settings.duration).as_secs_f64()
}

/// Shows progress, refreshes the routing table and handles signals until the engines have ended.
async fn supervise_engines(
    settings: &Settings,
    shared: &Arc<Shared>,
    control: Control,
    engines: &mut Engines,
    monitor: &mut Monitor<'_>,
) {
    let is_live = monitor.is_live();
    let refreshing = async {
        if settings.target.has_routing() {
            refresh(control, shared).await;
        }
        std::future::pending().await
    };
    tokio::select! {
        () = async { while engines.reports.recv().await.is_some() {} } => {}
        () = refreshing => {}
        () = settings.login.renew(|| shared.addresses(&settings.endpoints), &settings.security) => {}
        () = monitor.run() => {}
        () = stop_at_signal(shared, is_live) => {}
    }
}

/// The first signal ends the run early, the second one exits at once. The live view shows the interruption
/// by itself.
async fn stop_at_signal(shared: &Shared, is_live: bool) {
    interrupt::nth(1).await;
    shared.stop();
    if !is_live {
        output::log("interrupted, waiting up to 1 s for the outstanding calls");
    }
    interrupt::nth(2).await;
    if is_live {
        live::restore();
    }
    std::process::exit(interrupt::EXIT_CODE);
}

/// Requests the routing table once a second, and sooner if an engine asks for it.
async fn refresh(mut control: Control, shared: &Shared) {
    loop {
        let asked = Instant::now();
        // After a failure the engines keep the last table until the next attempt.
        if let Ok(routing) = control.routing().await {
            shared.publish(routing);
        }
        sleep_until(asked + REFRESH_PAUSE).await;
        tokio::select! {
            () = sleep_until(asked + REFRESH_EVERY) => {}
            () = shared.refresh.notified() => {}
        }
    }
}

/// The threads of the engines.
struct Engines {
    threads: Vec<JoinHandle<io::Result<()>>>,
    records: Vec<SharedRecord>,
    /// One report per engine: its number of connections, or the error that prevented its start. The channel
    /// closes when the last engine has ended.
    reports: mpsc::Receiver<io::Result<ConnectionCount>>,
    /// Releases the engines: the start of the run, on the clock of [`Shared`].
    start: watch::Sender<Option<u64>>,
}

impl Engines {
    fn start(settings: &Arc<Settings>, shared: &Arc<Shared>) -> io::Result<Self> {
        let (start, started) = watch::channel(None);
        let (report, reports) = mpsc::channel(settings.threads);
        let mut engines = Self { threads: Vec::new(), records: Vec::new(), reports, start };
        for number in 0..settings.threads {
            let record = Arc::new(Mutex::new(Record::default()));
            engines.records.push(Arc::clone(&record));
            let thread = EngineThread { number, threads: settings.threads };
            let (settings, shared) = (Arc::clone(settings), Arc::clone(shared));
            let (report, started) = (report.clone(), started.clone());
            let body = move || drive(&settings, thread, shared, record, report, started);
            engines.threads.push(std::thread::Builder::new().name(format!("engine-{number}")).spawn(body)?);
        }
        Ok(engines)
    }

    /// Waits until every engine has connected or failed to. Returns the number of connections, or the error
    /// of the first thread whose engine could not start.
    async fn connected(&mut self) -> io::Result<ConnectionCount> {
        let mut sum = ConnectionCount::default();
        for _ in 0..self.threads.len() {
            let engine = self.reports.recv().await.unwrap_or(Ok(ConnectionCount::default()))?;
            sum = sum.plus(engine);
        }
        Ok(sum)
    }

    /// Ends the engines without a run.
    fn abandon(self) {
        drop(self.start);
    }

    /// Waits for the threads and adds up their records.
    fn join(self) -> io::Result<Total> {
        for thread in self.threads {
            match thread.join() {
                Ok(outcome) => outcome?,
                Err(panic) => std::panic::resume_unwind(panic),
            }
        }
        let mut total = Total::default();
        for record in &self.records {
            total.merge(&record::lock(record).total);
        }
        Ok(total)
    }
}

/// Body of an engine's thread: connects, reports the connections, waits for the start, runs.
fn drive(
    settings: &Settings,
    thread: EngineThread,
    shared: Arc<Shared>,
    record: SharedRecord,
    report: mpsc::Sender<io::Result<ConnectionCount>>,
    mut started: watch::Receiver<Option<u64>>,
) -> io::Result<()> {
    let connected = engine_runtime(settings).and_then(|runtime| {
        let engine = runtime.block_on(connect(settings, thread, shared, record))?;
        Ok((runtime, engine))
    });
    // Sending fails only if the supervisor has given up; then there is no run either.
    let (runtime, mut engine) = match connected {
        Ok(connected) => connected,
        Err(error) => {
            let _ = report.blocking_send(Err(error));
            return Ok(());
        }
    };
    let _ = report.blocking_send(Ok(engine.links_up()));
    runtime.block_on(async {
        let start_ns = started.wait_for(Option::is_some).await.map_or(None, |start| *start);
        let Some(start_ns) = start_ns else { return Ok(()) };
        engine.begin(settings, start_ns);
        unconstrained(poll_fn(|context| engine.poll_run(context))).await?;
        engine.close().await;
        Ok(())
    })
}

/// Creates an engine and waits until each of its connections is up or has failed once.
async fn connect(
    settings: &Settings,
    thread: EngineThread,
    shared: Arc<Shared>,
    record: SharedRecord,
) -> io::Result<Engine> {
    let mut engine = Engine::new(settings, thread, shared, record)?;
    // The engine polls its sockets until they are empty, so tokio's task budget would only make it spin.
    unconstrained(poll_fn(|context| engine.poll_connect(context))).await?;
    Ok(engine)
}
