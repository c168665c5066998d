//! The file `cluster.toml` in a data directory: the settings that the cluster id is a hash of, in readable
//! form. If a node is started with other settings, the error message names the old and the new values.
//!
//! ```toml
//! [cluster]
//! name = "default"
//! peers = ["kv1:10001", "kv2:10001", "kv3:10001"]
//! shards = 8
//! ```
//!
//! Invariants:
//! - A node writes the file after its identity was opened, if it is missing or differs. A data directory of
//!   an earlier version gets it at its first start that succeeds, and earlier versions ignore it.
//!   A founder that recovers with `--join` writes it before its identity, because its flags lack the peers.
//! - Only messages and a start with `--join` or etcd's settings depend on it. Its content is used only if it
//!   hashes to the origin in the identity, which makes a checksum unnecessary.
//!
//! All functions block. They run when a node starts or is restored, under the lock of the directory.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use distribkv_base::ids::{ClusterId, NodeId};
use distribkv_log::metadata::etcd_guard;
use distribkv_log::metadata::identity::{self, Identity};
use distribkv_log::metadata::mirrored_file::{self, MirroredKind};
use distribkv_log::{CLUSTER_FILE, Disagreement, OpenError};
use distribkv_shard::config::{Cluster, Settings};
use distribkv_shard::members::Catalog;

use crate::host::exit::Exit;
use crate::host::open::stable_hash;

/// Writes the settings that the cluster id is made of, and the guard against etcd, if the directory does not
/// have them yet. A running node needs neither, so a failure is only logged.
pub fn write_or_warn(dir: &Path, cluster: &Cluster) {
    if let Err(error) = etcd_guard::write(etcd_guard::data_dir_of(dir)) {
        tracing::warn!(
            dir = %dir.display(),
            %error,
            "cannot write member/snap/db, which keeps etcd out of this directory: the next start tries again"
        );
    }
    if let Err(error) = write(dir, cluster) {
        let file = dir.join(CLUSTER_FILE);
        tracing::warn!(
            file = %file.display(),
            %error,
            "cannot write the file with the cluster settings: the next start tries again"
        );
    }
}

/// Like [`write_or_warn`], for a start that cannot be repeated without the file.
///
/// # Errors
/// The file cannot be written.
#[doc(hidden)]
pub fn write(dir: &Path, cluster: &Cluster) -> io::Result<()> {
    let path = dir.join(CLUSTER_FILE);
    let text = encode(cluster);
    if fs::read(&path).is_ok_and(|found| found == text.as_bytes()) {
        return Ok(());
    }
    let fresh = path.with_extension("toml.new");
    let mut file = File::create(&fresh)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&fresh, &path)?;
    File::open(dir)?.sync_all()
}

/// The settings that a directory with this origin was created with, if the file has them.
fn read(dir: &Path, origin: ClusterId) -> Option<Cluster> {
    let text = fs::read_to_string(dir.join(CLUSTER_FILE)).ok()?;
    let Settings { cluster, .. } = Settings::of_layers(&[(CLUSTER_FILE.into(), text)]).ok()?;
    (origin_of(&cluster) == origin).then_some(cluster)
}

/// The cluster and the node that a directory belongs to, if it has both on record.
#[doc(hidden)]
#[must_use]
pub fn founded(dir: &Path) -> Option<(Cluster, NodeId)> {
    let identity = read_identity(dir)?;
    let cluster = read(dir, identity.origin)?;
    (1..=cluster.peers.len()).contains(&(identity.node.0 as usize)).then_some((cluster, identity.node))
}

/// The catalog and the node of a directory whose cluster has changed its members.
///
/// # Errors
/// Both copies of the catalog are lost, or have an unknown format.
#[doc(hidden)]
pub fn stored_members(dir: &Path) -> Result<Option<(Catalog, NodeId)>, Exit> {
    let Some(identity) = read_identity(dir).filter(Identity::has_members) else { return Ok(None) };
    let read = |name| {
        let bytes = fs::read(dir.join(name)).ok()?;
        Catalog::decode(mirrored_file::decode(&bytes, MirroredKind::Members)?.payload)
    };
    let newest = MirroredKind::Members.names().into_iter().filter_map(read).max_by_key(|it| it.revision);
    let text = format!(
        "data directory {}: neither members-a nor members-b can be read. If both are lost, move the \
         directory away, and start this node with --join and --recover",
        dir.display()
    );
    Ok(Some((newest.ok_or(Exit::Message { code: 17, text })?, identity.node)))
}

/// Whether a node was created in a directory.
#[doc(hidden)]
#[must_use]
pub fn has_identity(dir: &Path) -> bool {
    MirroredKind::Identity.names().into_iter().any(|name| dir.join(name).exists())
}

fn encode(cluster: &Cluster) -> String {
    let peers = cluster.peers.iter().cloned().map(toml::Value::String).collect();
    let mut table = toml::Table::new();
    table.insert("name".into(), cluster.name.clone().into());
    table.insert("peers".into(), toml::Value::Array(peers));
    table.insert("shards".into(), i64::from(cluster.shards).into());
    format!(
        "# The settings that this data directory was created with. kvserver writes this file, and reads it\n\
         # to explain why a start with other settings is refused. Editing it has no effect.\n\
         [cluster]\n{table}"
    )
}

fn origin_of(cluster: &Cluster) -> ClusterId {
    ClusterId(stable_hash(&cluster.origin()))
}

