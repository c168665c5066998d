//! The cluster of a data directory, for callers without a plan. See `start::founding` for the files.
//!
//! All functions block. They run when a node starts or is restored, under the lock of the directory.

use std::path::Path;

use distribkv_base::ids::NodeId;
use distribkv_cluster::config::Cluster;
use distribkv_cluster::members::Catalog;
use distribkv_log::OpenError;
use distribkv_log::metadata::etcd_guard;

use crate::host::exit::Exit;
use crate::host::start::founding;
use crate::host::start::stored::Stored;
use crate::inspect::DirFiles;

#[doc(hidden)]
pub use crate::host::start::{directory::has_identity, founding::write};

/// Writes the settings that the cluster id is made of, and the guard against etcd, if the directory does not
/// have them yet. A running node needs neither, so a failure is only logged.
pub fn write_or_warn(dir: &Path, cluster: &Cluster) {
    let settings = ("the file with the cluster settings", write(dir, cluster));
    let guard = etcd_guard::write(etcd_guard::data_dir_of(dir));
    for (what, written) in [settings, ("member/snap/db, which keeps etcd out of this directory", guard)] {
        if let Err(error) = written {
            tracing::warn!(dir = %dir.display(), %error, "cannot write {what}: the next start tries again");
        }
    }
}

fn read(dir: &Path) -> Result<Option<Stored>, Exit> {
    Ok(Stored::read(dir, &DirFiles::new(dir))?)
}

/// The cluster and the node that a directory belongs to, if it has both on record.
#[doc(hidden)]
#[must_use]
pub fn founded(dir: &Path) -> Option<(Cluster, NodeId)> {
    read(dir).ok()??.founded().map(|(cluster, id)| (cluster.clone(), id))
}

/// The catalog and the node of a directory whose cluster has changed its members.
///
/// # Errors
/// Both copies of the identity or of the catalog are lost, or have an unknown format.
#[doc(hidden)]
pub fn stored_members(dir: &Path) -> Result<Option<(Catalog, NodeId)>, Exit> {
    let Some(node) = read(dir)? else { return Ok(None) };
    node.lost_catalog.map_or(Ok(node.catalog.map(|it| (it, node.identity.node))), |lost| Err(lost.into()))
}

/// Replaces the reason why a directory was not opened, if the directory was created with other cluster
/// settings than `asked`: the text then names each setting that differs, its old and new value, and the
/// remedy.
#[must_use]
pub fn explained(exit: Exit, asked: &Cluster) -> Exit {
    let Exit::Open { dir, source: OpenError::Disagrees { what, .. } } = &exit else { return exit };
    let node = read(dir).ok().flatten();
    node.and_then(|node| founding::explain(dir, &node, asked, what)).unwrap_or(exit)
}
