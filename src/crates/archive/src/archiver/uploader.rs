//! Uploads the batches of a session in order, each after the records of the settings that preceded it.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout, timeout_at};

use super::session::{RETRY_DELAY_MAX, Session};
use crate::cluster_objects::folder_of;
use crate::fault::Fault;
use crate::name::Name;

/// The longest time for which events wait for the settings. The cluster may just have been lost.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns when the session is closing and its last batch is stored.
pub async fn upload_batches(session: &Session<'_>) -> Result<(), Fault> {
    let mut due = Instant::now();
    let mut marked_revision = None;
    loop {
        let has_work = || is_urgent(session) || session.records.borrow().next().is_some();
        let _ = timeout_at(due, session.wait_until(has_work)).await;
        upload_records(session).await?;
        if Instant::now() < due && !is_urgent(session) {
            continue;
        }
        due = Instant::now() + session.archiver.config.interval;
        let is_last = session.is_closing.get();
        let has_events = session.batch.borrow().has_events();
        let mark = session.batch.borrow().reached_marks().last().copied();
        // Without a snapshot, marks alone would only leave a timeline that restores nothing.
        let mark = if has_events || session.base.get().is_some() { mark } else { None };
        // The marker stands for the further marks of an idle keyspace.
        if has_events || mark.is_some_and(|it| is_last || Some(it.revision) != marked_revision) {
            upload_batch(session).await?;
            marked_revision = mark.map(|it| it.revision).or(marked_revision);
        }
        if let Some(mark) = mark {
            session.note_position(mark);
        }
        if is_last {
            return Ok(());
        }
    }
}

fn is_urgent(session: &Session<'_>) -> bool {
    let batch = session.batch.borrow();
    let is_awaited = (session.stored.get() + 1..=batch.last()).contains(&session.awaited.get());
    session.is_closing.get() || batch.is_full() || is_awaited
}

async fn upload_records(session: &Session<'_>) -> Result<(), Fault> {
    loop {
        let Some((name, object)) = session.records.borrow().next() else { return Ok(()) };
        let path = format!("{}/{name}", folder_of(&session.source.name, session.timeline));
        put(session, "uploading users and settings", &path, object).await?;
        session.records.borrow_mut().note_stored();
        session.notify();
    }
}

async fn upload_batch(session: &Session<'_>) -> Result<(), Fault> {
    let may_wait = !session.batch.borrow().is_full() && !session.is_closing.get();
    let (events, _memory) = session.batch.borrow_mut().take(session.timeline);
    session.notify();
    let (name, event_bytes) = (events.name, events.changes.len() as u64);
    // Each mark has read the settings, so only later events can follow an unknown change.
    if may_wait && events.marks.last().is_none_or(|it| it.revision < name.last) {
        let _ = timeout(SETTINGS_TIMEOUT, session.record_settings()).await;
    }
    upload_records(session).await?;
    let object = Bytes::from(events.encode());
    drop(events);
    let path = Name::Events(name).path(&session.source.name, session.timeline);
    put(session, "uploading events", &path, object).await?;
    session.stored.set(name.last);
    session.event_bytes.update(|it| it + event_bytes);
    session.notify();
    Ok(())
}

async fn put(session: &Session<'_>, task: &str, path: &str, object: Bytes) -> Result<(), Fault> {
    let archiver = session.archiver;
    let mut retries = session.retries(task, RETRY_DELAY_MAX);
    let put = async || {
        let _permit = archiver.uploads.acquire().await;
        archiver.store.put(path, object.clone()).await
    };
    while let Err(error) = put().await {
        retries.after(error.into()).await?;
    }
    retries.succeeded();
    archiver.counters.uploaded_bytes.update(|it| it + object.len() as u64);
    archiver.has_worked.update(|it| it || session.base.get().is_some());
    Ok(())
}
