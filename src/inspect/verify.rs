//! Verifies a data directory: identity, manifests, segments, batches, entries, tables and keys.
//!
//! The severity of a problem depends on who can repair it. The results of a crash are not damage, because
//! the next start handles them: a torn tail, a copy that is one change behind, a file that no manifest
//! contains. Wrong bytes that are never read are not damage either, nor are the remains of a deleted
//! keyspace or of a shard that has moved.

use std::collections::BTreeSet;
use std::fmt;
use std::io;

use distribkv_base::ids::{Index, LaneId, ShardId};
use distribkv_cluster::place::GroupKind;
use distribkv_log::format::segment::{segment_name, segment_of_name};
use distribkv_log::metadata::etcd_guard::MEMBER_DIR;
use distribkv_log::metadata::identity::Identity;
use distribkv_log::metadata::manifest::{Manifest, table_name, table_of_name};
use distribkv_log::metadata::reach::REACH_NAMES;
use distribkv_log::metadata::two_copy_file::TwoCopyKind;
use distribkv_log::{CLUSTER_FILE, LANE_DIR_PREFIX, ShardMarks, TableRef};

use super::files::Files;
use super::finding::{Finding, Problem, Severity};
use super::founding;
use super::groups::StoredGroups;
use super::instance::check_instance;
use super::lane::{LaneLog, read_log};
use super::members::{check_members, identity_of};
use super::starts::check_starts;
use super::table::check_snapshot;
use super::two_copy_file::{FileCopies, join};

/// The suffix of a copy that is being written.
const FRESH_SUFFIX: &str = ".new";
/// The suffix of an incomplete table that is being fetched from another node.
const PART_SUFFIX: &str = ".part";

/// The numbers of verified objects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Lanes with a manifest.
    pub lanes: u64,
    /// Segments.
    pub segments: u64,
    /// Batches in place.
    pub batches: u64,
    pub records: u64,
    /// Tables.
    pub tables: u64,
    pub keys: u64,
}

/// The result of a verification.
#[derive(Debug, Default)]
pub struct Report {
    /// All findings, in the order of the directory.
    pub findings: Vec<Finding>,
    /// The numbers of verified objects.
    pub counts: Counts,
}

impl Report {
    /// The highest severity of the findings.
    #[must_use]
    pub fn worst(&self) -> Severity {
        self.findings.iter().map(|finding| finding.severity).max().unwrap_or(Severity::Note)
    }

    /// The exit code: 0 clean, 3 damaged and repairable, 4 fatal.
    #[must_use]
    pub fn code(&self) -> i32 {
        match self.worst() {
            Severity::Note => 0,
            Severity::Copy | Severity::Peers => 3,
            Severity::Fatal => 4,
        }
    }

    /// Lines that name the keyspaces and the system group among the shards of the findings. `files` is the
    /// verified directory.
    #[must_use]
    pub fn legend(&self, files: &impl Files) -> Vec<String> {
        let Some(groups) = StoredGroups::read(files) else { return Vec::new() };
        let affected: BTreeSet<_> = self.findings.iter().flat_map(|finding| &finding.shards).collect();
        affected.into_iter().filter_map(|id| groups.legend(*id)).collect()
    }

    fn is_of_later_version(&self) -> bool {
        let mut serious = self.findings.iter().filter(|finding| finding.severity > Severity::Note).peekable();
        serious.peek().is_some() && serious.all(|finding| matches!(finding.what, Problem::Format { .. }))
    }

    /// A file that may not be read for lack of permission is an error, not damage.
    fn or_permission_denied(self) -> io::Result<Self> {
        let denied = io::ErrorKind::PermissionDenied;
        let is_denied =
            |finding: &&Finding| matches!(&finding.what, Problem::Unreadable(why) if why.kind() == denied);
        match self.findings.iter().find(is_denied) {
            None => Ok(self),
            Some(finding) => Err(io::Error::new(denied, finding.to_string())),
        }
    }

    fn add(&mut self, severity: Severity, file: &str, problem: Problem) {
        let (file, shards) = (file.to_owned(), Vec::new());
        self.findings.push(Finding { severity, file, offset: 0, shards, what: problem });
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_of_later_version() {
            return f
                .write_str("not verified: use the later version of kvserver that has written these files");
        }
        let outcome = match self.worst() {
            Severity::Note => "clean",
            Severity::Copy => "damaged; the next start repairs it from the other copy",
            Severity::Peers => "damaged; the other nodes can repair it",
            Severity::Fatal => "damaged; the other nodes cannot repair it by themselves",
        };
        let damage = self.findings.iter().filter(|finding| finding.severity > Severity::Note).count();
        let notes = self.findings.len() - damage;
        let Counts { lanes, segments, batches, records, tables, keys } = self.counts;
        write!(
            f,
            "{outcome}: {damage} damaged, {notes} noted; {lanes} lanes, {segments} segments, {batches} \
             batches, {records} records, {tables} tables, {keys} keys"
        )
    }
}

