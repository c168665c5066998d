//! Uploads the batches of a session in order.
//!
//! An idle keyspace gets an object without events, which shows that nothing was missed. It
//! replaces the previous one.

use bytes::Bytes;
use distribkv_archive::name::Name;
use tokio::time::{Instant, timeout_at};

use super::session::{RETRY_DELAY_MAX, Session};
use crate::failure::Failure;

/// Each request costs money. So idle keyspaces take turns if there are more than this.
const IDLE_OBJECTS_PER_INTERVAL_MAX: u32 = 32;

/// Returns when the session is closing and its last batch is stored.
pub async fn upload_batches(session: &Session<'_>) -> Result<(), Failure> {
    let interval = session.archiver.args.interval;
    let mut due = Instant::now();
    let mut idle_due = due;
    let mut marked_revision = None;
    let mut replaceable = None;
    loop {
        let _ = timeout_at(due, session.wait_until(|| is_urgent(session))).await;
        let now = Instant::now();
        due = now + interval;
        let is_last = session.is_closing.get();
        let has_events = session.batch.borrow().has_events();
        let mark = session.batch.borrow().reached_marks().last().copied();
        // Without a snapshot, marks alone would only leave a timeline that restores nothing.
        let mark = mark.filter(|_| has_events || session.base.get().is_some());
        let has_news = has_events || mark.is_some_and(|it| Some(it.revision) != marked_revision);
        if has_news || (mark.is_some() && (is_last || now >= idle_due)) {
            let path = upload(session).await?;
            let keyspaces = session.archiver.sources.borrow().len() as u32;
            idle_due = now + interval * keyspaces.div_ceil(IDLE_OBJECTS_PER_INTERVAL_MAX);
            marked_revision = mark.map(|it| it.revision).or(marked_revision);
            if has_news {
                replaceable = None;
            } else if let Some(old) = replaceable.replace(path.clone()).filter(|old| *old != path) {
                // Retention deletes it otherwise, and reports a missing permission.
                let _ = session.archiver.store.delete(&[old]).await;
            }
        }
        if let Some(mark) = mark {
            session.note_stored(mark.time);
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

/// Stores the batch, and returns its path.
async fn upload(session: &Session<'_>) -> Result<String, Failure> {
    let archiver = session.archiver;
    let (events, _memory) = session.batch.borrow_mut().take(session.timeline);
    session.notify();
    let (name, event_bytes) = (events.name, events.changes.len() as u64);
    let path = Name::Events(name).path(&session.source.name, session.timeline);
    let object = Bytes::from(events.encode());
    drop(events);
    let mut retries = session.retries("uploading events", RETRY_DELAY_MAX);
    let put = async || {
        let _permit = archiver.uploads.acquire().await;
        archiver.store.put(&path, object.clone()).await
    };
    while let Err(error) = put().await {
        retries.after(error.into()).await?;
    }
    retries.succeeded();
    archiver.counters.uploaded_bytes.update(|it| it + object.len() as u64);
    archiver.has_worked.update(|it| it || session.base.get().is_some());
    session.stored.set(name.last);
    session.event_bytes.update(|it| it + event_bytes);
    session.notify();
    Ok(path)
}
