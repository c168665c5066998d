//! Decodes the identity, and verifies the two copies of the file `members`.

use std::path::Path;

use distribkv_cluster::members::Catalog;
use distribkv_log::OpenError;
use distribkv_log::metadata::identity::{self, Identity};
use distribkv_log::metadata::two_copy_file::TwoCopyKind;

use super::files::Files;
use super::finding::{Finding, Problem, Severity};
use super::two_copy_file::FileCopies;

/// The identity that a start would use.
pub(super) fn identity_of(copies: &FileCopies) -> Result<Option<Identity>, Problem> {
    let Some(payload) = copies.newest() else { return Ok(None) };
    match identity::decode(payload, Path::new(&copies.names[0])) {
        Ok(Some(identity)) => Ok(Some(identity)),
        Err(OpenError::Format { found, known, .. }) => Err(Problem::Format { found, known }),
        Ok(None) | Err(_) => Err(Problem::Content),
    }
}

/// Adds the problems of the file, if the directory must have it. Returns its catalog.
pub(super) fn check_members(
    files: &impl Files,
    of: &Identity,
    findings: &mut Vec<Finding>,
) -> Option<Catalog> {
    let copies = of.has_members().then(|| FileCopies::read(files, "", TwoCopyKind::Members))?;
    let (file, decoded) = (copies.names[0].clone(), copies.newest().map(Catalog::decode));
    copies.findings(findings);
    if decoded == Some(None) {
        let (severity, what) = (Severity::Fatal, Problem::Content);
        findings.push(Finding { severity, file, offset: 0, shards: Vec::new(), what });
    }
    decoded.flatten()
}
