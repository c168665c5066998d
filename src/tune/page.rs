//! The output for operators: tables of the findings and the disk, and the recommended settings. Plain text
//! of at most [`COLUMNS`] columns, optionally coloured.

use std::fmt::Write as _;

use distribkv_base::size::Size;

use super::advice::Choice;
use super::assessment::Assessment;
use super::disk::{DEPTHS, Disk, SIZES};
use super::finding::Finding;

/// The width of the output.
pub const COLUMNS: usize = 116;

/// Formats a number of bytes.
#[must_use]
pub fn bytes_text(bytes: u64) -> String {
    Size(bytes).to_string()
}

/// The style of the output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// Without colours.
    Plain,
    /// With the escape codes of terminals for colours.
    Coloured,
}

#[doc(hidden)]
pub use self::Style as Ink;

impl Style {
    /// Colours a padded text by state.
    fn of_state(self, state: Assessment, text: &str) -> String {
        let code = match state {
            Assessment::Ok => "32",
            Assessment::Unknown => "2",
            Assessment::Better => "33",
            Assessment::Needed => "1;31",
        };
        self.with(code, text)
    }

    /// Returns the text in bold.
    #[must_use]
    pub fn bold(self, text: &str) -> String {
        self.with("1", text)
    }

    fn with(self, code: &str, text: &str) -> String {
        match self {
            Self::Plain => text.to_owned(),
            Self::Coloured => format!("\u{1b}[{code}m{text}\u{1b}[0m"),
        }
    }
}

/// The widths of the first four columns of the table of findings. The last column takes the rest.
const WIDTHS: [usize; 4] = [6, 13, 27, 26];

/// The table of findings: state, subject, found value, desired value, how to change it.
#[must_use]
pub fn findings_table(findings: &[Finding], style: Style) -> String {
    let heads = ["state", "what", "found", "wanted", "how to change it"];
    let mut out = row(&heads.map(str::to_owned), |_, text| style.bold(text));
    for finding in findings {
        let cells = [
            finding.state.word().to_owned(),
            finding.what.to_owned(),
            finding.found.clone(),
            finding.wanted.clone(),
            finding.change.clone(),
        ];
        out += &row(&cells, |column, text| match column {
            0 => style.of_state(finding.state, text),
            2 if finding.state > Assessment::Unknown => style.of_state(finding.state, text),
            _ => text.to_owned(),
        });
    }
    out
}

/// Formats a row. Each cell is wrapped to the width of its column.
fn row(cells: &[String; 5], paint: impl Fn(usize, &str) -> String) -> String {
    let used: usize = WIDTHS.iter().map(|width| width + 1).sum();
    let width_of = |column: usize| WIDTHS.get(column).copied().unwrap_or(COLUMNS - used);
    let wrapped: Vec<Vec<String>> =
        cells.iter().enumerate().map(|(column, cell)| wrap(cell, width_of(column))).collect();
    let lines = wrapped.iter().map(Vec::len).max().unwrap_or(0);
    let mut out = String::new();
    for line in 0..lines {
        let mut text = String::new();
        for (column, cell) in wrapped.iter().enumerate() {
            let part = cell.get(line).map_or("", String::as_str);
            let gap = " ".repeat(width_of(column).saturating_sub(part.chars().count()) + 1);
            text += &if part.is_empty() { String::new() } else { paint(column, part) };
            text += &gap;
        }
        out += text.trim_end();
        out.push('\n');
    }
    out
}

/// Wraps a text to lines of at most `width` characters, between words if possible.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines = Vec::new();
    let mut line = String::new();
    for word in text.split_whitespace() {
        let mut word = word;
        let taken = line.chars().count();
        if taken > 0 && taken + 1 + word.chars().count() > width {
            lines.push(std::mem::take(&mut line));
        }
        while word.chars().count() > width {
            let at = word.char_indices().nth(width).map_or(word.len(), |(at, _)| at);
            lines.push(word[..at].to_owned());
            word = &word[at..];
        }
        if !line.is_empty() {
            line.push(' ');
        }
        line += word;
    }
    if !line.is_empty() {
        lines.push(line);
    }
    lines
}

