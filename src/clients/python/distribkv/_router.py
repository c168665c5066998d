"""Admits the calls of a Clerk, and gives each to the lane of its shard."""

import asyncio
from collections import deque
from time import monotonic
from typing import Any, TypeVar
from zlib import crc32

from . import _errors as errors
from . import _fork
from ._cluster import Cluster
from ._lanes import CALL_BYTES, Budget, ShardLane, TableLane, fail
from ._operations import READ, STALE_READ, WRITE, Call
from ._options import Options, checked_timeout
from ._session import Session
from ._wire import KEY_BYTES_MAX, OPERATION_BYTES_MAX, SLOTS

T = TypeVar("T")

CLOSED = "the Clerk was closed"
# A call with many keys queues this much at a time, so that other calls wait only for a few batches.
MANY_BYTES_MAX = 4 << 20
OPEN_BRACE = ord("{")


def tag_of(key: bytes) -> bytes:
    tag, brace, _ = key.partition(b"{")[2].partition(b"}")
    return tag if tag and brace else key


class Router:
    def __init__(self, options: Options) -> None:
        self.options = options
        self.cluster = Cluster(options, self._on_cluster_replaced)
        self.loop: asyncio.AbstractEventLoop | None = None
        self.is_closed = False
        self._budget = Budget(options.queue_bytes_max)
        self._table_lane = TableLane(self.cluster, self._budget, self._on_table)
        # By shard and mode. Empty while the table is missing.
        self._lanes: dict[int, list[ShardLane]] = {}
        self._closing: asyncio.Task[None] | None = None

    def bind_loop(self) -> None:
        _fork.claim_grpc()
        loop = asyncio.get_running_loop()
        self.loop = self.loop or loop
        if self.loop is not loop:
            raise RuntimeError(
                "an AsyncClerk belongs to the event loop of its first call: create another one"
            )

    def timeout(self, timeout: float | None) -> float:
        return self.options.timeout if timeout is None else checked_timeout(timeout)

    def submit(self, call: Call[T], timeout: float | None) -> asyncio.Future[T]:
        self._admit(call, monotonic() + self.timeout(timeout))
        return call.future

    async def run_many(self, calls: list[Call[T]], timeout: float | None) -> list[T]:
        if self.is_closed:
            raise errors.ClosedError(CLOSED)
        deadline = monotonic() + self.timeout(timeout)
        room = min(MANY_BYTES_MAX, self.options.queue_bytes_max // 2)
        waiting = deque(calls)
        running: deque[Call[T]] = deque()
        results: list[Any] = []
        try:
            while waiting or running:
                while waiting and (room > 0 or not running):
                    call = waiting.popleft()
                    self._admit(call, deadline)
                    running.append(call)
                    room -= len(call.data) + CALL_BYTES
                call = running.popleft()
                room += len(call.data) + CALL_BYTES
                try:
                    results.append(await call.future)
                except errors.Error as error:
                    results.append(error)
        finally:
            for call in running:
                call.future.cancel()
        if failed := [result for result in results if isinstance(result, errors.Error)]:
            message = f"{len(failed)} of {len(calls)} keys have failed; the first: {failed[0]}"
            raise errors.PartialError(message, results) from failed[0]
        return results

    def _admit(self, call: Call[Any], deadline: float) -> None:
        call.future = asyncio.Future()
        call.deadline = deadline
        if call.future.get_loop() is not self.loop or _fork.is_forked():
            self.bind_loop()
        if self.is_closed:
            fail([call], errors.ClosedError, CLOSED)
        elif not 0 < len(call.key) <= KEY_BYTES_MAX:
            # The key of any queued write may open the session for all of them.
            error = errors.LimitExceededError if call.key else errors.InvalidRequestError
            fail([call], error, f"a key must have 1 to {KEY_BYTES_MAX} bytes, not {len(call.key)}")
        elif len(call.data) > OPERATION_BYTES_MAX:
            fail([call], errors.LimitExceededError, f"a request of {len(call.data)} bytes exceeds 4 MiB")
        elif self._budget.free_bytes <= 0:
            fail(
                [call], errors.OverloadedError, "the unsent calls of this Clerk have reached queue_bytes_max"
            )
        else:
            self._route(call)

    def _route(self, call: Call[Any]) -> None:
        if self._lanes:
            tag = tag_of(call.key) if OPEN_BRACE in call.key else call.key
            self._lanes[self.cluster.shard_of_slot[crc32(tag) % SLOTS]][call.mode].add(call)
        else:
            self._table_lane.add(call)

    def _on_table(self, calls: list[Call[Any]]) -> None:
        self._lanes = {
            shard: [ShardLane(self.cluster, self._budget, shard, mode) for mode in (READ, STALE_READ, WRITE)]
            for shard in set(self.cluster.shard_of_slot)
        }
        for call in calls:
            self._route(call)

    def _on_cluster_replaced(self) -> None:
        """Drops the sessions, whose ids the new cluster gives to other clients, and reroutes all calls."""
        calls = self._stop_lanes("the endpoints now lead to another cluster")
        for session in self._sessions():
            session.forget()
        self._table_lane = TableLane(self.cluster, self._budget, self._on_table)
        self._lanes = {}
        for call in calls:
            self._route(call)

    def _all_lanes(self) -> list[TableLane | ShardLane]:
        return [self._table_lane, *(lane for lanes in self._lanes.values() for lane in lanes)]

    def _sessions(self) -> list[Session]:
        return [lane.session for lanes in self._lanes.values() for lane in lanes if lane.session]

    def _stop_lanes(self, cause: str) -> list[Call[Any]]:
        return [call for lane in self._all_lanes() for call in lane.stop(cause)]

    async def close(self) -> None:
        self.is_closed = True
        # After a fork, the sessions are the parent's.
        if self.loop is None or self.loop.is_closed() or _fork.is_forked():
            return
        self.bind_loop()
        self._closing = self._closing or asyncio.create_task(self._close())
        await asyncio.shield(self._closing)

    async def _close(self) -> None:
        deadline = monotonic() + self.options.attempt_timeout
        while (tasks := [lane.task for lane in self._all_lanes() if lane.task]) and monotonic() < deadline:
            await asyncio.wait(tasks, timeout=deadline - monotonic())
        fail(self._stop_lanes(CLOSED), errors.ClosedError, CLOSED)
        await asyncio.gather(*(session.close() for session in self._sessions()))
        await self.cluster.close()
