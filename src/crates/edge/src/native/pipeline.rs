//! `KV/Pipeline`: many operations on one stream, which are answered as they complete.
//!
//! ```text
//! stream ─► reader: decode, check, submit in order ─► Store
//!                                                       │ answers, in any order
//! stream ◄─ writer: sends all available answers ◄───────┘ encoded
//! ```
//!
//! Reader and writer share one task. Operations have no tasks of their own. With access control on, the
//! operations that have arrived together wait for one read of the policy.
//!
//! Invariants:
//! - Operations are submitted in order of arrival. If the edge refuses one, it is answered before the next
//!   one is submitted.
//! - Unanswered operations are limited in number and bytes. At a limit the stream is not read, which closes
//!   its flow control window.
//! - Encoded answers are limited as well while the client does not read. Further ones wait in their
//!   original form, which needs no copy if the value is on this node. They still pin their values, so the
//!   long ones count against the caches, and are dropped while the heap is almost full. No long answer
//!   is encoded while the memory for clients is exhausted.
//! - The stream ends after every operation that was read is answered. UNAVAILABLE at its end therefore
//!   applies to the operations that were not read. If the client does not read its answers, the stream ends
//!   earlier, with a status that makes no statement about any operation.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use distribkv_base::ids::ClusterId;
use distribkv_base::node_memory::{HeapPressure, MemoryClaim, Use};
use distribkv_client::wire::v1;
use distribkv_env::signal::Signal;
use distribkv_env::{Env, Instant};
use futures_lite::future::poll_once;
use prost::Message as _;
use slab::Slab;

use super::session_ends::Stream;
use super::{ANSWER_BYTES_SHORT, Scope};
use crate::access::Caller;
use crate::call::long_calls::SHORT_CALL_BYTES;
use crate::call::{Answers, Messages, Reply};
use crate::grpc::{CallError, Code, Guarded, RawMessage, Status, frame, guard};
use crate::http2::Gone;
use crate::keyspace::{PipelineOrder, Store};
use crate::limits::budget::{Budget, Reservation};
use crate::native::convert::answer;
use crate::native::convert::request::{self, Bounds, ShardRequest};
use crate::scope::PolicyWait;
use crate::scope::counters::{Begun, CallCounters, CounterIndex};
use v1::pipeline_response::Outcome;

/// A stream may have a backlog of this length even if the heap is almost full.
const KEPT_ANSWERS_MIN: usize = 8;
/// An idle stream frees a larger buffer.
const IDLE_BUFFER_BYTES_MAX: usize = 64 << 10;

pub(crate) async fn serve<E: Env, S: Store>(
    scope: &Scope<E, S>,
    budget: &Budget,
    caller: &Caller,
    messages: Messages,
    reply: Reply,
    deadline: Option<Instant>,
) {
    let Ok(mut answers) = reply.start(scope, deadline) else { return };
    let state = PipelineState {
        order: Stream::new(scope),
        cluster: scope.store().identity().cluster,
        message_bytes_max: scope.limits().message_bytes_max,
        bytes_max: scope.limits().pipeline_bytes_max,
        budget: budget.clone(),
        out: RefCell::default(),
        out_claim: budget.node_memory().claim(Use::Clients),
        backlog: RefCell::default(),
        operations: RefCell::default(),
        bytes: Cell::new(0),
        room: Signal::default(),
        is_input_finished: Cell::new(false),
        is_full: Cell::new(false),
        round_start: Cell::new(None),
        counters: Rc::clone(scope.counters()),
    };
    let reader = read(scope, caller, &state, messages, deadline);
    let outcome = run(reader, &state, &mut answers).await;
    answers.end(outcome);
}

/// Runs reader and writer to their end. Returns the result of the stream.
async fn run<E: Env, O: PipelineOrder>(
    reader: impl Future<Output = Result<(), CallError>>,
    state: &PipelineState<O>,
    answers: &mut Answers<E>,
) -> Result<(), CallError> {
    let mut reader = pin!(reader);
    let mut writer = pin!(write(state, answers));
    let mut read = None;
    poll_fn(|context| {
        state.round_start.set(None);
        if read.is_none()
            && let Poll::Ready(outcome) = reader.as_mut().poll(context)
        {
            state.is_input_finished.set(true);
            read = Some(outcome);
        }
        if matches!(read, Some(Err(CallError::Gone))) {
            return Poll::Ready(Err(CallError::Gone));
        }
        state.collect(context);
        state.counters.settle_now();
        writer
            .as_mut()
            .poll(context)
            .map(|written| written.and_then(|()| read.take().unwrap_or(Err(CallError::Gone))))
    })
    .await
}

