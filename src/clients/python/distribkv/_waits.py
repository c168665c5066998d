"""Waits for the change of a key, by the section "Waits" of proto/clerk-contract.md.

Only the read has retries, logs in, and blames nodes. A failed Wait ends at most its own connection.
"""

import asyncio
import math
import random
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, NamedTuple

from grpc import StatusCode

from . import _clock, _log
from . import _operations as ops
from ._clock import monotonic
from ._cluster import Cluster
from ._connection import Connection
from ._errors import OverloadedError, UnavailableError
from ._network import Metadata, Network, Target
from ._status import RETRY_AFTER_MAX, AttemptError
from ._types import KeyValue
from ._wire import WAIT, pb, slot_of

# nginx ends a silent call after 60 s.
WAIT_TIME_MAX = 50.0
# Proxies limit the concurrent calls of a connection.
CONNECTION_WAITS_MAX = 100
FIRST_PAUSE = 0.01
PAUSE_MAX = 0.25
FIRST_OVERLOAD_PAUSE = 0.25
OVERLOAD_PAUSE_MAX = 8.0
# A Wait that has lasted this long resets the pause.
LONG_WAIT = 1.0
UNIMPLEMENTED_PAUSE = 10.0
DIAL_TIMEOUT = 10.0
IDLE_TIME_MAX = 30.0


class State(NamedTuple):
    """It has the value, because a wiped cluster repeats its revisions."""

    mod_revision: int
    value: bytes


# Differs from the state of any key.
UNKNOWN = State(-1, b"")


def state_of(kv: KeyValue | None) -> State:
    if not isinstance(kv, KeyValue | None):
        raise TypeError(f"the known state must be a KeyValue or None, not {type(kv).__name__}")
    return State(kv.mod_revision, kv.value) if kv else State(0, b"")


class Refusals:
    """Paces one waiter while nodes refuse its waits for overload."""

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        self._longest = FIRST_OVERLOAD_PAUSE
        self.paused_until = -math.inf

    def add(self, failure: AttemptError) -> None:
        pause = max(self._longest * random.uniform(0.5, 1), min(failure.retry_after, RETRY_AFTER_MAX))
        self.paused_until = monotonic() + pause
        self._longest = min(2 * self._longest, OVERLOAD_PAUSE_MAX)


@dataclass(eq=False)
class Link:
    """A connection for waits, from the start of its dial."""

    address: str
    dial: asyncio.Task[None] | None = None
    connection: Connection | None = None
    waits: int = 0
    idle_timer: asyncio.TimerHandle | None = None


class Links:
    def __init__(self, cluster: Cluster, network: Network) -> None:
        self._cluster = cluster
        self._network = network
        # The oldest ones fill up first, so that spare ones become idle.
        self._links: list[Link] = []

    def take(self, main: Connection) -> Link:
        """Reserves a place on a connection to the address of `main`."""
        for link in self._links:
            if link.waits < CONNECTION_WAITS_MAX and link.address == main.address:
                break
        else:
            link = Link(main.address)
            self._links.append(link)
            link.dial = self._cluster.spawn(self._dial(link, main))
        link.waits += 1
        if link.idle_timer:
            link.idle_timer.cancel()
        return link

    def give_back(self, link: Link) -> None:
        link.waits -= 1
        if link.waits == 0 and link in self._links:
            link.idle_timer = asyncio.get_running_loop().call_later(IDLE_TIME_MAX, self.retire, link)

    def retire(self, link: Link) -> None:
        """Its running waits continue."""
        if link in self._links:
            self._links.remove(link)
            for pending in (link.dial, link.idle_timer):
                if pending:
                    pending.cancel()
            if link.connection:
                link.connection.retire()

    def retire_all(self) -> None:
        for link in self._links.copy():
            self.retire(link)

    async def _dial(self, link: Link, main: Connection) -> None:
        cluster = self._cluster
        target = Target(main.address, main.ip, cluster.options.tls, sends_pings=True)
        connection = None
        try:
            connection = Connection(target, await self._network.open(target), cluster.options, cluster.spawn)
            await connection.identify(DIAL_TIMEOUT)
            if connection.identity == main.identity:
                link.connection = connection
                return
        except AttemptError as failure:
            _log.retrying(failure, None)
        finally:
            if connection and not link.connection:
                connection.retire()
        # Further waits join this dial meanwhile, instead of starting their own.
        await _clock.sleep(PAUSE_MAX)


