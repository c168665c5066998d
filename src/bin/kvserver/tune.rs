//! `kvserver tune`: checks the host, benchmarks its disk and a CPU, and recommends settings. A starting node
//! runs some of the checks too, and logs warnings.
//!
//! The command writes at most two files: a scratch file for the disk benchmark, which is removed afterwards
//! unless SIGKILL ends the command, and the profile of `--write`.

pub mod gather;
mod json;
mod measure;

use std::fs::OpenOptions;
use std::io::{self, IsTerminal as _, Write as _};
use std::path::Path;
use std::thread;
use std::time::Duration;

use distribkv::host::exit::Exit;
use distribkv::host::start::settings::split_flags;
use distribkv::tune::advice::{built_in, disk_words};
use distribkv::tune::facts::Host;
use distribkv::tune::page::{self, COLUMNS, Style};
use distribkv::tune::{Choice, Disk, Finding, Measured, State, advise, findings, matters_at_start};
use distribkv_base::size::Size;
use distribkv_cluster::config::Settings;
use distribkv_env::executor::CorePlacement;
use distribkv_env::os::signal;

use crate::args::{NodeArgs, TuneArgs, setup_of};
use crate::placement::{cores_of, placements};

/// Runs the command. A requirement that the host does not meet is an error.
pub fn run(args: &TuneArgs, mut node: NodeArgs) -> Result<(), Exit> {
    if let Some(running) = node_of_container(&node) {
        note("kvserver tune: using the flags of the node that runs as process 1");
        node = running;
    }
    let mut settings = setup_of(&node.merge().map_err(Exit::Usage)?.1)?.settings;
    if placements(&settings).is_ok_and(|all| all.contains(&CorePlacement::Anywhere)) {
        settings.node.pin = false;
    }
    if let Some(file) = args.write.as_deref().filter(|file| file.exists() && !args.force) {
        return Err(Exit::Usage(format!(
            "--write {}: the file exists; --force overwrites it",
            file.display()
        )));
    }
    if let Some(file) = args.write.as_deref().filter(|file| !has_directory(file)) {
        return Err(Exit::Usage(format!("--write {}: the directory does not exist", file.display())));
    }
    let host = gather::host(&settings)?;
    let measured = if args.check { Measured::default() } else { measure(args, &host)? };
    let choices = advise(&host, &settings, measured.disk.as_ref());
    let written = args.write.as_ref().map(|file| write_profile(file, &choices, &host, args.force));
    let written = written.transpose();
    let file = if written.is_ok() { args.write.as_deref() } else { None };
    // The node will start with the written profile, so the host has to suit that one.
    let found = match file.and_then(|file| settings_with_profile(&mut node, file)) {
        Some(tuned) => findings(&gather::host(&tuned)?, &tuned, &measured),
        None => findings(&host, &settings, &measured),
    };
    let profile = built_in(&host, &settings);
    let text = if args.json {
        json::report(&host, &measured, &found, &choices, &profile)
    } else {
        let style = style();
        let mut text =
            if args.check { check_text(&found, style) } else { findings_text(&host, &found, style) };
        if let Some(disk) = &measured.disk {
            text += &disk_text(&host, disk, &settings, style);
        }
        if !args.check || args.write.is_some() {
            let head = title(&format!("Recommended built-in profile: {}", profile.value), style);
            text += &format!("\n{head}{}", page::paragraph(&profile.reason));
            text += &advice_text(&choices, file, style);
        }
        text
    };
    print(&text)?;
    written?;
    let needed = found.iter().filter(|finding| finding.state == State::Needed).count();
    if needed > 0 { Err(Exit::Unfit { needed }) } else { Ok(()) }
}

