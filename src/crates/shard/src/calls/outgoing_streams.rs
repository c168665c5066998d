//! Streams of calls that take effect on a shard in the order they were sent: the sender's side.
//!
//! The calls of one stream to one shard are numbered within an *epoch*. A receiver accepts the positions 0,
//! 1, 2, … of an epoch and nothing else. If a call is refused or lost, the receiver refuses all later calls
//! of the epoch, so that none of them is executed. The sender waits until every call of the epoch has
//! returned, opens the next epoch, and resends the remaining calls in their original order.
//!
//! ```text
//!            take_next            refused, or lost               all returned; then a tick or a new leader
//!   open(e) ───────────► open(e) ──────────────────► closing(e) ───────────────────────────────► open(e + 1)
//! ```
//!
//! Invariants:
//! - Within an epoch, the sent positions are 0, 1, 2, … without a gap.
//! - A read is not resent once a later change of its stream may have been executed: it would see that change.
//! - A line keeps its slab index as long as any of its calls is queued or in flight.

use std::collections::{BTreeMap, VecDeque};

use distribkv_base::ids::ShardId;
use slab::Slab;

use crate::route::parcel::Order;

/// The most calls of one stream that are in flight to one shard.
const IN_FLIGHT_MAX: usize = 1024;

/// A call's place in its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Member {
    stream: u64,
    shard: ShardId,
    sequence: u64,
    /// The slab index of its line, which saves a search.
    line: usize,
}

/// The streams of one core, with their queued calls of type `C`.
pub(crate) struct OutgoingStreams<C> {
    last_stream: u64,
    lines: Slab<Line<C>>,
    places: BTreeMap<(u64, ShardId), usize>,
}

impl<C> Default for OutgoingStreams<C> {
    fn default() -> Self {
        Self { last_stream: 0, lines: Slab::new(), places: BTreeMap::new() }
    }
}

/// The calls of one stream to one shard.
struct Line<C> {
    stream: u64,
    shard: ShardId,
    last_sequence: u64,
    epoch: u64,
    position: u64,
    in_flight: usize,
    /// The sequence of the last change that was sent in this epoch, or 0.
    last_change: u64,
    is_closing: bool,
    /// A call was refused. Nothing is sent until the next tick or the next leader. Otherwise two nodes that
    /// disagree about the leader could bounce calls back and forth endlessly.
    is_paused: bool,
    has_ended: bool,
    waiting: VecDeque<(Member, C)>,
}

impl<C> OutgoingStreams<C> {
    pub(crate) fn open(&mut self) -> u64 {
        self.last_stream += 1;
        self.last_stream
    }

    pub(crate) fn end(&mut self, stream: u64) {
        for place in self.places.range((stream, ShardId(0))..=(stream, ShardId(u32::MAX))).map(|of| *of.1) {
            self.lines[place].has_ended = true;
        }
        self.tidy();
    }

    /// Assigns the next position of a stream on a shard.
    pub(crate) fn join(&mut self, stream: u64, shard: ShardId) -> Member {
        let lines = &mut self.lines;
        let place =
            self.places.entry((stream, shard)).or_insert_with(|| lines.insert(Line::new(stream, shard)));
        let line = &mut lines[*place];
        line.last_sequence += 1;
        Member { stream, shard, sequence: line.last_sequence, line: *place }
    }

    /// Queues a call at its position.
    pub(crate) fn queue(&mut self, member: Member, call: C) {
        let line = self.line(member);
        let at = line.waiting.partition_point(|(other, _)| other.sequence < member.sequence);
        let is_there = line.waiting.get(at).is_some_and(|(other, _)| *other == member);
        assert!(!is_there, "call {} of stream {} waits twice", member.sequence, member.stream);
        assert!(member.sequence <= line.last_sequence, "call {} never joined", member.sequence);
        line.waiting.insert(at, (member, call));
    }

    /// The next call to send, if one may be sent now.
    pub(crate) fn peek(&self, member: Member) -> Option<&C> {
        let line = self.lines.get(member.line).filter(|line| line.is_of(member))?;
        if line.is_closing || line.is_paused || line.in_flight >= IN_FLIGHT_MAX {
            return None;
        }
        line.waiting.front().map(|(_, call)| call)
    }

