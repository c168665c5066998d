//! Verifies the two copies of the file `instance`.

use distribkv_log::Identity;
use distribkv_log::metadata::instance::{InstanceRecord, InstanceState};
use distribkv_log::metadata::two_copy_file::TwoCopyKind;

use super::files::Files;
use super::finding::{Finding, Problem, Severity};
use super::two_copy_file::{FileCopies, finding};

/// Adds the problems of the file, and returns its state. Restored directories and those of earlier versions
/// have no such file.
pub(super) fn check_instance(
    files: &impl Files,
    identity: Option<&Identity>,
    findings: &mut Vec<Finding>,
) -> Option<InstanceState> {
    let copies = FileCopies::read(files, "", TwoCopyKind::Instance);
    if copies.are_missing() {
        return None;
    }
    let file = copies.names[0].clone();
    let decoded = copies.newest().map(InstanceRecord::decode);
    copies.findings_of_replaceable(findings);
    let record =
        decoded?.filter(|record| identity.is_none_or(|own| record.belongs_to(own.directory, own.cluster)));
    if record.is_none() {
        findings.push(finding(Severity::Copy, &file, Problem::Content));
    }
    Some(record?.state)
}
