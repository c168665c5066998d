//! Streams of calls that take effect on a shard in the order they were sent: the receiver's side.
//!
//! The calls of a stream carry an epoch and a position. The receiver accepts the positions 0, 1, 2, … of
//! the newest epoch that it has seen. It refuses any other call, and all calls after a refused one, before
//! they are proposed. So the sender can resend them in order in the next epoch.
//!
//! Among the accepted calls, changes are proposed without waiting for each other, and reads share their
//! quorum rounds. But a read waits until the changes before it are applied, and a change waits until the
//! reads before it are answered.
//!
//! Invariants:
//! - Either changes or reads of a stream are in progress, never both.
//! - After a call of an epoch was refused, no later call of that epoch is served.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use distribkv_base::ids::{CoreId, NodeId};
use distribkv_env::Instant;

use crate::route::parcel::{Call, CallId, Order};

/// An idle stream is dropped after this time. If it sends another call, it has to start a new epoch.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// The most queued calls of a stream.
const WAITING_MAX: usize = 1024;

/// Identifies a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StreamKey {
    node: NodeId,
    incarnation: u64,
    core: CoreId,
    stream: u64,
}

impl StreamKey {
    pub(crate) fn of(id: &CallId, order: &Order) -> Self {
        Self { node: id.node, incarnation: id.incarnation, core: id.core, stream: order.stream }
    }
}

/// The streams of calls to one replica.
pub(crate) struct Streams {
    streams: BTreeMap<StreamKey, Stream>,
    streams_max: usize,
    runnable: VecDeque<StreamKey>,
    refused: Vec<Call>,
}

struct Stream {
    epoch: u64,
    next_position: u64,
    is_closed: bool,
    changes: usize,
    reads: usize,
    /// Each with the time of its arrival.
    waiting: VecDeque<(Call, Instant)>,
    last_call_at: Instant,
}

impl Streams {
    pub(crate) fn new(streams_max: usize) -> Self {
        Self { streams: BTreeMap::new(), streams_max, runnable: VecDeque::new(), refused: Vec::new() }
    }

    /// Queues a call. Returns the calls to refuse.
    pub(crate) fn accept(&mut self, key: StreamKey, order: Order, call: Call, now: Instant) -> Vec<Call> {
        let is_new = !self.streams.contains_key(&key);
        if is_new && (order.position != 0 || !self.make_room()) {
            return vec![call];
        }
        let stream = self.streams.entry(key).or_insert_with(|| Stream::new(order.epoch, now));
        stream.last_call_at = now;
        if order.epoch < stream.epoch {
            return vec![call];
        }
        let mut refused = Vec::new();
        if order.epoch > stream.epoch {
            refused.extend(stream.waiting.drain(..).map(|(call, _)| call));
            stream.begin(order.epoch);
        }
        if stream.is_closed || order.position != stream.next_position || stream.waiting.len() >= WAITING_MAX {
            // The calls queued before the gap are still served.
            stream.is_closed = true;
            refused.push(call);
            return refused;
        }
        stream.next_position += 1;
        stream.waiting.push_back((call, now));
        assert!(stream.waiting.len() <= WAITING_MAX, "{} calls wait in one stream", stream.waiting.len());
        assert!(self.streams.len() <= self.streams_max, "{} streams are kept apart", self.streams.len());
        if self.runnable.back() != Some(&key) {
            self.runnable.push_back(key);
        }
        refused
    }

    /// Whether there is room for another stream. If necessary, the longest idle stream is dropped. If it
    /// sends another call, it has to start a new epoch.
    fn make_room(&mut self) -> bool {
        if self.streams.len() < self.streams_max {
            return true;
        }
        let idle = self.streams.iter().filter(|(_, stream)| !stream.is_busy());
        let oldest = idle.min_by_key(|(_, stream)| stream.last_call_at).map(|(key, _)| *key);
        oldest.is_some_and(|key| self.streams.remove(&key).is_some())
    }

    /// The next call to serve, and the time of its arrival.
    pub(crate) fn next(&mut self) -> Option<(Call, Instant)> {
        while let Some(key) = self.runnable.front().copied() {
            let stream = self.streams.get_mut(&key);
            let (call, has_more) = stream.map_or((None, false), |stream| {
                let call = stream.take_next();
                (call, !stream.waiting.is_empty())
            });
            if call.is_none() || !has_more {
                self.runnable.pop_front();
            }
            if call.is_some() {
                return call;
            }
        }
        None
    }

