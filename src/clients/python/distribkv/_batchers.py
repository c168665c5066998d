"""Queues of calls, and the rules for their batches, retries and deadlines.

A shard has one batcher for each mode. A batcher has one task, one timer and at most one batch in flight.
Further calls gather meanwhile.

Invariants:
- A batch of writes that may have been executed keeps its bytes and its request id. Each of its calls ends
  with its answer or with `OutcomeUnknownError`.
- Any other failed batch returns to the front of the queue. A refused one is halved until its cause is alone.
- Nothing is awaited between taking calls and marking them as sent, so a call that has ended is not sent.
- A batcher with an offer has no calls and no task. It withdraws the offer before it does anything else.
"""

import asyncio
import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any

from grpc import StatusCode

from . import _clock, _log
from . import _errors as errors
from . import _wire as wire
from ._clock import monotonic
from ._cluster import REFRESH_PAUSE, Cluster
from ._connection import Connection
from ._offer import Offer, Report, Turn
from ._operations import STALE_READ, WRITE, Call, Mode
from ._session import SMALL_ANSWER_BYTES_MAX, Session
from ._status import AttemptError, operation_error
from ._wire import pb

# The memory of a queued call, in addition to its request.
CALL_BYTES = 512
SWEEP_PAUSE = 0.02
# The wait for a next write, which acknowledges a large answer without a request of its own.
ACKNOWLEDGE_DELAY = 0.005
# Large transfers share a link. With more of them at a time, all would time out on a slow one.
TRANSFERS_MAX = 4
# For each of these sizes, an attempt gets one more attempt timeout.
TRANSFER_BYTES = 512 << 10
LARGE_ANSWER_BYTES = TRANSFER_BYTES // 2
# How long after the timeout of its attempt a batcher still waits for the report of a caller.
REPORT_DELAY = 0.25
# The refusals that one operation can cause for its whole batch.
OPERATION_ERRORS = (
    errors.PermissionDeniedError,
    errors.LimitExceededError,
    errors.CrossShardError,
    errors.InvalidRequestError,
    errors.NoSpaceError,
)
ACCESS_ERRORS = (errors.UnauthenticatedError, errors.PermissionDeniedError)
NO_ANSWER = AttemptError("no node has answered in time")


@dataclass
class Budget:
    """The limits that the batchers of a Clerk share."""

    free_bytes: int
    transfers: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(TRANSFERS_MAX))


@dataclass
class Adopted:
    """The attempt of a caller, after its batcher has withdrawn the offer."""

    call: Call[Any]
    connection: Connection
    report: asyncio.Future[Report]


def abandoned() -> AttemptError:
    """The report for a caller that no longer waits for its attempt. It has no address, and blames no node."""
    return AttemptError("the sender of the batch was interrupted", code=StatusCode.CANCELLED, is_lost=True)


def cost(calls: Iterable[Call[Any]]) -> int:
    return sum(len(call.data) + CALL_BYTES for call in calls)


def fail(calls: Iterable[Call[Any]], error: type[errors.Error], message: str) -> None:
    for call in calls:
        if not call.future.done():
            call.future.set_exception(error(message))