/// Verifies a data directory.
///
/// # Errors
/// The directory cannot be read, or the permission to read a file is missing.
pub fn verify(files: &impl Files) -> io::Result<Report> {
    let names = files.list("")?;
    let mut report = Report::default();
    let identity = read_identity(files, &names, &mut report);
    // The other files may have records that this version would take for damage.
    if report.is_of_later_version() {
        return Ok(report);
    }
    report.findings.extend(check_starts(files, identity.as_ref()));
    check_instance(files, identity.as_ref(), &mut report.findings);
    if let Some(identity) = &identity {
        founding::read(files, identity, &mut report.findings);
    }
    let members = identity.as_ref().and_then(|identity| check_members(files, identity, &mut report.findings));
    let groups = identity.as_ref().map(|identity| StoredGroups::new(identity, members.as_ref()));
    let lanes = lanes(&names, identity.as_ref());
    for (lane, is_there) in lanes {
        let dir = format!("{LANE_DIR_PREFIX}{lane}");
        if is_there {
            check_lane(files, &dir, lane, groups.as_ref(), &mut report);
        } else {
            missing_lane(&dir, identity.as_ref(), &mut report);
        }
    }
    unknown_files(&names, "", &mut report, |name| {
        ["LOCK", CLUSTER_FILE, MEMBER_DIR, "snap", "wal", "fixtures", "restore-original", "forced"]
            .contains(&name)
            || ["stopped", "resumed"].contains(&name)
            || lane_of(name).is_some()
            || TwoCopyKind::Identity.names().contains(&name)
            || TwoCopyKind::Starts.names().contains(&name)
            || TwoCopyKind::Instance.names().contains(&name)
            || TwoCopyKind::Founding.names().contains(&name)
            || TwoCopyKind::Members.names().contains(&name)
    });
    if identity.is_some_and(|own| members.map_or(own.nodes == 1, |all| !all.has_other_voter(own.node))) {
        // No other node has the data.
        for finding in report.findings.iter_mut().filter(|finding| finding.severity == Severity::Peers) {
            finding.severity = Severity::Fatal;
        }
    }
    report.or_permission_denied()
}

/// The manifest of a lane that a start would use.
pub(super) fn manifest_of(copies: &FileCopies) -> Result<Option<(Manifest, ShardMarks)>, Problem> {
    let Some(payload) = copies.newest() else { return Ok(None) };
    Manifest::decode_with_marks(payload).map(Some).ok_or(Problem::Content)
}

fn read_identity(files: &impl Files, names: &[String], report: &mut Report) -> Option<Identity> {
    let copies = FileCopies::read(files, "", TwoCopyKind::Identity);
    if copies.are_missing() {
        let has_lanes = names.iter().any(|name| lane_of(name).is_some());
        let problem = if has_lanes { Problem::CopiesMissing } else { Problem::IdentityMissing };
        report.add(Severity::Fatal, &copies.names[0], problem);
        return None;
    }
    let name = copies.names[0].clone();
    let decoded = identity_of(&copies);
    copies.findings(&mut report.findings);
    decoded.unwrap_or_else(|problem| {
        report.add(Severity::Fatal, &name, problem);
        None
    })
}

/// The existing and the expected lanes, in order, and whether each exists.
pub(super) fn lanes(names: &[String], identity: Option<&Identity>) -> Vec<(LaneId, bool)> {
    let found: Vec<LaneId> = names.iter().filter_map(|name| lane_of(name)).collect();
    let known = identity.map_or(0, |identity| identity.lanes);
    let missing = (0..known).map(LaneId).filter(|lane| !found.contains(lane));
    let mut lanes: Vec<(LaneId, bool)> = missing.map(|lane| (lane, false)).collect();
    lanes.extend(found.iter().map(|lane| (*lane, true)));
    lanes.sort_unstable();
    lanes
}

fn lane_of(name: &str) -> Option<LaneId> {
    let number = name.strip_prefix(LANE_DIR_PREFIX)?.parse().ok()?;
    (format!("{LANE_DIR_PREFIX}{number}") == name).then_some(LaneId(number))
}

fn missing_lane(dir: &str, identity: Option<&Identity>, report: &mut Report) {
    // A node votes only after its lanes were created.
    if identity.is_some_and(|identity| identity.entitled) {
        report.add(Severity::Fatal, dir, Problem::LaneMissing);
    } else {
        report.add(Severity::Note, dir, Problem::LaneEmpty);
    }
}

