//! The result of an audit, as text and as JSON.
//!
//! ```text
//! passed            whether operations were checked, all answers were right, and the final reads succeeded
//! operations        number of checked operations; those without an answer do not count
//! keys              number of keys in the sample at the end
//! sampled_percent   checked operations in percent of all operations; a read-modify-write counts as two
//! reads             answers that contained the state of a key, the audit's own reads included
//! expired_reads     with --ttl, else null: reads that found a put of the run expired
//! covered_s         seconds from the first connection to the last checked answer of the load
//! delayed_s         seconds for which a thread of the load has waited for the audit
//! recorded_s        always null, which means that the whole run was recorded
//! unread            keys whose final value could not be read
//! has_strays        whether puts of --preload may have taken effect during the run: checks that they could
//!                   fail are skipped
//! violations        the first violations: kind, key, what
//! violations_total  number of violations
//! ```

use std::fmt::Write as _;

use crate::audit::check::Checker;
use crate::audit::event::{Event, NEVER_NS, Outcome, Request};
use crate::audit::violation::{Violation, ViolationKind};

/// Maximum number of violations that the report describes.
const REPORTED_MAX: usize = 6;
/// Maximum number of them of one kind.
const REPORTED_OF_KIND_MAX: usize = 2;

/// The result of an audit.
#[derive(Clone, Debug, Default)]
pub struct Verdict {
    /// Number of checked operations.
    operations: u64,
    /// Number of sampled keys.
    keys: usize,
    /// Checked operations in percent of all operations of the run.
    sampled_percent: f64,
    /// Answers that contained the state of a key.
    reads: u64,
    /// With `--ttl`: the reads that found a put expired.
    expired_reads: Option<u64>,
    /// Time of the last checked answer of the load.
    covered_s: f64,
    /// Time for which a thread of the load has waited for the audit.
    delayed_s: f64,
    /// Number of keys whose final value could not be read.
    unread: usize,
    /// Whether a signal ended the final reads.
    is_interrupted: bool,
    /// Whether puts of `--preload` may have taken effect during the run.
    has_strays: bool,
    violations: Vec<ReportedViolation>,
    violations_total: u64,
}

/// A violation in words.
#[derive(Clone, Debug)]
struct ReportedViolation {
    kind: &'static str,
    key: String,
    what: String,
}

impl Verdict {
    /// The verdict after the final reads.
    pub fn of(checker: &Checker, delayed_ns: u64) -> Self {
        let mut first: Vec<&Violation> = checker.violations().kept().collect();
        // Violations within one key and early ones come first: they are the easiest to understand.
        first.sort_by_key(|Violation { kind, event, conflicts_with }| {
            (*kind, conflicts_with.as_ref().is_some_and(|other| other.key != event.key), event.sent_ns)
        });
        let mut reported: Vec<&Violation> = Vec::new();
        for violation in first {
            let alike = reported.iter().filter(|other| other.kind == violation.kind).count();
            if reported.len() < REPORTED_MAX && alike < REPORTED_OF_KIND_MAX {
                reported.push(violation);
            }
        }
        let counts = checker.counts();
        let keys = checker.sample().key_count();
        Self {
            operations: counts.checked,
            keys,
            sampled_percent: 100.0 * counts.checked as f64 / (counts.started.max(1) as f64),
            reads: counts.reads,
            expired_reads: checker.rules().ttl_ns.map(|_| counts.expired_reads),
            covered_s: counts.covered_ns as f64 / 1e9,
            delayed_s: delayed_ns as f64 / 1e9,
            unread: keys - counts.final_reads,
            is_interrupted: false,
            has_strays: checker.rules().has_strays,
            violations: reported.into_iter().map(describe_violation).collect(),
            violations_total: checker.violations().count(),
        }
    }

    /// The verdict if a signal has ended the final reads: the unread keys do not fail it.
    pub fn interrupted(self) -> Self {
        Self { is_interrupted: true, ..self }
    }

