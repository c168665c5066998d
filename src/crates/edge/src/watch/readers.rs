//! All reads from the replica. The feed follows the newest revision while there are watchers. The history
//! reader runs while watchers are behind the window. Each has one read in flight, for any number of watchers.
//!
//! A replica that is under repair, is closed or shuts down ends the streams. Other failures are retried.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::Revision;
use distribkv_base::planted::PlantedBug;
use distribkv_env::Env;
use distribkv_shard::route::call::{Consistency, Failure, FailureKind};
use distribkv_state::mvcc::{Answer, Event, EventsQuery, Pin, Position, Query, Refusal};

use super::coverage::Coverage;
use super::page::{Draft, Page};
use super::pages::Pages;
use super::shared::Shared;
use super::source::Source;
use super::throttle::{Account, Cost};
use super::watchers::Wanted;
use crate::keyspace::{KeyspaceError, Served};

/// The timeout of one read.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a failed read.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// A larger page is encoded on another thread, because it would block the executor for milliseconds.
const INLINE_ENCODE_BYTES_MAX: usize = 2 << 20;

/// While the feed is behind, each of its pages is twice as large as the last, up to this factor. One read
/// takes a turn of the replica, which may apply many pages of changes.
const FEED_GROWTH_MAX: usize = 16;

/// The feed pauses to batch its reads only after a page with this number of revisions.
const BUSY_REVISIONS_MIN: u64 = 8;
/// After this number of pages of one revision, the feed reads only the keys that are watched.
const LARGE_REVISION_PAGES: usize = 4;

/// The previous values of one revision may take this multiple of the memory for events. The state machine
/// does not limit them.
const PREVIOUS_FACTOR_MAX: usize = 4;
/// A whole revision may take as much, or this multiple of the memory for watchers: a quarter of the node's.
const REVISION_FACTOR_MAX: usize = 2;

/// The readable revisions of the replica.
#[derive(Clone, Copy)]
pub(super) struct Bounds {
    pub(super) compacted: Revision,
    pub(super) newest: Revision,
}

/// The events of whole revisions.
struct Revisions {
    /// The first events of a large revision.
    draft: Draft,
    events: Vec<Event>,
    end: Revision,
    /// Whether the replica has later revisions.
    has_more: bool,
}

/// Reads the bounds of the history. A linearizable read is retried until there is a leader.
pub(super) async fn read_bounds<E: Env, K: Source>(
    shared: Rc<Shared<E, K>>,
    consistency: Consistency,
) -> Result<Bounds, Failure> {
    loop {
        match shared.source.read(Query::Summary, consistency, shared.env.now() + READ_TIMEOUT).await {
            Ok(Served { revision, term, value: Answer::Summary { compacted, .. } }) => {
                shared.term.set(term);
                return Ok(Bounds { compacted, newest: revision });
            }
            Ok(served) => unreachable!("the local replica answered a Summary with {:?}", served.value),
            Err(KeyspaceError::Failed(failure)) if ends_streams(&failure) => return Err(failure),
            Err(KeyspaceError::Refused(Refusal::Closed)) => {
                return Err(Failure::of(FailureKind::ShuttingDown));
            }
            Err(_) => shared.env.sleep(RETRY_DELAY).await,
        }
    }
}

/// Starts the feed after the revision `newest`, unless it runs.
pub(super) fn start_feed<E: Env, K: Source>(shared: &Rc<Shared<E, K>>, newest: Revision) {
    if !shared.is_feeding.replace(true) {
        shared.pages.replace(Pages::starting_at(newest.next()));
        shared.watchers.borrow_mut().seed(shared.env.random());
        shared.env.spawn(feed(Rc::clone(shared)));
    }
}

/// Starts the history reader, unless it runs.
pub(super) fn start_history<E: Env, K: Source>(shared: &Rc<Shared<E, K>>) {
    if !shared.is_reading_history.replace(true) {
        shared.env.spawn(read_history(Rc::clone(shared)));
    }
}

