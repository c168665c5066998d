//! kvctl: the command-line client of distribKV. This file starts it and sets the exit status.

// The print macros panic if their stream cannot be written.
#![deny(clippy::print_stderr, clippy::print_stdout)]

mod access;
mod access_args;
mod archive;
mod archivers;
mod args;
mod backup;
mod backup_target;
mod bulk;
mod commands;
mod escape;
mod etcdctl;
mod failure;
mod import;
mod increment;
mod keyspace;
mod keyspaces;
mod groups;
mod hint;
mod members;
mod member_args;
mod member_output;
mod mirror;
mod output;
mod prefix;
mod problems;
mod progress;
mod scan;
mod selection;
mod signals;
mod source_args;
mod space;
mod spool;
mod stages;
mod status;
mod tables;
mod ttl;
mod txn_file;
mod usage;
mod usage_args;
mod values;
mod watch;

use std::process::ExitCode;

use clap::FromArgMatches as _;
use distribkv_env::journal::Priority;

use crate::args::Args;
use crate::output::note_with;

fn main() -> ExitCode {
    distribkv_help::generate_if_requested("kvctl", args::parser);
    let args = args::parser().try_get_matches().and_then(|matches| Args::from_arg_matches(&matches));
    let args = args.unwrap_or_else(|error| etcdctl::with_advice(error).exit());
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            note_with(Priority::Error, format_args!("cannot start the event loop: {error}"));
            return ExitCode::from(failure::UNAVAILABLE);
        }
    };
    let result = runtime.block_on(commands::run(args));
    // A pending name lookup would delay the exit until its resolver answers or times out.
    runtime.shutdown_background();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if let Some(line) = failure.line() {
                note_with(Priority::Error, line);
            }
            ExitCode::from(failure.code())
        }
    }
}