/// The number of an operation, and its outcome.
type Answer = (u64, Result<v1::OperationResult, Status>);

/// The shared state of reader and writer: operations in progress, encoded answers and their sizes.
struct PipelineState<O> {
    order: O,
    cluster: ClusterId,
    message_bytes_max: usize,
    /// The limit for the bytes of operations in progress plus `out`. At this size no further operation is
    /// read.
    bytes_max: usize,
    budget: Budget,
    out: RefCell<BytesMut>,
    /// The bytes of `out`, rounded down. They count as in flight only once they are being sent.
    out_claim: MemoryClaim,
    /// The answers that wait for room in `out`. Their operations count as unanswered.
    backlog: RefCell<VecDeque<(Answer, Option<MemoryClaim>)>>,
    /// The unanswered operations, by the number of their submission.
    operations: RefCell<Slab<Operation>>,
    bytes: Cell<usize>,
    /// Raised when another operation may fit.
    room: Signal,
    is_input_finished: Cell<bool>,
    /// Answers may be available, but `out` is full.
    is_full: Cell<bool>,
    /// The start time of the operations that are read in this poll, so that the clock is read only once.
    round_start: Cell<Option<Instant>>,
    counters: Rc<CallCounters>,
}

/// An unanswered operation with its bytes in flight.
struct Operation {
    tag: u64,
    begun: Begun,
    bytes: usize,
    _reserved: Reservation,
}

/// A valid operation whose permission is not checked yet.
struct Decoded {
    operation: Operation,
    request: ShardRequest,
    deadline: Instant,
}

impl<O: PipelineOrder> PipelineState<O> {
    /// Whether another operation fits behind `batch_bytes` that are not submitted yet.
    fn has_room(&self, operations_max: usize, batch_bytes: usize) -> bool {
        self.operations.borrow().len() < operations_max
            && self.bytes.get() + batch_bytes + self.out.borrow().len() < self.bytes_max
    }

    fn begin(&self, Decoded { operation, request, deadline }: Decoded) {
        self.bytes.set(self.bytes.get() + operation.bytes);
        let number = self.operations.borrow_mut().insert(operation);
        self.order.submit(number as u64, request.shard, request.request, deadline);
    }

    /// Encodes available answers until `out` is full.
    fn collect(&self, context: &mut Context<'_>) {
        loop {
            let out_bytes = self.out.borrow().len();
            self.out_claim.set(out_bytes - out_bytes % ANSWER_BYTES_SHORT);
            self.is_full.set(out_bytes >= self.bytes_max);
            if self.is_full.get() {
                while let Some(answer) = self.next_answer(context) {
                    let unread = self.count_unread(&answer);
                    self.backlog.borrow_mut().push_back((answer, unread));
                }
                return;
            }
            let waiting = self.backlog.borrow_mut().pop_front().map(|(answer, _)| answer);
            let Some((number, outcome)) = waiting.or_else(|| self.next_answer(context)) else { return };
            let number = usize::try_from(number).expect("the number was assigned in begin()");
            let operation = self.operations.borrow_mut().try_remove(number);
            let operation = operation.unwrap_or_else(|| panic!("answer to unknown operation {number}"));
            self.bytes.set(self.bytes.get() - operation.bytes);
            self.room.raise();
            let outcome =
                if self.budget.is_exhausted() { limited(outcome, SHORT_CALL_BYTES) } else { outcome };
            self.answer(operation.tag, operation.begun, outcome);
        }
    }

    fn count_unread(&self, (_, outcome): &Answer) -> Option<MemoryClaim> {
        let bytes = outcome.as_ref().ok().map(|it| it.encoded_len()).filter(|it| *it > ANSWER_BYTES_SHORT)?;
        let unread = self.budget.node_memory().claim(Use::UnreadAnswers);
        unread.set(bytes);
        Some(unread)
    }

