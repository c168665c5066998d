//! The live view: a frame that is redrawn in place while a run is in progress.
//!
//! ```text
//! put on kv, closed loop, 64 in flight
//! ████████████████████████▌                   7 s of 12 s  measuring
//! rate     50.2 k/s  ▂▅▆▇▇▇▇▇▇   errors 0  timeouts 0
//! latency  p50 1.23 ms  p99 4.80 ms  p99.9 9.90 ms  max 12.1 ms
//! service  p50 1.21 ms  p99 4.75 ms  p99.9 9.88 ms  max 12.0 ms
//!           ▂▆█▇▅▃▂▁▁ ▁    ▁
//!             p50  p99  p99.9
//!          310 µs       12.1 ms
//! ```
//! Invariants:
//! - No line is wider than the terminal, and a frame has fewer lines than the terminal has rows, so that
//!   moving the cursor up returns to its first line. If there is not enough room, the histogram is omitted
//!   first.
//! - Dropping the view shows the cursor again.
//! - With NO_COLOR there are no colours. A terminal of type `dumb` gets plain lines instead of the view.

use std::collections::VecDeque;
use std::io::{self, IsTerminal as _};

use rustix::termios::tcgetwinsize;

use crate::output;
use crate::report::series::{Percentiles, Point};
use crate::report::units::{clock, count, rate, time};

/// Maximum width of a line, and the width if the terminal does not report one.
const WIDTH_MAX: usize = 100;
const WIDTH_DEFAULT: usize = 80;
/// Number of rows if the terminal does not report one.
const ROWS_DEFAULT: usize = 24;
/// Number of rates in the sparkline.
const RATES_MAX: usize = 30;
/// Width of the label at the start of a line.
const LABEL_CHARS: usize = 9;
/// Size of the histogram.
const BINS_MAX: usize = 60;
const BIN_ROWS: usize = 4;
/// Characters that fill a row from the bottom, in eighths.
const BLOCKS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
/// Characters that fill a column from the left, in eighths.
const PARTS: [char; 8] = [' ', '▏', '▎', '▍', '▌', '▋', '▊', '▉'];
/// Terminal escape sequences.
const CURSOR_HIDE: &str = "\x1b[?25l";
const CURSOR_SHOW: &str = "\x1b[?25h";
const LINE_CLEAR: &str = "\x1b[2K";
const BELOW_CLEAR: &str = "\x1b[J";

/// Text style.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Style {
    Plain,
    Strong,
    Faint,
    Bars,
    Alarm,
}

impl Style {
    /// The parameter of its escape sequence.
    fn code(self) -> &'static str {
        match self {
            Self::Plain => "0",
            Self::Strong => "1",
            Self::Faint => "2",
            Self::Bars => "36",
            Self::Alarm => "1;31",
        }
    }
}

/// A line of styled text.
type Line = Vec<(Style, String)>;

/// The content of a frame.
#[derive(Debug)]
pub struct Scene<'a> {
    /// Time since the start of the run.
    pub elapsed_s: f64,
    /// Planned length of the run; `None` for a load, which ends with its last key.
    pub whole_s: Option<f64>,
    /// Completed share of the run, 0 to 1.
    pub done: f64,
    /// Current phase, such as `measuring`.
    pub phase: &'a str,
    /// The last interval.
    pub point: &'a Point,
    /// Warnings, shown in red.
    pub warnings: &'a [String],
}

/// The live view of one run.
#[derive(Debug)]
pub struct Live {
    title: String,
    is_colored: bool,
    rates: VecDeque<f64>,
    /// Number of lines in the last frame.
    drawn: usize,
}

impl Live {
    /// Creates a view on standard error, if that is a terminal that supports escape sequences.
    pub fn of_terminal(title: String) -> Option<Self> {
        let is_dumb = std::env::var_os("TERM").is_none_or(|term| term == "dumb");
        if !io::stderr().is_terminal() || is_dumb {
            return None;
        }
        let is_colored = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        Some(Self::new(title, is_colored))
    }

