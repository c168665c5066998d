//! Where the callers of one batch wait for their results.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use super::lock;
use crate::encoded::Outcomes;
use crate::error::Error;
use crate::operation::Reply;

/// The results of a batch, by the place of each caller. The parts of a split batch share it.
pub(super) struct Ticket {
    places: Mutex<Vec<Place>>,
    has_dropped: AtomicBool,
    /// The number of the Clerk's calls that were dropped before their end.
    drops: Arc<AtomicU64>,
}

#[derive(Default)]
enum Place {
    #[default]
    Empty,
    Waiting(Waker),
    Done(Settled),
    /// Its caller is gone, after this number of others.
    Dropped(u64),
}

/// The result of one operation.
#[derive(Clone)]
pub(super) enum Settled {
    Whole(Box<Result<Reply, Error>>),
    /// An answer, and the position in it.
    Encoded(Arc<Outcomes>, usize),
}

/// The future of one operation's result. Dropping it does not cancel the operation.
pub struct Pending {
    /// `None`: the result was taken.
    ticket: Option<Arc<Ticket>>,
    place: u16,
}

impl Ticket {
    pub(super) fn new(drops: Arc<AtomicU64>) -> Arc<Self> {
        Arc::new(Self { places: Mutex::default(), has_dropped: AtomicBool::new(false), drops })
    }

    pub(super) fn pending(self: &Arc<Self>, place: u16) -> Pending {
        Pending { ticket: Some(Arc::clone(self)), place }
    }

    /// Stores results, and wakes their callers.
    pub(super) fn settle(&self, results: impl ExactSizeIterator<Item = (u16, Settled)>) {
        let mut wakers = Vec::with_capacity(results.len());
        let mut places = lock(&self.places);
        let missing = results.len().saturating_sub(places.len());
        places.reserve(missing);
        for (place, result) in results {
            if let Place::Waiting(waker) = std::mem::replace(at(&mut places, place), Place::Done(result)) {
                wakers.push(waker);
            }
        }
        drop(places);
        for waker in wakers {
            waker.wake();
        }
    }

    pub(super) fn has_dropped(&self) -> bool {
        self.has_dropped.load(Ordering::SeqCst)
    }

    /// If the caller at a place is gone, the number of those that went before it.
    pub(super) fn dropped_after(&self, place: u16) -> Option<u64> {
        if let Place::Dropped(number) = at(&mut lock(&self.places), place) { Some(*number) } else { None }
    }
}

fn at(places: &mut Vec<Place>, place: u16) -> &mut Place {
    let place = usize::from(place);
    if place >= places.len() {
        places.resize_with(place + 1, Place::default);
    }
    &mut places[place]
}

impl Future for Pending {
    type Output = Result<Reply, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut places = lock(&self.ticket.as_ref().expect("a future is not polled after its end").places);
        let place = at(&mut places, self.place);
        let Place::Done(result) = std::mem::take(place) else {
            *place = Place::Waiting(context.waker().clone());
            return Poll::Pending;
        };
        drop(places);
        self.ticket = None;
        Poll::Ready(match result {
            Settled::Whole(result) => *result,
            Settled::Encoded(outcomes, at) => outcomes.decode(at),
        })
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        let Some(ticket) = &self.ticket else { return };
        let mut places = lock(&ticket.places);
        if let place @ (Place::Empty | Place::Waiting(_)) = at(&mut places, self.place) {
            ticket.has_dropped.store(true, Ordering::SeqCst);
            *place = Place::Dropped(ticket.drops.fetch_add(1, Ordering::SeqCst));
        }
    }
}
