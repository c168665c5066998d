//! A gRPC client that checks the health of a server, once or repeatedly.

#![allow(rustdoc::broken_intra_doc_links, reason = "help texts are not Markdown")]
// The print macros panic if their stream cannot be written.
#![deny(clippy::print_stderr, clippy::print_stdout)]

#[path = "test_tools/mod.rs"]
mod test_tools;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use distribkv_base::input::{address, duration};
use distribkv_client::Security;
use distribkv_client::tls::TlsArgs;
use distribkv_client::wire::health::HealthCheckRequest;
use distribkv_client::wire::health::health_check_response::ServingStatus;
use distribkv_client::wire::health::health_client::HealthClient;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tonic::transport::Channel;

use test_tools::{Log, long_flags};

const LOG: Log = Log { name: "test-client" };

const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// A client that checks the health of a gRPC server.
#[derive(Parser)]
#[command(version)]
struct Args {
    /// Address of the server, as host:port. IPv6 addresses need brackets: [::1]:50051.
    #[arg(long, default_value = "localhost:50051", value_parser = one_endpoint)]
    addr: address::Endpoints,
    #[command(flatten)]
    tls: TlsArgs,
    /// A single check, or continuous checks with a report.
    #[arg(long, value_enum, default_value_t = Mode::Single)]
    mode: Mode,
    /// In continuous mode, the number of checks; 0: no limit.
    #[arg(long, default_value_t = 1)]
    requests: u64,
    /// In continuous mode, the time between two checks: 500ms, 1s, 1m30s, or a number of seconds.
    #[arg(long, default_value = "1s", value_parser = duration::parse)]
    delay: Duration,
    /// Name of this client in its log lines.
    #[arg(long, default_value = "client")]
    id: String,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// One check. The exit status is 0 if the server serves, and 1 otherwise.
    Single,
    /// Repeated checks and a report. The exit status is 0 if all succeeded.
    Continuous,
}

fn one_endpoint(text: &str) -> Result<address::Endpoints, String> {
    let endpoints = address::parse_endpoints(&[text]).map_err(|fault| fault.to_string())?;
    if endpoints.addresses.len() == 1 { Ok(endpoints) } else { Err("expected one host:port".into()) }
}

fn main() -> ExitCode {
    let args = Args::parse_from(long_flags(std::env::args_os()));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let outcome = match runtime {
        Ok(runtime) => runtime.block_on(run(&args)).map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    };
    match outcome {
        Ok(code) => code,
        Err(error) => {
            test_tools::print_error("grpc-test-client", error);
            ExitCode::FAILURE
        }
    }
}

async fn run(args: &Args) -> Result<ExitCode, Box<dyn std::error::Error>> {
    let security = Security::default().with_tls(args.tls.load(args.addr.scheme)?);
    let channel = security.channel(&args.addr.addresses[0], CHECK_TIMEOUT)?;
    let mut client = HealthClient::new(channel);
    let succeeded = match args.mode {
        Mode::Single => check(&mut client, &args.id).await.is_ok(),
        Mode::Continuous => check_continuously(&mut client, args).await?,
    };
    Ok(if succeeded { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Checks once, logs the result, and returns the latency if the server serves.
async fn check(client: &mut HealthClient<Channel>, id: &str) -> Result<Duration, ()> {
    let began = Instant::now();
    let mut request = tonic::Request::new(HealthCheckRequest { service: String::new() });
    request.set_timeout(CHECK_TIMEOUT);
    let response = client.check(request).await;
    let latency = began.elapsed();
    match response {
        Ok(response) if response.get_ref().status() == ServingStatus::Serving => {
            LOG.line(format_args!("{id}: SERVING in {}", Millis(latency)));
            Ok(latency)
        }
        Ok(response) => {
            LOG.line(format_args!("{id}: {}", response.get_ref().status().as_str_name()));
            Err(())
        }
        Err(status) => {
            LOG.line(format_args!("{id}: check failed: {:?}: {}", status.code(), status.message()));
            Err(())
        }
    }
}

#[derive(Default)]
struct Report {
    requests: u64,
    successes: u64,
    /// The sum of the latencies of successful checks.
    latency: Duration,
}

impl Report {
    fn add(&mut self, result: Result<Duration, ()>) {
        self.requests += 1;
        if let Ok(latency) = result {
            self.successes += 1;
            self.latency += latency;
        }
    }

    fn log(&self, id: &str) {
        let rate = 100.0 * self.successes as f64 / self.requests.max(1) as f64;
        let average = self.latency.div_f64(self.successes.max(1) as f64);
        LOG.line(format_args!(
            "{id}: requests: {}, success rate: {rate:.1}%, average latency: {}",
            self.requests,
            Millis(average)
        ));
    }
}

/// Repeats the check until the requested number is reached or a signal arrives, and logs a report. Returns
/// whether all checks succeeded.
async fn check_continuously(client: &mut HealthClient<Channel>, args: &Args) -> std::io::Result<bool> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut report = Report::default();
    while args.requests == 0 || report.requests < args.requests {
        if report.requests > 0 {
            tokio::select! {
                () = tokio::time::sleep(args.delay) => {}
                () = either(&mut interrupt, &mut terminate) => break,
            }
        }
        tokio::select! {
            result = check(client, &args.id) => report.add(result),
            () = either(&mut interrupt, &mut terminate) => break,
        }
    }
    report.log(&args.id);
    Ok(report.successes == report.requests)
}

async fn either(one: &mut Signal, other: &mut Signal) {
    tokio::select! {
        _ = one.recv() => {}
        _ = other.recv() => {}
    }
}

/// Formats a duration in milliseconds, with microsecond precision.
struct Millis(Duration);

impl std::fmt::Display for Millis {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:.3}ms", self.0.as_secs_f64() * 1000.0)
    }
}