/// The flags of the node that is process 1 of this container, followed by the given ones. `None` if there is
/// no such node, or if the given flags describe a node themselves.
fn node_of_container(given: &NodeArgs) -> Option<NodeArgs> {
    let naming = ["data-dir", "config", "config-file", "name", "id", "peers"];
    if given.flags.iter().any(|it| naming.iter().any(|flag| it.value_of(flag).is_some())) {
        return None;
    }
    let line = std::fs::read_to_string("/proc/1/cmdline").ok()?;
    let (words, mut flags) = split_flags(line.split_terminator('\0').map(Into::into).collect());
    // A further word would be a subcommand.
    let [program] = &words[..] else { return None };
    let is_named_etcd = Path::new(program).ends_with("etcd");
    flags.extend_from_slice(&given.flags);
    (is_named_etcd || Path::new(program).ends_with("kvserver")).then_some(NodeArgs { flags, is_named_etcd })
}

/// The settings of the node with another profile. `None` if a source is a pipe or a terminal, which cannot be
/// read again, or if the profile conflicts with another source.
fn settings_with_profile(node: &mut NodeArgs, profile: &Path) -> Option<Settings> {
    if !profile.is_file() || !node.path("config").is_none_or(|file| file.is_file()) {
        return None;
    }
    // A relative path could be the name of a built-in profile.
    node.flags.extend(split_flags(vec!["--profile".into(), std::path::absolute(profile).ok()?.into()]).1);
    Some(setup_of(&node.merge().ok()?.1).ok()?.settings)
}

/// Logs warnings about the host when a node starts. The checks run on a separate thread, so that a slow file
/// system does not delay the start. If the checks fail, nothing is logged.
pub fn warn_at_start(settings: &Settings) {
    let settings = settings.clone();
    let check = move || {
        let Ok(host) = gather::host(&settings) else { return };
        for finding in matters_at_start(&host, &settings) {
            let Finding { what, found, wanted, change, .. } = finding;
            tracing::warn!(
                what, %found, %wanted, %change,
                "the host does not meet a recommendation: see `kvserver tune`"
            );
        }
    };
    // If no thread can be started, the node fails to start as well, and reports the reason.
    drop(thread::Builder::new().name("host-check".into()).spawn(check));
}

/// Benchmarks the disk, the disk with all CPUs busy, and a CPU. A benchmark that fails is reported and
/// skipped.
fn measure(args: &TuneArgs, host: &Host) -> Result<Measured, Exit> {
    let measured = measure_disk(args, host)?;
    if io::stderr().is_terminal() {
        note(format_args!("Measuring interruptions of a CPU for {} s ...", args.seconds));
    }
    let pace = skip_if_failed("CPU benchmark", measure::pace(Duration::from_secs(args.seconds)));
    Ok(Measured { pace, ..measured })
}

fn skip_if_failed<T>(benchmark: &str, result: io::Result<T>) -> Option<T> {
    if let Err(error) = &result {
        note(format_args!("kvserver tune: {benchmark} failed: {error}"));
    }
    result.ok()
}

/// Benchmarks the disk, with idle and with busy CPUs.
fn measure_disk(args: &TuneArgs, host: &Host) -> Result<Measured, Exit> {
    if host.dir.free_bytes < 4 * measure::SCRATCH_BYTES {
        let free = Size(host.dir.free_bytes);
        note(format_args!("kvserver tune: disk benchmarks skipped: only {free} are free"));
        return Ok(Measured::default());
    }
    let scratch = Path::new(&host.dir.path).join(format!("tune-scratch-{}", std::process::id()));
    let removed = scratch.clone();
    signal::watch(move |_| {
        // Fails if the file does not exist yet, or was removed already.
        let _ = std::fs::remove_file(&removed);
        std::process::exit(crate::INTERRUPTED);
    })
    .map_err(|source| Exit::Io { what: "handling signals".into(), source })?;
    let (seconds, dir) = (args.seconds, &host.dir.path);
    if io::stderr().is_terminal() {
        note(format_args!(
            "Measuring durable writes in {dir} for about {seconds} s, and again with all CPUs busy ..."
        ));
    }
    let time = Duration::from_secs(seconds);
    let disk = skip_if_failed("disk benchmark", measure::disk(&scratch, time));
    // Under a lower CPU quota, the second benchmark would only measure how the quota throttles this process.
    let has_full_cpus = host.cpus.quota_milli.is_none_or(|quota| quota >= host.cpus.allowed * 1000);
    let disk_pace = (disk.is_some() && has_full_cpus).then(|| measure::disk_pace(&scratch, time)).transpose();
    let disk_pace = skip_if_failed("disk benchmark with busy CPUs", disk_pace);
    match std::fs::remove_file(&scratch) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            note(format_args!("kvserver tune: cannot remove {}: {error}", scratch.display()));
        }
        Ok(()) | Err(_) => {}
    }
    Ok(Measured { pace: None, disk, disk_pace: disk_pace.flatten() })
}