    fn next_answer(&self, context: &mut Context<'_>) -> Option<Answer> {
        let Poll::Ready((number, outcome)) = self.order.poll_answer(context) else { return None };
        let outcome = match outcome {
            Ok(answered) => answer::operation(self.cluster, answered),
            Err(failure) => Err(Status::of_failure(&failure)),
        };
        let lacks_memory = self.budget.node_memory().is(HeapPressure::Full)
            && (self.backlog.borrow().len() >= KEPT_ANSWERS_MIN || self.budget.is_overdrawn());
        Some((number, if lacks_memory { limited(outcome, ANSWER_BYTES_SHORT) } else { outcome }))
    }

    /// Encodes the result of an operation.
    fn answer(&self, tag: u64, begun: Begun, outcome: Result<v1::OperationResult, Status>) {
        let mut failure = outcome.as_ref().err().map(Status::code);
        let outcome = match outcome {
            Ok(result) => Outcome::Result(result),
            Err(status) => Outcome::Error(status.into_error()),
        };
        let mut response = v1::PipelineResponse { tag, outcome: Some(outcome) };
        let mut length = response.encoded_len();
        if length > self.message_bytes_max {
            let status = Status::limit("an answer", format_args!("{length} bytes"), self.message_bytes_max);
            failure = Some(status.code());
            response.outcome = Some(Outcome::Error(status.into_error()));
            length = response.encoded_len();
        }
        match failure {
            None => self.counters.succeed(begun),
            Some(code) => self.counters.fail(begun, code),
        }
        frame::encode_into(&response, length, &mut self.out.borrow_mut());
    }

    /// Takes the encoded answers. Ready with `None` after the last one. The caller has to poll
    /// [`Self::collect`] and the reader first, which register the waker.
    fn poll_take(&self, context: &Context<'_>) -> Poll<Option<Bytes>> {
        if !self.out.borrow().is_empty() {
            self.room.raise();
            if self.is_full.get() {
                // `collect` has stopped early, and no answer of the backlog wakes the task.
                context.waker().wake_by_ref();
            }
            self.out_claim.set(0);
            return Poll::Ready(Some(self.out.borrow_mut().split().freeze()));
        }
        if !self.operations.borrow().is_empty() {
            return Poll::Pending;
        }
        if self.out.borrow_mut().try_reclaim(IDLE_BUFFER_BYTES_MAX + 1) {
            self.out.take();
        }
        if self.is_input_finished.get() { Poll::Ready(None) } else { Poll::Pending }
    }
}

/// Drops a result above this size. Not even a read is refused: later operations may have been applied.
fn limited(
    outcome: Result<v1::OperationResult, Status>,
    bytes_max: usize,
) -> Result<v1::OperationResult, Status> {
    if outcome.as_ref().is_ok_and(|result| result.encoded_len() > bytes_max) {
        let text = "the operation was executed, but the node has no memory for more unread answers";
        return Err(Status::new(Code::Unknown, v1::Reason::OutcomeUnknown, text));
    }
    outcome
}

/// Sends answers as they become available, until all are sent.
async fn write<E: Env, O: PipelineOrder>(
    state: &PipelineState<O>,
    answers: &mut Answers<E>,
) -> Result<(), CallError> {
    loop {
        let taken = poll_fn(|context| match answers.poll_gone(context) {
            Poll::Ready(gone) => Poll::Ready(Err(gone)),
            Poll::Pending => state.poll_take(context).map(Ok),
        });
        let Some(frames) = taken.await? else { return Ok(()) };
        let _reserved = state.budget.force_reserve(frames.len());
        answers.send(frames).await?;
    }
}