    /// Records the end of a served call. `is_refusal`: it was not executed, so no later call of its epoch
    /// may be.
    pub(crate) fn ended(&mut self, key: StreamKey, order: Order, is_refusal: bool) {
        let Some(stream) = self.streams.get_mut(&key) else { return };
        if stream.changes > 0 {
            stream.changes -= 1;
        } else {
            assert!(stream.reads > 0, "a call of stream {key:?} ended that was not under way");
            stream.reads -= 1;
        }
        if is_refusal && order.epoch == stream.epoch {
            stream.is_closed = true;
            self.refused.extend(stream.waiting.drain(..).map(|(call, _)| call));
        }
        if !stream.waiting.is_empty() {
            self.runnable.push_back(key);
        }
    }

    /// The calls to refuse because an earlier call was refused.
    pub(crate) fn take_refused(&mut self) -> Vec<Call> {
        std::mem::take(&mut self.refused)
    }

    /// Closes the epochs of all streams, and returns their queued calls.
    pub(crate) fn close_all(&mut self) -> Vec<Call> {
        let mut refused = std::mem::take(&mut self.refused);
        for stream in self.streams.values_mut() {
            stream.is_closed = true;
            refused.extend(stream.waiting.drain(..).map(|(call, _)| call));
        }
        refused
    }

    /// Drops the streams that have been idle for a long time.
    pub(crate) fn forget_idle(&mut self, now: Instant) {
        self.streams.retain(|_, stream| stream.is_busy() || now.since(stream.last_call_at) < IDLE_MAX);
    }
}

impl Stream {
    fn new(epoch: u64, now: Instant) -> Self {
        Self {
            epoch,
            next_position: 0,
            is_closed: false,
            changes: 0,
            reads: 0,
            waiting: VecDeque::new(),
            last_call_at: now,
        }
    }

    fn begin(&mut self, epoch: u64) {
        self.epoch = epoch;
        self.next_position = 0;
        self.is_closed = false;
    }

    fn is_busy(&self) -> bool {
        self.changes > 0 || self.reads > 0 || !self.waiting.is_empty()
    }

    fn take_next(&mut self) -> Option<(Call, Instant)> {
        let is_change = self.waiting.front()?.0.request.is_change();
        if is_change && self.reads == 0 {
            self.changes += 1;
        } else if !is_change && self.changes == 0 {
            self.reads += 1;
        } else {
            return None;
        }
        let (changes, reads) = (self.changes, self.reads);
        assert!(changes == 0 || reads == 0, "{changes} changes and {reads} reads of one stream at once");
        self.waiting.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use distribkv_base::ids::ShardId;
    use distribkv_state::kv::{Command, Query};

    use super::*;
    use crate::route::call::{Consistency, Request};

    fn call(position: u64, epoch: u64, request: Request) -> (StreamKey, Order, Call) {
        let order = Order { stream: 1, epoch, position };
        let id = CallId { node: NodeId(1), incarnation: 1, core: CoreId(0), number: position + 1 };
        let remaining = Duration::from_secs(1);
        let call = Call { id, shard: ShardId(0), term: None, remaining, order: Some(order), request };
        (StreamKey::of(&id, &order), order, call)
    }

    fn read() -> Request {
        let query = Query::Get { key: Bytes::from_static(b"k") };
        Request::Query { query, consistency: Consistency::Linearizable }
    }

    fn change() -> Request {
        Request::Command(Command::OpenSession { ttl_ms: 1 })
    }

    fn accept(streams: &mut Streams, position: u64, epoch: u64, request: Request) -> usize {
        let (key, order, call) = call(position, epoch, request);
        streams.accept(key, order, call, Instant(0)).len()
    }

    #[test]
    fn reads_and_changes_wait_for_each_other() {
        let mut streams = Streams::new(4);
        let (key, order, _) = call(0, 0, change());
        for (position, request) in [change(), change(), read(), change()].into_iter().enumerate() {
            assert_eq!(accept(&mut streams, position as u64, 0, request), 0);
        }
        assert!(streams.next().is_some() && streams.next().is_some());
        assert!(streams.next().is_none(), "the read waits for both changes");
        streams.ended(key, order, false);
        assert!(streams.next().is_none(), "the read waits for the second change");
        streams.ended(key, order, false);
        assert!(streams.next().is_some(), "the read");
        assert!(streams.next().is_none(), "the change waits for the read");
        streams.ended(key, order, false);
        assert!(streams.next().is_some());
    }

    #[test]
    fn what_follows_a_refused_call_is_refused_until_the_next_epoch() {
        let mut streams = Streams::new(4);
        let (key, order, _) = call(0, 0, change());
        assert_eq!(accept(&mut streams, 0, 0, change()), 0);
        assert!(streams.next().is_some());
        streams.ended(key, order, true);
        assert_eq!(accept(&mut streams, 1, 0, change()), 1);
        assert_eq!(accept(&mut streams, 0, 1, change()), 0);
        assert_eq!(accept(&mut streams, 2, 1, change()), 1, "a gap closes the epoch");
        assert_eq!(accept(&mut streams, 1, 1, change()), 1);
    }
}
