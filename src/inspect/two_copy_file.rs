//! The two copies of a manifest or an identity.

use std::io;

use distribkv_log::metadata::two_copy_file::{self, FORMAT, PAYLOAD_BYTES_MAX, TwoCopyKind};

use super::files::Files;
use super::finding::{Finding, Problem, Severity};

/// The most bytes that are read of a copy.
const FILE_BYTES_MAX: usize = PAYLOAD_BYTES_MAX + distribkv_env::BLOCK_BYTES;

/// The state of a copy.
#[derive(Debug)]
pub(crate) enum CopyFound {
    /// Intact.
    Whole {
        generation: u64,
        /// The contents.
        payload: Vec<u8>,
    },
    /// Missing.
    Missing,
    /// Damaged.
    Damaged,
    /// A format that this build does not support.
    Format(u16),
    /// It cannot be read.
    Unreadable(io::Error),
}

/// Both copies.
#[derive(Debug)]
pub(crate) struct FileCopies {
    /// Their names in the data directory.
    pub(crate) names: [String; 2],
    /// Their states.
    pub(crate) copies: [CopyFound; 2],
}

impl FileCopies {
    /// Reads both copies of a directory.
    pub(crate) fn read(files: &impl Files, dir: &str, kind: TwoCopyKind) -> Self {
        let names = kind.names().map(|name| join(dir, name));
        let copies = [0, 1].map(|at: usize| read_copy(files, &names[at], kind));
        Self { names, copies }
    }

    /// Whether both are missing.
    pub(crate) fn are_missing(&self) -> bool {
        self.copies.iter().all(|copy| matches!(copy, CopyFound::Missing))
    }

    /// The contents that a start would use.
    pub(crate) fn newest(&self) -> Option<&[u8]> {
        let whole = self.copies.iter().filter_map(|copy| match copy {
            CopyFound::Whole { generation, payload } => Some((*generation, payload)),
            CopyFound::Missing | CopyFound::Damaged | CopyFound::Format(_) | CopyFound::Unreadable(_) => None,
        });
        // If both have the same generation, the first one.
        whole.rev().max_by_key(|(generation, _)| *generation).map(|(_, payload)| &payload[..])
    }

    /// Like [`Self::findings`], for a file that a start replaces even if both copies are lost.
    pub(super) fn findings_of_replaceable(self, findings: &mut Vec<Finding>) {
        let before = findings.len();
        self.findings(findings);
        for finding in &mut findings[before..] {
            if !matches!(finding.what, Problem::Format { .. }) {
                finding.severity = finding.severity.min(Severity::Copy);
            }
        }
    }

    /// Adds the problems of the copies to the findings. At least one copy has to exist.
    pub(super) fn findings(self, findings: &mut Vec<Finding>) {
        let [name_a, name_b] = self.names;
        let [copy_a, copy_b] = self.copies;
        let of = |severity, file: &String, problem| finding(severity, file, problem);
        match (copy_a, copy_b) {
            (
                CopyFound::Whole { generation: a, payload: first },
                CopyFound::Whole { generation: b, payload: second },
            ) => {
                let problem = |generation: u64, newest: u64| Problem::CopyOlder { generation, newest };
                if a == b && first != second {
                    findings.push(of(Severity::Fatal, &name_a, Problem::CopiesDisagree));
                } else if b < a {
                    findings.push(of(Severity::Note, &name_b, problem(b, a)));
                } else if a < b {
                    // Each change writes this copy first, so a crash cannot leave it behind the other one.
                    findings.push(of(Severity::Copy, &name_a, problem(a, b)));
                }
            }
            (CopyFound::Whole { generation: 1, .. }, CopyFound::Missing) => {
                findings.push(of(Severity::Note, &name_b, Problem::CopyNotYet));
            }
            (CopyFound::Whole { .. }, lost) => findings.extend(lost.finding(Severity::Copy, &name_b)),
            (lost, CopyFound::Whole { .. }) => findings.extend(lost.finding(Severity::Copy, &name_a)),
            (lost_a, lost_b) => {
                let is_newer =
                    matches!(lost_a, CopyFound::Format(_)) || matches!(lost_b, CopyFound::Format(_));
                findings.extend(lost_a.finding(Severity::Fatal, &name_a));
                findings.extend(lost_b.finding(Severity::Fatal, &name_b));
                if !is_newer {
                    findings.push(of(Severity::Fatal, &name_a, Problem::CopiesLost));
                }
            }
        }
    }
}

impl CopyFound {
    pub(crate) fn payload(&self) -> Option<&[u8]> {
        if let Self::Whole { payload, .. } = self { Some(payload) } else { None }
    }

    /// The finding about a copy that is not intact. The severity depends on the other copy.
    fn finding(self, severity: Severity, name: &str) -> Option<Finding> {
        let (severity, problem) = match self {
            Self::Whole { .. } => return None,
            Self::Missing => (severity, Problem::CopyMissing),
            Self::Damaged => (severity, Problem::CopyDamaged),
            // A start refuses this format, regardless of the other copy.
            Self::Format(found) => (Severity::Fatal, Problem::Format { found, known: FORMAT }),
            Self::Unreadable(error) => (severity, Problem::Unreadable(error.into())),
        };
        Some(finding(severity, name, problem))
    }
}

pub(super) fn finding(severity: Severity, file: &str, problem: Problem) -> Finding {
    Finding { severity, file: file.to_owned(), offset: 0, shards: Vec::new(), what: problem }
}

fn read_copy(files: &impl Files, name: &str, kind: TwoCopyKind) -> CopyFound {
    let bytes = match files.read(name, 0, FILE_BYTES_MAX) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return CopyFound::Missing,
        Err(error) => return CopyFound::Unreadable(error),
    };
    match two_copy_file::decode(&bytes, kind) {
        Some(two_copy_file::Copy { format: FORMAT, generation, payload }) => {
            CopyFound::Whole { generation, payload: payload.to_vec() }
        }
        Some(two_copy_file::Copy { format, .. }) => CopyFound::Format(format),
        None => CopyFound::Damaged,
    }
}

/// The path of a file, relative to the data directory.
pub(super) fn join(dir: &str, name: &str) -> String {
    if dir.is_empty() { name.to_owned() } else { format!("{dir}/{name}") }
}