/// Prints a line on standard error. The benchmarks continue if it cannot be written.
fn note(text: impl std::fmt::Display) {
    let _ = writeln!(io::stderr(), "{text}");
}

fn style() -> Style {
    let is_disabled = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    if io::stdout().is_terminal() && !is_disabled { Style::Coloured } else { Style::Plain }
}

fn title(text: &str, style: Style) -> String {
    let line = "─".repeat(COLUMNS.saturating_sub(text.chars().count() + 4));
    style.bold(&format!("── {text} {line}")) + "\n"
}

fn findings_text(host: &Host, found: &[Finding], style: Style) -> String {
    let head = title(&format!("Checks of this host for a node in {}", host.dir.path), style);
    head + &page::findings_table(found, style) + "\n" + &page::summary(found, style) + "\n"
}

/// The findings that need attention, and the summary.
fn check_text(found: &[Finding], style: Style) -> String {
    let relevant: Vec<Finding> =
        found.iter().filter(|finding| finding.state > State::Unknown).cloned().collect();
    let table =
        if relevant.is_empty() { String::new() } else { page::findings_table(&relevant, style) + "\n" };
    table + &page::summary(found, style) + "\n"
}

fn disk_text(host: &Host, disk: &Disk, settings: &Settings, style: Style) -> String {
    let words = disk_words(host, settings, disk).join(" ");
    let io = distribkv_env::backend::Backend::of_process().name();
    let head = title(&format!("Disk: durable writes like those of the log (O_DIRECT, O_DSYNC, {io})"), style);
    format!("\n{head}{}\n{}", page::disk_table(disk, style), page::paragraph(&words))
}

/// The recommended settings, and how to apply them.
fn advice_text(choices: &[Choice], file: Option<&Path>, style: Style) -> String {
    let head = title("Recommended settings", style);
    let next = match file {
        Some(file) => format!("Written to {0}: start the node with --profile {0}", file.display()),
        None => "Nothing was changed. To apply these settings, write them to a profile with --write FILE, \
                 and start the node with --profile FILE"
            .into(),
    };
    format!("\n{head}{}\n{next}.\n", page::advice_text(choices, style))
}

fn print(text: &str) -> Result<(), Exit> {
    let mut out = io::stdout().lock();
    let written = out.write_all(text.as_bytes()).and_then(|()| out.flush());
    written.map_err(|source| Exit::Io { what: "standard output".into(), source })
}

/// Whether the directory of a file exists.
fn has_directory(file: &Path) -> bool {
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty());
    dir.is_none_or(Path::is_dir)
}

fn write_profile(file: &Path, choices: &[Choice], host: &Host, force: bool) -> Result<(), Exit> {
    let failed = |source| Exit::Io { what: format!("--write {}", file.display()), source };
    let mut options = OpenOptions::new();
    options.write(true);
    if force {
        options.create(true).truncate(true)
    } else {
        options.create_new(true)
    };
    let made_for = format!("a node in {} on Linux {}", host.dir.path, host.kernel);
    let mut out = options.open(file).map_err(failed)?;
    out.write_all(page::profile_text(choices, &made_for).as_bytes()).map_err(failed)
}

/// The number of executors of a node with these settings on this host.
pub fn executors(settings: &Settings) -> Result<u64, String> {
    cores_of(settings).map(u64::from).map_err(|exit| exit.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_title_may_name_a_path_that_is_wider_than_the_table() {
        let path = "/directory".repeat(20);
        assert_eq!(title(&path, Style::Plain).trim_end(), format!("── {path}"));
    }
}