fn check_lane(
    files: &impl Files,
    dir: &str,
    lane: LaneId,
    groups: Option<&StoredGroups>,
    report: &mut Report,
) {
    let names = match files.list(dir) {
        Ok(names) => names,
        Err(error) => return report.add(Severity::Fatal, dir, Problem::Unreadable(error.into())),
    };
    let copies = FileCopies::read(files, dir, TwoCopyKind::Manifest);
    let first_copy = copies.names[0].clone();
    if copies.are_missing() {
        let has_segments = names.iter().any(|name| segment_of_name(name).is_some());
        return match has_segments {
            true => report.add(Severity::Fatal, &first_copy, Problem::CopiesMissing),
            false => report.add(Severity::Note, dir, Problem::LaneEmpty),
        };
    }
    let decoded = manifest_of(&copies);
    copies.findings(&mut report.findings);
    let (manifest, marks) = match decoded {
        Ok(Some(found)) if found.0.lane == lane => found,
        Ok(Some((manifest, _))) => {
            return report.add(Severity::Fatal, &first_copy, Problem::LaneOther(manifest.lane));
        }
        Ok(None) => return,
        Err(problem) => return report.add(Severity::Fatal, &first_copy, problem),
    };
    if let Some(shard) = groups.and_then(|groups| groups.holdings(lane).outdated_by(&marks)) {
        report.add(Severity::Fatal, dir, Problem::OlderCatalog(shard));
    }
    let log = read_log(files, dir, &manifest, &marks, groups, &mut report.findings);
    check_tables(files, dir, groups, &manifest, &marks, &log, report);
    unreferenced(&names, dir, &manifest, report);
    let counts = &mut report.counts;
    counts.lanes += 1;
    counts.segments += manifest.segments.len() as u64;
    counts.batches += log.batches;
    counts.records += log.records;
    counts.tables += manifest.table_files().count() as u64;
}

fn check_tables(
    files: &impl Files,
    dir: &str,
    groups: Option<&StoredGroups>,
    manifest: &Manifest,
    marks: &ShardMarks,
    log: &LaneLog,
    report: &mut Report,
) {
    for (shard, named) in &manifest.tables {
        if groups.is_some_and(|groups| groups.is_deleted(*shard, marks)) {
            continue;
        }
        let file = join(dir, &table_name(*shard, named.generation));
        let kind = groups.and_then(|groups| groups.kind(*shard)).map(GroupKind::machine);
        report.counts.keys +=
            check_snapshot(files, dir, (*shard, kind), &manifest.snapshot(*shard), &mut report.findings);
        if manifest.doubted.contains(shard) {
            report.findings.push(Finding {
                severity: Severity::Peers,
                file: file.clone(),
                offset: 0,
                shards: vec![*shard],
                what: Problem::Doubted,
            });
        }
        let found = log_after_table(log, *shard, named);
        report.findings.extend(found.map(|(severity, problem)| Finding {
            severity,
            file,
            offset: 0,
            shards: vec![*shard],
            what: problem,
        }));
    }
    for (shard, index) in log.index.shards() {
        let released = if manifest.tables.contains_key(&shard) { None } else { index.released() };
        report.findings.extend(released.map(|(last, _)| Finding {
            severity: Severity::Peers,
            file: dir.to_owned(),
            offset: 0,
            shards: vec![shard],
            what: Problem::EntriesLost { first: Index(1), last },
        }));
    }
}

/// Checks whether the log continues at the end of a table.
fn log_after_table(log: &LaneLog, shard: ShardId, named: &TableRef) -> Option<(Severity, Problem)> {
    let index = log.index.shard(shard)?;
    let (first, last) = (index.first(), index.last());
    let released = index.released().map_or(Index(0), |(released, _)| released);
    if released > named.index {
        let (first, last) = (Index(named.index.0 + 1), released);
        return Some((Severity::Peers, Problem::EntriesLost { first, last }));
    }
    let at_end = index.terms().into_iter().rev().find(|(begins, _)| *begins <= named.index);
    let is_held = first <= named.index && named.index <= last;
    let is_other = is_held && at_end.is_some_and(|(_, term)| term != named.term);
    let is_apart = is_other || last < named.index;
    is_apart.then_some((Severity::Note, Problem::LogApart { table: (named.index, named.term) }))
}

/// Reports the files of a lane that its manifest does not contain.
fn unreferenced(names: &[String], dir: &str, manifest: &Manifest, report: &mut Report) {
    let segments = manifest.segments.iter().map(|segment| segment_name(segment.id));
    let tables = manifest.table_files().map(|(shard, table)| table_name(shard, table.generation));
    let named: BTreeSet<String> = segments.chain(tables).collect();
    unknown_files(names, dir, report, |name| {
        named.contains(name) || REACH_NAMES.contains(&name) || TwoCopyKind::Manifest.names().contains(&name)
    });
}

/// Reports the unknown files of a directory.
fn unknown_files(names: &[String], dir: &str, report: &mut Report, is_known: impl Fn(&str) -> bool) {
    for name in names.iter().filter(|name| !is_known(name)) {
        let is_ours = segment_of_name(name).is_some() || table_of_name(name).is_some();
        let of_table = name.strip_suffix(PART_SUFFIX).and_then(table_of_name);
        let problem = if is_ours || name.ends_with(FRESH_SUFFIX) {
            Problem::Unnamed
        } else if of_table.is_some() {
            Problem::Part
        } else {
            Problem::Strange
        };
        report.add(Severity::Note, &join(dir, name), problem);
    }
}
