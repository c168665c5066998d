//! Shared by the two health test tools: log lines, and Go-style flags.

use std::ffi::OsString;
use std::fmt;
use std::io::Write as _;
use std::time::SystemTime;

use distribkv_env::os::time::LocalTime;

/// Writes log lines such as `[test-server] 2026/01/22 12:32:49 text` to standard output.
pub struct Log {
    /// The name in brackets.
    pub name: &'static str,
}

impl Log {
    /// Writes one line. Errors are ignored, because there is no other place to report them.
    pub fn line(&self, text: impl fmt::Display) {
        let now = LocalTime::at(SystemTime::now());
        let mut out = std::io::stdout().lock();
        let written = writeln!(out, "[{}] {now} {text}", self.name);
        written.and_then(|()| out.flush()).ok();
    }
}

/// Writes the reason of an exit to standard error. If that fails, the exit code still reports the failure.
pub fn print_error(program: &str, error: impl fmt::Display) {
    let _ = writeln!(std::io::stderr(), "{program}: {error}");
}

/// Turns `-port` into `--port`, so that long flags can be written with one dash, as with Go's `flag` package.
pub fn long_flags(args: impl Iterator<Item = OsString>) -> impl Iterator<Item = OsString> {
    args.map(|arg| match arg.to_str() {
        Some(text) if is_long_with_one_dash(text) => OsString::from(format!("-{text}")),
        _ => arg,
    })
}

/// Whether this is one dash and a word of at least two characters.
fn is_long_with_one_dash(text: &str) -> bool {
    let Some(word) = text.strip_prefix('-') else { return false };
    word.len() >= 2 && word.starts_with(|first: char| first.is_ascii_lowercase())
}
