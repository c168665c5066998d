//! The requests of a stream that wait for the replica's revision. All that have arrived share one read.
//!
//! Invariant: requests are answered in order, each with the result of a read that began after its arrival.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use distribkv_env::Env;
use distribkv_shard::route::call::{Consistency, Failure};

use super::messages::{Create, WatchId};
use super::readers::{Bounds, read_bounds};
use super::shared::Shared;
use super::source::Source;
use super::span::Span;

/// The memory of the queued requests at which the stream accepts no more.
const QUEUED_BYTES_MAX: usize = 64 << 10;

pub(super) enum Request {
    /// `span` replaces the keys of `options`.
    Create {
        span: Span,
        options: Create,
    },
    Reject(String),
    Cancel(WatchId),
    Progress,
}

impl Request {
    fn weight(&self) -> usize {
        size_of::<Self>() + if let Self::Create { span, .. } = self { span.bytes() } else { 0 }
    }

    /// A watcher without a start revision must not get a write that was acknowledged before. The local
    /// replica may not have applied it yet.
    fn needs_leader(&self) -> bool {
        matches!(self, Self::Create { options: Create { start: None, .. }, .. })
    }
}

/// Requests that can be answered.
pub(super) struct Due {
    pub(super) requests: Vec<Request>,
    pub(super) bounds: Bounds,
}

struct Read {
    /// The number of requests that had arrived when it began.
    requests: usize,
    bounds: Pin<Box<dyn Future<Output = Result<Bounds, Failure>>>>,
}

#[derive(Default)]
pub(super) struct Requests {
    queue: Vec<Request>,
    bytes: usize,
    read: Option<Read>,
}

impl Requests {
    pub(super) fn has_room(&self) -> bool {
        self.bytes < QUEUED_BYTES_MAX
    }

    /// The memory of the queued requests.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The keys of the requested watchers.
    pub(super) fn spans(&self) -> impl Iterator<Item = &Span> {
        self.queue
            .iter()
            .filter_map(|request| if let Request::Create { span, .. } = request { Some(span) } else { None })
    }

    /// Rejects the requested watchers whose keys are not permitted, in their places.
    pub(super) fn reject_unless(&mut self, is_permitted: impl Fn(&Span) -> bool, reason: &str) {
        for request in &mut self.queue {
            if matches!(&*request, Request::Create { span, .. } if !is_permitted(span)) {
                *request = Request::Reject(reason.into());
            }
        }
    }

    pub(super) fn push(&mut self, request: Request) {
        self.bytes += request.weight();
        self.queue.push(request);
    }

    /// Ready when the oldest requests can be answered. It has to be polled again after a [`Self::push`].
    pub(super) fn poll_due<E: Env, K: Source>(
        &mut self,
        shared: &Rc<Shared<E, K>>,
        context: &mut Context<'_>,
    ) -> Poll<Result<Due, Failure>> {
        if self.queue.is_empty() {
            return Poll::Pending;
        }
        let read = self.read.get_or_insert_with(|| {
            let needs_leader = self.queue.iter().any(Request::needs_leader);
            let consistency = if needs_leader { Consistency::Linearizable } else { Consistency::Stale };
            Read { requests: self.queue.len(), bounds: Box::pin(read_bounds(Rc::clone(shared), consistency)) }
        });
        let bounds = ready!(read.bounds.as_mut().poll(context));
        let later = self.queue.split_off(read.requests);
        let requests = std::mem::replace(&mut self.queue, later);
        self.bytes = self.queue.iter().map(Request::weight).sum();
        self.read = None;
        Poll::Ready(bounds.map(|bounds| Due { requests, bounds }))
    }
}
