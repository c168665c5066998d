//! Reports the restored keys and leases that expire, because they may have ended since they were saved.

use std::time::Duration;

use distribkv::host::restore::directory::Changes;
use distribkv_archive::source::backup::Backup;
use distribkv_archive::source::{BackupFault, BackupFile, Image};
use distribkv_state::expiring::Expiring;

use crate::event::Event;
use crate::output;

pub fn count(image: &Image) -> Result<Expiring, BackupFault> {
    match image {
        Image::Backup(file, backup) => count_backup(file, backup),
        Image::Snapshot(snapshot) => Ok(Expiring { keys: 0, leases: snapshot.contents.leases.len() }),
        Image::Cluster(archived) => {
            let native = archived.native.as_ref().map(|it| count_backup(&it.file, &it.backup)).transpose()?;
            let leases = archived.groups.values().map(|it| it.lease_count()).sum();
            Ok(Expiring { leases, ..native.unwrap_or_default() })
        }
    }
}

fn count_backup(file: &dyn BackupFile, backup: &Backup) -> Result<Expiring, BackupFault> {
    let mut all = Expiring::default();
    for part in backup.stored_parts().filter(|part| !backup.omits(part.shard)) {
        all += backup.open(file, part.shard)?.expiring();
    }
    Ok(all)
}

pub fn print(Expiring { keys, leases }: Expiring, changes: &Changes) {
    let elapsed_ms = changes.elapsed_ms;
    if keys > 0 || elapsed_ms.is_some() {
        let effect = match elapsed_ms.map(Duration::from_millis) {
            Some(elapsed) => format!("Each loses {elapsed:?}, and is absent if it has no time left"),
            None => "Each keeps the time that remained when it was saved, so ended sessions and locks may \
                     return. A restore with --elapsed DURATION subtracts the time since then"
                .into(),
        };
        // A node may not have read the shards of the others.
        let bound = if changes.rows.is_some() { "at least " } else { "" };
        let text = format!("kvserver restore: note: {bound}{keys} native keys have a time to live. {effect}");
        output::stderr().last_line(Event::warn("expiring_keys", &text).with("keys", keys));
    }
    if leases > 0 {
        let flag = if elapsed_ms.is_some() { " in spite of --elapsed" } else { "" };
        let text = format!(
            "kvserver restore: note: {leases} leases start their full time again{flag}. Revoke those whose \
             keys must not return"
        );
        output::stderr().last_line(Event::warn("leases", &text).with("leases", leases as u64));
    }
}