class Batcher(ABC):
    """Repeats `_attempt` while it has calls, and ends each call by its deadline."""

    def __init__(self, cluster: Cluster, budget: Budget, shard: int | None) -> None:
        self.task: asyncio.Task[None] | None = None
        self._logged_shard = shard
        self._cluster = cluster
        self._budget = budget
        self._queue: deque[Call[Any]] = deque()
        # The batch that is in flight, or whose attempt was lost.
        self._sent: list[Call[Any]] = []
        self._failure = NO_ANSWER
        self._failures = 0
        self._timeouts = 0
        self._timer: asyncio.Future[None] | None = None
        self._sweep_at = math.inf
        # The next call completes it.
        self._arrival: asyncio.Future[None] | None = None

    @abstractmethod
    async def _attempt(self) -> None:
        """An `AttemptError` that is not transient ends all calls of the batcher."""

    def withdraw_offer(self) -> None:
        """Only a `ShardBatcher` makes offers."""

    def _make_offer(self) -> None:
        """Runs when the batcher becomes idle after a successful attempt."""

    def add(self, call: Call[Any]) -> None:
        if self.task is None:
            self.withdraw_offer()
        self._queue.append(call)
        self._budget.free_bytes -= len(call.data) + CALL_BYTES
        if call.deadline < self._sweep_at:
            self._set_timer(call.deadline)
        if self.task is None:
            self._start()
        elif self._arrival:
            self._arrival.set_result(None)
            self._arrival = None

    def _start(self) -> None:
        self.task = self._cluster.spawn(self._run())
        self.task.add_done_callback(self._resume)

    def _resume(self, task: asyncio.Task[None]) -> None:
        """A program may cancel all tasks of its loop, and still make calls."""
        if task.cancelled() and self.task in (task, None):
            self.task = None
            if self._has_calls():
                self._start()

    def stop(self, cause: str) -> list[Call[Any]]:
        """Ends the batcher for good. Returns the calls that have no effect so far, in order."""
        self.withdraw_offer()
        if self.task:
            self.task.cancel()
        self._set_timer(math.inf)
        return self._release(cause)

    def _release(self, cause: str) -> list[Call[Any]]:
        self._fail_writes(self._sent, cause)
        calls = [call for call in (*self._sent, *self._queue) if not call.future.done()]
        self._budget.free_bytes += cost(self._queue)
        self._queue.clear()
        self._sent = []
        return calls

    @staticmethod
    def _fail_writes(sent: list[Call[Any]], cause: str) -> None:
        if sent and sent[0].mode == WRITE:
            fail(
                sent, errors.OutcomeUnknownError, f"the write may have been executed; read the key ({cause})"
            )

    def _has_calls(self) -> bool:
        if all(call.future.done() for call in self._sent):
            self._sent = []
        while self._queue and self._queue[0].future.done():
            self._budget.free_bytes += cost([self._queue.popleft()])
        return bool(self._sent or self._queue)

    def _has_work(self) -> bool:
        return self._has_calls()

    def _attempt_timeout(self) -> float:
        return self._cluster.options.attempt_timeout * (1 << min(self._timeouts, 4))

    async def _run(self) -> None:
        try:
            # An eager task factory starts this within `add`, before `task` is set.
            if self.task is None:
                await asyncio.sleep(0)
            while self._has_work():
                try:
                    await self._attempt()
                except AttemptError as failure:
                    await self._after_failure(failure)
                else:
                    self._failure = NO_ANSWER
                    self._failures = self._timeouts = 0
                    # The callers that have just got their results can join the next batch.
                    await asyncio.sleep(0)
            if not self._failures:
                self._make_offer()
        finally:
            self._failures = self._timeouts = 0
            self.task = None

    async def _after_failure(self, failure: AttemptError) -> None:
        if not failure.is_transient:
            fail(self._release(failure.message), failure.error, failure.message)
            return
        delay = failure.backoff(self._failures)
        self._failure = failure
        self._failures += 1
        self._timeouts += failure.code == StatusCode.DEADLINE_EXCEEDED
        if failure.reason == pb.REASON_NO_LEADER:
            # The next attempt would outlast these calls, and leave their outcome unknown.
            self._expire(monotonic() + delay + self._cluster.options.attempt_timeout / 4)
        if self._has_work():
            _log.retrying(failure, self._logged_shard)
        await _clock.sleep(delay)

    def _set_timer(self, at: float) -> None:
        if self._timer:
            self._timer.cancel()
        self._sweep_at = at
        if at < math.inf:
            self._timer = _clock.alarm(at - monotonic())
            self._timer.add_done_callback(self._sweep)

    def _sweep(self, timer: asyncio.Future[None]) -> None:
        if timer.cancelled():
            return
        self._expire(monotonic())
        deadlines = [call.deadline for call in (*self._sent, *self._queue) if not call.future.done()]
        self._set_timer(max(min(deadlines, default=math.inf), monotonic() + SWEEP_PAUSE))

    def _expire(self, now: float) -> None:
        self._fail_writes([call for call in self._sent if call.deadline <= now], self._failure.message)
        late = [call for call in (*self._sent, *self._queue) if call.deadline <= now]
        fail(late, self._failure.error, self._cluster.explain(self._failure))
        waiting = deque(call for call in self._queue if not call.future.done())
        self._budget.free_bytes += cost(self._queue) - cost(waiting)
        self._queue = waiting


