"""Admits the calls of a Clerk, and gives each to the batcher of its shard."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from grpc import StatusCode

from . import _clock, _log
from . import _errors as errors
from ._batchers import NO_ANSWER, Budget, ShardBatcher, TableBatcher, fail
from ._clock import monotonic
from ._cluster import Cluster
from ._connection import Connection
from ._many import MANY_BYTES_MAX, Many
from ._network import Network
from ._offer import Offer
from ._operations import Call, Future, Mode
from ._options import Options
from ._session import Session
from ._status import AttemptError
from ._waits import Waits
from ._wire import BATCH_BYTES_MAX, KEY_BYTES_MAX, OPERATION_BYTES_MAX, SHARDS, slot_of

CLOSED = "the Clerk was closed"


class Router:
    def __init__(self, options: Options, network: Network, *, makes_offers: bool) -> None:
        self.options = options
        self.cluster = Cluster(options, network, self._withdraw_offers, self._on_cluster_replaced)
        self.waits = Waits(self.cluster, network, self.admit)
        self.is_closed = False
        self._budget = Budget(options.queue_bytes_max)
        self._table_batcher = TableBatcher(self.cluster, self._budget, self._on_table)
        # By shard and mode. Empty while the table is missing.
        self._batchers: dict[int, list[ShardBatcher]] = {}
        self._batchers_of_slot: list[list[ShardBatcher]] = []
        self._makes_offers = makes_offers
        self._closing: asyncio.Task[None] | None = None

    def offer_for(self, call: Call[Any]) -> Offer | None:
        """The only method that any thread may call."""
        batchers = self._batchers_of_slot
        if batchers and 0 < len(call.key) <= KEY_BYTES_MAX and len(call.data) <= BATCH_BYTES_MAX:
            return batchers[slot_of(call.key)][call.mode].offer
        return None

    async def ping(self, timeout: float | None) -> None:
        await self.read(lambda connection, time: self.cluster.call(connection, SHARDS, b"", time), timeout)

    async def read[T](self, send: Callable[[Connection, float], Awaitable[T]], timeout: float | None) -> T:
        """Retries a read that has no batcher. `send` gets a connection to any node, and a timeout."""
        deadline = monotonic() + self.options.timeout_of(timeout)
        attempt_timeout = self.options.attempt_timeout

        def time_left() -> float:
            # The attempt ends before the deadline, so that the Clerk notices a silent node.
            return min(attempt_timeout, 0.9 * (deadline - monotonic()))

        async def attempt() -> T:
            if self.is_closed:
                raise errors.ClosedError(CLOSED)
            return await send(await self.cluster.connect(None, time_left()), time_left())

        last = NO_ANSWER
        failures = 0
        while (remaining := deadline - monotonic()) > 0:
            try:
                return await _clock.wait_for(attempt(), remaining)
            except TimeoutError:
                break
            except AttemptError as failure:
                last = failure
            if not last.is_transient:
                break
            if last.code == StatusCode.DEADLINE_EXCEEDED:
                attempt_timeout *= 2
            _log.retrying(last, None)
            await _clock.sleep(min(last.backoff(failures), deadline - monotonic()))
            failures += 1
        raise last.error(self.cluster.explain(last))

    def admit_many[T](self, calls: list[Call[T]], deadline: float, future: Future[list[T]]) -> None:
        if self.is_closed:
            future.set_exception(errors.ClosedError(CLOSED))
            return
        for call in calls:
            call.deadline = deadline
        Many(calls, future, self.admit, min(MANY_BYTES_MAX, self.options.queue_bytes_max // 2)).advance()

    def admit(self, call: Call[Any]) -> None:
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
        elif self._batchers:
            self._batchers_of_slot[slot_of(call.key)][call.mode].add(call)
        else:
            self._table_batcher.add(call)

    def _on_table(self, calls: list[Call[Any]]) -> None:
        self._batchers = {
            shard: [
                ShardBatcher(self.cluster, self._budget, shard, mode, self._makes_offers) for mode in Mode
            ]
            for shard in set(self.cluster.shard_of_slot)
        }
        self._batchers_of_slot = [self._batchers[shard] for shard in self.cluster.shard_of_slot]
        for call in calls:
            self._batchers_of_slot[slot_of(call.key)][call.mode].add(call)

    def _withdraw_offers(self) -> None:
        for batcher in self._all_batchers():
            batcher.withdraw_offer()

    def _on_cluster_replaced(self) -> None:
        """Drops the sessions, whose ids the new cluster gives to other clients, and reroutes all calls."""
        self.waits.restart()
        calls = self._stop_batchers("the endpoints now lead to another cluster")
        for session in self._sessions():
            session.forget()
        self._table_batcher = TableBatcher(self.cluster, self._budget, self._on_table)
        self._batchers = {}
        self._batchers_of_slot = []
        for call in calls:
            self._table_batcher.add(call)

    def _all_batchers(self) -> list[TableBatcher | ShardBatcher]:
        return [
            self._table_batcher,
            *(batcher for batchers in self._batchers.values() for batcher in batchers),
        ]

    def _sessions(self) -> list[Session]:
        return [
            batcher.session for batchers in self._batchers.values() for batcher in batchers if batcher.session
        ]

    def _stop_batchers(self, cause: str) -> list[Call[Any]]:
        return [call for batcher in self._all_batchers() for call in batcher.stop(cause)]

    async def close(self) -> None:
        self.is_closed = True
        self._closing = self._closing or asyncio.create_task(self._close())
        await asyncio.shield(self._closing)

    async def _close(self) -> None:
        self.waits.close()
        self._withdraw_offers()
        deadline = monotonic() + self.options.attempt_timeout
        while (
            tasks := [batcher.task for batcher in self._all_batchers() if batcher.task]
        ) and monotonic() < deadline:
            await _clock.wait(tasks, deadline - monotonic())
        fail(self._stop_batchers(CLOSED), errors.ClosedError, CLOSED)
        await asyncio.gather(*(session.close() for session in self._sessions()))
        await self.cluster.close()
