//! The watchers of one client, and the order of their responses.
//!
//! Invariants:
//! - New responses are made only when all earlier ones were taken, except for the last one of a watcher that
//!   loses its permission.
//! - Progress is reported only for idle watchers, and only once the window has reached every revision that
//!   the client may have seen: on this stream, or on another node before it resumed here.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;

use distribkv_base::ids::Revision;
use distribkv_base::planted::PlantedBug;
use distribkv_env::Env;
use distribkv_shard::route::call::Failure;
use distribkv_state::mvcc::{KEY_BYTES_MAX, KeyRange};
use futures_lite::future::or;

use super::batch::Batch;
use super::coverage::Scope;
use super::messages::{Body, Create, Response, WatchId};
use super::page::Cursor;
use super::readers::{self, Bounds};
use super::requests::{Due, Request, Requests};
use super::shared::Shared;
use super::source::Source;
use super::span::Span;
use super::throttle::{Account, Cost};
use super::watchers::{self, Inbox, Watcher, WatcherState};
use crate::limits::pool::Allocation;

/// The longest bound of a range: the longest key, and a byte that makes the end exclusive.
const BOUND_BYTES_MAX: usize = KEY_BYTES_MAX + 1;

// Clients compare the first two reasons with etcd's.
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
const KEY_TOO_LONG: &str = "the key or range end of the watcher exceeds 64 KiB";
pub(crate) const TOO_MANY: &str = "too many watchers of this client for the memory of this node";

/// The capacity that an empty queue of responses keeps.
const RESPONSES_KEPT: usize = 4;

/// The reason why a stream continues.
enum Work {
    Requests(Result<Due, Failure>),
    /// An interval of the progress notifications has ended.
    Notify,
    /// The throttle admits a response.
    Deliver,
    /// Another task has changed the inbox or the window.
    Check,
}

/// The watchers of one client. Requests take effect in order, while [`Self::next`] runs. Dropping the stream
/// removes its watchers.
pub struct WatchStream<E: Env, K: Source> {
    shared: Rc<Shared<E, K>>,
    number: u64,
    inbox: Rc<Inbox>,
    requests: Requests,
    responses: VecDeque<Response>,
    slots: BTreeMap<WatchId, usize>,
    starts: BTreeSet<(Revision, WatchId)>,
    next_id: WatchId,
    /// The highest revision that was sent to the client or read for a request.
    seen: Revision,
    /// The number of unanswered progress requests.
    progress_owed: u64,
    notify_timer: Option<Pin<Box<dyn Future<Output = ()>>>>,
    account: Account,
    prefers_events: bool,
    /// The memory of the watchers, if it counts for a client.
    memory: Option<Allocation>,
}

impl<E: Env, K: Source> WatchStream<E, K> {
    pub(super) fn new(shared: Rc<Shared<E, K>>, memory: Option<Allocation>) -> Self {
        shared.streams.set(shared.streams.get() + 1);
        Self {
            number: shared.next_stream.replace(shared.next_stream.get() + 1),
            shared,
            inbox: Rc::default(),
            requests: Requests::default(),
            responses: VecDeque::new(),
            slots: BTreeMap::new(),
            starts: BTreeSet::new(),
            next_id: WatchId(0),
            seen: Revision(0),
            progress_owed: 0,
            notify_timer: None,
            account: Account::default(),
            prefers_events: false,
            memory,
        }
    }