class TableBatcher(Batcher):
    """The calls that wait for the routing table."""

    def __init__(self, cluster: Cluster, budget: Budget, route: Callable[[list[Call[Any]]], None]) -> None:
        super().__init__(cluster, budget, None)
        self._route = route

    async def _attempt(self) -> None:
        await self._cluster.connect(None, self._attempt_timeout())
        self._route(self._release(""))


class ShardBatcher(Batcher):
    """The calls of one shard and one mode."""

    def __init__(self, cluster: Cluster, budget: Budget, shard: int, mode: Mode, makes_offers: bool) -> None:
        super().__init__(cluster, budget, shard)
        self.offer: Offer | None = None
        self.session = Session(cluster, shard) if mode == WRITE else None
        self._shard = shard
        self._mode = mode
        self._request = b""
        self._operations_max = wire.BATCH_OPERATIONS_MAX
        # The size of the previous answer predicts that of the next one.
        self._answer_bytes = 0
        self._makes_offers = makes_offers
        # The connection and the executing node of the latest batch, if that was one answered call.
        self._served_by: tuple[Connection, int] | None = None
        self._adopted: Adopted | None = None

    def _has_work(self) -> bool:
        return bool(
            self._adopted or self._has_calls() or (self.session and self.session.acknowledge_attempts)
        )

    def _make_offer(self) -> None:
        if not self._makes_offers or not self._served_by or self._answer_bytes > LARGE_ANSWER_BYTES:
            return
        (connection, node_id), session = self._served_by, self.session
        if not self._cluster.is_best(connection, self._shard) or (session and session.id is None):
            return
        self.offer = Offer(
            connection=connection,
            turn=Turn(*session.progress()) if session else Turn(0, 0.0, 0.0),
            session=session.id if session else None,
            idle_time_max=self._cluster.options.session_ttl / 2 if session else math.inf,
            # Only the batcher's own attempts dial the leader.
            expires_at=math.inf if connection.node_id == node_id else monotonic() + REFRESH_PAUSE,
            node_id=node_id,
            answer_bytes_max=SMALL_ANSWER_BYTES_MAX if session else LARGE_ANSWER_BYTES,
            report=self._on_report,
        )

    def withdraw_offer(self) -> None:
        offer, self.offer = self.offer, None
        if offer is None:
            return
        turn, call = offer.withdraw()
        if self.session:
            self.session.resume(turn.sequence, turn.used_at, turn.answered_at)
        if call:
            self._sent = [call]
            self._request = call.data + (self.session.next_stamp() if self.session else b"")
            self._adopted = Adopted(call, offer.connection, asyncio.Future())
            if call.deadline < self._sweep_at:
                self._set_timer(call.deadline)
            self._start()

    def _on_report(self, call: Call[Any], report: Report) -> None:
        self.withdraw_offer()
        if self._adopted and self._adopted.call is call and not self._adopted.report.done():
            self._adopted.report.set_result(report)

    async def _await_report(self, adopted: Adopted) -> None:
        call = adopted.call
        # A signal handler may suspend the caller for any time.
        delay = call.sent_at + call.attempt_timeout + REPORT_DELAY - monotonic()
        timer = asyncio.get_running_loop().call_later(delay, self._on_report, call, abandoned())
        try:
            report = await adopted.report
        finally:
            timer.cancel()
            self._adopted = self._served_by = None
        if isinstance(report, pb.ShardBatchResponse):
            self._on_answer(adopted.connection, report, call.sent_at)
        elif report is None or (self._cluster.options.user is not None and report.error in ACCESS_ERRORS):
            # The batcher's own attempt logs in if necessary.
            self._put_back()
        else:
            if report.address:
                self._cluster.on_failure(adopted.connection, report, call.attempt_timeout)
            raise report

    async def _attempt(self) -> None:
        if self._adopted:
            try:
                await self._await_report(self._adopted)
            except AttemptError as failure:
                self._on_batch_failure(failure)
            return
        if self.session and not (self._sent or self._queue):
            self._arrival = asyncio.Future()
            await _clock.wait([self._arrival], ACKNOWLEDGE_DELAY)
            if not self._queue:
                await self.session.acknowledge(self._attempt_timeout())
            return
        self._served_by = None
        first = (self._sent or self._queue)[0]
        is_large = len(first.data) > wire.BATCH_BYTES_MAX or self._answer_bytes > LARGE_ANSWER_BYTES
        async with self._budget.transfers if is_large else nullcontext():
            connection = await self._cluster.connect(self._shard, self._attempt_timeout())
            if not self._sent:
                if self.session:
                    await self.session.prepare(connection, first.key, self._attempt_timeout())
                self._take_batch()
            if any(not call.future.done() for call in self._sent):
                try:
                    await self._send(connection)
                except AttemptError as failure:
                    self._on_batch_failure(failure)
                except BaseException:
                    if self.session:
                        self.session.is_in_doubt = True
                    raise

    def _take_batch(self) -> None:
        queue, batch, now = self._queue, self._sent, monotonic()
        size = 0
        for _ in range(min(len(queue), self._operations_max)):
            length = len(queue[0].data)
            if batch and size + length > wire.BATCH_BYTES_MAX:
                break
            call = queue.popleft()
            self._budget.free_bytes += length + CALL_BYTES
            if call.deadline <= now:
                fail([call], self._failure.error, self._failure.message)
            elif not call.future.done():
                batch.append(call)
                size += length
        stamp = self.session.next_stamp() if self.session else b""
        self._request = b"".join([call.data for call in batch] + [stamp])

    def _put_back(self, answered: int = 0) -> None:
        rest = self._sent[answered:]
        self._queue.extendleft(reversed(rest))
        self._budget.free_bytes -= cost(rest)
        self._sent = []
        self._request = b""

    async def _send(self, connection: Connection) -> None:
        sent_at = monotonic()
        base = self._cluster.options.attempt_timeout
        transfer = base * (len(self._request) + self._answer_bytes) / TRANSFER_BYTES
        # A node without a leader refuses shortly before the timeout, so that should not exceed the deadline.
        # A very short timeout, however, would leave more outcomes unknown.
        remaining = max(call.deadline for call in self._sent) - sent_at
        timeout = min(self._attempt_timeout() + transfer, max(remaining, base / 4))
        # A download costs more CPU time, so a read must time out first.
        is_download = self._timeouts > 0 and self._mode != WRITE and timeout < remaining
        method = wire.DOWNLOAD if is_download else wire.SHARD_BATCH
        response = await self._cluster.call(connection, method, self._request, timeout)
        self._on_answer(connection, response, sent_at)

    def _on_answer(self, connection: Connection, response: pb.ShardBatchResponse, sent_at: float) -> None:
        if not 0 < len(response.outcomes) <= len(self._sent):
            raise AttemptError(f"{connection.address}: the answer belongs to another request", is_lost=True)
        self._answer_bytes = response.ByteSize()
        if self.session:
            self.session.confirm(sent_at, self._answer_bytes)
        if self._mode != STALE_READ:
            self._cluster.set_leader(self._shard, response.header.node_id)
        # After a larger batch, the next callers should gather again.
        if len(self._sent) == 1:
            self._served_by = connection, response.header.node_id
        self._deliver(response)

    def _deliver(self, response: pb.ShardBatchResponse) -> None:
        for call, outcome in zip(self._sent, response.outcomes, strict=False):
            if call.future.done():
                continue
            if outcome.HasField("error"):
                call.future.set_exception(operation_error(outcome.error))
            else:
                call.future.set_result(call.decode(outcome, outcome.revision))
        self._operations_max = min(2 * self._operations_max, wire.BATCH_OPERATIONS_MAX)
        self._put_back(len(response.outcomes))

    def _on_batch_failure(self, failure: AttemptError) -> None:
        """Raises the failure again if it needs a backoff, or concerns the queued calls too."""
        if self.session:
            self.session.is_in_doubt |= failure.is_lost
            if failure.is_session_expired:
                self.session.end()
        elif failure.code == StatusCode.DEADLINE_EXCEEDED:
            # The answer may be too large for a slow link.
            self._operations_max = 1
        elif failure.is_lost:
            failure.error = errors.UnavailableError
        if self.session and self.session.is_in_doubt:
            if failure.error is errors.NoSpaceError:
                # The shard returns a stored answer once it has space again.
                raise AttemptError(failure.message)
            if failure.is_transient and not failure.is_session_expired:
                raise failure
            self._fail_writes(self._sent, failure.message)
        elif failure.error not in OPERATION_ERRORS:
            self._put_back()
            raise failure
        elif len(self._sent) == 1:
            fail(self._sent, failure.error, failure.message)
        else:
            self._operations_max = len(self._sent) // 2
            self._put_back()
