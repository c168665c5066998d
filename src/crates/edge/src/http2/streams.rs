//! The open streams of a connection.
//!
//! Invariants:
//! - A stream is in the table from the headers of its request until its task has ended, even if the client
//!   cancels it.
//! - `open` counts the streams that the client has not cancelled: the concurrent streams of the protocol.

use std::collections::HashMap;
use std::hash::BuildHasherDefault;
use std::task::Waker;

use distribkv_base::http2::frame::Code;
use distribkv_base::ids::IdHasher;

use super::fields::Library;
use super::output::SendState;
use super::request_body::RequestBody;

/// The client cancelled the call, or the connection is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gone;

#[derive(Debug)]
pub(super) struct Stream {
    pub(super) body: RequestBody,
    pub(super) sending: SendState,
    pub(super) library: Library,
    /// The stream was reset by either side, or the connection is lost.
    is_gone: bool,
    /// Its task has used it while it was open.
    was_used: bool,
    is_long_lived: bool,
    waker: Option<Waker>,
}

impl Stream {
    pub(super) fn new(body: RequestBody, sending: SendState, library: Library) -> Self {
        Self { body, sending, library, is_gone: false, was_used: false, is_long_lived: false, waker: None }
    }

    pub(super) fn is_gone(&self) -> bool {
        self.is_gone
    }

    /// Sets the waker of the stream's task.
    pub(super) fn set_waker(&mut self, waker: &Waker) {
        match &mut self.waker {
            Some(known) => known.clone_from(waker),
            None => self.waker = Some(waker.clone()),
        }
    }

    /// Wakes the stream's task.
    pub(super) fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// The streams of one connection.
#[derive(Debug, Default)]
pub(super) struct Streams {
    /// Clients choose the ids, but collisions are bounded: an id has 30 free bits, so no more than 2^15 of
    /// them share a bucket of a table that holds them.
    by_id: HashMap<u32, Stream, BuildHasherDefault<IdHasher>>,
    open: usize,
    /// The open streams that are long-lived.
    long_lived: usize,
    /// Streams that were reset before their task ran, and whose task has not ended yet.
    reset_unused: usize,
}

impl Streams {
    /// Whether the table contains a stream that was reset.
    pub(super) fn has_gone(&self) -> bool {
        self.by_id.len() > self.open
    }

    pub(super) fn open(&self) -> usize {
        self.open
    }

    pub(super) fn long_lived(&self) -> usize {
        self.long_lived
    }

    /// Counts a stream as long-lived while it is open.
    pub(super) fn mark_long_lived(&mut self, id: u32) {
        let Some(stream) = self.open_mut(id) else { return };
        let is_new = !std::mem::replace(&mut stream.is_long_lived, true);
        self.long_lived += usize::from(is_new);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// The number of streams that were reset before their task ran.
    pub(super) fn reset_unused(&self) -> usize {
        self.reset_unused
    }

    pub(super) fn insert(&mut self, id: u32, stream: Stream) {
        let before = self.by_id.insert(id, stream);
        assert!(before.is_none(), "stream {id} exists already");
        self.open += 1;
    }

    pub(super) fn get(&self, id: u32) -> Option<&Stream> {
        self.by_id.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: u32) -> Option<&mut Stream> {
        self.by_id.get_mut(&id)
    }

    /// Returns a stream if it is open.
    pub(super) fn open_mut(&mut self, id: u32) -> Option<&mut Stream> {
        self.by_id.get_mut(&id).filter(|stream| !stream.is_gone)
    }

    /// Returns a stream to its task if it is open.
    pub(super) fn for_task(&mut self, id: u32) -> Result<&mut Stream, Gone> {
        let stream = self.open_mut(id).ok_or(Gone)?;
        stream.was_used = true;
        Ok(stream)
    }

    /// Returns a stream to its task if it is open. Its answer must not have ended.
    pub(super) fn unanswered(&mut self, id: u32) -> Result<&mut Stream, Gone> {
        let stream = self.for_task(id)?;
        assert!(!stream.sending.is_complete(), "stream {id} has already ended");
        Ok(stream)
    }

    /// Marks a stream as reset, and wakes its task.
    pub(super) fn mark_gone(&mut self, id: u32) {
        let Some(stream) = self.open_mut(id) else { return };
        stream.is_gone = true;
        stream.wake();
        let was_used = stream.was_used;
        let was_long_lived = std::mem::take(&mut stream.is_long_lived);
        self.long_lived -= usize::from(was_long_lived);
        self.open -= 1;
        self.reset_unused += usize::from(!was_used);
    }

    /// Removes a stream whose task has ended.
    pub(super) fn remove(&mut self, id: u32) -> Option<Stream> {
        let stream = self.by_id.remove(&id)?;
        self.open -= usize::from(!stream.is_gone);
        self.long_lived -= usize::from(stream.is_long_lived);
        self.reset_unused -= usize::from(stream.is_gone && !stream.was_used);
        Some(stream)
    }

    /// Marks all streams as reset.
    pub(super) fn disconnect(&mut self) {
        let ids: Vec<u32> = self.by_id.keys().copied().collect();
        for id in ids {
            self.mark_gone(id);
        }
    }

    /// Wakes the streams that a new initial window may block, so that their next read enlarges it.
    pub(super) fn wake_readers(&mut self, initial_window: u32) {
        for stream in self.by_id.values_mut() {
            if stream.body.outgrows(initial_window) {
                stream.wake();
            }
        }
    }

    /// Changes the send window of every stream. Fails if one exceeds the limit of the protocol.
    pub(super) fn add_to_send_windows(&mut self, more: i64) -> Result<(), Code> {
        for stream in self.by_id.values_mut() {
            stream.sending.shift_window(more)?;
            if more > 0 {
                stream.wake();
            }
        }
        Ok(())
    }
}