class Waits:
    def __init__(self, cluster: Cluster, network: Network, admit: Callable[[ops.Call[Any]], None]) -> None:
        self._cluster = cluster
        self._admit = admit
        self._links = Links(cluster, network)
        self._calls: set[asyncio.Task[Any]] = set()
        self._unimplemented_until = -math.inf
        self._is_closed = False

    def is_unimplemented(self) -> bool:
        """Any thread may call this."""
        return monotonic() < self._unimplemented_until

    def restart(self) -> None:
        """Sends all waiters back to their read."""
        for call in self._calls:
            call.cancel()
        self._links.retire_all()

    def close(self) -> None:
        self._is_closed = True
        self.restart()

    async def wait_for_change(
        self, key: bytes, known: State, seconds: float, refusals: Refusals | None = None
    ) -> KeyValue | None:
        deadline = monotonic() + seconds
        refusals = refusals or Refusals()
        pause = FIRST_PAUSE
        while True:
            try:
                found = await self._read(key, deadline)
            except UnavailableError, OverloadedError:
                if monotonic() >= deadline:
                    raise
            else:
                while True:
                    sent_at = monotonic()
                    if state_of(found) != known or sent_at >= deadline:
                        return found
                    answer = await self._wait(key, known, deadline, refusals)
                    if monotonic() >= sent_at + LONG_WAIT:
                        pause = FIRST_PAUSE
                    if answer is None:
                        break
                    found = ops.key_value(answer.kv) if answer.HasField("kv") else None
                if not self._is_closed and (rest := min(refusals.paused_until, deadline) - monotonic()) > 0:
                    await self._until_restart(_clock.sleep(rest))
            await _clock.sleep(min(pause, deadline - monotonic()))
            pause = min(2 * pause, PAUSE_MAX)

    def _read(self, key: bytes, deadline: float) -> asyncio.Future[KeyValue | None]:
        """It gets one attempt even at the deadline, so that a healthy cluster causes no error."""
        options, now = self._cluster.options, monotonic()
        future: asyncio.Future[KeyValue | None] = asyncio.Future()
        call = ops.get(key, False)
        call.future = future
        call.deadline = min(now + options.timeout, max(deadline, now + options.attempt_timeout))
        self._admit(call)
        return future

    async def _wait(
        self, key: bytes, known: State, deadline: float, refusals: Refusals
    ) -> pb.GetResponse | None:
        """Sends one Wait. Returns None after any failure."""
        shard_of_slot = self._cluster.shard_of_slot
        if self._is_closed or self.is_unimplemented() or not shard_of_slot:
            return None
        if monotonic() < refusals.paused_until:
            return None
        main = self._cluster.ready_connection(shard_of_slot[slot_of(key)])
        if main is None or main.metadata is None:
            return None
        request = pb.WaitRequest(key=key, mod_revision=known.mod_revision)
        link = self._links.take(main)
        try:
            return await self._until_restart(self._send(link, request, main.metadata, deadline, refusals))
        finally:
            self._links.give_back(link)

    async def _until_restart[T](self, work: Coroutine[Any, Any, T]) -> T | None:
        # `restart` cancels this task, not the caller's.
        call = asyncio.create_task(work)
        self._calls.add(call)
        try:
            await asyncio.wait([call])
        finally:
            call.cancel()
            self._calls.remove(call)
        return None if call.cancelled() else call.result()

    async def _send(
        self, link: Link, request: pb.WaitRequest, metadata: Metadata, deadline: float, refusals: Refusals
    ) -> pb.GetResponse | None:
        if link.dial and not link.dial.done():
            await _clock.wait([link.dial], min(deadline - monotonic(), WAIT_TIME_MAX))
            if not link.dial.done():
                return None
        if link.connection is None:
            self._links.retire(link)
            return None
        options, remaining = self._cluster.options, max(deadline - monotonic(), 0.001)
        seconds = min(remaining, WAIT_TIME_MAX)
        request.timeout_ms = math.ceil(seconds * 1000)
        timeout = min(seconds + options.timeout, remaining + options.attempt_timeout)
        try:
            answer = await link.connection.send(WAIT, request.SerializeToString(), timeout, metadata)
        except AttemptError as failure:
            _log.retrying(failure, None)
            answer = None
            if failure.code == StatusCode.RESOURCE_EXHAUSTED:
                refusals.add(failure)
                return None
            if failure.code == StatusCode.UNIMPLEMENTED:
                self._unimplemented_until = monotonic() + UNIMPLEMENTED_PAUSE
            elif failure.error is UnavailableError:
                self._links.retire(link)
        refusals.clear()
        return answer