    /// Whether the audit passed; the error says why not.
    pub fn verdict(&self) -> Result<(), String> {
        match (self.violations_total, self.operations) {
            (0, 0) => {
                Err("the audit had nothing to check: no operation on its sample has a known outcome".into())
            }
            (0, _) if self.unread > 0 && !self.is_interrupted => {
                Err(format!("the audit is incomplete: {} final values could not be read", self.unread))
            }
            (0, _) => Ok(()),
            (count, _) => Err(format!("the audit failed: {count} wrong answers")),
        }
    }

    /// The result as text.
    pub fn text(&self) -> String {
        let (operations, keys) = (grouped(self.operations), grouped(self.keys as u64));
        let share = format!("{:.1} % of all operations", self.sampled_percent);
        let mut text = match self.verdict() {
            Ok(()) => {
                format!("audit        passed: {operations} operations on {keys} keys checked ({share})\n")
            }
            Err(_) if self.operations == 0 => "audit        FAILED: there was nothing to check\n".to_owned(),
            Err(_) if self.violations_total == 0 => {
                format!("audit        INCOMPLETE: no wrong answer among {operations} operations ({share})\n")
            }
            Err(_) => {
                let wrong = grouped(self.violations_total);
                let among = format!("among {operations} operations on {keys} keys ({share})");
                format!("audit        FAILED: {wrong} wrong answers {among}\n")
            }
        };
        // Writing to a string cannot fail.
        if self.operations > 0 {
            let (covered_s, read) = (self.covered_s, grouped((self.keys - self.unread) as u64));
            let _ = writeln!(text, "             it covers {covered_s:.1} s and {read} final values");
        }
        if self.delayed_s > 0.0 {
            let waited = format!("the load waited {:.3} s for the audit", self.delayed_s);
            let _ = writeln!(text, "             {waited}: with more --keys, it checks a smaller share");
        }
        match self.expired_reads {
            Some(0) => {
                text += "             no read found an expired key: the run does not show that keys expire\n"
            }
            Some(reads) => {
                let _ = writeln!(text, "             {} reads found an expired key", grouped(reads));
            }
            None => {}
        }
        if self.unread > 0 {
            let _ = writeln!(text, "             the final values of {} keys could not be read", self.unread);
        }
        if self.has_strays {
            text += "             writes of --preload may have taken effect during the run: gaps in\n";
            text += "             versions, values without a mark and lost appends were not checked\n";
        }
        for violation in &self.violations {
            let ReportedViolation { kind, key, what } = violation;
            let _ = writeln!(text, "  {kind}, {key}\n{what}");
        }
        text
    }

    /// The result as JSON.
    pub fn json(&self) -> serde_json::Value {
        let to_json = |violation: &ReportedViolation| {
            let lines: Vec<&str> = violation.what.lines().map(str::trim).collect();
            serde_json::json!({ "kind": violation.kind, "key": violation.key, "what": lines.join(" ") })
        };
        serde_json::json!({
            "passed": self.verdict().is_ok(),
            "operations": self.operations,
            "keys": self.keys,
            "sampled_percent": (self.sampled_percent * 100.0).round() / 100.0,
            "reads": self.reads,
            "expired_reads": self.expired_reads,
            "covered_s": self.covered_s,
            "delayed_s": self.delayed_s,
            "recorded_s": null,
            "unread": self.unread,
            "has_strays": self.has_strays,
            "violations": self.violations.iter().map(to_json).collect::<Vec<_>>(),
            "violations_total": self.violations_total,
        })
    }
}

/// Describes a violation: the operation that shows it, and the one that contradicts it.
fn describe_violation(violation: &Violation) -> ReportedViolation {
    let (kind, link) = kind_and_link(violation.kind);
    let key = &violation.event.key;
    let mut what = format!("    {}", describe_event(&violation.event, key));
    if let Some(conflicts_with) = &violation.conflicts_with {
        // Writing to a string cannot fail.
        let _ = write!(what, "\n    {link} {}", describe_event(conflicts_with, key));
    }
    ReportedViolation { kind, key: String::from_utf8_lossy(key).into_owned(), what }
}

