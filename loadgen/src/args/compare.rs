//! The option `--compare`, and the settings of the two sides.

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum as _;
use distribkv_base::input::address::{self, Scheme};
use distribkv_client::tls::TlsArgs;

use super::settings::{Settings, usage_error};
use super::{Args, RouteTo, Target};

/// Maximum number of rounds.
pub const ROUNDS_MAX: usize = 1000;
/// Pause between two runs, in which the server can finish background work of the first one, such as writing a
/// table.
pub const PAUSE: Duration = Duration::from_secs(1);

/// The value of `--compare`: `[TARGET@]HOST:PORT,...`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompareTarget {
    /// The service to measure; `None` for the same as on the first side.
    pub target: Option<Target>,
    /// Addresses to connect to: `host:port`, with the scheme if they have one.
    pub endpoints: Vec<String>,
}

/// Settings of a comparison.
#[derive(Clone, Debug)]
pub struct CompareSettings {
    /// Settings of the second side.
    pub other: Arc<Settings>,
    /// Number of runs of each side.
    pub rounds: usize,
    /// Pause between two runs.
    pub pause: Duration,
}

impl FromStr for CompareTarget {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (target, endpoints) = match text.split_once('@') {
            Some((target, endpoints)) => (Some(target_of(target)?), endpoints),
            None => (None, text),
        };
        if endpoints.contains('@') {
            return Err("write TARGET@ only once, before all endpoints: etcd@a:2379,b:2379".into());
        }
        let parsed = address::parse_endpoints(&[endpoints]).map_err(|fault| fault.to_string())?;
        let scheme = match parsed.scheme {
            Some(Scheme::Https) => "https://",
            Some(Scheme::Http) => "http://",
            None => "",
        };
        let endpoints = parsed.addresses.iter().map(|address| format!("{scheme}{address}")).collect();
        Ok(Self { target, endpoints })
    }
}

fn target_of(text: &str) -> Result<Target, String> {
    Target::from_str(text, false).map_err(|_| {
        format!("'{text}' before the @ is not a target: use kv, pipeline, batch, clerk, health or etcd")
    })
}

/// Splits the options into those of the two sides, which differ in target, endpoints and certificates.
pub fn sides(args: &Args, against: &CompareTarget) -> Result<(Args, Args), clap::Error> {
    if !(1..=ROUNDS_MAX).contains(&args.rounds) {
        return Err(usage_error(&format!("--rounds {} is outside 1 to {ROUNDS_MAX}", args.rounds)));
    }
    let mut one = Args { compare: None, ..args.clone() };
    let tls = TlsArgs {
        cacert: args.compare_cacert.clone(),
        cert: args.compare_cert.clone(),
        key: args.compare_key.clone(),
    };
    let target = against.target.unwrap_or(args.target);
    let inherited = if target.has_routing() { None } else { args.keyspace.clone() };
    let mut other = Args {
        tls: tls.or(args.tls.clone()),
        target,
        keyspace: args.compare_keyspace.clone().or(inherited),
        endpoints: against.endpoints.clone(),
        html: None,
        watchers: if args.baseline { 0 } else { args.watchers },
        compact: if args.baseline { None } else { args.compact },
        ..one.clone()
    };
    drop_options_of(other.target, &mut one);
    drop_options_of(one.target, &mut other);
    let are_health = [&one, &other].map(|side| side.target == Target::Health);
    // A health check has no workload of its own, so it can be compared with any workload.
    Ok(match are_health {
        [true, false] => (without_workload(one), other),
        [false, true] => (one, without_workload(other)),
        [true, true] | [false, false] => (one, other),
    })
}

/// Removes from a side the options that only the opposite target has. An option that neither target has
/// stays, and is refused.
fn drop_options_of(opposite: Target, side: &mut Args) {
    // Against Batches, the Clerk makes single calls.
    if matches!(opposite, Target::Batch | Target::Clerk) && ![Target::Batch, opposite].contains(&side.target)
    {
        side.batch_size = None;
    }
    if opposite != Target::Clerk && side.target == Target::Clerk {
        side.connections = None;
        side.route = RouteTo::Leader;
    }
}

/// Removes the workload options, for a side that only does health checks.
fn without_workload(args: Args) -> Args {
    Args { workload: None, trace: None, preload: false, ..args }
}

