//! The connections of one listener that are not yet known to be a client or a peer.
//!
//! The silence of a connection is the total time that the node has waited for it. The time that it waits for
//! the node's cryptography does not count.
//!
//! Invariants:
//! - A listener has `count_max` places, and the port of each keyspace a few more. Beyond them, connections in
//!   any stage borrow the free places for client connections of the core.
//! - If `count_max` connections are [`Stage::Unidentified`], no TLS handshake is evicted for a place.
//! - Only a connection with a silence of [`GRACE`] is evicted. Until there is one, new connections stay in
//!   the kernel's backlog, so that a burst of reconnecting clients is served and not closed.
//! - An evicted connection that makes progress before it is closed gets its place back.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use distribkv_env::Instant;
use distribkv_env::signal::Signal;

/// The time that a silent connection is protected from eviction.
const GRACE: Duration = Duration::from_secs(1);

/// The progress of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The node waits for the first bytes, or for the rest of a TLS hello.
    Unidentified,
    /// The node waits for the other side of a TLS handshake.
    Tls,
    /// The connection waits for the node's cryptography.
    Signing,
}

/// The start of a connection's silence, and its number.
type Key = (Instant, u64);

pub(crate) struct Handshakes {
    count_max: usize,
    /// For each stage: the eviction signals, the longest silence first.
    stages: [RefCell<BTreeMap<Key, Signal>>; 3],
    last: Cell<u64>,
    /// Raised when a connection leaves its stage.
    pub(crate) changed: Signal,
}

/// Whether another connection fits.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Fit {
    Yes,
    /// Nothing can be evicted before this time has passed, or [`Handshakes::changed`] is raised.
    No {
        retry_after: Duration,
    },
}

impl Handshakes {
    pub(crate) fn new(count_max: usize) -> Self {
        assert!(count_max > 0, "the limit must allow a connection");
        Self { count_max, stages: Default::default(), last: Cell::new(0), changed: Signal::default() }
    }

    fn in_stage(&self, stage: Stage) -> &RefCell<BTreeMap<Key, Signal>> {
        &self.stages[stage as usize]
    }

    /// Evicts silent connections until another one fits. `free` is the number of clients that the core can
    /// still take.
    pub(crate) fn make_room(&self, free: usize, now: Instant) -> Fit {
        loop {
            let total: usize = self.stages.iter().map(|stage| stage.borrow().len()).sum();
            if total < self.count_max.max(free) {
                return Fit::Yes;
            }
            let stages: &[Stage] = if self.in_stage(Stage::Unidentified).borrow().len() >= self.count_max {
                &[Stage::Unidentified]
            } else {
                &[Stage::Unidentified, Stage::Tls]
            };
            let first = |stage: &Stage| Some((*self.in_stage(*stage).borrow().first_key_value()?.0, *stage));
            let Some((key, stage)) = stages.iter().filter_map(first).min_by_key(|(key, _)| *key) else {
                return Fit::No { retry_after: GRACE };
            };
            let silence = now.since(key.0);
            if silence < GRACE {
                return Fit::No { retry_after: GRACE - silence };
            }
            if let Some(evicted) = self.in_stage(stage).borrow_mut().remove(&key) {
                evicted.raise();
            }
        }
    }

    /// Evicts all silent connections, because the core has no socket left.
    pub(crate) fn evict_silent(&self, now: Instant) {
        for stage in [Stage::Unidentified, Stage::Tls] {
            let mut waiting = self.in_stage(stage).borrow_mut();
            while let Some(oldest) = waiting.first_entry().filter(|it| now.since(it.key().0) >= GRACE) {
                oldest.remove().raise();
            }
        }
    }

    /// Adds a connection, until the result is dropped.
    pub(crate) fn begin(self: &Rc<Self>, now: Instant) -> Handshake {
        self.last.set(self.last.get() + 1);
        let (key, stage, evicted) = ((now, self.last.get()), Stage::Unidentified, Signal::default());
        self.in_stage(stage).borrow_mut().insert(key, evicted.clone());
        Handshake { all: Rc::clone(self), key: key.into(), stage: stage.into(), entered: now.into(), evicted }
    }
}

/// The place of one connection.
pub(crate) struct Handshake {
    all: Rc<Handshakes>,
    key: Cell<Key>,
    stage: Cell<Stage>,
    /// The start of `stage`.
    entered: Cell<Instant>,
    /// Raised when the connection is evicted for a new one.
    pub(crate) evicted: Signal,
}

impl Handshake {
    pub(crate) fn enter(&self, stage: Stage, now: Instant) {
        self.leave();
        if self.stage.replace(stage) == Stage::Signing {
            let (since, number) = self.key.get();
            self.key.set((since + now.since(self.entered.get()), number));
        }
        self.entered.set(now);
        self.all.in_stage(stage).borrow_mut().insert(self.key.get(), self.evicted.clone());
    }

    pub(crate) fn silence(&self, now: Instant) -> Duration {
        let end = if self.stage.get() == Stage::Signing { self.entered.get() } else { now };
        end.since(self.key.get().0)
    }

    pub(crate) fn is_evicted(&self) -> bool {
        !self.all.in_stage(self.stage.get()).borrow().contains_key(&self.key.get())
    }

    fn leave(&self) {
        self.all.in_stage(self.stage.get()).borrow_mut().remove(&self.key.get());
        self.all.changed.raise();
    }
}

impl Drop for Handshake {
    fn drop(&mut self) {
        self.leave();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Instant {
        Instant(millis * 1000)
    }

    #[test]
    fn waiting_for_the_node_is_no_silence() {
        let handshakes = Rc::new(Handshakes::new(1));
        let client = handshakes.begin(at(0));
        client.enter(Stage::Signing, at(300));
        assert_eq!(handshakes.make_room(0, at(60_000)), Fit::No { retry_after: GRACE });
        assert_eq!(client.silence(at(60_000)), Duration::from_millis(300));
        client.enter(Stage::Tls, at(60_000));
        let retry_after = Duration::from_millis(100);
        assert_eq!(handshakes.make_room(0, at(60_600)), Fit::No { retry_after });
        assert!(!client.is_evicted());
        assert_eq!(handshakes.make_room(0, at(60_700)), Fit::Yes);
        assert!(client.is_evicted());
    }

    #[test]
    fn connections_in_any_stage_use_the_free_places_of_clients() {
        let handshakes = Rc::new(Handshakes::new(1));
        let clients = [0, 1, 2].map(|millis| handshakes.begin(at(millis)));
        clients[..2].iter().for_each(|client| client.enter(Stage::Tls, at(5)));
        let evicted_with = |free| {
            assert_eq!(handshakes.make_room(free, at(5000)), Fit::Yes);
            clients.each_ref().map(Handshake::is_evicted)
        };
        assert_eq!(evicted_with(4), [false, false, false]);
        assert_eq!(evicted_with(3), [false, false, true]);
        clients[2].enter(Stage::Signing, at(5000));
        assert_eq!(evicted_with(4), [false, false, false]);
        assert_eq!(evicted_with(3), [true, false, false]);
    }
}
