//! Deletes expired objects, also those of earlier timelines and deleted keyspaces.

use std::convert::Infallible;
use std::time::Duration;

use distribkv_archive::ArchiveError;
use distribkv_archive::time::Time;
use distribkv_archive::timeline::{Timeline, keyspaces_in, timelines_in};
use tokio::time::sleep;

use super::archiver::{Archiver, log};

const START_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub async fn keep_deleting(archiver: &Archiver) -> Infallible {
    // A run with wrong settings changes nothing.
    while !archiver.has_worked.get() {
        sleep(START_POLL_INTERVAL).await;
    }
    let mut retries = archiver.retries("deleting expired objects".into(), Duration::ZERO);
    loop {
        match delete_all(archiver).await {
            Ok(()) => retries.succeeded(),
            Err(error) => retries.report(&error.into()),
        }
        sleep(archiver.list_interval()).await;
    }
}

async fn delete_all(archiver: &Archiver) -> Result<(), ArchiveError> {
    let keyspaces = if archiver.args.all_keyspaces {
        keyspaces_in(&archiver.store).await?
    } else {
        archiver.sources.borrow().keys().cloned().collect()
    };
    let mut result = Ok(());
    for keyspace in keyspaces {
        for id in timelines_in(&archiver.store, &keyspace).await? {
            let deleting = async |listing: Timeline| delete_in(archiver, &listing).await;
            result = result.and(archiver.with_listing(&keyspace, id, deleting).await);
        }
    }
    result
}

async fn delete_in(archiver: &Archiver, listing: &Timeline) -> Result<(), ArchiveError> {
    let Timeline { keyspace, id, .. } = listing;
    archiver.store.remove_abandoned(&format!("{keyspace}/{id}")).await;
    let [snapshots, events] = listing.expired(Time::now().minus(archiver.args.retention));
    // A snapshot without its events would look like a gap, so it goes first.
    for names in [&snapshots, &events] {
        let paths: Vec<_> = names.iter().map(|name| listing.path_of(*name)).collect();
        archiver.store.delete(&paths).await?;
    }
    if let count @ 1.. = snapshots.len() + events.len() {
        log(format_args!("keyspace {keyspace}: deleted {count} expired objects of timeline {id}"));
    }
    Ok(())
}
