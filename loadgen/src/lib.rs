//! The load generator of distribKV. It measures the throughput and latency of a cluster.
//!
//! It often shares the machine with the server under test, so it has its own HTTP/2 client (see
//! [`protocol`]): a general library needs several times as much CPU per call. Each thread runs one
//! [`engine`]: a single future that polls its connections, without a task or an allocation per call. It takes
//! its operations from the [`workload`], and passes them to its [clients](engine::clients). [`run`]
//! supervises the engines, and [`report`] presents the result, which includes loadgen's own CPU time.
//! [`kubernetes`] is a workload in phases, with its own event loop and report.
//!
//! Invariants:
//! - In a closed loop (`--in-flight`) latency counts from the start of a call. In an open loop (`--rate`) it
//!   counts from the scheduled time, even if the call could not be sent then. This avoids coordinated
//!   omission: a stall of the server shows in the latencies. The service time, from the actual sending, is
//!   reported too.
//! - A call is measured if its start time lies in the measured window; its response may arrive after the
//!   window. Only throughput counts the calls that end within the window.
//! - Every call is sent once. Failures are counted by kind, never hidden by a retry. Only `--load`,
//!   `--preload` and the creates of [`kubernetes`] retry writes. The exception is `--target clerk`: the
//!   Clerk retries in its own sessions, and loadgen sees only the result of a call.
//! - Everything is bounded: calls, connections, bytes waiting for a socket, the duration of a call.
//! - With `--audit` it checks a sample of the responses for linearizability (see [`audit`]).
//!
//! It does not check every response; the tests with the simulator and with real processes do.

#![allow(rustdoc::private_intra_doc_links, reason = "these docs are for --document-private-items")]

mod args;
mod audit;
mod compare;
mod engine;
mod guard;
mod interrupt;
mod kubernetes;
mod multi_run;
mod open_files;
mod output;
mod protocol;
mod report;
mod run;
mod saturation;
mod workload;

#[cfg(test)]
mod testing;

use std::process::ExitCode;

use clap::{CommandFactory as _, Parser as _};

/// Runs the program with the arguments of the process. The binary chooses the allocator.
#[doc(hidden)]
pub fn main() -> ExitCode {
    distribkv_help::generate_if_requested("loadgen", args::Args::command);
    let settings = match args::Settings::check(args::Args::parse()) {
        Ok(settings) => settings,
        Err(error) => error.exit(),
    };
    if let Err(error) = interrupt::listen() {
        output::log(error);
        return ExitCode::from(run::EXIT_FAILED);
    }
    if let Some(options) = &settings.kubernetes {
        return kubernetes::run(&settings, options);
    }
    if let Some(find_max) = settings.find_max.clone() {
        return saturation::run(settings, &find_max);
    }
    match settings.compare.clone() {
        Some(compare_settings) => compare::run(settings, compare_settings),
        None => run::run(settings),
    }
}