    /// Whether the queue of requests has room. A caller that serves a client stops reading it otherwise.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.requests.has_room()
    }

    /// The memory of the queued requests and responses, without events.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.requests.bytes() + self.responses.len() * size_of::<Response>()
    }

    /// Whether no response can follow without a further request.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.slots.is_empty() && self.queued_bytes() == 0 && self.progress_owed == 0
    }

    /// The keys of all watchers, including those that are only requested.
    pub fn ranges(&self) -> impl Iterator<Item = KeyRange> {
        let created =
            self.slots.values().map(|slot| self.shared.watchers.borrow()[*slot].cursor.scope.span.to_range());
        created.chain(self.requests.spans().map(Span::to_range))
    }

    /// Removes the watchers whose keys are not permitted, each with a [`Body::Rejected`] under its id.
    /// Requests for such watchers are rejected.
    pub(crate) fn retain(&mut self, is_permitted: impl Fn(&KeyRange) -> bool, reason: &str) {
        let keys_of = |slot: usize| self.shared.watchers.borrow()[slot].cursor.scope.span.to_range();
        let denied: Vec<_> = self
            .slots
            .iter()
            .filter(|(_, slot)| !is_permitted(&keys_of(**slot)))
            .map(|(id, _)| *id)
            .collect();
        for id in denied {
            self.remove(id);
            self.respond(id, self.seen, Body::Rejected(reason.into()));
        }
        self.requests.reject_unless(|span| is_permitted(&span.to_range()), reason);
    }

    /// Requests a watcher. The response is [`Body::Created`] or [`Body::Rejected`].
    pub fn create(&mut self, mut options: Create) {
        let keys = std::mem::take(&mut options.keys);
        if keys.key.len().max(keys.end.len()) > BOUND_BYTES_MAX {
            return self.reject(KEY_TOO_LONG);
        }
        match Span::of(&keys) {
            Some(span) => self.requests.push(Request::Create { span, options }),
            None => self.reject(EMPTY_RANGE),
        }
    }

    /// Answers a request for a watcher with [`Body::Rejected`], in its place among the other requests.
    pub fn reject(&mut self, reason: impl Into<String>) {
        self.requests.push(Request::Reject(reason.into()));
    }

    /// Removes a watcher. The response is [`Body::Canceled`]. An unknown id gets no response.
    pub fn cancel(&mut self, id: WatchId) {
        self.requests.push(Request::Cancel(id));
    }

    /// Requests one [`Body::Progress`] for all watchers. It is sent when all of them have caught up.
    pub fn request_progress(&mut self) {
        self.requests.push(Request::Progress);
    }

    /// Waits for the next response. Dropping the future loses nothing. It must not be kept without being
    /// polled, because it may hold the first place in the throttle's queue.
    ///
    /// # Errors
    /// The replica is under repair or shuts down. The client has to resume on another node.
    pub async fn next(&mut self) -> Result<Response, Failure> {
        loop {
            if let Some(response) = self.step().await? {
                return Ok(response);
            }
        }
    }

    /// Like [`Self::next`], but also returns after work without a response, which may have made room for
    /// requests.
    ///
    /// # Errors
    /// As for [`Self::next`].
    pub async fn step(&mut self) -> Result<Option<Response>, Failure> {
        if self.responses.is_empty() {
            if let Some(failure) = self.inbox.failure.borrow().clone() {
                return Err(failure);
            }
            self.answer_progress();
        }
        if self.responses.is_empty() {
            self.responses.shrink_to(RESPONSES_KEPT);
            match self.wait().await {
                Work::Requests(Ok(due)) => self.answer(due),
                Work::Requests(Err(failure)) => _ = self.inbox.failure.replace(Some(failure)),
                Work::Notify => self.notify(),
                Work::Deliver => self.deliver(),
                Work::Check => {}
            }
            // Under load, the watchers are idle only right after a delivery.
            self.answer_progress();
        }
        Ok(self.responses.pop_front())
    }

    async fn wait(&mut self) -> Work {
        let Self { shared, inbox, requests, notify_timer, account, .. } = self;
        let control = poll_fn(|context| {
            if let Poll::Ready(due) = requests.poll_due(shared, context) {
                return Poll::Ready(Work::Requests(due));
            }
            let Some(timer) = notify_timer else { return Poll::Pending };
            timer.as_mut().poll(context).map(|()| Work::Notify)
        });
        let events = async {
            if inbox.first_ready().is_none() {
                inbox.signal.wait().await;
                return Work::Check;
            }
            shared.throttle.admit(&shared.env, account).await;
            Work::Deliver
        };
        // The order alternates, so that neither kind of work starves the other.
        self.prefers_events = !self.prefers_events;
        if self.prefers_events { or(events, control).await } else { or(control, events).await }
    }

    fn respond(&mut self, watch: WatchId, revision: Revision, body: Body) {
        self.seen = self.seen.max(revision);
        self.responses.push_back(Response { watch, revision, term: self.shared.term.get(), body });
    }

    fn answer(&mut self, Due { requests, bounds }: Due) {
        self.seen = self.seen.max(bounds.newest);
        for request in requests {
            match request {
                Request::Create { span, options } => match self.admit(&span, options.id) {
                    Ok(id) => self.add(id, span, &options, bounds),
                    Err(reason) => self.respond(WatchId::NONE, bounds.newest, Body::Rejected(reason.into())),
                },
                Request::Reject(reason) => self.respond(WatchId::NONE, bounds.newest, Body::Rejected(reason)),
                Request::Cancel(id) if self.remove(id) => self.respond(id, bounds.newest, Body::Canceled),
                Request::Cancel(_) => {}
                Request::Progress => self.progress_owed += 1,
            }
            self.answer_progress();
        }
    }

    /// Allocates the memory of a new watcher. Returns its id, or the reason to reject it.
    fn admit(&mut self, span: &Span, chosen: Option<WatchId>) -> Result<WatchId, &'static str> {
        if chosen.is_some_and(|id| self.slots.contains_key(&id)) {
            return Err(DUPLICATE_ID);
        }
        let weight = watchers::weight(span);
        if self.shared.watchers.borrow().bytes() + weight > self.shared.limits.watcher_bytes_max
            || self.memory.as_mut().is_some_and(|memory| !memory.try_grow(weight))
        {
            return Err(TOO_MANY);
        }
        if let Some(id) = chosen {
            return Ok(id);
        }
        loop {
            let id = self.next_id;
            self.next_id.0 += 1;
            if !self.slots.contains_key(&id) {
                return Ok(id);
            }
        }
    }

    fn add(&mut self, id: WatchId, span: Span, options: &Create, Bounds { compacted, newest }: Bounds) {
        self.respond(id, newest, Body::Created);
        let start = options.start.unwrap_or(newest.next()).max(Revision(1));
        if start < compacted {
            self.release(&span);
            return self.respond(id, Revision(0), Body::Compacted(compacted));
        }
        let repeats = self.shared.planted.is(PlantedBug::WatchEventRepeatedAfterResume);
        let next = if repeats && options.start > Some(Revision(1)) { before(start) } else { start };
        let Create { omits_puts, omits_deletes, allows_fragments, wants_progress, .. } = *options;
        let scope = Scope { span, has_previous: options.wants_previous };
        let watcher = Watcher {
            id,
            inbox: Rc::clone(&self.inbox),
            start,
            cursor: Cursor { scope, omits_puts, omits_deletes, compacted, next },
            allows_fragments,
            wants_progress,
            had_events: false,
            overtaken_by: None,
        };
        readers::start_feed(&self.shared, newest);
        let state =
            if next < self.shared.pages.borrow().end() { WatcherState::Ready } else { WatcherState::Idle };
        self.slots.insert(id, self.shared.watchers.borrow_mut().insert(watcher, state));
        self.starts.insert((start, id));
        if wants_progress && self.notify_timer.is_none() {
            self.set_notify_timer();
        }
    }

    /// Returns whether the watcher existed.
    fn remove(&mut self, id: WatchId) -> bool {
        let Some(slot) = self.slots.remove(&id) else { return false };
        let watcher = self.shared.watchers.borrow_mut().remove(slot);
        self.release(&watcher.cursor.scope.span);
        self.starts.remove(&(watcher.start, id))
    }

    /// Releases the memory of a watcher.
    fn release(&mut self, span: &Span) {
        if let Some(memory) = &mut self.memory {
            memory.release(watchers::weight(span));
        }
    }

    /// Serves the first ready watcher.
    fn deliver(&mut self) {
        let Some(slot) = self.inbox.first_ready() else { return };
        let shared = Rc::clone(&self.shared);
        let Watcher { id, overtaken_by, allows_fragments, .. } = shared.watchers.borrow()[slot];
        if let Some(compacted) = overtaken_by {
            self.remove(id);
            return self.respond(id, Revision(0), Body::Compacted(compacted));
        }
        let splits = allows_fragments || shared.planted.is(PlantedBug::WatchRevisionSplit);
        let fragment_bytes_max = if splits { shared.limits.fragment_bytes_max } else { usize::MAX };
        let mut batch = Batch::new(&shared.memory, fragment_bytes_max);
        let (mut watchers, pages) = (shared.watchers.borrow_mut(), shared.pages.borrow());
        let search = pages.read(&mut watchers[slot].cursor, &mut batch, shared.limits.response_bytes_max);
        watchers[slot].had_events |= batch.bytes() > 0;
        let next = watchers[slot].cursor.next;
        if next >= pages.end() {
            watchers.set_state(slot, WatcherState::Idle);
        } else if search.pages > 0 {
            watchers.set_state(slot, WatcherState::Ready);
        } else {
            watchers.set_state(slot, WatcherState::Behind);
            readers::start_history(&shared);
        }
        // The first copies of each event are free, so that watchers of distinct keys keep up with any load.
        let sending = if search.is_fan_out { Cost::of_response(batch.bytes()) } else { Cost::default() };
        shared.throttle.charge(&mut self.account, sending.plus(Cost::of_searches(search.pages + 1)));
        let mut fragments = batch.finish().into_iter();
        while let Some(events) = fragments.next() {
            let is_fragment = allows_fragments && fragments.len() > 0;
            let body = if is_fragment { Body::Fragment(events) } else { Body::Events(events) };
            self.respond(id, before(next), body);
        }
    }

    /// Answers one progress request, if that is correct now.
    fn answer_progress(&mut self) {
        let overtakes = self.shared.planted.is(PlantedBug::WatchProgressOvertakesEvents);
        if self.progress_owed == 0 || !(self.inbox.is_idle() || overtakes) {
            return;
        }
        let end = self.shared.pages.borrow().end();
        let revision = match self.starts.last() {
            None => self.seen,
            Some((start, _)) if *start <= end && self.seen < end => before(end),
            Some(_) => {
                self.shared.awaiting_feed.borrow_mut().insert(self.number, self.inbox.signal.clone());
                return;
            }
        };
        self.progress_owed -= 1;
        self.respond(WatchId::NONE, revision, Body::Progress);
    }

    /// Reports progress to the watchers that asked for it and had no events in the past interval.
    fn notify(&mut self) {
        let end = self.shared.pages.borrow().end();
        let mut quiet = Vec::new();
        for (&id, &slot) in &self.slots {
            let mut watchers = self.shared.watchers.borrow_mut();
            let is_current = watchers.state(slot) == WatcherState::Idle && watchers[slot].cursor.next <= end;
            let had_events = std::mem::take(&mut watchers[slot].had_events);
            if watchers[slot].wants_progress && is_current && !had_events {
                quiet.push(id);
            }
        }
        for id in quiet {
            self.respond(id, before(end), Body::Progress);
        }
        self.set_notify_timer();
    }

    fn set_notify_timer(&mut self) {
        let timer = self.shared.env.sleep(self.shared.limits.progress_notify_interval);
        self.notify_timer = Some(Box::pin(timer));
    }
}

impl<E: Env, K: Source> Drop for WatchStream<E, K> {
    fn drop(&mut self) {
        let mut watchers = self.shared.watchers.borrow_mut();
        // Removal in the order of the queue needs no search in it.
        while let Some(slot) = self.inbox.first_ready() {
            self.slots.remove(&watchers.remove(slot).id);
        }
        for slot in self.slots.values() {
            watchers.remove(*slot);
        }
        self.shared.awaiting_feed.borrow_mut().remove(&self.number);
        self.shared.streams.set(self.shared.streams.get() - 1);
    }
}

fn before(revision: Revision) -> Revision {
    Revision(revision.0 - 1)
}
