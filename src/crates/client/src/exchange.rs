//! The rules of one stream of `KV.Exchange`: its tags, its limits and its end. Pure, so the simulator runs
//! them too.
//!
//! ```text
//! Probing ── a response ──► Open ── age, size, silence, a stopping node ──► Retired ──► its end
//! ```
//!
//! Invariants:
//! - Only an item's own error can mean "not executed". Every other item of an ended stream is a lost attempt.
//! - No tag is used twice, so a late answer reaches no other attempt.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::planted::{Planted, PlantedBug};
use prost::{Message as _, encoding};
use tonic::Code;

use crate::error::Reason;
use crate::message::{AttemptId, Event, Refusal, Request};
use crate::operation::BoxedReply;
use crate::shard_batch::ShardBatch;
use crate::status::judge_error;
use crate::tracker::Outgoing;
use crate::wire::exchange::{ITEM_BYTES_MAX, Outcome, Response};

/// By default, Envoy ends a stream after 15 s, and nginx after 1 MiB of requests.
const AGE_MAX: Duration = Duration::from_secs(10);
const SENT_BYTES_MAX: usize = 512 << 10;
/// The most bytes of an item besides those of its call, with the prefix of a message.
const ENVELOPE_BYTES: usize = 128;
/// How long a retired stream without items waits for the node to end it.
const END_TIME: Duration = Duration::from_secs(1);

pub struct Exchange {
    /// Whether the Clerk has a password, but access control was off at its latest login.
    pub may_lack_login: bool,
    state: State,
    opened_at: Duration,
    heard_at: Option<Duration>,
    last_tag: u64,
    items: BTreeMap<u64, Item>,
    /// No item expires before this time.
    expires_at: Duration,
    unsent: Vec<u8>,
    sent_bytes: usize,
    planted: Planted,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Probing,
    Open,
    /// It takes no items, and its requests end.
    Retired {
        at: Duration,
        has_failed: bool,
    },
}

struct Item {
    batch: ShardBatch,
    sent_at: Duration,
    timeout: Duration,
    expires_at: Duration,
}

/// What has become of an item.
pub enum ItemEnd {
    /// With the code of its error, if it has one.
    Event(Event<BoxedReply>, Option<Code>),
    /// It had no effect. The attempt continues as a unary call, which can log in, and carry any answer.
    Unary(Outgoing),
}

impl ItemEnd {
    #[must_use]
    pub fn attempt(&self) -> AttemptId {
        use Event::{Answered, Lost, Refused, Unknown, Unreached};
        match self {
            Self::Event(
                Answered { attempt, .. } | Refused { attempt, .. } | Unreached { attempt, .. },
                _,
            )
            | Self::Event(Unknown { attempt, .. } | Lost { attempt, .. }, _)
            | Self::Unary(Outgoing { attempt, .. }) => *attempt,
        }
    }
}

impl Exchange {
    /// A stream whose first message is a probe, which has no bytes.
    #[must_use]
    pub fn new(now: Duration, planted: Planted) -> Self {
        let (may_lack_login, heard_at, last_tag, items, unsent, sent_bytes) = Default::default();
        let (state, expires_at) = (State::Probing, Duration::MAX);
        Self {
            may_lack_login,
            state,
            opened_at: now,
            heard_at,
            last_tag,
            items,
            expires_at,
            unsent,
            sent_bytes,
            planted,
        }
    }

    /// Whether [`Self::push`] may follow.
    #[must_use]
    pub fn is_open(&self, now: Duration) -> bool {
        self.state == State::Open && now < self.opened_at + AGE_MAX
    }

    /// Whether its requests have to end, after [`Self::take_message`].
    #[must_use]
    pub fn is_retired(&self) -> bool {
        matches!(self.state, State::Retired { .. })
    }

