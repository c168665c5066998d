//! All output: the result goes to standard output, progress and messages to standard error, reports to files.
//!
//! Invariants:
//! - A closed standard output or standard error does not end the process; `print!` would panic.
//! - A file keeps its old content until the new report is ready.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, BufWriter, ErrorKind, Write};
use std::path::PathBuf;
use std::sync::Arc;

/// An open file for a report, with its path for error messages.
#[derive(Clone, Debug)]
pub struct ReportFile {
    pub path: PathBuf,
    pub file: Arc<File>,
}

/// Writes to standard error and ignores failures.
pub fn write_stderr(text: impl Display) {
    if cfg!(test) {
        // The test harness captures only the output of the print macros.
        eprint!("{text}");
    } else {
        let _ = io::stderr().write_all(text.to_string().as_bytes());
    }
}

/// Writes a line with the program's name to standard error.
pub fn log(message: impl Display) {
    write_stderr(format!("loadgen: {message}\n"));
}

/// Writes the result to standard output. A reader that closed the pipe is no error.
pub fn write_stdout(text: &str) -> Result<(), String> {
    let mut to = io::stdout().lock();
    match to.write_all(text.as_bytes()).and_then(|()| to.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(format!("standard output: {error}")),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Replaces the content of a file by a report. The error names the file.
pub fn write_report(
    ReportFile { path, file }: &ReportFile,
    report: impl FnOnce(&mut BufWriter<&File>) -> io::Result<()>,
) -> Result<(), String> {
    let mut to = BufWriter::new(&**file);
    let written = truncate(file).and_then(|_| report(&mut to)).and_then(|()| to.flush());
    written.map_err(|error| format!("{}: {error}", path.display()))
}

/// Replaces the content of the HTML file, if one is requested.
pub fn write_page(file: Option<&ReportFile>, page: impl FnOnce() -> String) -> Result<(), String> {
    file.map_or(Ok(()), |file| write_report(file, |to| to.write_all(page().as_bytes())))
}

/// Truncates a file and returns it.
pub fn truncate(file: &File) -> io::Result<&File> {
    // Pipes and devices cannot be truncated.
    if file.metadata()?.is_file() {
        file.set_len(0)?;
    }
    Ok(file)
}
