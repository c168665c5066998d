//! Describes what `kvserver restore` restores.

use std::time::Duration;

use distribkv::host::restore::{Restored, restored_text_with};
use distribkv_archive::source::archived::{ArchivedCluster, NativeKeys};
use distribkv_archive::source::{BackupFault, Image};
use distribkv_archive::time::Time;
use distribkv_base::ids::{ClusterId, NodeId, Revision};
use distribkv_base::size::Size;
use distribkv_cluster::config::Settings;
use distribkv_cluster::members::{KeptHistory, Keyspaces};
use distribkv_state::auth::Policy;

/// The last line of a restore. `revision` is that of the point, if the image is from an archive.
pub fn result(image: &Image, revision: Option<u64>, settings: &Settings, cluster: ClusterId) -> String {
    let (node, nodes) = (NodeId(settings.node.id), settings.cluster.peers.len() as u32);
    let summary = |keys: u64, leases: usize, own: Revision, policy| {
        format!(
            "node {node} of {nodes} restored: cluster {cluster}, {keys} keys and {leases} leases of revision \
             {}, {}",
            revision.unwrap_or(own.0),
            access(policy)
        )
    };
    match image {
        Image::Backup(_, backup) => {
            let restored = Restored { backup: backup.summary.clone(), cluster };
            restored_text_with(&restored, node, nodes, settings.cluster.shards)
        }
        Image::Snapshot(snapshot) => {
            let contents = &snapshot.contents;
            summary(contents.key_count(), contents.leases.len(), contents.revision, &contents.policy)
        }
        Image::Cluster(archived) => {
            let mut keyspaces = archived.groups.values();
            let etcd = keyspaces.next().expect("etcd has the first group");
            let mut text = summary(etcd.key_count(), etcd.lease_count(), etcd.revision, &archived.policy);
            if let Some(keys @ 1..) = archived.native.as_ref().map(|it| it.backup.native_keys()) {
                text += &format!("; {keys} native keys in {} shards", settings.cluster.shards);
            }
            if let count @ 1.. = keyspaces.len() {
                let keys: u64 = keyspaces.map(|it| it.key_count()).sum();
                text += &format!("; {count} further keyspaces: {keys} keys");
            }
            text
        }
    }
}

/// The number of keys in all groups.
pub fn key_count(image: &Image) -> u64 {
    match image {
        Image::Backup(_, backup) => backup.summary.parts.iter().map(|(part, _)| part.keys).sum(),
        Image::Snapshot(snapshot) => snapshot.contents.key_count(),
        Image::Cluster(archived) => {
            let native = archived.native.iter().map(|it| it.backup.native_keys());
            archived.groups.values().map(|it| it.key_count()).chain(native).sum()
        }
    }
}

/// The lines about keyspaces, domains and native keys.
pub fn details(image: &Image, without_ports: bool) -> Result<Vec<String>, BackupFault> {
    let restored = |all: &Keyspaces| {
        let mut all = all.clone();
        if without_ports {
            all.remove_ports();
        }
        all
    };
    let mut lines = Vec::new();
    match image {
        Image::Snapshot(_) => {}
        Image::Backup(file, backup) => {
            let policy = backup.policy(file)?;
            let keyspaces = restored(&backup.keyspaces);
            for (name, part) in backup.named_parts().filter(|(_, part)| !part.is_omitted()) {
                lines.push(keyspace(name, part.keys, part.revision, &keyspaces, &policy));
            }
            lines.extend(domains(&backup.keyspaces));
            lines.extend([access(&policy), native_keys(backup.native_keys(), backup.time())]);
        }
        Image::Cluster(archived) => {
            let ArchivedCluster { groups, keyspaces, policy, native, time, .. } = &**archived;
            let keyspaces = &restored(keyspaces);
            lines.extend(
                groups.values().map(|it| keyspace(&it.name, it.key_count(), it.revision, keyspaces, policy)),
            );
            lines.extend(domains(keyspaces));
            lines.push(
                native.as_ref().map_or("native keys: none".into(), |it| archived_native_keys(it, *time)),
            );
        }
    }
    Ok(lines)
}

