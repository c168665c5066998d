//! Replaces the marker of this run in every interval. Checks that the archive still exists, and that no
//! object has taken its URL.

use std::time::Duration;

use tokio::time::sleep;

use super::header::{check_key, create_if_missing};
use super::shared::Archiver;
use crate::ambiguity::object_at_url;
use crate::fault::Fault;
use crate::marker;

/// Returns when the archive has a key that this run lacks.
pub async fn keep_beating(archiver: &Archiver) {
    let mut retries = archiver.retries("writing the marker".into(), Duration::ZERO);
    let mut url_checks = archiver.retries("checking the URL".into(), Duration::ZERO);
    loop {
        sleep(archiver.config.interval).await;
        match beat(archiver).await {
            Ok(()) => retries.succeeded(),
            Err(Fault::KeyAdded) => return,
            Err(fault) => retries.report(&fault),
        }
        // A backup that may only upload cannot see the archive, and writes to the URL itself.
        match archiver.store.length_as_object().await {
            Ok(None) => url_checks.succeeded(),
            Ok(Some(_)) => url_checks.report(&object_at_url(&archiver.store).into()),
            // The marker reports an outage of the store.
            Err(_) => {}
        }
    }
}

pub async fn beat(archiver: &Archiver) -> Result<(), Fault> {
    let mut previous = archiver.marker.lock().await;
    if create_if_missing(archiver).await? {
        archiver.warn("gap: the archive was removed, so it begins again");
        archiver.counters.gaps.update(|it| it + 1);
        archiver.removals.update(|it| it + 1);
    }
    check_key(archiver).await?;
    let time = archiver.now();
    let mut positions = Vec::from_iter(archiver.sources.borrow().values().filter_map(|it| it.position.get()));
    if let (Some(schedule), Some(restorable)) =
        (archiver.native_schedule.get(), archiver.native_restorable.get())
    {
        positions.push(schedule.position(restorable));
    }
    positions.extend(archiver.log_positions.borrow().iter());
    let path = marker::path_of(time, archiver.id);
    archiver.put_and_observe(&path, marker::encode(&positions).into()).await?;
    archiver.confirmed.set(time);
    if let Some(old) = previous.replace(path.clone()).filter(|old| *old != path) {
        // The expiry deletes it otherwise, and reports a missing permission.
        let _ = archiver.store.delete(&[old]).await;
    }
    Ok(())
}