async fn feed<E: Env, K: Source>(shared: Rc<Shared<E, K>>) {
    let (mut term, mut growth) = (shared.term.get(), 1);
    // One page must not evict the whole window.
    let growth_max =
        (shared.limits.window_bytes_max / 2 / shared.limits.page_bytes_max).clamp(1, FEED_GROWTH_MAX);
    let (pin, all) = (Pin::default(), Coverage::all());
    shared.core.feeds.update(|feeds| feeds + 1);
    while shared.watchers.borrow().len() > 0 {
        shared.share_pages();
        let from = shared.pages.borrow().end();
        let has_previous = shared.watchers.borrow().any_wants_previous();
        let mut wanted = Wanted { from, coverage: Coverage { has_previous, ..all.clone() } };
        let next_read = shared.env.now() + shared.limits.feed_interval;
        match read_revisions(&shared, &mut wanted, &pin, Some(growth)).await {
            Ok(read) if read.end <= from => {}
            // A watcher that was created during the read needs more than it returned.
            Ok(_) if !has_previous && shared.watchers.borrow().any_wants_previous() => continue,
            Ok(Revisions { draft, mut events, end, has_more }) => {
                if shared.planted.is(PlantedBug::WatchEventLostAtLeaderChange) && term != shared.term.get() {
                    term = shared.term.get();
                    events.retain(|event| event.kv.mod_revision > from);
                }
                publish(&shared, encode(&shared, wanted, end, draft, events).await);
                growth = if has_more { (2 * growth).min(growth_max) } else { (growth / 2).max(1) };
                if has_more || end.0 - from.0 < BUSY_REVISIONS_MIN {
                    // The streams send this page first.
                    futures_lite::future::yield_now().await;
                    continue;
                }
            }
            // The replica has skipped entries by installing a table, or has released the pin. Or the
            // revision is too large for the window.
            Err(KeyspaceError::Refused(Refusal::Compacted { compacted })) => {
                shared.watchers.borrow_mut().wake_idle(from, |_| true);
                shared.pages.replace(Pages::starting_at(compacted.max(from)));
            }
            Err(error) => {
                growth = 1;
                back_off(&shared, error).await;
            }
        }
        let pause = next_read.since(shared.env.now());
        if !pause.is_zero() {
            shared.env.sleep(pause).await;
        }
    }
    shared.pages.take();
    shared.watchers.take();
    shared.is_feeding.set(false);
    shared.core.feeds.update(|feeds| feeds - 1);
    shared.share_pages();
}

/// Adds a page to the window, and wakes the streams that wait for it.
fn publish<E: Env, K: Source>(shared: &Shared<E, K>, page: Page) {
    shared.throttle.record_writes(&page);
    shared.watchers.borrow_mut().wake_matching(&page);
    shared.pages.borrow_mut().extend_window(page, &shared.limits);
    for signal in shared.awaiting_feed.take().values() {
        signal.raise();
    }
}

async fn read_history<E: Env, K: Source>(shared: Rc<Shared<E, K>>) {
    let mut account = Account::default();
    for round in 0.. {
        // Streams run first: they use the last page, and their watchers join the next read.
        futures_lite::future::yield_now().await;
        shared.throttle.admit(&shared.env, &mut account).await;
        let Some(mut wanted) = shared.watchers.borrow_mut().wanted(round) else { break };
        match read_revisions(&shared, &mut wanted, &Pin::default(), None).await {
            Ok(read) if read.end <= wanted.from => shared.env.sleep(RETRY_DELAY).await,
            Ok(Revisions { draft, events, end, .. }) => {
                let page = encode(&shared, wanted, end, draft, events).await;
                let checked = shared.watchers.borrow_mut().offer(&page, shared.pages.borrow().start());
                shared.throttle.charge(&mut account, Cost::of_read(&page).plus(Cost::of_searches(checked)));
                shared.pages.borrow_mut().cache(page, &shared.limits);
                shared.share_pages();
            }
            Err(KeyspaceError::Refused(Refusal::Compacted { compacted })) => {
                shared.watchers.borrow_mut().overtake(compacted);
            }
            Err(error) => back_off(&shared, error).await,
        }
    }
    if !shared.is_feeding.get() {
        shared.pages.take();
    }
    shared.share_pages();
    shared.is_reading_history.set(false);
}

