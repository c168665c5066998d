//! `kvctl alarm` and `kvctl compact`: make a full etcd keyspace writable again.

use distribkv_client::Error;
use distribkv_client::keyspace::Keyspace;
use distribkv_client::wire::etcdserverpb::alarm_request::AlarmAction;
use distribkv_client::wire::etcdserverpb::{AlarmMember, AlarmRequest};

use crate::failure::is_compacted;

pub async fn alarms(keyspace: &Keyspace) -> Result<Vec<AlarmMember>, Error> {
    Ok(keyspace.alarm(AlarmRequest::default()).await?.alarms)
}

/// Clears the alarms of all members, and returns their number.
pub async fn disarm(keyspace: &Keyspace) -> Result<usize, Error> {
    let raised = alarms(keyspace).await?;
    for &AlarmMember { member_id, alarm } in &raised {
        keyspace.alarm(AlarmRequest { action: AlarmAction::Deactivate.into(), member_id, alarm }).await?;
    }
    Ok(raised.len())
}

/// Discards the history except for `kept` earlier revisions, and returns the first of them.
pub async fn compact_all_but(keyspace: &Keyspace, kept: i64) -> Result<i64, Error> {
    // Unlike a status this is linearizable, and unlike a range it needs no permission for a key.
    let current = keyspace.alarm(AlarmRequest::default()).await?.header.unwrap_or_default().revision;
    let revision = current.saturating_sub(kept).max(1);
    match keyspace.compact(revision).await {
        Err(error) if !is_compacted(&error) => Err(error),
        _ => Ok(revision),
    }
}
