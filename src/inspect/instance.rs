//! Verifies the two copies of the file `instance`.

use distribkv_log::Identity;
use distribkv_log::metadata::instance::{InstanceRecord, InstanceState};
use distribkv_log::metadata::mirrored_file::MirroredKind;

use super::files::Files;
use super::finding::{Finding, Problem, Severity};
use super::mirrored_file::{MirroredCopies, finding};

/// Adds the problems of the file, and returns its state. Restored directories and those of earlier versions
/// have no such file.
pub(super) fn check_instance(
    files: &impl Files,
    identity: Option<&Identity>,
    findings: &mut Vec<Finding>,
) -> Option<InstanceState> {
    let copies = MirroredCopies::read(files, "", MirroredKind::Instance);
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
