//! Writes results to standard output, and notes and progress to standard error.

use std::fmt::Display;
use std::io::{self, IsTerminal as _, Write as _};
use std::path::Path;
use std::time::Duration;

use clap::ValueEnum;
use distribkv_archive::progress::Progress;
use distribkv_archive::time::Time;
use distribkv_env::journal::{Priority, is_journal};
use serde_json::{Value, json};

use super::escape::escape;
use super::failure::Failure;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// For people and pipes.
    #[value(aliases = ["simple", "table"])]
    Text,
    /// One JSON object per line.
    Json,
}

impl Format {
    /// Prints a result in this format.
    pub fn print(self, text: impl FnOnce() -> String, json: impl FnOnce() -> Value) -> Result<(), Failure> {
        match self {
            Self::Text => print(&text()),
            Self::Json => print_json(&json()),
        }
    }

    /// Prints a table, or one object for each of its rows.
    pub fn print_rows(self, table: &str, rows: impl IntoIterator<Item = Value>) -> Result<(), Failure> {
        match self {
            Self::Text => print(table),
            Self::Json => rows.into_iter().try_for_each(|row| print_json(&row)),
        }
    }

    /// Prints one line for each name, or an object with the names in one field.
    pub fn print_names(self, field: &str, names: &[String]) -> Result<(), Failure> {
        let lines = names.iter().map(|name| escape(name.as_bytes()) + "\n");
        self.print(|| lines.collect(), || json!({field: names}))
    }

    /// Prints the summary of a written file: on standard error if the file is `-`, for standard output.
    pub fn print_summary(self, file: &Path, text: String, json: &Value) -> Result<(), Failure> {
        let text = if self == Self::Json { format!("{json}\n") } else { text };
        if file != Path::new("-") {
            return print(&text);
        }
        print_to_stderr(&text);
        Ok(())
    }
}

pub fn print(text: &str) -> Result<(), Failure> {
    print_bytes(text.as_bytes())
}

pub fn print_json(value: &Value) -> Result<(), Failure> {
    print(&format!("{value}\n"))
}

/// Flushes after each write, so that the reader of a pipe gets the bytes immediately.
pub fn print_bytes(bytes: &[u8]) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush()).map_err(Failure::Print)
}

/// Prints a line with the program's name on standard error.
pub fn note(text: impl Display) {
    note_with(Priority::Info, text);
}

/// Like [`note`], with this priority if standard error is systemd's journal.
pub fn note_with(priority: Priority, text: impl Display) {
    let line = format!("kvctl: {text}\n");
    print_to_stderr(&if is_journal(io::stderr()) { priority.prefix_lines(&line) } else { line });
}

/// Like [`note`], with the time, for a command that runs for long.
pub fn log(text: impl Display) {
    note(format_args!("{} {text}", Time::now()));
}

/// Ignores a failure: it cannot be reported, and must change neither the command nor its exit status.
pub fn print_to_stderr(text: &str) {
    let _ = io::stderr().write_all(text.as_bytes());
}

pub fn start_progress() -> Progress {
    Progress::every(PROGRESS_INTERVAL, note)
}

/// Like [`start_progress`], but prints nothing unless standard error is a terminal.
pub fn start_progress_at_terminal() -> Progress {
    Progress::every(PROGRESS_INTERVAL, if io::stderr().is_terminal() { note } else { drop })
}
