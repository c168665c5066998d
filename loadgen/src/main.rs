//! The load generator of distribKV. It measures the throughput and latency of a cluster.
//!
//! It often shares the machine with the server under test, so it has its own HTTP/2 client (see [`http2`]):
//! a general library needs several times as much CPU per call. Each thread runs one engine: a single future
//! that polls its connections, without a task or an allocation per call. The result includes loadgen's own
//! CPU time.
//!
//! Invariants:
//! - In a closed loop (`--in-flight`) latency counts from the start of a call. In an open loop (`--rate`) it
//!   counts from the scheduled time, even if the call could not be sent then. This avoids coordinated
//!   omission: a stall of the server shows in the latencies. The service time, from the actual sending, is
//!   reported too.
//! - A call is measured if its start time lies in the measured window; its response may arrive after the
//!   window. Only throughput counts the calls that end within the window.
//! - Every call is sent once. Failures are counted by kind, never hidden by a retry. Only `--load` and
//!   `--preload` retry writes.
//! - Everything is bounded: calls, connections, bytes waiting for a socket, the duration of a call.
//! - With `--audit` it checks a sample of the responses for linearizability (see [`audit`]).
//!
//! It does not check every response; the tests with the simulator and with real processes do.

mod activity_results;
mod args;
mod audit;
mod call;
mod compaction;
mod compare;
mod completions;
mod connection;
mod control;
mod engine;
mod engine_thread;
mod etcd;
mod etcd_activity;
mod field_extractor;
mod header;
mod hgrm;
mod host;
mod html;
mod http2;
mod inserted_keys;
mod interrupt;
mod interval_log;
mod json;
mod keys;
mod links;
mod live;
mod login;
mod message;
mod method;
mod monitor;
mod multi_run;
mod outcome_counts;
mod output;
mod pipeline;
mod protobuf;
mod random;
mod ready;
mod record;
mod report;
mod response;
mod revisions;
mod routing;
mod run;
mod saturation;
mod schedule;
mod series;
mod shared;
mod status;
mod timer;
mod trace;
mod transport;
mod units;
mod usage;
mod values;
mod warnings;
mod watchers;
mod workload;
mod zipfian;

#[cfg(test)]
mod testing;

use std::process::ExitCode;

use clap::Parser as _;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let settings = match args::Settings::check(args::Args::parse()) {
        Ok(settings) => settings,
        Err(error) => error.exit(),
    };
    if let Err(error) = interrupt::listen() {
        output::log(error);
        return ExitCode::from(run::EXIT_FAILED);
    }
    if let Some(find_max) = settings.find_max.clone() {
        return saturation::run(settings, &find_max);
    }
    match settings.compare.clone() {
        Some(compare_settings) => compare::run(settings, compare_settings),
        None => run::run(settings),
    }
}