/// The table of the disk: latency of single writes, and rate and throughput by queue depth.
#[must_use]
pub fn disk_table(disk: &Disk, style: Style) -> String {
    let mut out = String::new();
    let head =
        format!("{:8} {:17}  {:^41}  {:^41}", "", "ms at depth 1", "writes/s at depth", "MB/s at depth");
    out += &(style.bold(head.trim_end()) + "\n");
    let depths = DEPTHS.map(|depth| format!("{depth:>7}")).concat();
    let head = format!("{:8} {:>8} {:>8} {depths}  {depths}", "write", "p50", "p99");
    out += &(style.bold(&head) + "\n");
    for bytes in SIZES {
        let alone = disk.cell(bytes, DEPTHS[0]);
        let ms = |us: Option<u64>| us.map_or("-".into(), |us| format!("{}.{:02}", us / 1000, us % 1000 / 10));
        let p50 = ms(alone.map(|cell| cell.p50_us));
        let p99 = ms(alone.map(|cell| cell.p99_us));
        let mut line = format!("{:8} {p50:>8} {p99:>8} ", Size(u64::from(bytes)));
        for depth in DEPTHS {
            let rate = disk.cell(bytes, depth).map_or("-".into(), |cell| rate_text(cell.rate()));
            line += &format!("{rate:>7}");
        }
        line.push_str("  ");
        for depth in DEPTHS {
            let rate = disk.cell(bytes, depth).map_or("-".into(), |cell| {
                let mega = cell.bytes_per_s() / 100_000;
                if mega < 100 { format!("{}.{}", mega / 10, mega % 10) } else { (mega / 10).to_string() }
            });
            line += &format!("{rate:>7}");
        }
        let _ = writeln!(out, "{line}");
    }
    out
}

/// Formats a rate in a few characters.
fn rate_text(rate: u64) -> String {
    match rate {
        0..10_000 => rate.to_string(),
        10_000..100_000 => format!("{}.{}k", rate / 1000, rate % 1000 / 100),
        _ => format!("{}k", rate / 1000),
    }
}

/// The summary of the findings in one line.
#[must_use]
pub fn summary(findings: &[Finding], style: Style) -> String {
    let count = |state| findings.iter().filter(|finding| finding.state == state).count();
    let (needed, better) = (count(Assessment::Needed), count(Assessment::Better));
    let unmet = |count: usize, noun: &str| match count {
        1 => format!("1 {noun} is not met"),
        _ => format!("{count} {noun}s are not met"),
    };
    let requirements = unmet(needed, "requirement");
    let recommendations = unmet(better, "recommendation");
    match (needed, better) {
        (0, 0) => style.of_state(Assessment::Ok, "This host meets all recommendations."),
        (0, _) => {
            style.of_state(Assessment::Better, &format!("This host can run a node; {recommendations}."))
        }
        (_, 0) => style.of_state(Assessment::Needed, &format!("{requirements}.")),
        _ => style.of_state(Assessment::Needed, &format!("{requirements}; {recommendations}.")),
    }
}

/// Wraps sentences to [`COLUMNS`].
#[must_use]
pub fn paragraph(text: &str) -> String {
    wrap(text, COLUMNS).iter().fold(String::new(), |out, line| out + line + "\n")
}

/// The recommended settings, each with its value and reason.
#[must_use]
pub fn advice_text(choices: &[Choice], style: Style) -> String {
    let mut out = String::new();
    for choice in choices {
        let setting = format!("{} = {}", choice.key, choice.value);
        let lines = wrap(&choice.reason, COLUMNS - 40);
        let padded = format!("{setting:<37}");
        for (at, line) in lines.iter().enumerate() {
            let before = if at == 0 { style.bold(&padded) } else { " ".repeat(37) };
            let _ = writeln!(out, "  {before} {line}");
        }
    }
    out
}

/// The recommended settings as a file for `--profile`.
#[must_use]
pub fn profile_text(choices: &[Choice], made_for: &str) -> String {
    let mut out = format!("# A profile for {made_for}, written by `kvserver tune`.\n");
    out += "# Other settings keep their defaults. Cluster settings are omitted: all nodes share them.\n\n";
    out += "[node]\n";
    for choice in choices {
        for line in wrap(&choice.reason, 110) {
            let _ = writeln!(out, "# {line}");
        }
        let _ = writeln!(out, "{} = {}", choice.key, choice.value);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_texts_are_wrapped_between_words_and_long_words_are_split() {
        assert_eq!(wrap("one two three", 8), ["one two", "three"]);
        assert_eq!(wrap("/a/very/long/path x", 8), ["/a/very/", "long/pat", "h x"]);
        assert!(wrap("", 8).is_empty());
    }
}
