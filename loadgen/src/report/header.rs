//! The header printed before a run: every setting, this machine and the server. A result is only comparable
//! together with these.

use std::fmt::Write as _;
use std::time::Duration;

use crate::args::{Arrivals, Kind, RouteTo, Settings, Target, Workload};
use crate::output::ReportFile;
use crate::protocol::control::ServerInfo;
use crate::report::host::Host;
use crate::report::units;

/// All settings and the machine, one per line.
pub fn header(settings: &Settings, host: &Host) -> String {
    let mut text = format!("loadgen {}\n", env!("CARGO_PKG_VERSION"));
    for (name, value) in rows(settings, host) {
        text.push_str(&row(name, &value));
    }
    text
}

/// Name, version and profile of the server.
pub fn server(server_info: Option<&ServerInfo>) -> String {
    match server_info {
        None => "unknown".to_owned(),
        Some(ServerInfo { name, version, profile: None }) => format!("{name} {version}"),
        Some(ServerInfo { name, version, profile: Some(profile) }) => {
            format!("{name} {version}, profile {profile}")
        }
    }
}

/// A line of the header.
pub fn row(name: &str, value: &str) -> String {
    format!("  {name:<12} {value}\n")
}

/// All settings and the machine as (name, value), in printing order.
pub fn rows(settings: &Settings, host: &Host) -> Vec<(&'static str, String)> {
    let unknown = || "unknown".to_owned();
    let file = |file: &Option<ReportFile>| {
        file.as_ref().map_or("none".to_owned(), |file| file.path.display().to_string())
    };
    vec![
        ("host", host.name.clone().unwrap_or_else(unknown)),
        ("kernel", host.kernel.clone().unwrap_or_else(unknown)),
        ("hardware", host.hardware()),
        ("endpoints", settings.endpoints.join(",")),
        ("target", target(settings)),
        ("workload", workload(settings)),
        ("pace", pace(settings)),
        ("time", time(settings)),
        ("timeout", format!("{:?}", settings.timeout)),
        ("clients", clients(settings)),
        ("connections", connections(settings)),
        ("route", route(settings).to_owned()),
        ("audit", if settings.audit { "of a sample of the keys" } else { "none" }.to_owned()),
        ("keys", keys(settings)),
        ("value size", value_size(settings)),
        ("preload", if settings.preload { "every key, before the run" } else { "none" }.to_owned()),
        ("seed", settings.seed.to_string()),
        ("hgrm", file(&settings.hgrm)),
        ("interval log", file(&settings.interval_log)),
        ("html", file(&settings.html)),
        ("errors max", format!("{} %", settings.errors_max_percent)),
    ]
}

fn clients(settings: &Settings) -> String {
    match settings.clients {
        Some(clients) => format!("{clients}, on {} thread(s)", settings.threads),
        None => "one for each thread".to_owned(),
    }
}

fn connections(settings: &Settings) -> String {
    let Settings { connections, threads, .. } = settings;
    match (settings.target, settings.clients) {
        (Target::Clerk, Some(_)) => "those of one Clerk for each client".to_owned(),
        (Target::Clerk, None) => format!("those of one Clerk on each of {threads} thread(s)"),
        (_, Some(_)) => format!("{connections} from each client to each node"),
        (_, None) => format!("{connections} to each node, on {threads} thread(s)"),
    }
}

fn target(settings: &Settings) -> String {
    match (settings.target, settings.security.keyspace()) {
        (Target::Batch, _) => format!("batch, up to {} operations a call", settings.batch_size),
        (Target::Clerk, _) if settings.has_batches() => {
            format!("clerk, up to {} keys a call", settings.batch_size)
        }
        (target, Some(name)) => format!("{target}, keyspace {name}"),
        (target, None) => target.to_string(),
    }
}

fn workload(settings: &Settings) -> String {
    let mut text = settings.workload.to_string();
    if let Some(replayed) = &settings.trace {
        let end = if replayed.once { "once" } else { "repeatedly" };
        // Writing to a string cannot fail.
        let _ = write!(text, " of {}, {} operations, {end}", replayed.path.display(), replayed.trace.len());
    }
    if settings.workload.has(Kind::Scan) {
        let _ = write!(text, ", of 1 to {} keys a scan", settings.scan_length);
    }
    if let Some(ttl) = settings.ttl {
        let _ = write!(text, ", with a time to live of {ttl:?}");
    }
    if settings.watchers > 0 {
        let _ = write!(text, ", with {} watchers", settings.watchers);
    }
    if let Some(revisions) = settings.compact {
        let _ = write!(text, ", during a compaction of {revisions} revisions");
    }
    text
}

