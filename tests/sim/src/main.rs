//! Runs seeds of the simulator: `cargo run --profile sim -p sim -- --seeds 1000`.

use std::process::ExitCode;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use clap::Parser;
use sim::run::{Options, Report, run};
use sim::trace::Text;

/// Runs simulated clusters under fault injection, one run per seed.
#[derive(Debug, Parser)]
struct Args {
    /// Run this one seed.
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Number of seeds to run [default: 10].
    #[arg(long)]
    seeds: Option<u64>,
    /// First seed of the range; derived from the current time if omitted.
    #[arg(long, requires = "seeds")]
    from: Option<u64>,
    /// Enable this planted bug in the product.
    #[arg(long)]
    planted_bug: Option<String>,
    /// Also inject full disks.
    #[arg(long)]
    full_disks: bool,
    /// Run many concurrent writers, so that the log's batches wait for more records.
    #[arg(long)]
    crowd: bool,
    /// Use more shards and little memory, so that they have to flush for each other.
    #[arg(long)]
    many_shards: bool,
    /// Run the clients of the etcd keyspace, with watches and leases.
    #[arg(long)]
    keyspace: bool,
    /// Create, restore and delete further keyspaces, while clients use them.
    #[arg(long)]
    tenants: bool,
    /// Mirror the etcd keyspace into a created one, and switch between the two while clients use them.
    #[arg(long, conflicts_with_all = ["keyspace", "tenants", "access", "storage"])]
    mirrors: bool,
    /// Change the access policy, and check that every node obeys it.
    #[arg(long, conflicts_with = "keyspace")]
    access: bool,
    /// Add, promote, replace and remove members.
    #[arg(long)]
    members: bool,
    /// Start stray nodes; with --members, also change addresses and copy directories [default: as --members].
    #[arg(long, num_args = 0..=1, default_missing_value = "true", conflicts_with = "storage")]
    mistakes: Option<bool>,
    /// Run one client against tiny runs and value files, instead of the other workloads.
    #[arg(long, conflicts_with_all = ["full_disks", "crowd", "keyspace", "tenants", "access", "members"])]
    storage: bool,
    /// Print every event to standard error.
    #[arg(long)]
    trace: bool,
}

fn run_seed(seed: u64, options: &Options, is_storage: bool) -> Result<Report, String> {
    if is_storage {
        return sim::storage::run(seed, options).map(|(report, _)| report);
    }
    run(seed, options).map_err(|failure| failure.to_string())
}

/// The flags that repeat a run, each after a space.
fn flags_of(args: &Args) -> String {
    let modes = [
        (args.full_disks, " --full-disks"),
        (args.many_shards, " --many-shards"),
        (args.crowd, " --crowd"),
        (args.keyspace, " --keyspace"),
        (args.tenants, " --tenants"),
        (args.mirrors, " --mirrors"),
        (args.access, " --access"),
        (args.members, " --members"),
        (args.storage, " --storage"),
    ];
    let mut flags =
        args.planted_bug.as_ref().map_or_else(String::new, |name| format!(" --planted-bug {name}"));
    flags.extend(modes.into_iter().filter_map(|(is_on, flag)| is_on.then_some(flag)));
    flags.extend(args.mistakes.map(|is_on| format!(" --mistakes={is_on}")));
    flags
}

fn main() -> ExitCode {
    let args = Args::parse();
    let text = if args.trace { Text::Printed } else { Text::None };
    let mut options = Options {
        text,
        disks_fill: args.full_disks,
        is_crowded: args.crowd,
        has_many_shards: args.many_shards,
        uses_keyspace: args.keyspace,
        has_tenants: args.tenants,
        has_mirrors: args.mirrors,
        changes_policy: args.access,
        changes_members: args.members,
        has_mistakes: args.mistakes.unwrap_or(args.members),
        ..Options::default()
    };
    if let Some(name) = &args.planted_bug
        && let Err(error) = sim::plant(&mut options, name)
    {
        eprintln!("{error}");
        return ExitCode::from(2);
    }
    let fresh = || SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |time| time.as_secs() * 1_000_003);
    let (first, count) = match (args.seed, args.seeds) {
        (Some(seed), _) => (seed, 1),
        (None, count) => (args.from.unwrap_or_else(fresh), count.unwrap_or(10)),
    };
    let began = Instant::now();
    let mut failed = 0;
    for seed in first..first + count {
        let outcome = std::panic::catch_unwind(|| run_seed(seed, &options, args.storage));
        match outcome.unwrap_or_else(|_| Err("an assertion failed".to_owned())) {
            Ok(report) => {
                let mirrors = if args.mirrors { format!(", {:?}", report.mirrors) } else { String::new() };
                println!(
                    "seed {seed}: ok, {} operations in {:.1?} of simulated time, trace {:016x}{mirrors}",
                    report.operations, report.elapsed, report.trace_hash
                );
            }
            Err(failure) => {
                failed += 1;
                println!("seed {seed}: {failure}");
                let flags = flags_of(&args);
                println!("reproduce with: cargo run --profile sim -p sim -- --seed {seed}{flags}");
            }
        }
    }
    println!("{count} seeds, {failed} failed, {:.1?}", began.elapsed());
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