    /// Whether the next stream is likely to fail too.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        matches!(self.state, State::Retired { has_failed: true, .. })
    }

    pub fn retire(&mut self, now: Duration, has_failed: bool) {
        if !self.is_retired() {
            self.state = State::Retired { at: now, has_failed };
        }
    }

    /// Adds an attempt of at most [`ITEM_BYTES_MAX`] to the next message.
    pub fn push(&mut self, now: Duration, batch: ShardBatch, expires_at: Duration) {
        assert!(self.is_open(now), "only an open stream takes items");
        self.last_tag += 1;
        let (timeout, before) = (expires_at.saturating_sub(now), self.unsent.len());
        let numbers = [(1, self.last_tag), (2, (timeout.as_millis() as u64).max(1))];
        let (out, request_bytes) = (&mut self.unsent, batch.encoded_len());
        let mut length = 1 + prost::length_delimiter_len(request_bytes) + request_bytes;
        length += numbers.iter().map(|(field, it)| encoding::uint64::encoded_len(*field, it)).sum::<usize>();
        out.reserve(length + ENVELOPE_BYTES);
        begin_field(1, length, out);
        for (field, number) in numbers {
            encoding::uint64::encode(field, &number, out);
        }
        begin_field(3, request_bytes, out);
        batch.put(out);
        self.sent_bytes += out.len() - before;
        self.items.insert(self.last_tag, Item { batch, sent_at: now, timeout, expires_at });
        self.expires_at = self.expires_at.min(expires_at);
        if self.sent_bytes + ITEM_BYTES_MAX + ENVELOPE_BYTES > SENT_BYTES_MAX {
            self.retire(now, false);
        }
    }

    /// The next `ExchangeRequest`, with all items that wait.
    pub fn take_message(&mut self) -> Option<Bytes> {
        (!self.unsent.is_empty()).then(|| std::mem::take(&mut self.unsent).into())
    }

    /// Handles an `ExchangeResponse`.
    pub fn receive(&mut self, now: Duration, message: Bytes, mut ended: impl FnMut(ItemEnd)) {
        let Ok(Response { answers, closing }) = Response::decode(message) else {
            return self.end(now, "the node sent a malformed answer", ended);
        };
        self.heard_at = Some(now);
        if self.state == State::Probing {
            self.state = State::Open;
        }
        if closing {
            self.retire(now, true);
        }
        for answer in answers {
            if let Some(item) = self.items.remove(&answer.tag) {
                ended(self.end_of(now, item, answer.outcome));
            }
        }
    }

    fn end_of(&mut self, now: Duration, item: Item, outcome: Option<Outcome>) -> ItemEnd {
        let attempt = item.batch.attempt;
        match outcome {
            Some(Outcome::Response(response)) => ItemEnd::Event(item.batch.event(response), None),
            Some(Outcome::WithheldBytes(_)) if item.batch.stamp.is_none() => item.into_unary(),
            Some(Outcome::Error(error)) => match Code::from(error.code) {
                Code::Unauthenticated => {
                    self.retire(now, false);
                    item.into_unary()
                }
                Code::PermissionDenied if self.may_lack_login => item.into_unary(),
                code => ItemEnd::Event(judge_error(error.code, "", &error).event(attempt), Some(code)),
            },
            Some(Outcome::WithheldBytes(_)) | None => {
                lost(attempt, "the node sent an unknown kind of answer")
            }
        }
    }

    /// Handles the end of the stream, with any status or none.
    pub fn end(&mut self, now: Duration, detail: &str, mut ended: impl FnMut(ItemEnd)) {
        self.retire(now, true);
        self.unsent.clear();
        for Item { batch: ShardBatch { attempt, .. }, .. } in std::mem::take(&mut self.items).into_values() {
            ended(match self.planted.is(PlantedBug::ClerkDeniesUnansweredItem) {
                true => {
                    ItemEnd::Event(Event::Refused { attempt, refusal: Refusal::of(Reason::Overloaded) }, None)
                }
                false => lost(attempt, detail),
            });
        }
    }

    /// Restarts the timeouts of the items, because a part of a large answer has arrived. Returns them.
    pub fn extend(&mut self, now: Duration) -> impl Iterator<Item = (AttemptId, Duration)> {
        self.heard_at = Some(now);
        self.items.values_mut().map(move |item| {
            item.expires_at = now + item.timeout;
            (item.batch.attempt, item.timeout)
        })
    }

    /// Does what is due. If an item has timed out on a silent stream, it returns when that was sent.
    pub fn tick(&mut self, now: Duration, mut ended: impl FnMut(ItemEnd)) -> Option<Duration> {
        if now >= self.opened_at + AGE_MAX {
            self.retire(now, self.state == State::Probing);
        }
        if now < self.expires_at {
            return None;
        }
        let mut silent_since = None;
        for (_, item) in self.items.extract_if(.., |_, item| item.expires_at <= now) {
            silent_since = silent_since.or((self.heard_at <= Some(item.sent_at)).then_some(item.sent_at));
            ended(lost(item.batch.attempt, "no answer in time"));
        }
        self.expires_at = self.items.values().map(|item| item.expires_at).min().unwrap_or(Duration::MAX);
        if let Some(since) = silent_since {
            // A caller's short deadline says little about the next stream.
            self.retire(now, now - since >= END_TIME);
        }
        silent_since
    }

    /// The time of the next [`Self::tick`]. If it is still in the past after that, the stream may be dropped.
    #[must_use]
    pub fn wake_at(&self) -> Duration {
        match self.state {
            State::Retired { at, .. } if self.items.is_empty() => at + END_TIME,
            State::Retired { .. } => self.expires_at,
            State::Probing | State::Open => self.expires_at.min(self.opened_at + AGE_MAX),
        }
    }
}

impl Item {
    fn into_unary(self) -> ItemEnd {
        let ShardBatch { attempt, payload, stamp, .. } = self.batch;
        ItemEnd::Unary(Outgoing {
            attempt,
            request: Request::Call { payload, stamp },
            expires_at: self.expires_at,
        })
    }
}

fn lost(attempt: AttemptId, detail: &str) -> ItemEnd {
    ItemEnd::Event(Event::Lost { attempt, detail: detail.to_owned() }, None)
}

fn begin_field(field: u32, length: usize, out: &mut Vec<u8>) {
    encoding::encode_key(field, encoding::WireType::LengthDelimited, out);
    encoding::encode_varint(length as u64, out);
}

#[cfg(test)]
mod tests;