fn pace(settings: &Settings) -> String {
    let in_flight = settings.in_flight;
    match (settings.rate, &settings.find_max) {
        (Some(rate), _) => format!("open loop, {rate}/s, {}", schedule(settings, in_flight)),
        (None, None) => format!("closed loop, {in_flight} in flight"),
        (None, Some(wanted)) => {
            let trials = schedule(settings, wanted.in_flight);
            format!("closed loop, {in_flight} in flight; then open loops, {trials}")
        }
    }
}

/// The schedule of an open loop, without its rate.
fn schedule(settings: &Settings, in_flight: usize) -> String {
    let arrivals = match settings.arrivals {
        Arrivals::Constant => "constant",
        Arrivals::Poisson => "Poisson",
    };
    let gathered = match settings.gather {
        Duration::ZERO => String::new(),
        span => format!(", sends batched for {}", units::time(span.as_nanos() as f64)),
    };
    format!("{arrivals} arrivals{gathered}, at most {in_flight} outstanding")
}

fn route(settings: &Settings) -> &'static str {
    match settings.route {
        RouteTo::Leader if settings.target.has_routing() => "to the leader",
        RouteTo::Leader | RouteTo::Any => "to any node",
    }
}

fn time(settings: &Settings) -> String {
    if settings.workload == Workload::Load {
        return "until all keys are written".to_owned();
    }
    format!("{:?} after {:?} of warm-up", settings.duration, settings.warmup)
}

fn keys(settings: &Settings) -> String {
    match (settings.workload.mix(), &settings.trace) {
        _ if settings.workload == Workload::Insert => format!("new ones, from number {}", settings.keys),
        (Some(_), _) => format!("{}, {}", settings.keys, settings.key_distribution),
        (None, Some(_)) => "from the trace".to_owned(),
        (None, None) => settings.keys.to_string(),
    }
}

fn value_size(settings: &Settings) -> String {
    match &settings.trace {
        Some(_) => "from the trace".to_owned(),
        None => format!("{} bytes", settings.value_sizes),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::args::Args;

    fn header_of(line: &str) -> String {
        let words = ["loadgen", "--endpoints", "a:1"].into_iter().chain(line.split_whitespace());
        let settings = Settings::check(Args::parse_from(words)).expect("good settings");
        header(&settings, &Host::default())
    }

    #[test]
    fn settings_are_shown() {
        let text = header_of("--rate 500 --arrivals poisson --workload ycsb-e --value-size 1..9 --preload");
        for part in [
            "open loop, 500/s, Poisson arrivals, sends batched for 100 µs, at most 1024 outstanding",
            "endpoints    a:1",
            "ycsb-e, of 1 to 100 keys",
            "100000, zipfian:0.99",
            "1..9 bytes",
            "every key, before the run",
        ] {
            assert!(text.contains(part), "{part} is not in\n{text}");
        }
        assert!(
            header_of("--rate 500 --gather 0").contains("500/s, constant arrivals, at most 1024 outstanding")
        );
        let fleet = header_of("--clients 64 --threads 2");
        assert!(
            fleet.contains("clients      64, on 2 thread(s)\n  connections  1 from each client"),
            "{fleet}"
        );
        assert!(header_of("").contains("closed loop, 64 in flight\n"));
        let search = header_of("--find-max p99<5ms --arrivals poisson --gather 0");
        let pace =
            "closed loop, 256 in flight; then open loops, Poisson arrivals, at most 1024 outstanding\n";
        assert!(search.contains(pace), "{search}");
    }

    #[test]
    fn server_info_is_shown() {
        let server_info = |profile: Option<&str>| ServerInfo {
            name: "distribKV",
            version: "1.2".into(),
            profile: profile.map(str::to_owned),
        };
        assert_eq!(server(Some(&server_info(Some("dev")))), "distribKV 1.2, profile dev");
        assert_eq!(server(Some(&server_info(None))), "distribKV 1.2");
        assert_eq!(server(None), "unknown");
    }
}
