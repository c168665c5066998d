//! `kvserver`: runs a node of a distribKV cluster, or a whole cluster on one machine. Its subcommands also
//! restore backups, inspect the data directory of a stopped node, and check and benchmark the host.

// The print macros panic if their stream cannot be written.
#![deny(clippy::print_stderr, clippy::print_stdout)]

mod args;
mod in_place;
mod listeners;
mod event;
mod executor;
mod heap;
mod inspect;
mod local;
mod local_placement;
mod local_tls;
mod logging;
mod output;
mod placement;
mod restore;
mod restore_expiry;
mod restore_history;
mod restore_progress;
mod restore_rows;
mod restore_source;
mod restore_text;
mod recover;
mod serve;
mod start;
mod tls;
mod tune;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::ffi::OsString;
use std::path::Path;

use clap::{CommandFactory as _, Parser as _};
use distribkv::flags;
use distribkv::host::exit::Exit;
use distribkv::host::start::settings::split_flags;
use distribkv_cluster::config::LogFormat;
use distribkv_edge::ETCD_VERSION;
use distribkv_env::os::heap::{defer_huge_pages, resume_huge_pages};
use distribkv_env::os::ring_memory::RingMemory;
use mimalloc::MiMalloc;

use args::{Cli, Command, NodeArgs};
use event::Event;

/// The exit code after a signal.
const INTERRUPTED: i32 = 130;

#[global_allocator]
static ALLOCATOR: RingMemory<MiMalloc> = RingMemory(MiMalloc);

fn main() {
    defer_huge_pages();
    abort_on_panic();
    distribkv_help::generate_if_requested("kvserver", Cli::command);
    let (cli, node) = parse_command_line();
    // A node resumes them when its heap has grown.
    if cli.command.is_some() {
        resume_huge_pages();
    }
    let code = match cli.command {
        Some(Command::Local(args)) => Ok(local::run(&args)),
        Some(Command::Restore(args)) => restore::run(&args, &node).map(|()| 0),
        Some(Command::Verify(args)) => inspect::verify(&args),
        Some(Command::Dump(args)) => inspect::dump(&args).map(|()| 0),
        Some(Command::Tune(args)) => tune::run(&args, node).map(|()| 0),
        None if cli.dry_run => start::dry_run(&node).map(|()| 0),
        None => start::run(&node).map(|()| 0).map_err(recover::with_remedy),
    };
    output::exit(code.unwrap_or_else(|exit| exit_with(&exit)));
}

/// Parses the flags of `kvserver` and those of etcd, or exits.
fn parse_command_line() -> (Cli, NodeArgs) {
    let command = std::env::args_os().nth(1).unwrap_or_default();
    if let Some(command @ ("gateway" | "grpc-proxy")) = command.to_str() {
        exit_with(&Exit::Usage(format!(
            "`etcd {command}` is a proxy, which kvserver does not include. Run it from a release of etcd, \
             with these nodes as its --endpoints. Or connect the clients to the nodes, directly or through \
             a TCP load balancer"
        )));
    }
    let all: Vec<_> = std::env::args_os().collect();
    let has_node = !["local", "verify", "dump", "help"].iter().any(|name| command == *name);
    let (args, flags) = if has_node { split_flags(all.clone()) } else { (all.clone(), Vec::new()) };
    let args = flags::with_two_dashes(args, &Cli::command());
    let is_named_etcd = args.first().is_some_and(|program| Path::new(program).ends_with("etcd"));
    if is_named_etcd && args.get(1).is_some_and(|flag| flag == "--version") {
        // Scripts read the first line of etcd's answer.
        let own = distribkv_version::with_commit!();
        output::stdout().last_line(format!("etcd Version: {ETCD_VERSION}\nServed by: kvserver {own}"));
        output::exit(0);
    }
    let cli = Cli::try_parse_from(&args).unwrap_or_else(|error| {
        let cause = if has_node && error.use_stderr() { args::missing_equals(&all, &args) } else { None };
        exit_with_usage(&all, &cause.unwrap_or(error))
    });
    if !flags.is_empty() && !matches!(cli.command, None | Some(Command::Restore(_) | Command::Tune(_))) {
        exit_with(&Exit::Usage("write the subcommand before its flags".into()));
    }
    (cli, NodeArgs { flags, is_named_etcd })
}

/// Prints why the process exits, and exits with that code.
fn exit_with(exit: &Exit) -> ! {
    let (code, text) = (exit.code(), format!("kvserver: {exit}"));
    let event = if code == 0 { Event::info("exit", &text) } else { Event::error("exit", &text) };
    output::stderr().last_line(event.with("code", u64::from(code.unsigned_abs())));
    output::exit(code)
}

/// Prints a usage error, or the requested help or version, and exits.
fn exit_with_usage(args: &[OsString], error: &clap::Error) -> ! {
    // The flags are not parsed yet, but an error must be in the requested format.
    let wants_json = args.iter().any(|arg| arg == "--log-format=json")
        || args.windows(2).any(|pair| pair[0] == "--log-format" && pair[1] == "json");
    if !wants_json || !error.use_stderr() {
        error.exit();
    }
    event::set_format(LogFormat::Json);
    exit_with(&Exit::Usage(error.to_string().trim_end().to_owned()));
}

/// Makes a panic on any thread abort the process: a node must not continue without one of its executors.
fn abort_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        let name = thread.name().unwrap_or("<unnamed>");
        // Captured only if RUST_BACKTRACE is set.
        let trace = Backtrace::capture();
        let trace =
            if trace.status() == BacktraceStatus::Captured { format!("\n{trace}") } else { String::new() };
        let text = format!("thread '{name}' {panic}{trace}");
        output::stderr().last_line(Event::error("panic", &text));
        output::flush();
        std::process::abort();
    }));
}
