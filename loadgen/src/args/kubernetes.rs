//! The options of `--workload kubernetes`.

use std::time::Duration;

use clap::{ValueEnum, value_parser};

use super::{Args, Arrivals, Target, Workload, parse_span};

/// Maximum number of keys. The revision of each key is kept in memory.
const KEYS_MAX: u64 = 100_000_000;
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(100);
const HEADING: &str = "With --workload kubernetes";

#[derive(Clone, Debug, Default, PartialEq, clap::Args)]
pub struct KubernetesArgs {
    /// The phases to run, in this order [default: create,update,get,list,keys]
    ///
    /// If the first one is not create, an earlier run must have created at least --keys objects. An
    /// unmeasured list then reads their revisions.
    #[arg(long, value_enum, value_delimiter = ',', value_name = "PHASE,...", help_heading = HEADING)]
    pub phases: Option<Vec<PhaseName>>,

    /// Share of each value that cannot be compressed [default: 50]
    #[arg(long, value_name = "PERCENT", value_parser = value_parser!(u8).range(..=100))]
    #[arg(help_heading = HEADING)]
    pub incompressible_percent: Option<u8>,

    /// Continue the updates after --duration, until each key was updated this often on average
    #[arg(long, value_name = "N", help_heading = HEADING)]
    pub updates_per_key: Option<f64>,

    /// Keys per page: list runs once for each size, keys with the largest [default: 500,10000]
    #[arg(long, value_delimiter = ',', value_name = "N,...", value_parser = value_parser!(u32).range(1..))]
    #[arg(help_heading = HEADING)]
    pub page_sizes: Option<Vec<u32>>,

    /// Number of complete lists in list and keys [default: 1]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..), help_heading = HEADING)]
    pub lists: Option<u32>,

    /// Updates per second during list [default: 1000]
    #[arg(long, value_name = "N", help_heading = HEADING)]
    pub list_update_rate: Option<u32>,

    /// Time between two compactions; 0 turns them off [default: 20s]
    ///
    /// Each one discards the history of all keys of the server, up to the revision of one interval earlier.
    #[arg(long, value_name = "SPAN", value_parser = parse_span, help_heading = HEADING)]
    pub compact_interval: Option<Duration>,

    /// Time between two lines of progress [default: 10s]
    #[arg(long, value_name = "SPAN", value_parser = parse_span, help_heading = HEADING)]
    pub report_interval: Option<Duration>,
}

/// A value of `--phases`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum PhaseName {
    /// Creates --keys objects in random order.
    Create,
    /// Updates random objects for --duration, at --rate if it is given.
    Update,
    /// Reads random objects for --duration.
    Get,
    /// Lists all objects in pages, during updates.
    List,
    /// Lists all keys in pages, without their values.
    Keys,
}

/// The options of [`KubernetesArgs`] with their defaults.
#[derive(Clone, Debug)]
pub struct KubernetesSettings {
    pub phases: Vec<PhaseName>,
    pub incompressible_percent: u8,
    pub updates_per_key: f64,
    pub page_sizes: Vec<u32>,
    pub lists: u32,
    pub list_update_rate: u32,
    pub compact_interval: Duration,
    pub report_interval: Duration,
}

/// Validates the options. Returns `None` for another workload.
pub fn checked(args: &Args) -> Result<Option<KubernetesSettings>, String> {
    let given = args.kubernetes.clone();
    if args.workload != Some(Workload::Kubernetes) {
        if given != KubernetesArgs::default() {
            return Err(format!("the options under '{HEADING}' in --help need that workload"));
        }
        return Ok(None);
    }
    check_other_options(args)?;
    let settings = KubernetesSettings {
        phases: given.phases.unwrap_or_else(|| PhaseName::value_variants().to_vec()),
        incompressible_percent: given.incompressible_percent.unwrap_or(50),
        updates_per_key: given.updates_per_key.unwrap_or(0.0),
        page_sizes: given.page_sizes.unwrap_or_else(|| vec![500, 10_000]),
        lists: given.lists.unwrap_or(1),
        list_update_rate: given.list_update_rate.unwrap_or(1000),
        compact_interval: given.compact_interval.unwrap_or(Duration::from_secs(20)),
        report_interval: given.report_interval.unwrap_or(Duration::from_secs(10)),
    };
    if !(0.0..=1e6).contains(&settings.updates_per_key) {
        return Err("--updates-per-key must be between 0 and 1000000".into());
    }
    if settings.report_interval < REPORT_INTERVAL_MIN {
        return Err(format!("--report-interval must be at least {REPORT_INTERVAL_MIN:?}"));
    }
    Ok(Some(settings))
}

fn check_other_options(args: &Args) -> Result<(), String> {
    if args.target != Target::Etcd {
        return Err("--workload kubernetes needs --target etcd".into());
    }
    if args.keys > KEYS_MAX {
        return Err(format!("--workload kubernetes supports at most {KEYS_MAX} keys"));
    }
    let unsupported = [
        ("--preload", args.preload),
        ("--key-distribution", args.key_distribution.is_some()),
        ("--find-max", args.find_max.is_some()),
        ("--arrivals poisson", args.arrivals == Arrivals::Poisson),
        ("--threads", args.threads != 1),
        ("--clients", args.clients.is_some()),
        ("--audit", args.audit),
        ("--compare", args.compare.is_some()),
        ("--watchers", args.watchers > 0),
        ("--compact", args.compact.is_some()),
        ("--html", args.html.is_some()),
        ("--hgrm", args.hgrm.is_some()),
        ("--interval-log", args.interval_log.is_some()),
    ];
    match unsupported.iter().find(|(_, is_given)| *is_given) {
        Some((option, _)) => Err(format!("--workload kubernetes does not support {option}")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::{Settings, ValueSizes};

    fn check(line: &str) -> Result<Settings, clap::Error> {
        let words = ["loadgen", "--endpoints", "a:1"].into_iter().chain(line.split_whitespace());
        Settings::check(Args::try_parse_from(words)?)
    }

    #[test]
    fn the_workload_has_its_own_defaults() {
        let defaults = |line: &str| {
            let settings = check(line).expect(line);
            (settings.value_sizes, settings.in_flight, settings.timeout.as_secs())
        };
        let line = "--target etcd --workload kubernetes";
        assert_eq!(defaults(line), (ValueSizes::Fixed(4096), 96, 60));
        let given = format!("{line} --value-size 256 --in-flight 3 --timeout 5s");
        assert_eq!(defaults(&given), (ValueSizes::Fixed(256), 3, 5));
        assert_eq!(defaults("--target etcd --workload put"), (ValueSizes::Fixed(256), 64, 5));
    }

    #[test]
    fn invalid_options() {
        let options = [
            "--phases delete",
            "--incompressible-percent 101",
            "--updates-per-key NaN",
            "--page-sizes 5,0",
            "--lists 0",
            "--report-interval 0",
            "--keys 100000001",
            "--threads 2",
            "--clients 2",
            "--audit",
            "--compare b:1",
            "--watchers 1",
        ];
        let lines = options.map(|option| format!("--target etcd --workload kubernetes {option}"));
        let others = ["--workload kubernetes", "--target etcd --phases get"];
        for line in lines.iter().map(String::as_str).chain(others) {
            assert_eq!(check(line).expect_err(line).exit_code(), 2, "{line}");
        }
    }
}
