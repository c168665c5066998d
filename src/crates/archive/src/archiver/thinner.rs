//! Thins the additional backups of the native keys, also those of earlier timelines.
//!
//! Invariants:
//! - Only a rule and a retention that the archive stores delete anything.
//! - A round begins only when the cluster has just answered. So after the loss of the cluster, all hosts of a
//!   restore find the same backups.

use std::time::Duration;

use distribkv_base::keyspace::DEFAULT_NAME;
use tokio::time::sleep;

use super::end::End;
use super::session::Session;
use super::shared::Archiver;
use crate::error::ArchiveError;
use crate::history::History;
use crate::marker::Markers;
use crate::name::TimelineId;
use crate::native_backups::{FOLDER, NativeBackups, folder_of};
use crate::retention::Retentions;
use crate::thinning::Thinning;
use crate::time::Time;
use crate::timeline::{Listing, timelines_in};

/// The longest time for which the upload of a sealed backup is assumed to continue.
const FINISH_TIME_MAX: Duration = Duration::from_secs(3600);

pub async fn keep_thinning(session: &Session<'_>) -> Result<!, End> {
    let archiver = session.archiver;
    let mut retries = session.retries("thinning the backups of the native keys", Duration::ZERO);
    let mut pause = Thinning::default().first_age();
    loop {
        let checks = session.native.checks.get();
        // A gap is listed only when a snapshot follows it.
        let is_gap_listed = || session.base.get().is_some() || session.source.is_paused.get();
        let has_answered = || session.native.checks.get() > checks && session.continues_archive();
        session.wait_until(|| has_answered() && is_gap_listed()).await;
        match thin_all(archiver).await {
            Ok(rule) => {
                retries.succeeded();
                pause = rule.first_age();
            }
            Err(error) => retries.report(&error.into()),
        }
        sleep(pause.min(archiver.list_interval())).await;
    }
}

async fn thin_all(archiver: &Archiver) -> Result<Thinning, ArchiveError> {
    let store = &archiver.store;
    // The flag is stored once. Afterwards that of a later run applies.
    let known = archiver.thinning.borrow().clone();
    if let (None, Some(wanted)) = (&known, &archiver.config.native_thinning) {
        wanted.store(store).await?;
    }
    let stored = Thinning::read(store).await?;
    let rule = stored.clone().or(known.clone()).unwrap_or_default();
    if stored.is_none() {
        rule.store(store).await?;
    }
    if known.as_ref() != Some(&rule) {
        archiver.log(format_args!("the thinning of the native backups is {rule}"));
        archiver.thinning.replace(Some(rule.clone()));
    }
    let retention = Retentions::read(store).await?.of(DEFAULT_NAME);
    let mut result = Ok(());
    for id in timelines_in(store, FOLDER).await? {
        result = result.and(thin(archiver, id, &rule, retention).await);
    }
    result.map(|()| rule)
}

async fn thin(
    archiver: &Archiver,
    id: TimelineId,
    rule: &Thinning,
    retention: Option<Duration>,
) -> Result<(), ArchiveError> {
    let (store, passed) = (&archiver.store, archiver.passed_time());
    // After an outage, the time of the retention catches up slowly. Thinning cannot wait for it, because new
    // backups keep arriving. A wrong clock can only thin early, and leaves the last backup of each period.
    let now = archiver.now().min(Time::now()).max(passed);
    let retention = retention.map(|it| it + now.since(passed));
    let backups = NativeBackups::list(store, DEFAULT_NAME, id).await?;
    let mut dropped = rule.dropped(&backups, &[], now, retention);
    // The listing of the events is long, so it is read only if it matters.
    if !dropped.is_empty() {
        let _permit = archiver.listings.acquire().await;
        let markers = Markers::read(store).await?;
        let history =
            History::new(Listing::read(store, DEFAULT_NAME, id, 0).await?, &markers, archiver.now());
        dropped = rule.dropped(&backups, &history.dated.gaps(), now, retention);
    }
    store.remove_abandoned(&folder_of(id)).await;
    store.delete(&Vec::from_iter(dropped.iter().map(|it| it.path.clone()))).await?;
    let orphans = backups.orphans.iter().filter(|it| passed.since(it.end) > FINISH_TIME_MAX);
    let seals = dropped.iter().filter_map(|it| it.seal_path(id)).chain(orphans.map(|it| it.path.clone()));
    store.delete(&Vec::from_iter(seals)).await?;
    if !dropped.is_empty() {
        archiver.log(format_args!("thinned {} backups of the native keys in timeline {id}", dropped.len()));
    }
    Ok(())
}
