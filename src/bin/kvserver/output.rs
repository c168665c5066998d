//! Buffered standard output and standard error, so that a slow reader never blocks the node.
//!
//! A write to a full pipe or a stopped terminal blocks until the reader continues: a stopped container
//! runtime, `| less`, Ctrl-S. Therefore lines are appended to a bounded buffer, and a separate thread writes
//! them.
//!
//! Invariants:
//! - Appending never waits for the reader. Lines that exceed the buffer are dropped, and a line in their
//!   place reports their number.
//! - The exit of the process waits for the reader for at most [`FLUSH_TIMEOUT`].

use std::collections::VecDeque;
use std::fmt::Display;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use distribkv_env::journal::is_journal;

use crate::event::Event;

/// The size of the buffer of unwritten lines.
const BYTES_MAX: usize = 1 << 20;

/// How long the exit of the process waits until all lines are written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static STDOUT: OnceLock<Output> = OnceLock::new();
static STDERR: OnceLock<Output> = OnceLock::new();

pub fn stdout() -> &'static Output {
    STDOUT.get_or_init(|| Output::new("standard output", io::stdout))
}

pub fn stderr() -> &'static Output {
    STDERR.get_or_init(|| Output::new("standard error", io::stderr))
}

/// Starts the writing threads. They inherit the CPU affinity and the signal mask of the caller.
pub fn start() {
    stdout();
    stderr();
}

/// Flushes the output for at most [`FLUSH_TIMEOUT`], and exits.
pub fn exit(code: i32) -> ! {
    flush();
    std::process::exit(code);
}

/// Waits until all appended lines are written, for at most [`FLUSH_TIMEOUT`].
pub fn flush() {
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    for output in [STDERR.get(), STDOUT.get()].into_iter().flatten() {
        output.flush_until(deadline);
    }
}

/// The buffer of one output stream, and its writing thread.
pub struct Output {
    shared: Arc<Shared>,
    /// The stream itself if no thread could be started: lines are then written directly.
    direct: Option<Mutex<Box<dyn Write + Send>>>,
}

struct Shared {
    name: &'static str,
    is_journal: bool,
    state: Mutex<LineQueue>,
    /// Notified when a line is appended or written.
    changed: Condvar,
}

#[derive(Default)]
struct LineQueue {
    lines: VecDeque<Vec<u8>>,
    /// The total length of all unwritten lines.
    bytes: usize,
    /// Dropped lines that are not reported yet.
    dropped: u64,
    /// The number of appended lines since the start.
    appended: u64,
    /// The number of written lines since the start.
    written: u64,
}

impl Output {
    fn new<W: Write + AsFd + Send + 'static>(
        name: &'static str,
        open: impl Fn() -> W + Send + Sync + 'static,
    ) -> Self {
        let is_journal = is_journal(open());
        let shared = Arc::new(Shared { name, is_journal, state: Mutex::default(), changed: Condvar::new() });
        let (writer, open) = (Arc::clone(&shared), Arc::new(open));
        let target = Arc::clone(&open);
        let started =
            thread::Builder::new().name("output".into()).spawn(move || writer.write_all_to(target()));
        let direct = started.err().map(|_| Mutex::new(Box::new(open()) as Box<dyn Write + Send>));
        Self { shared, direct }
    }

    pub fn line(&self, line: impl Display) {
        self.append(self.shared.format(line), BYTES_MAX);
    }

    /// Prints a line even if the buffer is full: the reason of an exit must not be dropped.
    pub fn last_line(&self, line: impl Display) {
        self.append(self.shared.format(line), usize::MAX);
    }

    fn append(&self, line: Vec<u8>, bytes_max: usize) {
        if let Some(target) = &self.direct {
            let _ = target.lock().unwrap_or_else(PoisonError::into_inner).write_all(&line);
            return;
        }
        let mut state = self.shared.lock();
        // A line that is longer than the buffer is accepted if the buffer is empty.
        if state.bytes > 0 && state.bytes.saturating_add(line.len()) > bytes_max {
            state.dropped += 1;
            return;
        }
        self.shared.report_dropped(&mut state);
        state.push(line);
        drop(state);
        self.shared.changed.notify_all();
    }

    fn flush_until(&self, deadline: Instant) {
        let state = self.shared.lock();
        let last = state.appended;
        let limit = deadline.saturating_duration_since(Instant::now());
        drop(self.shared.changed.wait_timeout_while(state, limit, |state| state.written < last));
    }
}

/// Used by the log, which writes a line with each call.
impl Write for &Output {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.append(line.to_vec(), BYTES_MAX);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl LineQueue {
    fn push(&mut self, line: Vec<u8>) {
        self.bytes += line.len();
        self.appended += 1;
        self.lines.push_back(line);
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, LineQueue> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// An [`Event`] gets its priority in the journal.
    fn format(&self, line: impl Display) -> Vec<u8> {
        if self.is_journal { format!("{line:#}\n") } else { format!("{line}\n") }.into_bytes()
    }

    fn report_dropped(&self, state: &mut LineQueue) {
        let dropped = std::mem::take(&mut state.dropped);
        if dropped > 0 {
            let text = format!("kvserver: dropped {dropped} lines: {} was not read in time", self.name);
            let line = Event::warn("dropped", &text).with("lines", dropped);
            state.push(self.format(line));
        }
    }

    fn write_all_to(&self, mut target: impl Write) {
        let mut state = self.lock();
        loop {
            let Some(line) = state.lines.pop_front() else {
                if state.dropped > 0 {
                    self.report_dropped(&mut state);
                } else {
                    state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
                }
                continue;
            };
            drop(state);
            // If the reader is gone or the disk is full, the line is lost and the node continues.
            let _ = target.write_all(&line).and_then(|()| target.flush());
            state = self.lock();
            state.bytes -= line.len();
            state.written += 1;
            self.changed.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn a_blocked_reader_blocks_no_writer_and_gets_the_number_of_dropped_lines() {
        const LINES: usize = 10_000;
        let (target, reader) = UnixStream::pair().expect("sockets are available");
        let output = Output::new("a test", move || target.try_clone().expect("the socket is open"));
        let line = "x".repeat(1000);
        (0..LINES).for_each(|_| output.line(&line));
        let limit = Duration::from_millis(20);
        let began = Instant::now();
        output.flush_until(began + limit);
        assert!(began.elapsed() >= limit, "10 MB exceed the socket's buffer");
        output.last_line("the end");

        let lines = BufReader::new(reader).lines().map_while(Result::ok);
        let read: Vec<String> = lines.take_while(|line| line != "the end").collect();
        let (whole, others): (Vec<_>, Vec<_>) = read.into_iter().partition(|read| *read == line);
        // There may be several reports, if the socket accepts more lines while the buffer is full.
        let number = |line: &String| line.split(' ').nth(2).and_then(|number| number.parse::<usize>().ok());
        let missing: usize = others.iter().map(|line| number(line).expect("a report of dropped lines")).sum();
        assert_eq!(whole.len() + missing, LINES, "{others:?}");
        assert!(whole.len() >= 900 && missing > 0);
        output.flush_until(Instant::now() + Duration::from_secs(60));
        assert_eq!(output.shared.lock().bytes, 0);
    }
}