    /// Takes that call, with its order.
    pub(crate) fn take_next(&mut self, member: Member, is_change: impl Fn(&C) -> bool) -> Option<(C, Order)> {
        let line = self.line(member);
        assert!(!line.is_closing, "a closing epoch sends nothing: epoch {}", line.epoch);
        let (taken, call) = line.waiting.pop_front()?;
        if is_change(&call) {
            line.last_change = taken.sequence;
        }
        let order = Order { stream: member.stream, epoch: line.epoch, position: line.position };
        line.position += 1;
        line.in_flight += 1;
        assert!(
            line.in_flight <= IN_FLIGHT_MAX,
            "{} calls in flight in epoch {}",
            line.in_flight,
            line.epoch
        );
        assert!(line.in_flight as u64 <= line.position, "{} of {} calls", line.in_flight, line.position);
        Some((call, order))
    }

    /// Whether a later change of its stream was sent after this call, which is in flight.
    pub(crate) fn precedes_change(&self, member: Member) -> bool {
        self.lines[member.line].last_change > member.sequence
    }

    /// Handles the answer of a call.
    pub(crate) fn answered(&mut self, member: Member) {
        let line = self.line(member);
        line.call_returned();
        if line.is_finished() {
            self.lines.remove(member.line);
            self.places.remove(&(member.stream, member.shard));
        }
    }

    /// Handles a refused or lost call. `again`: the call to resend at its position.
    pub(crate) fn refused(&mut self, member: Member, again: Option<C>) {
        if let Some(call) = again {
            self.queue(member, call);
        }
        let line = self.line(member);
        line.is_closing = true;
        line.is_paused = true;
        self.answered(member);
    }

    /// Removes the expired calls from the queues.
    pub(crate) fn take_expired(&mut self, mut is_expired: impl FnMut(&C) -> bool) -> Vec<C> {
        let mut expired = Vec::new();
        for place in self.places.values() {
            let line = &mut self.lines[*place];
            if line.waiting.is_empty() {
                continue;
            }
            let (past, kept): (VecDeque<_>, VecDeque<_>) =
                std::mem::take(&mut line.waiting).into_iter().partition(|(_, call)| is_expired(call));
            line.waiting = kept;
            expired.extend(past.into_iter().map(|(_, call)| call));
        }
        self.tidy();
        expired
    }

    /// Allows refused calls to be resent, on all shards or on one.
    pub(crate) fn resume(&mut self, only: Option<ShardId>) {
        let lines = self.lines.iter_mut().filter(|(_, line)| only.is_none_or(|only| only == line.shard));
        for (_, line) in lines {
            line.is_paused = false;
        }
    }

    /// One queued call of each stream that has any.
    pub(crate) fn waiting(&self) -> Vec<Member> {
        let lines = self.places.values().map(|place| &self.lines[*place]);
        lines.filter_map(|line| line.waiting.front().map(|(member, _)| *member)).collect()
    }

    fn line(&mut self, member: Member) -> &mut Line<C> {
        let line = &mut self.lines[member.line];
        assert!(line.is_of(member), "{member:?} is in the line of stream {}", line.stream);
        line
    }

    /// Removes finished lines.
    fn tidy(&mut self) {
        let Self { lines, places, .. } = self;
        places.retain(|_, place| {
            let is_finished = lines[*place].is_finished();
            if is_finished {
                lines.remove(*place);
            }
            !is_finished
        });
    }
}

impl<C> Line<C> {
    fn new(stream: u64, shard: ShardId) -> Self {
        Self {
            stream,
            shard,
            last_sequence: 0,
            epoch: 0,
            position: 0,
            in_flight: 0,
            last_change: 0,
            is_closing: false,
            is_paused: false,
            has_ended: false,
            waiting: VecDeque::new(),
        }
    }

    fn is_of(&self, member: Member) -> bool {
        (self.stream, self.shard) == (member.stream, member.shard)
    }

    fn call_returned(&mut self) {
        assert!(self.in_flight > 0, "more calls came back than were sent in epoch {}", self.epoch);
        self.in_flight -= 1;
        if self.is_closing && self.in_flight == 0 {
            self.epoch += 1;
            self.position = 0;
            self.last_change = 0;
            self.is_closing = false;
        }
    }

    fn is_finished(&self) -> bool {
        self.has_ended && self.in_flight == 0 && self.waiting.is_empty()
    }
}