/// The line about native keys that move into this number of shards, if any do.
pub fn redistribution(image: &Image, shards: u32) -> Option<String> {
    let backup = match image {
        Image::Backup(_, backup) => &**backup,
        Image::Snapshot(_) => return None,
        Image::Cluster(archived) => &archived.native.as_ref()?.backup,
    };
    let (keys, old_shards) = (backup.native_keys(), backup.summary.header.shards);
    (keys > 0 && old_shards != shards)
        .then(|| format!("{keys} native keys move from {old_shards} to {shards} shards"))
}

fn access(policy: &Policy) -> String {
    let mode = if policy.is_enabled() { "on" } else { "off" };
    format!("{} users, {} roles, access control {mode}", policy.users.len(), policy.roles.len())
}

fn keyspace(name: &str, keys: u64, revision: Revision, all: &Keyspaces, policy: &Policy) -> String {
    let created = all.named(name);
    let users = policy.accounts_of(created.map(|it| it.id)).users.len();
    let settings = created.map(|it| it.settings).unwrap_or_default();
    let mut text = format!("keyspace {name}: {keys} keys of revision {revision}, {users} users");
    text.extend(settings.port.map(|port| format!(", port {port}")));
    text.extend(settings.quota_bytes.map(|bytes| format!(", quota {}", Size(bytes))));
    text.extend(settings.calls_per_second.map(|calls| format!(", {calls} calls/s")));
    text.extend(settings.bytes_per_second.map(|bytes| format!(", {}/s", Size(bytes.get()))));
    text.extend(settings.weight.map(|weight| format!(", weight {weight}")));
    text.extend(settings.retention.map(|kept| match kept {
        KeptHistory::All => ", retention all".into(),
        KeptHistory::Millis(millis) => format!(", retention {:?}", Duration::from_millis(millis)),
        KeptHistory::Revisions(count) => format!(", retention {count} revisions"),
    }));
    text
}

fn domains(all: &Keyspaces) -> impl Iterator<Item = String> {
    let current = (!all.domain.is_empty()).then(|| format!("keyspace domain: {}", all.domain));
    current.into_iter().chain(all.former_domains().iter().map(|it| format!("former keyspace domain: {it}")))
}

/// `time` is that of the restored point.
fn archived_native_keys(native: &NativeKeys, time: Time) -> String {
    let (keys, saved) = (native.backup.native_keys(), native.time);
    if let Some(log) = &native.log {
        // An idle shard is complete beyond the point, and the newest marks may follow that of `etcd`.
        let end = log.0.iter().filter_map(|it| Some(it.mark?.asked)).fold(time.max(saved), Time::max);
        let ([first, last], entries) =
            (log.covered().map(|it| it.min(end)), log.offsets().iter().sum::<u64>());
        return format!(
            "native keys: {keys} with all writes up to {first}, {} ago, from the backup of {saved} and \
             {entries} entries; the points of the shards are {} ms apart",
            age(Time::now().since(first)),
            last.since(first).as_millis()
        );
    }
    let side = if saved > time { "after" } else { "before" };
    let distance = Duration::from_millis(time.0.abs_diff(saved.0));
    format!("{}, {} {side} the restored point", native_keys(keys, saved), age(distance))
}

fn native_keys(keys: u64, saved: Time) -> String {
    format!("native keys: {keys} of the backup of {saved}, {} old", age(Time::now().since(saved)))
}

fn age(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..60 => format!("{seconds}s"),
        seconds @ ..3600 => format!("{}m{}s", seconds / 60, seconds % 60),
        seconds => format!("{}h{}m", seconds / 3600, seconds / 60 % 60),
    }
}
