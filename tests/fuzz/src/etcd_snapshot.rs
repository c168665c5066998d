//! The fuzz target for snapshots of etcd. An input is a file, and also a list of changes to a valid one:
//! `offset u16 | byte u8`. The second use gets past the checksum of the first page.

use distribkv_edge::etcd_snapshot::{Contents, HashCheck};

const VALID: &[u8] = include_bytes!("../../fixtures/etcd-snapshot");
const HASH_BYTES: usize = 32;

/// Reads both files.
pub fn run(data: &[u8]) {
    let mut changed = VALID[..VALID.len() - HASH_BYTES].to_vec();
    for &[low, high, byte] in data.as_chunks().0 {
        let offset = usize::from(u16::from_le_bytes([low, high])) % changed.len();
        changed[offset] = byte;
    }
    read(data);
    let log = distribkv_edge::etcd_snapshot::RestoredLog::parse(data);
    assert!(log.is_none_or(|log| log.own < log.members.len()));
    read(&changed);
}

/// The keys of an accepted file must be in order, and not newer than its revision.
fn read(file: &[u8]) {
    let read_at = |offset: u64, length: usize| {
        let rest = file.get(offset as usize..).unwrap_or_default();
        Ok(rest[..length.min(rest.len())].to_vec())
    };
    let Ok(contents) = Contents::read(&read_at, file.len() as u64, HashCheck::Optional, drop) else { return };
    let keys: Vec<_> = contents.keys(&read_at).flatten().collect();
    assert!(keys.is_sorted_by(|one, next| one.key < next.key));
    assert!(
        keys.iter().all(|kv| kv.create_revision <= kv.mod_revision && kv.mod_revision <= contents.revision)
    );
}
