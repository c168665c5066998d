//! Runs seeds of the simulator: `cargo run --profile sim -p sim -- --seeds 1000`.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use clap::Parser;
use sim::marks::Mark;
use sim::mode::Mode;
use sim::trace::Text;

#[derive(Debug, Parser)]
#[command(about = "Runs simulated clusters under fault injection, one run per seed", long_about = None)]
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
    /// Stop at the first seed that reaches this coverage mark, and fail if none does.
    #[arg(long, value_name = "MARK", hide_possible_values = true)]
    find_mark: Option<Mark>,
    #[command(flatten)]
    mode: Mode,
    /// Print every event to standard error.
    #[arg(long)]
    trace: bool,
}

/// The seeds that have reached a mark.
struct Reached {
    runs: u64,
    first: u64,
}

fn print_marks(marks: &BTreeMap<Mark, Reached>) {
    println!("{:<28} {:>6}  first seed", "mark", "runs");
    for (mark, Reached { runs, first }) in marks {
        println!("{:<28} {runs:>6}  {first}", format!("{mark:?}"));
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    let text = if args.trace { Text::Printed } else { Text::None };
    if let Err(error) = args.mode.options(text) {
        eprintln!("{error}");
        return ExitCode::from(2);
    }
    let fresh = || SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |time| time.as_secs() * 1_000_003);
    let (first, count) = match (args.seed, args.seeds) {
        (Some(seed), _) => (seed, 1),
        (None, count) => (args.from.unwrap_or_else(fresh), count.unwrap_or(10)),
    };
    let began = Instant::now();
    let (mut runs, mut failed, mut marks) = (0, 0, BTreeMap::new());
    for seed in first..first + count {
        runs += 1;
        match args.mode.run(seed, text) {
            Ok(report) => {
                println!(
                    "seed {seed}: ok, {} operations in {:.1?} of simulated time, trace {:016x}",
                    report.operations, report.elapsed, report.trace_hash
                );
                for mark in report.marks.reached() {
                    marks.entry(mark).or_insert(Reached { runs: 0, first: seed }).runs += 1;
                }
            }
            Err(failure) => {
                failed += 1;
                println!("{failure}");
            }
        }
        if args.find_mark.is_some_and(|mark| marks.contains_key(&mark)) {
            break;
        }
    }
    print_marks(&marks);
    println!("{runs} seeds, {failed} failed, {:.1?}", began.elapsed());
    if let Some(mark) = args.find_mark {
        let Some(reached) = marks.get(&mark) else {
            println!("no seed reaches {mark:?}");
            return ExitCode::FAILURE;
        };
        println!("seed {} reaches {mark:?}", reached.first);
    }
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
