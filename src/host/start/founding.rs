//! The settings that the cluster id is a hash of. A start with `--join` or with etcd's settings takes its
//! cluster from them, and any other start names those that differ.
//!
//! This text is the payload of the two-copy file `founding`. `cluster.toml` has it too, for operators and for
//! earlier versions:
//!
//! ```toml
//! [cluster]
//! name = "default"
//! peers = ["kv1:10001", "kv2:10001", "kv3:10001"]
//! shards = 8
//! ```
//!
//! Invariants:
//! - A copy counts only if it hashes to the origin in the identity.
//! - Each start rewrites the copies that differ, after it has opened the identity. A founder
//!   that recovers with `--join` writes them first, because its flags lack the peers.
//! - `cluster.toml` may be the operator's `--config`, so it is written only if it is missing. A discard or a
//!   restore in place removes it only if it has exactly the form above.
//!
//! All functions block, and need the lock of the directory.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use distribkv_base::ids::ClusterId;
use distribkv_cluster::config::Cluster;
use distribkv_log::Disagreement::{self, Nodes, Shards};
use distribkv_log::metadata::two_copy_file::{self, TwoCopyKind};
use distribkv_log::{CLUSTER_FILE, Identity};

use super::stored::{Refusal, Stored};
use crate::host::exit::Exit;
use crate::host::open::stable_hash;
use crate::inspect::founding::decode;

/// Durably writes the copies that the store does not have yet.
pub fn write(store: &Path, cluster: &Cluster) -> io::Result<()> {
    let text = encode(cluster);
    let copy = two_copy_file::encode(TwoCopyKind::Founding, text.as_bytes());
    for name in TwoCopyKind::Founding.names() {
        replace(store, name, &copy)?;
    }
    let exists = store.join(CLUSTER_FILE).symlink_metadata().is_ok();
    if exists { Ok(()) } else { replace(store, CLUSTER_FILE, text.as_bytes()) }
}

/// Whether the store has a `cluster.toml` that is not exactly one of a node.
pub(super) fn has_foreign_file(store: &Path) -> bool {
    let path = store.join(CLUSTER_FILE);
    let is_own = |bytes: Vec<u8>| decode(&bytes).is_some_and(|cluster| encode(&cluster).as_bytes() == bytes);
    path.symlink_metadata().is_ok_and(|found| !(found.is_file() && fs::read(&path).is_ok_and(is_own)))
}

fn replace(store: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let (path, fresh) = (store.join(name), store.join("founding.new"));
    if fs::read(&path).is_ok_and(|found| found == bytes) {
        return Ok(());
    }
    let mut file = File::create(&fresh)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&fresh, &path)?;
    File::open(store)?.sync_all()
}

fn encode(cluster: &Cluster) -> String {
    let Cluster { name, peers, shards, .. } = cluster.clone();
    let table = toml::toml! { name = name peers = peers shards = shards };
    // A change of the comment would make the files of earlier versions foreign.
    format!(
        "# The settings that this data directory was created with. kvserver writes this file, and reads it\n\
         # to explain why a start with other settings is refused. Editing it has no effect.\n\
         [cluster]\n{table}"
    )
}

/// The id of a cluster with these settings, unless it was restored.
#[must_use]
pub fn origin_of(cluster: &Cluster) -> ClusterId {
    ClusterId(stable_hash(&cluster.origin()))
}

/// If a store was created with other cluster settings: the exit that names each setting that differs, its old
/// and new value, and the remedy.
pub fn explain(store: &Path, node: &Stored, asked: &Cluster, what: &Disagreement) -> Option<Exit> {
    let is_of_settings = matches!(what, Disagreement::Cluster { .. } | Nodes { .. } | Shards { .. });
    let Differences { text: differences, may_be_of_peers } = match &node.founding.cluster {
        _ if !is_of_settings => return None,
        Some(known) => differences(known, asked),
        None => differences_by_identity(&node.identity, asked),
    };
    let mut text = format!(
        "data directory {} was created with other cluster settings: {differences}. To start this node, use \
         the old settings. For a new, empty cluster, use another --data-dir",
        store.display()
    );
    if node.identity.shards == asked.shards {
        text += ". To take the data over into a cluster with the new settings, make a backup with the old \
                 ones (kvctl backup) and restore it into empty directories (kvserver restore)";
    }
    if may_be_of_peers {
        text +=
            ". If `kvctl member` has changed the members while this node was stopped, name one with --join";
    }
    Some(Refusal::foreign(text).into())
}

/// How the cluster settings differ from those of a store.
struct Differences {
    text: String,
    may_be_of_peers: bool,
}

/// Names the settings that differ, if all old values are known.
fn differences(old: &Cluster, new: &Cluster) -> Differences {
    let settings = [
        ("--cluster-name", old.name.clone(), new.name.clone()),
        ("--peers", old.peers.join(","), new.peers.join(",")),
        ("--shards", old.shards.to_string(), new.shards.to_string()),
    ];
    let differing = settings.into_iter().filter(|(_, old, new)| old != new);
    let texts =
        Vec::from_iter(differing.map(|(flag, old, new)| format!("{flag} was {old} and is now {new}")));
    Differences { text: texts.join(", "), may_be_of_peers: old.peers != new.peers }
}

/// Names what differs if only the identity is known, which has two numbers and a hash.
fn differences_by_identity(kept: &Identity, asked: &Cluster) -> Differences {
    let (mut texts, peers, nodes) = (Vec::new(), asked.peers.join(","), asked.peers.len());
    if kept.nodes as usize != nodes {
        texts.push(format!("--peers had {} addresses and has now {nodes} ({peers})", kept.nodes));
    }
    if kept.shards != asked.shards {
        texts.push(format!("--shards was {} and is now {}", kept.shards, asked.shards));
    }
    if !texts.is_empty() {
        return Differences { text: texts.join(", "), may_be_of_peers: kept.nodes as usize != nodes };
    }
    let default = Cluster { name: Cluster::default().name, ..asked.clone() };
    if origin_of(&default) == kept.origin {
        return differences(&default, asked);
    }
    let (name, old, new) = (&asked.name, kept.origin, origin_of(asked));
    let text = format!(
        "--cluster-name or --peers has changed, now {name} and {peers}. This directory has no record of the \
         old values: cluster id {old} is a hash of them, the new ones have {new}. The other nodes of the \
         cluster still have them"
    );
    Differences { text, may_be_of_peers: true }
}
