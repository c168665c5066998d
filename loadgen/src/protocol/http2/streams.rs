//! The streams of a connection, in a ring buffer: their ids are ascending odd numbers.
//!
//! ```text
//!  first                 next
//!    │ entry │ entry │ entry │         the index of a stream is (id - first) / 2
//! ```
//! Invariants: `open` is the number of open streams. The first entry is open; ended streams are removed at
//! the front.

use std::collections::VecDeque;

/// Maximum number of entries. A stream without an answer keeps all later ones in the buffer, until the
/// deadline of its call ends it.
const ENTRIES_MAX: usize = 1 << 20;
/// The highest stream id.
const ID_MAX: u32 = 0x7fff_ffff;

#[derive(Debug)]
pub struct Stream {
    /// Identifies the call in events.
    pub token: u32,
    /// Received bytes since the last window update.
    pub received: u32,
    /// Bytes that may be sent. Negative if the server has reduced the initial window.
    pub send_window: i64,
    /// Whether this side has sent the end of the stream.
    pub is_sent: bool,
}

#[derive(Debug)]
pub struct Streams {
    first: u32,
    ring: VecDeque<Option<Stream>>,
    open: usize,
}

impl Default for Streams {
    fn default() -> Self {
        Self { first: 1, ring: VecDeque::new(), open: 0 }
    }
}

impl Streams {
    pub fn open(&self) -> usize {
        self.open
    }

    /// The id of the next stream.
    fn next(&self) -> u32 {
        self.first + 2 * self.ring.len() as u32
    }

    /// Whether another stream can be opened now.
    pub fn has_room(&self) -> bool {
        self.ring.len() < ENTRIES_MAX && !self.is_exhausted()
    }

    /// Whether the connection has run out of stream ids.
    pub fn is_exhausted(&self) -> bool {
        self.next() >= ID_MAX
    }

    /// Opens a stream and returns its id.
    pub fn insert(&mut self, stream: Stream) -> u32 {
        assert!(self.has_room(), "no room for stream {}", self.next());
        let id = self.next();
        self.ring.push_back(Some(stream));
        self.open += 1;
        id
    }

    /// Whether a stream with this id has ever been opened.
    pub fn was_opened(&self, id: u32) -> bool {
        id % 2 == 1 && id < self.next()
    }

    /// Returns a stream if it is open.
    pub fn get_mut(&mut self, id: u32) -> Option<&mut Stream> {
        let at = id.checked_sub(self.first)? / 2;
        self.ring.get_mut(at as usize)?.as_mut()
    }

    /// Removes a stream if it is open.
    pub fn remove(&mut self, id: u32) -> Option<Stream> {
        let at = id.checked_sub(self.first)? / 2;
        let ended = self.ring.get_mut(at as usize)?.take()?;
        self.open -= 1;
        while let Some(None) = self.ring.front() {
            self.ring.pop_front();
            self.first += 2;
        }
        Some(ended)
    }

    /// The highest open stream id, if it is above `id`.
    pub fn last_above(&self, id: u32) -> Option<u32> {
        let at = self.ring.iter().rposition(Option::is_some)?;
        let last = self.first + 2 * at as u32;
        (last > id).then_some(last)
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Stream> {
        self.ring.iter_mut().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream(token: u32) -> Stream {
        Stream { token, received: 0, send_window: 0, is_sent: true }
    }

    #[test]
    fn ended_streams_are_removed_at_the_front() {
        let mut streams = Streams::default();
        let ids: Vec<u32> = (0..4).map(|token| streams.insert(stream(token))).collect();
        assert_eq!(ids, [1, 3, 5, 7]);
        assert_eq!(streams.remove(3).map(|ended| ended.token), Some(1));
        assert_eq!((streams.first, streams.ring.len(), streams.open()), (1, 4, 3));
        assert!(streams.remove(3).is_none());
        assert_eq!(streams.remove(1).map(|ended| ended.token), Some(0));
        assert_eq!((streams.first, streams.ring.len(), streams.open()), (5, 2, 2));
        assert!(streams.get_mut(1).is_none() && streams.get_mut(9).is_none());
        assert_eq!(streams.get_mut(7).map(|stream| stream.token), Some(3));
        assert!(streams.was_opened(1) && !streams.was_opened(9) && !streams.was_opened(6));
        assert_eq!((streams.last_above(5), streams.last_above(7)), (Some(7), None));
        assert_eq!(streams.insert(stream(4)), 9);
    }

    #[test]
    fn the_last_id_is_the_limit() {
        let mut streams = Streams { first: ID_MAX - 2, ..Streams::default() };
        assert!(streams.has_room());
        streams.insert(stream(0));
        assert!(!streams.has_room() && streams.is_exhausted());
    }
}