/// The name of a kind of violation, and the words that introduce the contradicting operation.
fn kind_and_link(kind: ViolationKind) -> (&'static str, &'static str) {
    match kind {
        ViolationKind::StaleRead => ("stale read", "but this had ended before it was sent:"),
        ViolationKind::WriteOutOfOrder => ("write out of order", "but this had ended before it was sent:"),
        ViolationKind::LostWrite => ("acknowledged write lost", "contradicts:"),
        ViolationKind::ExecutedTwice => ("write executed twice", "the write:"),
        ViolationKind::RefusedButExecuted => ("write executed that was refused", "the value comes from:"),
        ViolationKind::NeverWritten => ("value that nobody wrote", "the value comes from:"),
        ViolationKind::WrongKey => ("value of another key", "the value comes from:"),
        ViolationKind::WrongValue => ("wrong value", "differs from:"),
        ViolationKind::DuplicateRevision => ("two writes of one revision", "the other write:"),
        ViolationKind::WrongCount => ("versions or lengths do not add up", "previous revision:"),
        ViolationKind::WrongCas => ("swap against its condition", "previous revision:"),
        ViolationKind::AppendsReordered => ("appends out of order", "contradicts:"),
        ViolationKind::ExpiredEarly => ("key expired early", "its last put:"),
        ViolationKind::ExpiredValueRead => ("expired value read", "but this or a later put had expired:"),
        ViolationKind::WrongSum => ("sum that the increments do not explain", "previous sum:"),
    }
}

/// Describes an operation. Names its key only if it is not `key`.
fn describe_event(event: &Event, key: &[u8]) -> String {
    let name = event.request.name();
    let on = match &*event.key {
        same if same == key => String::new(),
        other => format!(" of {}", String::from_utf8_lossy(other)),
    };
    let expecting = match event.request {
        Request::Cas(_, expected) => format!(" expecting revision {expected}"),
        Request::Get | Request::Put(_) | Request::Append(_) | Request::Delete | Request::Increment => {
            String::new()
        }
    };
    format!("{name}{on}{expecting}, sent at {}, {}", second(event.sent_ns), describe_outcome(event))
}

fn describe_outcome(event: &Event) -> String {
    let ended = second(event.ended_ns);
    let version = |version: u64| if version > 0 { format!(", version {version}") } else { String::new() };
    match &event.outcome {
        Outcome::Unknown if event.ended_ns == NEVER_NS => "never answered".to_owned(),
        Outcome::Unknown => format!("outcome unknown at {ended}"),
        Outcome::NotExecuted => format!("refused at {ended}"),
        Outcome::Wrote { at, version: new_version, .. } => {
            format!(
                "answered at {ended}: made revision {} of shard {}{}",
                at.revision,
                at.shard,
                version(*new_version)
            )
        }
        Outcome::Counted { at, sum } => {
            let sum = sum.map_or("no integer".to_owned(), |sum| sum.to_string());
            format!("answered at {ended}: returned {sum} at revision {} of shard {}", at.revision, at.shard)
        }
        Outcome::Deleted { at } => {
            format!("answered at {ended}: deleted it, revision {} of shard {}", at.revision, at.shard)
        }
        Outcome::Observed { at, value: None } => {
            format!("answered at {ended}: found no key at revision {} of shard {}", at.revision, at.shard)
        }
        Outcome::Observed { at, value: Some(value) } => format!(
            "answered at {ended}: read the value of revision {}{}, at revision {} of shard {}",
            value.mod_revision,
            version(value.version),
            at.revision,
            at.shard
        ),
    }
}

fn second(ns: u64) -> String {
    format!("{}.{:06} s", ns / 1_000_000_000, ns / 1000 % 1_000_000)
}

/// Formats a number with thousands separators.
fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}
