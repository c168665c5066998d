//! Verifies the two copies of the file `starts`.

use distribkv_log::Identity;
use distribkv_log::metadata::starts::Starts;
use distribkv_log::metadata::two_copy_file::TwoCopyKind;

use super::files::Files;
use super::finding::{Finding, Problem, Severity};
use super::two_copy_file::FileCopies;

/// The problems of the file. It is optional: restored directories and those of earlier versions have none.
pub(super) fn check_starts(files: &impl Files, identity: Option<&Identity>) -> Vec<Finding> {
    let copies = FileCopies::read(files, "", TwoCopyKind::Starts);
    let mut findings = Vec::new();
    if copies.are_missing() {
        return findings;
    }
    let (file, decoded) = (copies.names[0].clone(), copies.newest().map(Starts::decode));
    copies.findings_of_replaceable(&mut findings);
    let problem = match decoded {
        Some(None) => Some((Severity::Copy, Problem::Content)),
        Some(Some(starts)) if identity.is_some_and(|identity| starts.belongs_to(identity)) => {
            starts.superseded.map(|proof| (Severity::Fatal, Problem::OldCopy(proof.by)))
        }
        Some(Some(_)) | None => None,
    };
    findings.extend(problem.map(|(severity, problem)| Finding {
        severity,
        file,
        offset: 0,
        shards: Vec::new(),
        what: problem,
    }));
    findings
}
