//! The list of connections that are ready to be polled. Their wakers add them. With `--target clerk` it
//! lists calls instead.
//!
//! Each connection has one reusable waker, so waking needs neither an allocation nor a task. The lock is
//! uncontended, since an engine's wakers are woken on its own thread; a waker only has to be `Send`.
//!
//! Invariants: a connection is on the list at most once. The engine is woken only while it sleeps.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Wake, Waker};

/// The list, shared by an engine and its wakers.
#[derive(Debug, Default)]
pub struct ReadyList {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    ready: Vec<Arc<LinkWaker>>,
    engine: Option<Waker>,
}

/// An entry of the list.
#[derive(Clone, Copy, Debug)]
pub struct Ready {
    /// Index of the client in its engine.
    pub client: usize,
    /// The number that the client's transport has given to the waker.
    pub number: u32,
}

/// Creates the wakers of one client.
#[derive(Clone, Debug)]
pub struct Wakers {
    list: Arc<ReadyList>,
    /// Index of the client in its engine.
    pub client: usize,
}

impl Wakers {
    /// Creates the waker that adds this number to the list.
    pub fn waker(&self, number: u32) -> Waker {
        let (link, list) = (Ready { client: self.client, number }, Arc::clone(&self.list));
        Waker::from(Arc::new(LinkWaker { link, is_listed: AtomicBool::new(false), list }))
    }
}

#[derive(Debug)]
struct LinkWaker {
    link: Ready,
    is_listed: AtomicBool,
    list: Arc<ReadyList>,
}

impl ReadyList {
    /// The source of a client's wakers.
    pub fn wakers(self: &Arc<Self>, client: usize) -> Wakers {
        Wakers { list: Arc::clone(self), client }
    }

    /// Moves the entries of the list to the end of `links`.
    pub fn take(&self, links: &mut Vec<Ready>) {
        let mut inner = self.lock();
        for waker in inner.ready.drain(..) {
            waker.is_listed.store(false, Ordering::Release);
            links.push(waker.link);
        }
    }

    /// Registers the engine to be woken by the next ready connection. Returns false if there already is one.
    pub fn sleep(&self, context: &Context<'_>) -> bool {
        let mut inner = self.lock();
        if !inner.ready.is_empty() {
            return false;
        }
        inner.engine = Some(context.waker().clone());
        true
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wake for LinkWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.is_listed.swap(true, Ordering::AcqRel) {
            return;
        }
        let engine = {
            let mut inner = self.list.lock();
            inner.ready.push(Arc::clone(self));
            inner.engine.take()
        };
        if let Some(engine) = engine {
            engine.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn taken(list: &ReadyList) -> Vec<u32> {
        let mut links = Vec::new();
        list.take(&mut links);
        links.iter().map(|link| link.number).collect()
    }

    #[test]
    fn a_connection_is_listed_once_until_taken() {
        let list = Arc::new(ReadyList::default());
        let (one, other) = (list.wakers(0).waker(3), list.wakers(0).waker(4));
        one.wake_by_ref();
        one.wake_by_ref();
        other.wake_by_ref();
        assert_eq!(taken(&list), [3, 4]);
        assert!(taken(&list).is_empty());
        one.wake_by_ref();
        assert_eq!(taken(&list), [3]);
    }

    #[test]
    fn the_engine_does_not_sleep_while_a_connection_is_ready() {
        let list = Arc::new(ReadyList::default());
        let context = Context::from_waker(Waker::noop());
        assert!(list.sleep(&context));
        list.wakers(0).waker(1).wake();
        assert!(!list.sleep(&context));
    }
}