    fn new(title: String, is_colored: bool) -> Self {
        Self { title, is_colored, rates: VecDeque::with_capacity(RATES_MAX), drawn: 0 }
    }

    /// Adds the rate of an interval to the sparkline.
    pub fn push_rate(&mut self, per_s: f64) {
        if self.rates.len() == RATES_MAX {
            self.rates.pop_front();
        }
        self.rates.push_back(per_s);
    }

    /// Draws a frame over the last one.
    pub fn draw(&mut self, scene: &Scene<'_>) {
        let frame = self.frame(scene, size());
        output::write_stderr(frame);
    }

    /// The text that replaces the last frame by a new one.
    fn frame(&mut self, scene: &Scene<'_>, size: Size) -> String {
        let lines = self.lines(scene, size);
        let mut text = CURSOR_HIDE.to_owned();
        if self.drawn > 0 {
            text.push_str(&format!("\x1b[{}A\r", self.drawn));
        }
        for line in &lines {
            text.push_str(LINE_CLEAR);
            text.push_str(&render(line, size.width, self.is_colored));
            text.push('\n');
        }
        text.push_str(BELOW_CLEAR);
        self.drawn = lines.len();
        text
    }

    fn lines(&self, scene: &Scene<'_>, Size { width, rows }: Size) -> Vec<Line> {
        let point = scene.point;
        let mut lines = vec![vec![(Style::Strong, self.title.clone())], bar(scene, width)];
        let failed = if point.errors > 0 { Style::Alarm } else { Style::Plain };
        let curve: String = sparks(self.rates.iter().copied()).collect();
        lines.push(vec![
            (Style::Faint, label("rate")),
            (Style::Strong, format!("{:<11}", rate(point.rate_per_s()))),
            (Style::Bars, format!("{curve:<RATES_MAX$}")),
            (failed, format!("  errors {}  timeouts {}", count(point.errors), count(point.timeouts))),
        ]);
        lines.push(times("latency", &point.latency));
        lines.push(times("service", &point.service));
        let bins = histogram(point, width);
        if lines.len() + bins.len() + scene.warnings.len() <= rows {
            lines.extend(bins);
        }
        lines.extend(scene.warnings.iter().map(|why| vec![(Style::Alarm, format!("warning  {why}"))]));
        lines.truncate(rows);
        lines
    }
}

impl Drop for Live {
    fn drop(&mut self) {
        restore();
    }
}

/// Shows the cursor again.
pub fn restore() {
    output::write_stderr(CURSOR_SHOW);
}

/// An area of the terminal, in characters.
#[derive(Clone, Copy)]
struct Size {
    width: usize,
    rows: usize,
}

/// Usable width and height of the terminal.
fn size() -> Size {
    let reported = tcgetwinsize(io::stderr()).ok();
    let width = reported.map(|size| usize::from(size.ws_col)).filter(|width| *width > 0);
    let rows = reported.map(|size| usize::from(size.ws_row)).filter(|rows| *rows > 0);
    let columns = || std::env::var("COLUMNS").ok()?.parse().ok();
    // The last column stays free, because some terminals wrap as soon as it is written. The last row stays
    // free for the cursor.
    let width = width.or_else(columns).unwrap_or(WIDTH_DEFAULT).saturating_sub(1).clamp(1, WIDTH_MAX);
    Size { width, rows: rows.unwrap_or(ROWS_DEFAULT) - 1 }
}

/// Renders a line, truncated to `width` characters.
fn render(line: &Line, width: usize, is_colored: bool) -> String {
    let (mut text, mut left) = (String::new(), width);
    for (style, piece) in line {
        let piece: String = piece.chars().take(left).collect();
        left -= piece.chars().count();
        if is_colored && *style != Style::Plain && !piece.is_empty() {
            text.push_str(&format!("\x1b[{}m{piece}\x1b[0m", style.code()));
        } else {
            text.push_str(&piece);
        }
    }
    text
}