/// Replaces the reason why a directory was not opened, if the directory was created with other cluster
/// settings than `asked`: the text then names each setting that differs, its old and new value, and the
/// remedy.
#[must_use]
pub fn explained(exit: Exit, asked: &Cluster) -> Exit {
    let text = match &exit {
        Exit::Open { dir, source } => explanation(dir, asked, source),
        _ => None,
    };
    match text {
        Some(text) => Exit::Message { code: exit.code(), text },
        None => exit,
    }
}

fn explanation(dir: &Path, asked: &Cluster, refusal: &OpenError) -> Option<String> {
    let OpenError::Disagrees { what, .. } = refusal else { return None };
    match what {
        Disagreement::Cluster { .. } | Disagreement::Nodes { .. } | Disagreement::Shards { .. } => {}
        Disagreement::Node { .. } | Disagreement::Lane { .. } | Disagreement::NotLost => return None,
    }
    let kept = read_identity(dir)?;
    let differences = match read(dir, kept.origin) {
        Some(known) => differences(&known, asked),
        None => differences_by_identity(&kept, asked),
    };
    let restore = if kept.shards == asked.shards {
        ". To take the data over into a cluster with the new settings, make a backup with the old ones \
         (kvctl backup) and restore it into empty directories (kvserver restore)"
    } else {
        ""
    };
    let join = if differences.contains("--peers") {
        ". If `kvctl member` has changed the members while this node was stopped, name one with --join"
    } else {
        ""
    };
    Some(format!(
        "data directory {} was created with other cluster settings: {differences}. To start this node, use \
         the old settings. For a new, empty cluster, use another --data-dir{restore}{join}. Nothing was \
         changed",
        dir.display()
    ))
}

/// Names the settings that differ, if all old values are known.
fn differences(old: &Cluster, new: &Cluster) -> String {
    let (old_peers, new_peers) = (old.peers.join(","), new.peers.join(","));
    let settings = [
        ("--cluster-name", old.name.clone(), new.name.clone()),
        ("--peers", old_peers, new_peers),
        ("--shards", old.shards.to_string(), new.shards.to_string()),
    ];
    let differing = settings.into_iter().filter(|(_, old, new)| old != new);
    let texts: Vec<String> =
        differing.map(|(setting, old, new)| format!("{setting} was {old} and is now {new}")).collect();
    texts.join(", ")
}

/// Names what differs if only the identity is known, which has two numbers and a hash.
fn differences_by_identity(kept: &Identity, asked: &Cluster) -> String {
    let mut texts = Vec::new();
    if kept.nodes as usize != asked.peers.len() {
        let (old, new) = (kept.nodes, asked.peers.len());
        texts.push(format!("--peers had {old} addresses and has now {new} ({})", asked.peers.join(",")));
    }
    if kept.shards != asked.shards {
        texts.push(format!("--shards was {} and is now {}", kept.shards, asked.shards));
    }
    if !texts.is_empty() {
        return texts.join(", ");
    }
    let default = Cluster { name: Cluster::default().name, ..asked.clone() };
    if origin_of(&default) == kept.origin {
        return differences(&default, asked);
    }
    format!(
        "--cluster-name or --peers has changed, now {} and {}. The old values are not known, because only \
         earlier versions have started this node: cluster id {} is a hash of them, the new ones have {}. The \
         other nodes of the cluster still have them",
        asked.name,
        asked.peers.join(","),
        kept.origin,
        origin_of(asked)
    )
}

/// The identity of a directory, from either copy.
fn read_identity(dir: &Path) -> Option<Identity> {
    MirroredKind::Identity.names().into_iter().find_map(|name| {
        let path = dir.join(name);
        let bytes = fs::read(&path).ok()?;
        identity::decode(mirrored_file::decode(&bytes, MirroredKind::Identity)?.payload, &path).ok()?
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(name: &str, peers: &[&str]) -> Cluster {
        let peers = peers.iter().map(ToString::to_string).collect();
        Cluster { name: name.into(), peers, ..Cluster::default() }
    }

    #[test]
    fn the_file_is_read_back_only_for_the_cluster_that_it_describes() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let odd = cluster("a \"name\" = [x]\nshards = 3", &["[::1]:1", "b:2"]);
        let with_timeouts = Cluster { heartbeat_ms: 50, ..odd.clone() };
        assert_eq!(read(dir.path(), origin_of(&odd)), None);
        write(dir.path(), &with_timeouts).expect("it can be written");
        assert_eq!(read(dir.path(), origin_of(&odd)), Some(odd.clone()), "without the timeouts");
        assert_eq!(read(dir.path(), ClusterId(1)), None);
        let other = cluster("other", &["a:1"]);
        write(dir.path(), &other).expect("it can be replaced");
        assert_eq!(read(dir.path(), origin_of(&odd)), None);
        assert_eq!(read(dir.path(), origin_of(&other)), Some(other));
        fs::write(dir.path().join(CLUSTER_FILE), "[cluster").expect("the directory is ours");
        assert_eq!(read(dir.path(), origin_of(&odd)), None, "damaged");
    }

    #[test]
    fn every_setting_that_differs_is_named_with_both_values() {
        let old = cluster("default", &["a:1", "b:2"]);
        assert_eq!(
            differences(&old, &cluster("default", &["a:1", "c:2"])),
            "--peers was a:1,b:2 and is now a:1,c:2"
        );
        let new = Cluster { shards: 16, ..cluster("x", &["a:1", "b:2"]) };
        assert_eq!(
            differences(&old, &new),
            "--cluster-name was default and is now x, --shards was 8 and is now 16"
        );
    }
}
