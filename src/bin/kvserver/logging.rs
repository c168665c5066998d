//! Sets up the log, which goes to standard error: its level, its format, and its priorities in the journal.

use std::io::{self, Write};

use distribkv::host::exit::Exit;
use distribkv_cluster::config::{LogFormat, Settings};
use distribkv_env::journal::{Priority, is_journal};
use tracing::{Level, Metadata};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;

use crate::output;

/// The log levels, each with the names that other programs use for it.
const LEVELS: [(&str, &[&str]); 6] = [
    ("off", &["none"]),
    ("error", &["err", "fatal", "critical", "panic"]),
    ("warn", &["warning"]),
    ("info", &["information", "notice"]),
    ("debug", &["verbose"]),
    ("trace", &["all"]),
];

/// Starts logging.
///
/// # Errors
///
/// The log level is invalid.
pub fn start(settings: &Settings) -> Result<(), Exit> {
    let text = &settings.node.log_level;
    let failed = |reason: String| Exit::Usage(format!("--log-level {text:?}: {reason}"));
    let filter = EnvFilter::try_new(directives(text).map_err(failed)?);
    let filter = filter.map_err(|error| failed(error.to_string()))?;
    let stderr = Stderr { is_journal: is_journal(io::stderr()), priority: Priority::Info };
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(stderr);
    match settings.node.log_format {
        LogFormat::Text => builder.with_ansi(false).init(),
        LogFormat::Json => builder.json().init(),
    }
    Ok(())
}

/// The writer of the log. Each call of `write` has one whole entry.
#[derive(Clone, Copy)]
struct Stderr {
    is_journal: bool,
    priority: Priority,
}

impl MakeWriter<'_> for Stderr {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        *self
    }

    fn make_writer_for(&self, entry: &Metadata<'_>) -> Self {
        let priority = match *entry.level() {
            Level::ERROR => Priority::Error,
            Level::WARN => Priority::Warning,
            Level::INFO => Priority::Info,
            _ => Priority::Debug,
        };
        Self { priority, ..*self }
    }
}

impl Write for Stderr {
    fn write(&mut self, entry: &[u8]) -> io::Result<usize> {
        if !self.is_journal {
            return output::stderr().write(entry);
        }
        output::stderr().write_all(self.priority.prefix_lines(&String::from_utf8_lossy(entry)).as_bytes())?;
        Ok(entry.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Translates the value of `--log-level` into directives of [`EnvFilter`]. Unknown levels are errors:
/// `EnvFilter` would treat one as the name of a module, and log only that module.
fn directives(text: &str) -> Result<String, String> {
    // Only tracing's own syntax has brackets, for spans and their fields.
    if text.contains('[') {
        return Ok(text.to_owned());
    }
    let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
    let directives: Vec<String> = parts.map(directive).collect::<Result<_, _>>()?;
    // An empty value, for example from an unset shell variable, means the default.
    Ok(if directives.is_empty() { "info".into() } else { directives.join(",") })
}

fn directive(part: &str) -> Result<String, String> {
    match part.rsplit_once('=') {
        Some((module, level)) => Ok(format!("{}={}", module.trim_end(), level_of(level.trim())?)),
        None if part.contains("::") || ["distribkv", "kvserver"].contains(&part) => Ok(part.to_owned()),
        None => level_of(part).map(str::to_owned),
    }
}

fn level_of(word: &str) -> Result<&'static str, String> {
    let word = word.to_ascii_lowercase();
    let matches = |(number, (level, aliases)): &(usize, (&str, &[&str]))| {
        word == *level || aliases.contains(&&*word) || word == number.to_string()
    };
    let found = LEVELS.into_iter().enumerate().find(matches);
    found.map(|(_, (level, _))| level).ok_or_else(|| {
        format!("unknown level {word:?}; use off, error, warn, info, debug, trace, or MODULE=LEVEL,...")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_names_of_levels_are_accepted_and_others_refused() {
        for (text, expected) in [
            ("warning", "warn"),
            ("WARN", "warn"),
            ("err", "error"),
            ("verbose", "debug"),
            ("info, distribkv::shard=Debug,", "info,distribkv::shard=debug"),
            ("kvserver,3", "kvserver,info"),
            ("distribkv::log", "distribkv::log"),
            ("off", "off"),
            ("", "info"),
            ("info,distribkv[call{key=a,shard=1}]=trace", "info,distribkv[call{key=a,shard=1}]=trace"),
        ] {
            assert_eq!(directives(text).as_deref(), Ok(expected), "{text}");
        }
        for text in ["loud", "info,worning", "distribkv=loud", "distribkv:debug"] {
            assert!(directives(text).is_err(), "{text:?}");
        }
    }
}
