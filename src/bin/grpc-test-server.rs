//! A gRPC server that answers only health checks, with the same executor and connections as `kvserver`.

// The print macros panic if their stream cannot be written.
#![deny(clippy::print_stderr, clippy::print_stdout)]

#[path = "test_tools/mod.rs"]
mod test_tools;

use std::future::{Ready, ready};
use std::path::PathBuf;
use std::process::ExitCode;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use distribkv_base::ids::{ClusterId, NodeId, ShardId};
use distribkv_base::input::path;
use distribkv_client::tls::{Files, NodeOptions, NodeTls, start_reloading};
use distribkv_edge::connection::accept::{self, BindError, Listeners};
use distribkv_edge::store::{BackupSource, Identity, PipelineOrder, Routing, Serving, Status, Store};
use distribkv_edge::{Edge, EdgeLimits, EdgeOptions, EtcdOptions, SERVICES, Services};
use distribkv_env::executor::{CorePlacement, ExecutorOptions, start_executor};
use distribkv_env::os::signal::{self, Notification};
use distribkv_env::ring::RingEnv;
use distribkv_env::signal::Answers;
use distribkv_env::stages::Stages;
use distribkv_env::{Env, Instant};
use distribkv_shard::TableFailure;
use distribkv_shard::route::call::{Answered, Failure, FailureKind, Request};
use distribkv_state::kv;
use tokio::sync::watch;

use test_tools::{Log, long_flags};

const LOG: Log = Log { name: "test-server" };

/// The maximum time for clients to finish their calls when the server stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// A server that answers gRPC health checks.
#[derive(Parser)]
#[command(version)]
struct Args {
    /// Port to listen on, on all addresses of this machine.
    #[arg(long, default_value_t = 50051)]
    port: u16,
    /// Id of this server, which is part of its thread's name.
    #[arg(long, default_value = "1")]
    id: String,
    /// Require TLS, with the certificate in this PEM file.
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    cert: Option<PathBuf>,
    /// The private key of --cert.
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    key: Option<PathBuf>,
    /// Accept only clients with a certificate of a CA in this PEM file.
    #[arg(long, value_name = "FILE", value_parser = path::parser())]
    cacert: Option<PathBuf>,
}

fn main() -> ExitCode {
    let args = Args::parse_from(long_flags(std::env::args_os()));
    match run(&args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            test_tools::print_error("grpc-test-server", error);
            ExitCode::FAILURE
        }
    }
}

fn run(args: &Args) -> Result<(), Box<dyn std::error::Error>> {
    let (notifier, stop_signal) = signal::notification();
    signal::watch(move |_signal| notifier.ring())?;
    let clients = Files { cert: args.cert.clone(), key: args.key.clone(), ca: args.cacert.clone() };
    let tls = NodeTls::load(NodeOptions { clients, ..NodeOptions::default() })?;
    start_reloading(&tls)?;
    let listeners = bind(args.port)?;
    let port = listeners.addresses.first().map_or(args.port, std::net::SocketAddr::port);
    let name = format!("health-{}", args.id);
    let options = ExecutorOptions::new(&name, CorePlacement::Anywhere);
    let core = start_executor(options, move || serve(listeners, port, tls, stop_signal))?;
    core.join().ok_or("the executor's thread panicked")??;
    Ok(())
}

/// Listens on all addresses, or only on IPv4 if IPv6 is not available.
fn bind(port: u16) -> Result<Listeners, BindError> {
    match accept::bind("::", port, 1) {
        Err(BindError::Io { .. } | BindError::Resolve { .. }) => accept::bind("0.0.0.0", port, 1),
        bound => bound,
    }
}

/// Serves until a signal, then drains.
async fn serve(
    listeners: Listeners,
    port: u16,
    tls: NodeTls,
    stop_signal: Notification,
) -> std::io::Result<()> {
    let env = RingEnv::new()?;
    let store = HealthStore::default();
    let options = EdgeOptions {
        limits: EdgeLimits::DEFAULT,
        kv_limits: kv::Limits::DEFAULT,
        etcd: EtcdOptions::DEFAULT,
        services: Services::HealthAlone,
    };
    let edge = Edge::new(env.clone(), store.clone(), options);
    edge.set_tls(tls);
    for listener in listeners.cores.into_iter().flatten() {
        let edge = edge.clone();
        env.spawn(async move { edge.accept(listener, drop).await });
    }
    LOG.line(format_args!("Health check server listening on port {port}"));
    stop_signal.rung().await;
    LOG.line("Shutting down server...");
    store.stop();
    edge.drain(DRAIN_TIMEOUT).await;
    LOG.line("Server stopped gracefully");
    Ok(())
}

/// A store without data, which only reports its health.
#[derive(Clone, Default)]
struct HealthStore {
    is_stopping: watch::Sender<bool>,
    stages: Stages,
}

impl HealthStore {
    fn stop(&self) {
        self.is_stopping.send_replace(true);
    }
}

impl Store for HealthStore {
    type Answering = Ready<Result<Answered, Failure>>;
    type Pipeline = NoPipeline;
    type Backup = NoBackup;

    const HAS_DATA: bool = false;

    fn call(&self, _: ShardId, _: Request, _: Instant) -> Self::Answering {
        ready(Err(Failure::of(FailureKind::NoLeader)))
    }

    fn pipeline(&self) -> NoPipeline {
        NoPipeline::default()
    }

    fn identity(&self) -> Identity {
        Identity { cluster: ClusterId(0), node: NodeId(0), shards: 1 }
    }

    fn routing(&self) -> Routing {
        Routing::default()
    }

    async fn status(&self) -> Status {
        Status::default()
    }

    fn stages(&self) -> &Stages {
        &self.stages
    }

    fn backup(&self) -> NoBackup {
        NoBackup
    }

    async fn snapshot(&self, shards: Vec<ShardId>, _: Instant) -> Result<(), TableFailure> {
        shards.first().map_or(Ok(()), |shard| Err(TableFailure::Behind { shard: *shard }))
    }

    fn health(&self, service: &str) -> Option<Serving> {
        let is_known = service.is_empty() || Services::HealthAlone.has(service);
        is_known.then(|| if *self.is_stopping.borrow() { Serving::No } else { Serving::Yes })
    }

    fn health_names(&self) -> Vec<String> {
        let services = SERVICES.into_iter().filter(|name| Services::HealthAlone.has(name));
        std::iter::once("").chain(services).map(str::to_owned).collect()
    }

    fn health_version(&self) -> u64 {
        u64::from(*self.is_stopping.borrow())
    }

    async fn health_changed(&self, seen: u64) -> u64 {
        let mut stopping = self.is_stopping.subscribe();
        let changed = stopping.wait_for(|is_stopping| u64::from(*is_stopping) != seen).await;
        changed.map_or(seen, |is_stopping| u64::from(*is_stopping))
    }
}

/// Backups are not supported.
struct NoBackup;

impl BackupSource for NoBackup {
    async fn next(&mut self) -> Result<Option<Bytes>, TableFailure> {
        Err(TableFailure::Behind { shard: ShardId(0) })
    }
}

/// Answers every call of a Pipeline with an error.
#[derive(Default)]
struct NoPipeline(Answers<()>);

impl PipelineOrder for NoPipeline {
    fn submit(&self, number: u64, _: ShardId, _: Request, _: Instant) {
        self.0.sender(number).send(());
    }

    fn poll_answer(&self, context: &mut Context<'_>) -> Poll<(u64, Result<Answered, Failure>)> {
        self.0.poll_next(context).map(|(number, _)| (number, Err(Failure::of(FailureKind::NoLeader))))
    }
}