/// Reads and submits operations until the client ends the stream, the core shuts down or the deadline
/// passes.
async fn read<E: Env, S: Store>(
    scope: &Scope<E, S>,
    caller: &Caller,
    state: &PipelineState<Stream<E, S>>,
    mut messages: Messages,
    deadline: Option<Instant>,
) -> Result<(), CallError> {
    let limits = *scope.limits();
    let mut begun = pin!(scope.closing().begun());
    loop {
        while !state.has_room(limits.pipeline_operations_max, 0) {
            state.room.wait().await;
        }
        let next = guard(
            scope.env(),
            deadline,
            |context| begun.as_mut().poll(context).map(|_| Gone),
            messages.next_within(scope.env(), limits.deadline_default),
        );
        let message = match next.await {
            Guarded::Done(Ok(Some(message))) => message,
            Guarded::Done(Ok(None)) => return Ok(()),
            Guarded::Done(Err(error)) => return Err(error),
            Guarded::TimedOut => return Err(CallError::Failed(Status::deadline_exceeded())),
            // This is the shutdown of the core. If the client is gone, the read itself fails.
            Guarded::Gone => return Err(CallError::Failed(Status::shutting_down())),
        };
        match decode(scope, state, message, deadline)? {
            Some(decoded) if scope.access().is_off_for(caller) && !scope.depends_on_catalog() => {
                state.begin(decoded)
            }
            Some(decoded) => {
                let mut batch = vec![decoded];
                let end = gather(scope, state, &mut messages, &mut batch, deadline).await;
                submit_checked(scope, caller, state, batch).await;
                if let Some(end) = end {
                    return end;
                }
            }
            None => {}
        }
    }
}

/// Adds the operations that have arrived to a batch, within the limits of the stream. Returns the end of the
/// requests, if it has arrived too.
async fn gather<E: Env, S: Store>(
    scope: &Scope<E, S>,
    state: &PipelineState<Stream<E, S>>,
    messages: &mut Messages,
    batch: &mut Vec<Decoded>,
    deadline: Option<Instant>,
) -> Option<Result<(), CallError>> {
    let mut bytes: usize = batch.iter().map(|decoded| decoded.operation.bytes).sum();
    while state.has_room(scope.limits().pipeline_operations_max - batch.len(), bytes) {
        let message = match poll_once(messages.next()).await? {
            Ok(Some(message)) => message,
            end => return Some(end.map(drop)),
        };
        bytes += message.bytes.len();
        match decode(scope, state, message, deadline) {
            Ok(decoded) => batch.extend(decoded),
            Err(error) => return Some(Err(error)),
        }
    }
    None
}

/// Waits for the policy, and submits the permitted operations.
async fn submit_checked<E: Env, S: Store>(
    scope: &Scope<E, S>,
    caller: &Caller,
    state: &PipelineState<Stream<E, S>>,
    batch: Vec<Decoded>,
) {
    scope.access().renew(caller);
    let requests = batch.iter().map(|decoded| &decoded.request.request);
    let policy = PolicyWait::of(scope, caller, requests, batch[0].deadline).await;
    for mut decoded in batch {
        match policy.check(&mut decoded.request.request) {
            Ok(()) => state.begin(decoded),
            Err(error) => state.answer(decoded.operation.tag, decoded.operation.begun, Err(error.into())),
        }
    }
}

