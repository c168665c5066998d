//! Primitives to wake a task of the same core: a signal, a slot for one answer, and a queue for many
//! answers.
//!
//! They are single-threaded and independent of the executor, so that the same code runs in production and
//! in the simulator.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// A flag that one task waits for and any task may raise. A signal raised before the wait is not lost.
#[derive(Clone, Default)]
pub struct Signal {
    inner: Rc<SignalInner>,
}

#[derive(Default)]
struct SignalInner {
    raised: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl Signal {
    /// Raises the flag and wakes the waiter.
    #[inline]
    pub fn raise(&self) {
        if !self.inner.raised.replace(true)
            && let Some(waker) = self.inner.waker.borrow_mut().take()
        {
            waker.wake();
        }
    }

    /// Waits until the flag is raised, and clears it. Only one task may wait at a time: a second one would
    /// replace the first.
    pub fn wait(&self) -> impl Future<Output = ()> + '_ {
        poll_fn(|context| {
            if self.inner.raised.replace(false) {
                return Poll::Ready(());
            }
            *self.inner.waker.borrow_mut() = Some(context.waker().clone());
            Poll::Pending
        })
    }

    /// Waits like [`Self::wait`], but only until `end` completes, for example a sleep.
    pub async fn wait_until(&self, end: impl Future<Output = ()>) {
        let mut raised = pin!(self.wait());
        let mut end = pin!(end);
        poll_fn(|context| {
            let is_raised = raised.as_mut().poll(context).is_ready();
            if is_raised || end.as_mut().poll(context).is_ready() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

/// Creates a slot for one answer, and returns its two ends.
#[must_use]
pub fn answer<T>() -> (AnswerSender<T>, AnswerReceiver<T>) {
    let slot =
        Rc::new(AnswerSlot { value: RefCell::new(None), waker: RefCell::new(None), ended: Cell::new(false) });
    (AnswerSender { to: Some(To::Slot(Rc::clone(&slot))) }, AnswerReceiver { slot })
}

struct AnswerSlot<T> {
    value: RefCell<Option<T>>,
    waker: RefCell<Option<Waker>>,
    ended: Cell<bool>,
}

impl<T> AnswerSlot<T> {
    fn wake(&self) {
        if let Some(waker) = self.waker.borrow_mut().take() {
            waker.wake();
        }
    }
}

/// The sending end of an answer.
pub struct AnswerSender<T> {
    /// `None`: the answer was sent.
    to: Option<To<T>>,
}

enum To<T> {
    Slot(Rc<AnswerSlot<T>>),
    Queue(Rc<AnswerQueue<T>>, u64),
}

impl<T> AnswerSender<T> {
    /// Sends the answer. It is dropped if the receiver is gone.
    pub fn send(mut self, value: T) {
        self.end(Some(value));
    }

    /// Whether the receiver still exists.
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        match &self.to {
            Some(To::Slot(slot)) => Rc::strong_count(slot) > 1,
            Some(To::Queue(queue, _)) => !queue.is_closed.get(),
            None => false,
        }
    }

    fn end(&mut self, value: Option<T>) {
        match self.to.take() {
            Some(To::Slot(slot)) => {
                *slot.value.borrow_mut() = value;
                slot.ended.set(true);
                slot.wake();
            }
            Some(To::Queue(queue, number)) => queue.push(number, value),
            None => {}
        }
    }
}

impl<T> Drop for AnswerSender<T> {
    fn drop(&mut self) {
        self.end(None);
    }
}

/// The receiving end of an answer: `None` if the sender was dropped without sending.
pub struct AnswerReceiver<T> {
    slot: Rc<AnswerSlot<T>>,
}

impl<T> Future for AnswerReceiver<T> {
    type Output = Option<T>;

    fn poll(self: std::pin::Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        if self.slot.ended.get() {
            return Poll::Ready(self.slot.value.borrow_mut().take());
        }
        // A task that waits for many answers polls each of them often.
        match &mut *self.slot.waker.borrow_mut() {
            Some(known) => known.clone_from(context.waker()),
            none => *none = Some(context.waker().clone()),
        }
        Poll::Pending
    }
}

/// Collects the answers to many requests of one task, in order of arrival, each with the number of its
/// request. If it is dropped, later answers are discarded.
pub struct Answers<T> {
    queue: Rc<AnswerQueue<T>>,
}

struct AnswerQueue<T> {
    arrived: RefCell<VecDeque<(u64, Option<T>)>>,
    changed: Signal,
    is_closed: Cell<bool>,
}

impl<T> AnswerQueue<T> {
    fn push(&self, number: u64, value: Option<T>) {
        if !self.is_closed.get() {
            self.arrived.borrow_mut().push_back((number, value));
            self.changed.raise();
        }
    }
}

impl<T> Answers<T> {
    /// Creates the sending end for the request of this number.
    #[must_use]
    pub fn sender(&self, number: u64) -> AnswerSender<T> {
        AnswerSender { to: Some(To::Queue(Rc::clone(&self.queue), number)) }
    }

    /// Polls for the next answer: `None` if its sender was dropped without sending.
    pub fn poll_next(&self, context: &mut Context<'_>) -> Poll<(u64, Option<T>)> {
        loop {
            if let Some(next) = self.queue.arrived.borrow_mut().pop_front() {
                return Poll::Ready(next);
            }
            if pin!(self.queue.changed.wait()).poll(context).is_pending() {
                return Poll::Pending;
            }
        }
    }
}

impl<T> Default for Answers<T> {
    fn default() -> Self {
        let queue = AnswerQueue {
            arrived: RefCell::default(),
            changed: Signal::default(),
            is_closed: Cell::new(false),
        };
        Self { queue: Rc::new(queue) }
    }
}

impl<T> Drop for Answers<T> {
    fn drop(&mut self) {
        self.queue.is_closed.set(true);
        self.queue.arrived.borrow_mut().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_and_dropped_senders_are_reported_with_their_numbers() {
        let mut context = Context::from_waker(Waker::noop());
        let answers = Answers::default();
        let (first, second, late) = (answers.sender(1), answers.sender(2), answers.sender(3));
        assert!(answers.poll_next(&mut context).is_pending());
        second.send("second");
        drop(first);
        assert_eq!(answers.poll_next(&mut context), Poll::Ready((2, Some("second"))));
        assert_eq!(answers.poll_next(&mut context), Poll::Ready((1, None)));
        assert!(answers.poll_next(&mut context).is_pending());
        assert!(late.is_awaited());
        drop(answers);
        assert!(!late.is_awaited());
        late.send("no receiver");
    }
}
