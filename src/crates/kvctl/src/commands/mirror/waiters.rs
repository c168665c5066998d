//! Finds the clients of etcd's locks and elections that a switch may cancel.
//!
//! Each client has the key `NAME/LEASE`, and the oldest key of a name holds the lock. The others watch their
//! predecessor from the revision at which they began to wait. They ask for no progress notification, so they
//! resume at that revision however long they have waited.

use std::collections::BTreeMap;

use bytes::Bytes;
use distribkv_archive::mirroring::Peer as _;
use distribkv_base::ids::Revision;
use distribkv_client::wire::etcdserverpb::RangeRequest;
use distribkv_state::mvcc::LeaseId;

use super::fault::MirrorFault;
use super::remote::Remote;
use crate::shared::source::all_keys;

/// The names of the locks with clients that have waited since before the mirror's history, and their number.
pub async fn old_waiters(target: &Remote) -> Result<BTreeMap<Bytes, usize>, MirrorFault> {
    let (status, mut waiters) = (target.status(None).await?, BTreeMap::new());
    if status.leases.len() < 2 {
        return Ok(waiters);
    }
    let request = RangeRequest { serializable: true, keys_only: true, ..all_keys(Revision(0)) };
    let mut pages = target.clerk.keyspace().scan(request);
    while let Some(page) = pages.next().await.map_err(MirrorFault::Target)? {
        for kv in page.iter().filter(|kv| kv.create_revision.cast_unsigned() <= status.compacted.0) {
            if let Some((name, lease)) = name_and_lease(&kv.key)
                && status.leases.binary_search_by_key(&lease, |(id, _)| *id).is_ok()
            {
                // The first key counts as the holder.
                waiters.entry(Bytes::copy_from_slice(name)).and_modify(|count| *count += 1).or_insert(0);
            }
        }
    }
    waiters.retain(|_, count| *count > 0);
    Ok(waiters)
}

fn name_and_lease(key: &[u8]) -> Option<(&[u8], LeaseId)> {
    let slash = key.iter().rposition(|byte| *byte == b'/')?;
    let lease = i64::from_str_radix(str::from_utf8(&key[slash + 1..]).ok()?, 16).ok()?;
    Some((&key[..slash], LeaseId(lease)))
}
