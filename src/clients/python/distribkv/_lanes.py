"""Queues of calls, and the rules for their batches, retries and deadlines.

A shard has one lane for each mode. A lane has one task, one timer and at most one batch in flight. Further
calls gather meanwhile.

Invariants:
- A batch of writes that may have been executed keeps its bytes and its request id. Each of its calls ends
  with its answer or with `OutcomeUnknownError`.
- Any other failed batch returns to the front of the queue. A refused one is halved until its cause is alone.
- Nothing is awaited between taking calls and marking them as sent, so a call that has ended is not sent.
"""

import asyncio
import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from dataclasses import dataclass, field
from time import monotonic
from typing import Any

from grpc import StatusCode

from . import _errors as errors
from . import _wire as wire
from ._cluster import Cluster
from ._connection import Connection
from ._operations import STALE_READ, WRITE, Call
from ._session import Session
from ._status import AttemptError, operation_error
from ._wire import Message, pb

# The memory of a queued call, in addition to its request.
CALL_BYTES = 512
SWEEP_PAUSE = 0.02
# The wait for a next write, which acknowledges a large answer without a request of its own.
ACKNOWLEDGE_DELAY = 0.005
# Large transfers share a link. With more of them at a time, all would time out on a slow one.
TRANSFERS_MAX = 4
# For each of these sizes, an attempt gets one more attempt timeout.
TRANSFER_BYTES = 512 << 10
# The refusals that one operation can cause for its whole batch.
OPERATION_ERRORS = (
    errors.PermissionDeniedError,
    errors.LimitExceededError,
    errors.CrossShardError,
    errors.InvalidRequestError,
    errors.NoSpaceError,
)
NO_ANSWER = AttemptError("no node has answered in time")


@dataclass
class Budget:
    """The limits that the lanes of a Clerk share."""

    free_bytes: int
    transfers: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(TRANSFERS_MAX))


def cost(calls: Iterable[Call[Any]]) -> int:
    return sum(len(call.data) + CALL_BYTES for call in calls)


def fail(calls: Iterable[Call[Any]], error: type[errors.Error], message: str) -> None:
    for call in calls:
        if not call.future.done():
            call.future.set_exception(error(message))


class Lane(ABC):
    """Repeats `_attempt` while it has calls, and ends each call by its deadline."""

    def __init__(self, cluster: Cluster, budget: Budget) -> None:
        self.task: asyncio.Task[None] | None = None
        self._cluster = cluster
        self._budget = budget
        self._queue: deque[Call[Any]] = deque()
        # The batch that is in flight, or whose attempt was lost.
        self._sent: list[Call[Any]] = []
        self._failure = NO_ANSWER
        self._failures = 0
        self._timeouts = 0
        self._timer: asyncio.TimerHandle | None = None
        self._sweep_at = math.inf
        # The next call completes it.
        self._arrival: asyncio.Future[None] | None = None

    @abstractmethod
    async def _attempt(self) -> None:
        """An `AttemptError` that is not transient ends all calls of the lane."""

    def add(self, call: Call[Any]) -> None:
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
        """Ends the lane for good. Returns the calls that have no effect so far, in order."""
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
        await asyncio.sleep(delay)

    def _set_timer(self, at: float) -> None:
        if self._timer:
            self._timer.cancel()
        self._sweep_at = at
        if at < math.inf:
            self._timer = asyncio.get_running_loop().call_later(at - monotonic(), self._sweep)

    def _sweep(self) -> None:
        self._expire(monotonic())
        deadlines = [call.deadline for call in (*self._sent, *self._queue) if not call.future.done()]
        self._set_timer(max(min(deadlines, default=math.inf), monotonic() + SWEEP_PAUSE))

    def _expire(self, now: float) -> None:
        self._fail_writes([call for call in self._sent if call.deadline <= now], self._failure.message)
        late = [call for call in (*self._sent, *self._queue) if call.deadline <= now]
        fail(late, self._failure.error, self._failure.message)
        self._budget.free_bytes += cost(call for call in self._queue if call.future.done())
        self._queue = deque(call for call in self._queue if not call.future.done())


class TableLane(Lane):
    """The calls that wait for the routing table."""

    def __init__(self, cluster: Cluster, budget: Budget, route: Callable[[list[Call[Any]]], None]) -> None:
        super().__init__(cluster, budget)
        self._route = route

    async def _attempt(self) -> None:
        await self._cluster.connect(None, self._attempt_timeout())
        self._route(self._release(""))


class ShardLane(Lane):
    """The calls of one shard and one mode."""

    def __init__(self, cluster: Cluster, budget: Budget, shard: int, mode: int) -> None:
        super().__init__(cluster, budget)
        self.session = Session(cluster, shard) if mode == WRITE else None
        self._shard = shard
        self._mode = mode
        self._request = b""
        self._operations_max = wire.BATCH_OPERATIONS_MAX
        # The size of the previous answer predicts that of the next one.
        self._answer_bytes = 0

    def _has_work(self) -> bool:
        return self._has_calls() or bool(self.session and self.session.acknowledge_attempts)

    async def _attempt(self) -> None:
        if self.session and not (self._sent or self._queue):
            self._arrival = asyncio.Future()
            await asyncio.wait([self._arrival], timeout=ACKNOWLEDGE_DELAY)
            if not self._queue:
                await self.session.acknowledge(self._attempt_timeout())
            return
        first = (self._sent or self._queue)[0]
        is_large = len(first.data) > wire.BATCH_BYTES_MAX or self._answer_bytes > TRANSFER_BYTES / 2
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
        # A very short timeout, however, would make a healthy node look silent.
        remaining = max(call.deadline for call in self._sent) - sent_at
        timeout = min(self._attempt_timeout() + transfer, max(remaining, base / 4))
        response = await self._cluster.call(connection, wire.SHARD_BATCH, self._request, timeout)
        if not 0 < len(response.outcomes) <= len(self._sent):
            raise AttemptError(f"{connection.address}: the answer belongs to another request", is_lost=True)
        self._answer_bytes = response.ByteSize()
        if self.session:
            self.session.confirm(sent_at, self._answer_bytes)
        if self._mode != STALE_READ:
            self._cluster.set_leader(self._shard, response.header.node_id)
        self._deliver(response)

    def _deliver(self, response: Message) -> None:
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
