//! The code of kvctl, the command-line client. This file runs a command, and sets the exit status.
//!
//! Imports point down, from this folder to `commands` to `shared`. A new command is a module in
//! `commands`, and names its keyspaces in `selection`.

// The print macros panic if their stream cannot be written.
#![deny(clippy::print_stderr, clippy::print_stdout)]

mod cli;
mod commands;
mod etcdctl;
mod selection;
mod shared;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::FromArgMatches as _;
use distribkv_client::Options;
use distribkv_env::journal::Priority;
use serde_json::json;

use cli::Args;
use commands::archive::args::ArchiveCommand;
use commands::keyspace::args::KeyspaceCommand;
use commands::{Command, archive, cert};
use shared::failure::{Failure, UNAVAILABLE};
use shared::print::note_with;
use shared::values::{KEYSPACE_VARIABLE, KeyspaceName};

/// The maximum time for closing sessions before the exit. A session that is not closed expires by itself.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const CLOSE_TIMEOUT_MIN: Duration = Duration::from_millis(100);

/// Runs the command of this process. `version` is the text of `--version`, which changes with each commit.
pub fn main(version: &'static str) -> ExitCode {
    let parser = || cli::parser().long_version(version);
    distribkv_help::generate_if_requested("kvctl", parser);
    let args = parser().try_get_matches().and_then(|matches| Args::from_arg_matches(&matches));
    let args = args.unwrap_or_else(|error| etcdctl::with_advice(error).exit());
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            note_with(Priority::Error, format_args!("cannot start the event loop: {error}"));
            return ExitCode::from(UNAVAILABLE);
        }
    };
    let result = runtime.block_on(run(args, version));
    // A pending name lookup would delay the exit until its resolver answers or times out.
    runtime.shutdown_background();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if !failure.is_silent() {
                note_with(Priority::Error, &failure);
            }
            ExitCode::from(failure.code())
        }
    }
}

async fn run(Args { global, command }: Args, version: &'static str) -> Result<(), Failure> {
    let command = etcdctl::translate(command)?;
    let selected = selection::select(&command, global.keyspace.clone(), std::env::var_os(KEYSPACE_VARIABLE))?;
    let only = selected.as_ref().map(KeyspaceName::name);
    let keyspace = match &command {
        // These need no cluster, and so no password or certificate.
        Command::Archive(ArchiveCommand::List { url, native }) => {
            return archive::list(url, *native, only, global.output).await;
        }
        Command::Archive(ArchiveCommand::Verify(args)) => {
            return archive::verify(args, only, global.output).await;
        }
        Command::Cert(command) => return cert::run(command, global.output),
        Command::Version => {
            let json = json!({"version": env!("CARGO_PKG_VERSION")});
            return global
                .output
                .print(|| cli::parser().long_version(version).render_long_version(), || json);
        }
        Command::Keyspace(KeyspaceCommand::Backup { name, .. }) => KeyspaceName::Created(name.clone()),
        _ => selected.unwrap_or(KeyspaceName::Native),
    };
    selection::check_flags(&command, &keyspace)?;
    let started_at = Instant::now();
    let options = client_options(&command, global.timeout);
    let context = global.connect(keyspace, options)?;
    let result = command.run(&context).await;
    // The result is known: closing the sessions may only take the rest of the timeout.
    let left = context.timeout.saturating_sub(started_at.elapsed()).clamp(CLOSE_TIMEOUT_MIN, CLOSE_TIMEOUT);
    let _ = tokio::time::timeout(left, context.clerk.close()).await;
    result
}

fn client_options(command: &Command, timeout: Option<Duration>) -> Options {
    let mut options = Options::default();
    let timeout = timeout.unwrap_or(options.timeout);
    // These ask each node once, so a longer timeout must lengthen that attempt. The other commands keep
    // short attempts, to turn to another node early.
    if matches!(command, Command::Status(_) | Command::Stages(_) | Command::Health(_)) {
        let factor = timeout.div_duration_f64(options.timeout).max(1.0);
        options.policy.attempt_timeout = options.policy.attempt_timeout.mul_f64(factor);
        options.connect_timeout = options.connect_timeout.mul_f64(factor);
    }
    Options { timeout, connect_timeout: options.connect_timeout.min(timeout), ..options }
}