/// Decodes one operation. An invalid one is answered immediately.
fn decode<E: Env, S: Store>(
    scope: &Scope<E, S>,
    state: &PipelineState<Stream<E, S>>,
    message: RawMessage,
    deadline: Option<Instant>,
) -> Result<Option<Decoded>, CallError> {
    let bytes = message.bytes.len();
    let (message, reserved) = message.decode::<v1::PipelineRequest>()?;
    let bounds = Bounds { limits: scope.kv_limits(), shards: scope.store().identity().shards };
    let at = state.round_start.get().unwrap_or_else(|| scope.env().now());
    state.round_start.set(Some(at));
    let begun = Begun { counter: CounterIndex::of_operation(message.operation.as_ref()), at };
    match request::operation(message.operation, &bounds) {
        Ok(request) => {
            let operation = Operation { tag: message.tag, begun, bytes, _reserved: reserved };
            let deadline = deadline.unwrap_or_else(|| at + scope.limits().deadline_default);
            Ok(Some(Decoded { operation, request, deadline }))
        }
        Err(status) => {
            state.answer(message.tag, begun, Err(status));
            Ok(None)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use distribkv_base::ids::{NodeId, Revision, ShardId, Term};
    use distribkv_base::node_memory::NodeMemory;
    use distribkv_shard::route::call::{Answered, Body, Failure, Request};
    use distribkv_state::kv::{KeyValue, QueryAnswer};

    use super::*;
    use crate::limits::budget::CoreBudget;

    const ANSWERS: u64 = 100;
    const VALUE_BYTES: usize = 50_000;

    /// A store that has answered all operations with the same long value.
    struct AllAnswered {
        next: Cell<u64>,
        value: Bytes,
    }

    impl PipelineOrder for AllAnswered {
        fn submit(&self, _: u64, _: ShardId, _: Request, _: Instant) {}

        fn poll_answer(&self, _: &mut Context<'_>) -> Poll<(u64, Result<Answered, Failure>)> {
            let number = self.next.replace(self.next.get() + 1);
            if number >= ANSWERS {
                return Poll::Pending;
            }
            let kv = KeyValue {
                key: "k".into(),
                value: self.value.clone(),
                create_revision: Revision(1),
                mod_revision: Revision(1),
                version: 1,
            };
            let body = Body::Query(QueryAnswer::Get(Some(kv)));
            let (node, shard) = (NodeId(1), ShardId(0));
            Poll::Ready((number, Ok(Answered { node, shard, term: Term(1), revision: Revision(1), body })))
        }
    }

    /// A stream that encodes answers up to `bytes_max`, and whose operations are all answered.
    fn answered(bytes_max: usize, node_memory: &NodeMemory) -> PipelineState<AllAnswered> {
        let budget = CoreBudget::of_node(1 << 30, node_memory).connection(1 << 30);
        let state = PipelineState {
            order: AllAnswered { next: Cell::new(0), value: vec![7; VALUE_BYTES].into() },
            cluster: ClusterId(1),
            message_bytes_max: 1 << 20,
            bytes_max,
            budget: budget.clone(),
            out: RefCell::default(),
            out_claim: node_memory.claim(Use::Clients),
            backlog: RefCell::default(),
            operations: RefCell::default(),
            bytes: Cell::new(0),
            room: Signal::default(),
            is_input_finished: Cell::new(true),
            is_full: Cell::new(false),
            round_start: Cell::new(None),
            counters: CallCounters::new(|| Instant(0)),
        };
        for tag in 0..ANSWERS {
            state.operations.borrow_mut().insert(Operation {
                tag,
                begun: Begun { counter: CounterIndex::of_operation(None), at: Instant(0) },
                bytes: 0,
                _reserved: budget.force_reserve(0),
            });
        }
        state
    }

    #[test]
    fn long_unread_answers_are_counted_and_dropped_while_the_heap_is_full() {
        for (level, expected) in
            [(HeapPressure::Short, ANSWERS as usize - 1), (HeapPressure::Full, KEPT_ANSWERS_MIN)]
        {
            let node_memory = NodeMemory::default();
            node_memory.simulate(level);
            let state = answered(VALUE_BYTES, &node_memory);
            state.collect(&mut Context::from_waker(Waker::noop()));
            let kept = state.backlog.borrow().iter().filter(|((_, outcome), _)| outcome.is_ok()).count();
            assert_eq!(kept, expected, "{level:?}");
            assert!(
                (kept * VALUE_BYTES..(kept + 1) * VALUE_BYTES).contains(&node_memory.sum(Use::UnreadAnswers)),
                "{node_memory:?}"
            );
            drop(state);
            assert_eq!(node_memory.sum(Use::UnreadAnswers), 0);
        }
    }

    #[test]
    fn encoded_answers_are_limited_while_the_client_does_not_read() {
        let bytes_max = 4 * VALUE_BYTES;
        let state = answered(bytes_max, &NodeMemory::default());
        let mut context = Context::from_waker(Waker::noop());
        let mut taken = 0;
        loop {
            state.collect(&mut context);
            state.collect(&mut context);
            let out_bytes = state.out.borrow().len();
            assert!(out_bytes < bytes_max + 2 * VALUE_BYTES, "{out_bytes} of {bytes_max} bytes");
            match state.poll_take(&context) {
                Poll::Ready(Some(frames)) => taken += frames.len(),
                Poll::Ready(None) => break,
                Poll::Pending => panic!("all operations are answered"),
            }
        }
        assert!(taken > ANSWERS as usize * VALUE_BYTES, "{taken} bytes of {ANSWERS} answers");
    }
}