fn label(name: &str) -> String {
    format!("{name:<LABEL_CHARS$}")
}

/// The progress bar.
fn bar(scene: &Scene<'_>, width: usize) -> Line {
    let elapsed = clock(scene.elapsed_s);
    let text = match scene.whole_s {
        Some(whole_s) => format!("  {elapsed} of {}  {}", clock(whole_s), scene.phase),
        None => format!("  {elapsed}  {:.0} %  {}", scene.done * 100.0, scene.phase),
    };
    let room = width.saturating_sub(text.chars().count()).clamp(1, BINS_MAX);
    let eighths = (scene.done.clamp(0.0, 1.0) * (room * PARTS.len()) as f64) as usize;
    let mut full: String = "█".repeat(eighths / PARTS.len());
    let mut rest = room - eighths / PARTS.len();
    if rest > 0 && !eighths.is_multiple_of(PARTS.len()) {
        full.push(PARTS[eighths % PARTS.len()]);
        rest -= 1;
    }
    vec![(Style::Bars, full), (Style::Faint, "░".repeat(rest)), (Style::Plain, text)]
}

fn times(name: &str, of: &Percentiles) -> Line {
    let mut line = vec![(Style::Faint, label(name))];
    for (name, ns) in [("p50", of.p50), ("p99", of.p99), ("p99.9", of.p99_9), ("max", of.max)] {
        line.push((Style::Faint, format!("{name} ")));
        line.push((Style::Plain, format!("{:<10}", time(ns))));
    }
    line
}

/// A sparkline with one character per value.
fn sparks(values: impl Iterator<Item = f64> + Clone) -> impl Iterator<Item = char> {
    let top = values.clone().fold(0.0, f64::max);
    values.map(move |value| if top > 0.0 { BLOCKS[1 + (value / top * 7.0) as usize] } else { BLOCKS[1] })
}

/// The latency histogram of an interval on a logarithmic axis, with the percentiles marked below.
fn histogram(point: &Point, width: usize) -> Vec<Line> {
    let counts = point.latency_counts();
    let (Some((low, _)), Some((high, _))) = (counts.first(), counts.last()) else { return Vec::new() };
    let room = width.saturating_sub(LABEL_CHARS).min(BINS_MAX);
    if room < 20 {
        return Vec::new();
    }
    let (low, high) = (*low as f64, (*high as f64).max(*low as f64 * 1.1));
    let column_of = |ns: f64| {
        let share = (ns / low).ln() / (high / low).ln();
        ((share * room as f64) as usize).min(room - 1)
    };
    let mut bins = vec![0; room];
    for (ns, count) in counts {
        bins[column_of(*ns as f64)] += count;
    }
    let indent = (Style::Plain, label(""));
    let row = |text: String| vec![indent.clone(), (Style::Bars, text)];
    let mut lines: Vec<Line> = columns(&bins).into_iter().map(row).collect();
    let marks = [("p50", point.latency.p50), ("p99", point.latency.p99), ("p99.9", point.latency.p99_9)];
    let marks = marks.map(|(name, ns)| (name, column_of(ns)));
    lines.push(vec![indent.clone(), (Style::Faint, marked(&marks, room))]);
    let (from, to) = (time(low), time(high));
    let gap = room.saturating_sub(from.chars().count() + to.chars().count());
    lines.push(vec![indent, (Style::Faint, format!("{from}{}{to}", " ".repeat(gap)))]);
    lines
}

