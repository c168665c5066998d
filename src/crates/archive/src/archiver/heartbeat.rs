//! Replaces the marker of this run in every interval, and checks that the archive still exists.

use std::time::Duration;

use tokio::time::sleep;

use super::header::{check_key, create_if_missing};
use super::shared::Archiver;
use crate::fault::Fault;
use crate::marker;

/// Returns when the archive has a key that this run lacks.
pub async fn keep_beating(archiver: &Archiver) {
    let mut retries = archiver.retries("writing the marker".into(), Duration::ZERO);
    loop {
        sleep(archiver.config.interval).await;
        match beat(archiver).await {
            Ok(()) => retries.succeeded(),
            Err(Fault::KeyAdded) => return,
            Err(fault) => retries.report(&fault),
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
    let positions = Vec::from_iter(archiver.sources.borrow().values().filter_map(|it| it.position.get()));
    let path = marker::path_of(time, archiver.id);
    archiver.put_and_observe(&path, marker::encode(&positions).into()).await?;
    archiver.confirmed.set(time);
    if let Some(old) = previous.replace(path.clone()).filter(|old| *old != path) {
        // The expiry deletes it otherwise, and reports a missing permission.
        let _ = archiver.store.delete(&[old]).await;
    }
    Ok(())
}
