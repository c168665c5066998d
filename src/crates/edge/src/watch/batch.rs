//! Assembles the events of one response from the buffers of pages.

use std::mem::take;
use std::ops::Range;

use bytes::Bytes;
use distribkv_client::wire::mvccpb;
use prost::Message;

use super::memory::Memory;

/// Shorter runs of events are copied, so that a few bytes do not keep a whole page in memory.
const SHARED_BYTES_MIN: usize = 8 << 10;

/// Events, encoded as the field `events` of a `WatchResponse`.
#[derive(Clone, Debug, Default)]
pub struct EncodedEvents {
    parts: Vec<Bytes>,
    bytes: usize,
    count: usize,
}

impl EncodedEvents {
    /// The number of events.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// The length of the encoding.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The encoding. Each part holds whole events.
    #[must_use]
    pub fn into_parts(self) -> Vec<Bytes> {
        self.parts
    }

    /// Decodes the events.
    #[must_use]
    pub fn decode(&self) -> Vec<mvccpb::Event> {
        DecodedEvents::from(self.clone()).collect()
    }
}

/// Decodes one event at a time, so that the readers of a large revision share its memory.
#[derive(Default)]
pub(crate) struct DecodedEvents {
    current: Bytes,
    later: std::vec::IntoIter<Bytes>,
}

impl From<EncodedEvents> for DecodedEvents {
    fn from(events: EncodedEvents) -> Self {
        Self { current: Bytes::new(), later: events.parts.into_iter() }
    }
}

impl Iterator for DecodedEvents {
    type Item = mvccpb::Event;

    fn next(&mut self) -> Option<mvccpb::Event> {
        while self.current.is_empty() {
            // Even an empty slice may keep its page in memory.
            self.current = Bytes::new();
            self.current = self.later.next()?;
        }
        let event = prost::encoding::decode_key(&mut self.current)
            .and_then(|_| mvccpb::Event::decode_length_delimited(&mut self.current));
        Some(event.expect("a page encoded these events"))
    }
}

/// The events of a response that is being assembled.
pub(super) struct Batch<'a> {
    memory: &'a Memory,
    fragment_bytes_max: usize,
    fragments: Vec<EncodedEvents>,
    current: EncodedEvents,
    /// Short runs that follow the parts of `current`.
    copied: Vec<u8>,
    /// Adjacent events in the buffer of the current page, which follow `copied`.
    run: Range<usize>,
    bytes: usize,
}

impl<'a> Batch<'a> {
    pub(super) fn new(memory: &'a Memory, fragment_bytes_max: usize) -> Self {
        let (fragments, current, copied) = Default::default();
        Self { memory, fragment_bytes_max, fragments, current, copied, run: 0..0, bytes: 0 }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds an event. [`Self::end_run`] has to follow the last event of each buffer.
    pub(super) fn push(&mut self, buffer: &Bytes, event: Range<usize>) {
        if self.current.bytes + event.len() > self.fragment_bytes_max {
            self.end_run(buffer);
            self.end_fragment();
        }
        if self.run.end != event.start {
            self.end_run(buffer);
            self.run.start = event.start;
        }
        self.run.end = event.end;
        self.current.count += 1;
        self.current.bytes += event.len();
        self.bytes += event.len();
    }

    pub(super) fn end_run(&mut self, buffer: &Bytes) {
        let run = take(&mut self.run);
        if run.len() < SHARED_BYTES_MIN {
            self.copied.extend_from_slice(&buffer[run]);
        } else {
            self.end_copied();
            self.current.parts.push(buffer.slice(run));
        }
    }

    /// Returns the fragments. None of them is empty.
    pub(super) fn finish(mut self) -> Vec<EncodedEvents> {
        self.end_fragment();
        self.fragments
    }

    fn end_copied(&mut self) {
        if !self.copied.is_empty() {
            self.current.parts.push(self.memory.share(take(&mut self.copied)));
        }
    }

    fn end_fragment(&mut self) {
        if self.current.count > 0 {
            self.end_copied();
            self.fragments.push(take(&mut self.current));
        }
    }
}