/// The rows of a bar chart from top to bottom. Every value above 0 is visible.
fn columns(bins: &[u64]) -> Vec<String> {
    let top = bins.iter().copied().max().unwrap_or(0).max(1) as f64;
    let parts = (BIN_ROWS * 8) as f64;
    let heights: Vec<usize> =
        bins.iter().map(|count| (*count as f64 / top * parts).ceil().min(parts) as usize).collect();
    let rows = (0..BIN_ROWS).rev();
    rows.map(|row| heights.iter().map(|height| BLOCKS[height.saturating_sub(row * 8).min(8)]).collect())
        .collect()
}

/// A line with names at the given columns. A name that would touch the previous one is omitted.
fn marked(marks: &[(&str, usize)], room: usize) -> String {
    let mut text = String::new();
    for (name, column) in marks {
        let len = text.chars().count();
        let column = (*column).min(room - name.len());
        if column >= len + usize::from(len > 0) {
            text.push_str(&" ".repeat(column - len));
            text.push_str(name);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::record::Interval;

    fn point() -> Point {
        let mut interval = Interval::default();
        for i in 1..=1000u64 {
            interval.succeed(i * i * 1000, 900_000);
        }
        interval.errors = 3;
        Point::of(&interval, 1.0, 2.0, false)
    }

    fn frame(live: &mut Live, size: Size) -> String {
        let (point, warnings) = (point(), ["loadgen is the bottleneck".to_owned()]);
        let scene = Scene {
            elapsed_s: 2.0,
            whole_s: Some(8.0),
            done: 0.25,
            phase: "measuring",
            point: &point,
            warnings: &warnings,
        };
        live.frame(&scene, size)
    }

    #[test]
    fn a_frame_is_complete_and_fits_the_width() {
        for width in [10, 40, 80, 100] {
            let mut live = Live::new("put on kv, closed loop, 64 in flight".into(), false);
            [1.0, 4.0, 8.0].iter().for_each(|rate| live.push_rate(*rate));
            let first = frame(&mut live, Size { width, rows: 23 });
            let lines: Vec<&str> =
                first.lines().map(|line| line.split(LINE_CLEAR).last().unwrap_or("")).collect();
            assert!(lines.iter().all(|line| line.chars().count() <= width), "{width}: {lines:#?}");
            assert!(!first.contains("\x1b[1m") && first.starts_with(CURSOR_HIDE));
            let again = frame(&mut live, Size { width, rows: 23 });
            assert!(again.starts_with(&format!("{CURSOR_HIDE}\x1b[{}A\r", live.drawn)), "{again:?}");
        }
        let mut live = Live::new("put on kv".into(), true);
        [1.0, 4.0, 8.0].iter().for_each(|rate| live.push_rate(*rate));
        let text = frame(&mut live, Size { width: 80, rows: 23 });
        for want in ["\x1b[1mput on kv", "2 s of 8 s  measuring", "1.00 k/s", "▁▄█", "errors 3", "p99.9"]
        {
            assert!(text.contains(want), "{want}: {text}");
        }
        assert!(text.contains("250 ms") && text.contains("\x1b[1;31mwarning  loadgen is"), "{text}");
    }

    #[test]
    fn a_frame_fits_the_height() {
        let mut live = Live::new("put on kv".into(), false);
        let heights = [0, 3, 6, 11, 12, 23].map(|rows| {
            let text = frame(&mut live, Size { width: 80, rows });
            assert_eq!(text.contains("warning"), rows >= 6, "{rows} rows: {text}");
            text.matches('\n').count()
        });
        assert_eq!(heights, [0, 3, 6, 6, 12, 12]);
    }

    #[test]
    fn columns_and_marks() {
        assert_eq!(columns(&[0, 1, 32, 16]), ["  █ ", "  █ ", "  ██", " ▁██"]);
        assert_eq!(marked(&[("p50", 0), ("p99", 2), ("p99.9", 6)], 20), "p50   p99.9");
        assert_eq!(marked(&[("p50", 3), ("p99", 7)], 9), "   p50");
        assert_eq!(marked(&[("p50", 3), ("p99", 9)], 10), "   p50 p99");
    }
}
