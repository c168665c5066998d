//! `KV/Exchange`: calls of ShardBatch as the items of one stream. They run unordered in the stream's task.
//!
//! Invariants:
//! - An item passes the checks of a unary call, runs the same function, and has the same counters.
//! - One shard delays no other: beyond the limit of running items, further ones are refused.
//! - Unsent answers count as bytes in flight. At their limit the stream is not read.
//! - Every item that has started is answered before the stream ends, unless the client does not read.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use distribkv_client::wire::exchange::{Answer as Encoded, Item, Outcome, READ_BYTES_MAX};
use distribkv_env::{Env, Instant};
use futures_lite::future::or;
use futures_lite::stream::{Stream, StreamExt as _, unfold};
use futures_util::stream::FuturesUnordered;
use prost::encoding::{self, DecodeContext};

use super::features::require_shard_batches;
use super::{Answer, shard_batch};
use crate::access::Caller;
use crate::call::long_calls::SHORT_CALL_BYTES;
use crate::call::{Answers, Messages, Reply};
use crate::grpc::frame::PREFIX_BYTES;
use crate::grpc::{CallError, Method, RawMessage, Status, Unary};
use crate::keyspace::Store;
use crate::limits::budget::{Budget, Reservation};
use crate::scope::counters::{CallTimer, CounterIndex, ItemOutcome};
use crate::scope::{Scope, admit_late};

const SHARD_BATCH: Method = Method::Unary(Unary::ShardBatch);
/// The time that a client has to end its requests after it was told that the node stops.
const CLOSING_TIME: Duration = Duration::from_secs(1);
/// The items and messages that are read before the executor's other tasks run.
const READS_PER_TURN_MAX: usize = 256;
/// Answers share a message up to this size.
const SHARED_BYTES_MAX: usize = 16 << 10;

type Outcomes = (u64, CallTimer, Result<Answer, Status>);

pub(crate) async fn serve<E: Env, S: Store>(
    scope: &Scope<E, S>,
    budget: &Budget,
    caller: &Caller,
    messages: Messages,
    reply: Reply,
    deadline: Option<Instant>,
) {
    // A Clerk makes batches of its lone calls while it has a stream.
    if let Err(status) = require_shard_batches(scope, true, scope.deadline(deadline)).await {
        return reply.fail(scope, &status);
    }
    let Ok(mut answers) = reply.start(scope, deadline) else { return };
    let (env, is_closing) = (scope.env(), Cell::new(false));
    let requests = pin!(unfold(messages, async |mut messages| {
        let next = messages.next_within(env, scope.limits().deadline_default).await;
        Some((next.transpose()?, messages))
    }));
    let closed = async {
        scope.closing().begun().await;
        is_closing.set(true);
        env.sleep(CLOSING_TIME).await;
        Status::shutting_down()
    };
    let late = async {
        let Some(deadline) = deadline else { return std::future::pending().await };
        env.sleep(deadline.since(env.now())).await;
        Status::deadline_exceeded()
    };
    let exchange = Exchange {
        scope,
        budget,
        counter: CounterIndex::of_path("/distribkv.v1.KV/ShardBatch").expect("the method exists"),
        requests,
        limit: pin!(or(closed, late)),
        is_closing: &is_closing,
        message: None,
        end: None,
        run: |item, timer, memory| run(scope, caller, deadline, item, timer, memory),
        running: FuturesUnordered::new(),
        output: Output::default(),
    };
    let outcome = exchange.answer_all(&mut answers).await;
    answers.end(outcome);
}

/// The bytes in flight of an item, and those of its message, which stays in memory for any of its items.
type Memory = (Reservation, Rc<Reservation>);

async fn run<E: Env, S: Store>(
    scope: &Scope<E, S>,
    caller: &Caller,
    stream_deadline: Option<Instant>,
    item: Item,
    timer: CallTimer,
    (reserved, message): Memory,
) -> Outcomes {
    let timeout = match item.timeout_ms {
        0 => scope.limits().deadline_default,
        millis => Duration::from_millis(millis).min(scope.limits().deadline_max),
    };
    let deadline = (scope.env().now() + timeout).min(stream_deadline.unwrap_or(Instant::MAX));
    if !scope.access().admits_at_once(caller, SHARD_BATCH)
        && let Err(error) = Box::pin(admit_late(scope, caller, SHARD_BATCH, deadline)).await
    {
        return (item.tag, timer, Err(error.into()));
    }
    let request = RawMessage { bytes: item.request, reserved };
    let answer = shard_batch::run(scope, message.budget(), caller, request, deadline, READ_BYTES_MAX).await;
    (item.tag, timer, answer)
}

/// Takes the next item from the rest of an `ExchangeRequest`. Its request stays encoded.
pub(crate) fn next_item(rest: &mut Bytes) -> Result<Option<Item>, Status> {
    let invalid = |error| Status::invalid(format!("cannot decode the message: {error}"));
    while !rest.is_empty() {
        let (field, wire_type) = encoding::decode_key(rest).map_err(invalid)?;
        if field == 1 {
            let mut item = Item::default();
            encoding::message::merge(wire_type, &mut item, rest, DecodeContext::default())
                .map_err(invalid)?;
            return Ok(Some(item));
        }
        encoding::skip_field(wire_type, field, rest, DecodeContext::default()).map_err(invalid)?;
    }
    Ok(None)
}

