//! Counts the open streams of a connection, for its idle timeout.

use std::cell::Cell;
use std::rc::Rc;

use distribkv_env::{Env, Instant};

/// The number of open streams, and the time when the last one ended.
pub(crate) struct Activity<E: Env> {
    env: E,
    streams: Cell<usize>,
    last_end: Cell<Instant>,
}

/// Counts a stream as open until this value is dropped.
pub(crate) struct ActiveStream<E: Env> {
    activity: Rc<Activity<E>>,
}

impl<E: Env> Activity<E> {
    /// Starts at `now`, without a stream.
    pub(crate) fn new(env: E, now: Instant) -> Rc<Self> {
        Rc::new(Self { env, streams: Cell::new(0), last_end: Cell::new(now) })
    }

    pub(crate) fn begin_stream(self: &Rc<Self>) -> ActiveStream<E> {
        self.streams.set(self.streams.get() + 1);
        ActiveStream { activity: Rc::clone(self) }
    }

    /// The time since which there is no stream. `None`: a stream is open.
    pub(crate) fn idle_since(&self) -> Option<Instant> {
        (self.streams.get() == 0).then(|| self.last_end.get())
    }
}

impl<E: Env> Drop for ActiveStream<E> {
    fn drop(&mut self) {
        let Activity { env, streams, last_end } = &*self.activity;
        assert!(streams.get() > 0, "a stream ended, but none is counted");
        streams.set(streams.get() - 1);
        if streams.get() == 0 {
            last_end.set(env.now());
        }
    }
}