/// Validates both sides. Returns the settings of the first one, which contain those of the second.
pub fn checked(args: &Args, against: &CompareTarget) -> Result<Settings, clap::Error> {
    let (one, other) = sides(args, against)?;
    // Validate the second side first, because the first one opens the output files.
    let mut other = Settings::check(other)?;
    let mut settings = Settings::check(one)?;
    other.html.clone_from(&settings.html);
    if settings.trace.is_some() && other.trace.is_some() {
        // Share one copy of the trace.
        other.trace.clone_from(&settings.trace);
    }
    settings.compare = Some(CompareSettings { other: Arc::new(other), rounds: args.rounds, pause: PAUSE });
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::Workload;

    fn check(line: &str) -> Result<Settings, clap::Error> {
        let words = ["loadgen", "--endpoints", "a:1"].into_iter().chain(line.split_whitespace());
        Settings::check(Args::try_parse_from(words)?)
    }

    fn both(line: &str) -> (Settings, CompareSettings) {
        let settings = check(line).expect(line);
        let compare_settings = settings.compare.clone().expect("--compare is set");
        (settings, compare_settings)
    }

    #[test]
    fn an_option_of_one_target_applies_to_its_side() {
        let settings = check("--batch-size 7 --compare batch@b:1").expect("the second side has the option");
        assert_eq!(settings.compare.expect("--compare is set").other.batch_size, 7);
        let settings =
            check("--target batch --batch-size 7 --compare kv@b:1").expect("the first side has it");
        assert_eq!(settings.batch_size, 7);
        assert!(check("--batch-size 7 --compare pipeline@b:1").is_err());
        let settings = check("--connections 3 --route any --compare clerk@b:1").expect("kv has both");
        assert_eq!((settings.connections, settings.route), (3, RouteTo::Any));
        assert!(check("--target clerk --connections 3 --compare b:1").is_err());
    }

    #[test]
    fn parsing() {
        let against = |target, endpoints: &[&str]| {
            Ok(CompareTarget { target, endpoints: endpoints.iter().map(|text| (*text).to_owned()).collect() })
        };
        assert_eq!("b:1".parse(), against(None, &["b:1"]));
        assert_eq!("etcd@b:1,http://c:2".parse(), against(Some(Target::Etcd), &["b:1", "c:2"]));
        assert_eq!("pipeline@[::1]:5".parse(), against(Some(Target::Pipeline), &["[::1]:5"]));
        assert_eq!("kv@b:1, c:2,".parse(), against(Some(Target::Kv), &["b:1", "c:2"]));
        let refused =
            ["", "etcd@", "@b:1", "nats@b:1", "Kv@b:1", "b", "b:0", "kv@,b:1", "kv@b:1,kv@c:1", "kv"];
        for text in refused {
            assert!(text.parse::<CompareTarget>().is_err(), "{text}");
        }
    }

    #[test]
    fn the_sides_differ_only_in_target_and_endpoints() {
        let line = "--workload put --in-flight 9 --keys 77 --preload --rounds 7 --html /dev/null";
        let (one, compare_settings) = both(&format!("{line} --compare etcd@b:2,c:3"));
        let other = &*compare_settings.other;
        assert_eq!((one.target, other.target, compare_settings.rounds), (Target::Kv, Target::Etcd, 7));
        assert_eq!(
            (&one.endpoints, &other.endpoints),
            (&vec!["a:1".into()], &vec!["b:2".into(), "c:3".into()])
        );
        assert_eq!((one.workload, one.in_flight, one.keys, one.preload), (Workload::Put, 9, 77, true));
        assert_eq!(
            (other.workload, other.in_flight, other.keys, other.preload),
            (Workload::Put, 9, 77, true)
        );
        assert!(one.html.is_some() && other.compare.is_none());
        let (one, compare_settings) = both("--target pipeline --compare b:2");
        assert_eq!(
            (one.target, compare_settings.other.target, compare_settings.rounds),
            (Target::Pipeline, Target::Pipeline, 5)
        );
        assert!(check("").expect("a single run").compare.is_none());
    }

    #[test]
    fn a_health_check_can_be_compared_with_any_workload() {
        let (one, compare_settings) = both("--workload get --preload --compare health@b:2");
        assert_eq!((one.workload, one.preload), (Workload::Get, true));
        assert_eq!(
            (compare_settings.other.workload, compare_settings.other.preload),
            (Workload::Check, false)
        );
        let (one, compare_settings) = both("--target health --workload ycsb-a --preload --compare kv@b:2");
        assert_eq!((one.workload, one.preload), (Workload::Check, false));
        assert!(compare_settings.other.preload && compare_settings.other.workload.to_string() == "ycsb-a");
        let (one, compare_settings) = both("--target health --compare b:2");
        assert_eq!((one.workload, compare_settings.other.workload), (Workload::Check, Workload::Check));
    }

    #[test]
    fn invalid_comparisons() {
        let lines = [
            "--rounds 3",
            "--rounds 0 --compare b:1",
            "--rounds 1001 --compare b:1",
            "--rounds x --compare b:1",
            "--compare nats@b:1",
            "--compare b",
            "--load --compare b:1",
            "--audit --compare b:1",
            "--trace /dev/null --trace-once --compare b:1",
            "--hgrm /dev/null --compare b:1",
            "--interval-log /dev/null --compare b:1",
            "--workload append --compare etcd@b:1",
            "--workload scan --compare pipeline@b:1",
            "--target etcd --workload append --compare kv@b:1",
            "--target health --workload get --compare health@b:1",
            "--target health --preload --compare health@b:1",
        ];
        for line in lines {
            let refused = check(line).expect_err(line);
            assert_eq!(refused.exit_code(), 2, "{line}: {refused}");
        }
        let error = check("--workload append --compare etcd@b:1").expect_err("no append").to_string();
        assert!(error.contains("etcd does not support --workload append"), "{error}");
    }

    #[test]
    fn an_error_on_the_second_side_creates_no_file() {
        let path = std::env::temp_dir().join(format!("loadgen-compare-{}.html", std::process::id()));
        let line = format!("--workload append --html {} --compare etcd@b:1", path.display());
        assert!(check(&line).is_err() && !path.exists());
    }
}