struct Exchange<'a, E: Env, S: Store, Run, Running> {
    scope: &'a Scope<E, S>,
    budget: &'a Budget,
    /// The counters of ShardBatch.
    counter: CounterIndex,
    requests: Pin<&'a mut dyn Stream<Item = Result<RawMessage, CallError>>>,
    /// Ready when no further item may be read.
    limit: Pin<&'a mut dyn Future<Output = Status>>,
    /// Whether the client has yet to be told that the node stops.
    is_closing: &'a Cell<bool>,
    /// The unread items of the latest message.
    message: Option<(Bytes, Rc<Reservation>)>,
    /// The status of the stream, once its requests have ended.
    end: Option<Result<(), CallError>>,
    run: Run,
    running: FuturesUnordered<Running>,
    output: Output,
}

impl<E: Env, S: Store, Run, Running> Exchange<'_, E, S, Run, Running>
where
    Run: Fn(Item, CallTimer, Memory) -> Running,
    Running: Future<Output = Outcomes>,
{
    async fn answer_all(mut self, answers: &mut Answers<E>) -> Result<(), CallError> {
        loop {
            let has_output = poll_fn(|context| {
                if let Poll::Ready(gone) = answers.poll_gone(context) {
                    return Poll::Ready(Err(gone));
                }
                self.advance(context);
                let is_over = self.end.is_some() && self.running.is_empty();
                let has_output = !self.output.frames.is_empty();
                if has_output || is_over { Poll::Ready(Ok(has_output)) } else { Poll::Pending }
            });
            if !has_output.await? {
                return self.end.unwrap_or(Ok(()));
            }
            let Output { frames, reserved: _reserved, .. } = std::mem::take(&mut self.output);
            let meanwhile = poll_fn(|context| {
                self.advance(context);
                Poll::Pending
            });
            or(answers.send(frames.freeze()), meanwhile).await?;
        }
    }

    /// Starts the items that have arrived, and encodes the answers of those that have ended.
    fn advance(&mut self, context: &mut Context<'_>) {
        if self.end.is_none()
            && let Poll::Ready(end) = self.poll_requests(context)
        {
            (self.end, self.message) = (Some(end), None);
        }
        if self.is_closing.take() {
            self.output.append(self.budget, 2, |out| encoding::bool::encode(2, &true, out));
        }
        while let Poll::Ready(Some((tag, timer, outcome))) = self.running.poll_next(context) {
            self.answer(tag, timer, outcome, ItemOutcome::Served);
        }
    }

    /// Ready at the end of the requests.
    fn poll_requests(&mut self, context: &mut Context<'_>) -> Poll<Result<(), CallError>> {
        if let Poll::Ready(status) = self.limit.as_mut().poll(context) {
            return Poll::Ready(Err(status.into()));
        }
        for _ in 0..READS_PER_TURN_MAX {
            // The task runs again when the client has accepted the earlier answers.
            if self.output.frames.len() >= self.scope.limits().pipeline_bytes_max {
                return Poll::Pending;
            }
            if let Some((rest, memory)) = &mut self.message
                && let Some(item) = next_item(rest)?
            {
                let memory = Rc::clone(memory);
                self.start(item, memory);
                continue;
            }
            self.message = None;
            let Some(message) = ready!(self.requests.as_mut().poll_next(context)?) else {
                return Poll::Ready(Ok(()));
            };
            if message.bytes.is_empty() {
                self.output.append(self.budget, 0, |_| {});
            }
            self.message = Some((message.bytes, Rc::new(message.reserved)));
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    fn start(&mut self, item: Item, message: Rc<Reservation>) {
        let timer = self.scope.counters().start(self.counter);
        let refusal = if self.running.len() >= self.scope.limits().pipeline_operations_max {
            Status::overloaded("too many unanswered items on this stream")
        } else if let Some(reserved) = self.budget.try_reserve(SHORT_CALL_BYTES) {
            return self.running.push((self.run)(item, timer, (reserved, message)));
        } else {
            Status::too_many_bytes_in_flight()
        };
        self.answer(item.tag, timer, Err(refusal), ItemOutcome::Refused);
    }

    fn answer(&mut self, tag: u64, mut timer: CallTimer, answer: Result<Answer, Status>, kind: ItemOutcome) {
        let (outcome, kind) = match answer {
            Ok(Answer::Frame(frame)) => (Outcome::Response(frame.slice(PREFIX_BYTES..)), kind),
            Ok(Answer::NoRoom(bytes)) => (Outcome::WithheldBytes(bytes as u64), ItemOutcome::Withheld),
            Err(status) => {
                timer.end(Some(&status));
                self.scope.log_if_overloaded(&status);
                (Outcome::Error(status.into_error()), kind)
            }
        };
        // Only the first end of a call counts.
        timer.succeed();
        self.scope.counters().add_item(kind);
        let answer = Encoded { tag, outcome: Some(outcome) };
        let length = encoding::message::encoded_len(1, &answer);
        self.output.append(self.budget, length, |out| encoding::message::encode(1, &answer, out));
    }
}

/// The unsent messages, with their prefixes.
#[derive(Default)]
struct Output {
    frames: BytesMut,
    /// The start of the last one.
    last: usize,
    reserved: Option<Reservation>,
}

impl Output {
    /// Adds a field of this length to the last message, or to a new one.
    fn append(&mut self, budget: &Budget, length: usize, encode: impl FnOnce(&mut BytesMut)) {
        self.frames.reserve(PREFIX_BYTES + length);
        if self.frames.is_empty() || self.frames.len() - self.last + length > SHARED_BYTES_MAX {
            self.last = self.frames.len();
            self.frames.put_bytes(0, PREFIX_BYTES);
        }
        encode(&mut self.frames);
        let length = (self.frames.len() - self.last - PREFIX_BYTES) as u32;
        self.frames[self.last + 1..self.last + PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
        self.reserved = Some(budget.force_reserve(self.frames.len()));
    }
}
