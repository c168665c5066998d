//! Deletes expired objects, also those of earlier timelines and deleted keyspaces.
//!
//! Invariants:
//! - Only a retention that is stored in the archive deletes anything.
//! - No single clock makes an object expire.

use std::time::Duration;

use distribkv_base::keyspace::DEFAULT_NAME;
use tokio::time::sleep;

use super::shared::Archiver;
use crate::cluster_objects::ClusterObjects;
use crate::error::ArchiveError;
use crate::history::History;
use crate::log::expiry::{delete_expired, keep_earlier_bases};
use crate::log::objects::StoredLog;
use crate::marker::{self, MARKERS_MAX, Markers};
use crate::name::{Name, TimelineId};
use crate::retention::{Retentions, text_of};
use crate::time::Time;
use crate::timeline::{Listing, Span, keyspaces_in, timelines_in};

const START_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub async fn keep_deleting(archiver: &Archiver) -> ! {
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

/// Stores the flag of this run once. Afterwards that of a later run applies.
pub async fn agree_on_retention(archiver: &Archiver) -> Result<Retentions, ArchiveError> {
    let (config, name) = (&archiver.config, archiver.config.keyspace());
    let mut retentions = Retentions::read(&archiver.store).await?;
    let (before, known) = (retentions.of(name), archiver.retention.get());
    if let Some(wanted) = known.or(config.retention)
        && (known.is_none() || before.is_none())
    {
        retentions.set(&archiver.store, (!config.all_keyspaces).then_some(name), wanted).await?;
    }
    archiver.retention.set(retentions.of(name));
    match retentions.of(name) {
        None => archiver
            .warn("warning: nothing expires, because the archive has no retention yet: pass --retention"),
        Some(retention) if known != Some(retention) => {
            let earlier =
                before.filter(|it| *it != retention).map(|it| format!(" in place of {}", text_of(it)));
            archiver.log(format_args!(
                "the retention is {}{}",
                text_of(retention),
                earlier.unwrap_or_default()
            ));
        }
        Some(_) => {}
    }
    Ok(retentions)
}

async fn delete_all(archiver: &Archiver) -> Result<(), ArchiveError> {
    let store = &archiver.store;
    let retentions = agree_on_retention(archiver).await?;
    let keyspaces = if archiver.config.all_keyspaces {
        keyspaces_in(store).await?
    } else {
        vec![archiver.config.keyspace().into()]
    };
    let markers = Markers::read(store).await?;
    let mut result = Ok(());
    for keyspace in keyspaces {
        let Some(retention) = retentions.of(&keyspace) else { continue };
        for id in timelines_in(store, &keyspace).await? {
            result = result.and(delete_in(archiver, &keyspace, id, retention, &markers).await);
        }
    }
    store.remove_abandoned(marker::FOLDER).await;
    let markers = marker::list(store).await?.into_iter().skip(MARKERS_MAX);
    result.and(store.delete(&Vec::from_iter(markers.map(|(_, path)| path))).await)
}

async fn delete_in(
    archiver: &Archiver,
    keyspace: &str,
    id: TimelineId,
    retention: Duration,
    markers: &Markers,
) -> Result<(), ArchiveError> {
    let store = &archiver.store;
    let history =
        History::new(Listing::read(store, keyspace, id, 0).await?, &Markers::default(), archiver.now());
    let mut objects = ClusterObjects::list(store, keyspace, id).await?;
    store.remove_abandoned(&format!("{keyspace}/{id}")).await;
    store.remove_abandoned(&objects.folder).await;
    let limit = archiver.passed_time().minus(retention);
    let [snapshots, events] = history.dated.expired(limit);
    let base = history.dated.base_at(limit).map(|it| it.time.min(limit)).unwrap_or_default();
    let mut periods = vec![base..=Time(u64::MAX)];
    for Span { start, end } in history.dated.held(limit) {
        // The users of an idle keyspace may have changed after its last object.
        let idle = markers.of(id).map(|it| it.mark).filter(|it| it.revision == end.revision);
        periods.push(start.time..=objects.end_of_span(idle.map(|it| it.time).fold(end.time, Time::max)));
    }
    let log = StoredLog { store, timeline: id };
    if keyspace == DEFAULT_NAME {
        keep_earlier_bases(log, &mut objects, &periods, archiver.now()).await?;
    }
    let others = objects.expired(&periods);
    let path_of = |name: &Name| history.stored.path_of(history.stored_name(*name));
    let mut count = 0;
    // A snapshot without its events would look like a gap, so it goes first.
    for paths in [snapshots.iter().map(path_of).collect(), events.iter().map(path_of).collect(), others] {
        store.delete(&paths).await?;
        count += paths.len();
    }
    if keyspace == DEFAULT_NAME {
        count += delete_expired(log, &objects, &periods, limit).await?;
    }
    if count > 0 {
        archiver.log(format_args!("keyspace {keyspace}: deleted {count} expired objects of timeline {id}"));
    }
    Ok(())
}
