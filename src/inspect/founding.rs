//! Reads and verifies the settings that founded the cluster of a node: see `host::start::founding`.

use distribkv_cluster::config::{Cluster, Settings};
use distribkv_log::metadata::two_copy_file::TwoCopyKind;
use distribkv_log::{CLUSTER_FILE, Identity};
use xxhash_rust::xxh3::xxh3_64;

use super::files::Files;
use super::finding::Finding;
use super::two_copy_file::FileCopies;

/// The most bytes that are read of `cluster.toml`.
const BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Debug)]
pub struct Founding {
    /// The settings that the origin is a hash of. `None`: they are lost, or only version 0.1 has run here.
    pub cluster: Option<Cluster>,
    /// Whether they are lost although neither the flags nor the catalog may have them.
    pub is_lost: bool,
}

pub(crate) fn decode(bytes: &[u8]) -> Option<Cluster> {
    let text = String::from_utf8(bytes.into()).ok()?;
    Some(Settings::of_layers(&[(CLUSTER_FILE.into(), text)]).ok()?.cluster)
}

/// Finds a copy that hashes to the origin of the identity, and adds the problems of the two-copy file.
pub(crate) fn read(files: &impl Files, identity: &Identity, findings: &mut Vec<Finding>) -> Founding {
    let copies = FileCopies::read(files, "", TwoCopyKind::Founding);
    let own = |bytes: &[u8]| decode(bytes).filter(|it| xxh3_64(it.origin().as_bytes()) == identity.origin.0);
    let from_copies = copies.copies.iter().find_map(|copy| own(copy.payload()?));
    let cluster = from_copies.or_else(|| own(&files.read(CLUSTER_FILE, 0, BYTES_MAX).ok()?));
    // Only a store with etcd's settings has this file. Those of a conversion do not name its cluster.
    let is_lost = cluster.is_none() && !identity.has_members() && files.len("snap/db").is_ok();
    if is_lost {
        copies.findings(findings);
    } else if !copies.are_missing() {
        // Earlier versions write no such file.
        copies.findings_of_replaceable(findings);
    }
    Founding { cluster, is_lost }
}