/// Reads until the first revision is complete, and drops an incomplete last one. The watchers of a revision
/// that exceeds the memory see a compaction. `feed_growth` is `None` for a read of the history.
async fn read_revisions<E: Env, K: Source>(
    shared: &Shared<E, K>,
    wanted: &mut Wanted,
    pin: &Pin,
    feed_growth: Option<usize>,
) -> Result<Revisions, KeyspaceError> {
    let (mut events, mut pages, mut previous_bytes) = (Vec::new(), 0, 0);
    let start = Position { revision: wanted.from, sub: 0 };
    let (mut from, mut draft) = (start, Draft::default());
    let previous_bytes_max = PREVIOUS_FACTOR_MAX * shared.limits.event_bytes_max;
    let bytes_max = previous_bytes_max.max(REVISION_FACTOR_MAX * shared.limits.watcher_bytes_max);
    loop {
        let query = EventsQuery {
            from,
            keys: wanted.coverage.span.to_range(),
            wants_previous: wanted.coverage.has_previous,
            is_live: feed_growth.is_some(),
            bytes_max: shared.limits.page_bytes_max * feed_growth.unwrap_or(1),
        };
        let keys = Arc::clone(&wanted.coverage.keys);
        let served = shared.source.follow_keys(query, keys, pin, shared.env.now() + READ_TIMEOUT).await?;
        shared.term.set(served.term);
        let next = served.value.next;
        let previous = served.value.events.iter().filter_map(|event| event.previous.as_ref());
        previous_bytes += previous.map(|kv| kv.value.len()).sum::<usize>();
        events.extend(served.value.events);
        if next.revision > wanted.from || next <= from {
            events.truncate(events.partition_point(|event| event.kv.mod_revision < next.revision));
            return Ok(Revisions {
                draft,
                events,
                end: next.revision,
                has_more: next.revision <= served.revision,
            });
        }
        (from, pages) = (next, pages + 1);
        if shared.watchers.borrow().len() == 0 {
            break;
        }
        let has_previous = wanted.coverage.has_previous;
        if previous_bytes > previous_bytes_max || draft.weight() > bytes_max {
            // The feed leaves such watchers to the history reader, which tries again with only their keys.
            if feed_growth.is_none() {
                let keys = draft.keys().chain(events.iter().map(|event| &event.kv.key[..])).collect();
                shared.watchers.borrow_mut().overtake_keys(wanted.from, keys, has_previous);
                break;
            }
            if !has_previous {
                return Err(KeyspaceError::Refused(Refusal::Compacted { compacted: wanted.from.next() }));
            }
            // The keys are narrowed again below, perhaps for watchers that were created meanwhile.
            wanted.coverage = Coverage::all();
            (events, draft, pages, previous_bytes) = Default::default();
            from = start;
        }
        if pages == LARGE_REVISION_PAGES
            && feed_growth.is_some()
            && let Some(watched) = shared.watchers.borrow().coverage()
        {
            events.retain(|event| watched.keys.contains(&event.kv.key));
            wanted.coverage = Coverage { has_previous: wanted.coverage.has_previous, ..watched };
        }
        if pages >= LARGE_REVISION_PAGES {
            draft.append(std::mem::take(&mut events));
        }
    }
    Ok(Revisions { draft: Draft::default(), events: Vec::new(), end: wanted.from, has_more: true })
}

async fn encode<E: Env, K>(
    shared: &Shared<E, K>,
    wanted: Wanted,
    end: Revision,
    draft: Draft,
    events: Vec<Event>,
) -> Page {
    let versions = events.iter().flat_map(|event| event.previous.iter().chain([&event.kv]));
    let bytes: usize = versions.map(|kv| size_of_val(kv) + kv.key.len() + kv.value.len()).sum();
    let is_short = bytes + draft.weight() <= INLINE_ENCODE_BYTES_MAX;
    let memory = shared.memory.clone();
    let encoding = move || Page::new(wanted.from..end, wanted.coverage, draft, events, &memory);
    if is_short { encoding() } else { shared.env.offload(encoding).await }
}

async fn back_off<E: Env, K: Source>(shared: &Shared<E, K>, error: KeyspaceError) {
    match error {
        KeyspaceError::Failed(failure) if ends_streams(&failure) => shared.watchers.borrow().fail(&failure),
        KeyspaceError::Refused(Refusal::Closed) => {
            shared.watchers.borrow().fail(&Failure::of(FailureKind::ShuttingDown))
        }
        _ => {}
    }
    shared.env.sleep(RETRY_DELAY).await;
}

fn ends_streams(failure: &Failure) -> bool {
    matches!(failure.kind, FailureKind::Damaged | FailureKind::ShuttingDown)
}
