//! Lines that are printed in addition to the log, in its format: `ready`, `waiting`, the reason of an exit.
//!
//! ```text
//! kvserver ready: node 1 of 3, listening on a:1
//! {"timestamp":"…","level":"INFO","fields":{"message":"…","event":"ready"},"target":"kvserver"}
//! ```
//!
//! Invariant: in JSON, every line is one object with the fields of a log line, and `message` is the line of
//! the text format.

use std::fmt::{self, Write as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use distribkv::host::exit::Exit;
use distribkv::host::start::settings::Sources;
use distribkv::host::start::setup::Setup;
use distribkv_cluster::config::{Io, LogFormat};
use distribkv_env::backend::Backend;
use distribkv_env::journal::Priority;
use serde::de::IgnoredAny;
use serde_json::Value;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};

use crate::args::NodeArgs;

static IS_JSON: AtomicBool = AtomicBool::new(false);

/// Sets the format of all lines of this process.
pub fn set_format(format: LogFormat) {
    IS_JSON.store(format == LogFormat::Json, Ordering::Relaxed);
}

/// Whether lines are JSON.
pub fn is_json() -> bool {
    IS_JSON.load(Ordering::Relaxed)
}

/// Returns the settings of a node, and applies their log format. The format is applied even if another
/// setting is invalid, so that the error is printed in it.
///
/// # Errors
/// A setting is invalid.
pub fn settings_of(args: &NodeArgs) -> Result<(Sources, Setup), Exit> {
    let settings = args.merge().map_err(Exit::Usage);
    let node = settings.as_ref().map(|(_, setup)| &setup.settings.node);
    set_format(node.map_or_else(|_| format_of(args), |node| node.log_format));
    match node.map(|node| node.io) {
        Ok(Io::IoUring) => Backend::IoUring.require(),
        Ok(Io::Epoll) => Backend::Epoll.require(),
        Ok(Io::Auto) | Err(_) => {}
    }
    settings
}

fn format_of(args: &NodeArgs) -> LogFormat {
    let of_flag = args.flags.iter().rev().find_map(|given| given.value_of("log-format"));
    let of_flag = of_flag.map(|it| if it == "json" { LogFormat::Json } else { LogFormat::Text });
    let of_file = |flag| format_of_file(&args.path(flag)?);
    of_flag.or_else(|| of_file("config")).or_else(|| of_file("profile")).unwrap_or(LogFormat::Text)
}

/// The log format in a settings file. Errors are ignored, because the file is validated elsewhere. Only a
/// regular file is read: reading a pipe would consume it.
pub fn format_of_file(file: &Path) -> Option<LogFormat> {
    std::fs::metadata(file).ok().filter(std::fs::Metadata::is_file)?;
    let settings: toml::Table = distribkv_base::input::text::read(file).ok()?.parse().ok()?;
    match settings.get("node")?.get("log_format")?.as_str()? {
        "json" => Some(LogFormat::Json),
        "text" => Some(LogFormat::Text),
        _ => None,
    }
}

/// A line of text, or several lines that become one JSON object.
pub struct Event<'a> {
    /// `INFO`, `WARN` or `ERROR`, as in the log.
    level: &'static str,
    /// The kind of event, for programs.
    name: &'static str,
    text: &'a str,
    /// An additional field.
    number: Option<(&'static str, u64)>,
}

impl<'a> Event<'a> {
    pub fn info(name: &'static str, text: &'a str) -> Self {
        Self { level: "INFO", name, text, number: None }
    }

    pub fn warn(name: &'static str, text: &'a str) -> Self {
        Self { level: "WARN", ..Self::info(name, text) }
    }

    pub fn error(name: &'static str, text: &'a str) -> Self {
        Self { level: "ERROR", ..Self::info(name, text) }
    }

    /// Adds a number to the JSON format. The text already contains it.
    pub fn with(self, name: &'static str, number: u64) -> Self {
        Self { number: Some((name, number)), ..self }
    }

    fn json(&self) -> String {
        let mut time = String::new();
        // Writing into a String cannot fail.
        let _ = SystemTime.format_time(&mut Writer::new(&mut time));
        let (level, name, text) = (self.level, self.name, Value::from(self.text));
        let mut line = format!(r#"{{"timestamp":"{time}","level":"{level}","fields":{{"message":{text}"#);
        let _ = write!(line, r#","event":"{name}""#);
        if let Some((name, number)) = self.number {
            let _ = write!(line, r#","{name}":{number}"#);
        }
        line + r#"},"target":"kvserver"}"#
    }
}

/// The alternate form, `{:#}`, has the priority for systemd's journal.
impl fmt::Display for Event<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let line = if is_json() { &self.json() } else { self.text };
        let priority = match self.level {
            _ if !f.alternate() => return f.write_str(line),
            "ERROR" => Priority::Error,
            "WARN" => Priority::Warning,
            _ => Priority::Info,
        };
        f.write_str(&priority.prefix_lines(line))
    }
}

/// Marks a line of output of a node of `kvserver local` with the node's id.
pub fn of_node(node: u16, line: &str) -> String {
    match line.strip_prefix('{') {
        Some(fields) if is_json() && serde_json::from_str::<IgnoredAny>(line).is_ok() => {
            format!(r#"{{"node":{node},{fields}"#)
        }
        _ => Event::info("output", &format!("[node {node}] {line}")).to_string(),
    }
}

/// Whether a line reports, in either format, that a node is ready.
pub fn is_ready(line: &str) -> bool {
    line.starts_with("kvserver ready:") || line.contains(r#""fields":{"message":"kvserver ready:"#)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_one_line_of_json_with_the_text_as_its_message() {
        let text = "thread 'a' panicked:\n\"quoted\" \u{1b}[0m";
        let line = Event::error("exit", text).with("code", 15).json();
        assert!(!line.contains('\n'), "{line}");
        let value: Value = serde_json::from_str(&line).expect("valid JSON");
        assert_eq!((&value["level"], &value["target"]), (&"ERROR".into(), &"kvserver".into()));
        let fields = &value["fields"];
        assert_eq!((&fields["message"], &fields["event"]), (&text.into(), &"exit".into()));
        assert_eq!(fields["code"], 15);
        let time = value["timestamp"].as_str().expect("a timestamp");
        assert!(time.ends_with('Z') && time.contains('T'), "{time}");
        let ready = Event::info("ready", "kvserver ready: node 1 of 1").json();
        assert!(is_ready(&ready) && !is_ready(&line));
    }
}
