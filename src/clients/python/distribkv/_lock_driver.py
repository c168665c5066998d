"""The calls and the background work of one lock: on threads for a `Clerk`, on tasks for an `AsyncClerk`."""

import _thread
import asyncio
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import ClassVar, Protocol, cast

from . import _clock
from ._asyncio import AsyncClerk
from ._asyncio_driver import CLEANUP_WAIT_MAX
from ._blocking import Clerk
from ._errors import OutcomeUnknownError, OverloadedError, UnavailableError
from ._timer import Check
from ._types import Condition, KeyValue, TxnOperation, TxnResult
from ._waits import Refusals, state_of

Work = Callable[[], Coroutine[object, None, None]]

TRANSIENT = (UnavailableError, OverloadedError, OutcomeUnknownError)
# Also the longest wait between two clock checks: timers stop while the host is suspended.
PAUSE_MAX = 0.25


class Driver(Protocol):
    async def txn(
        self,
        when: list[Condition],
        then: list[TxnOperation],
        otherwise: list[TxnOperation],
        timeout: float | None = None,
    ) -> TxnResult: ...

    async def set_ttl(
        self, key: bytes, ttl: float, mod_revision: int | None, timeout: float | None = None
    ) -> bool: ...

    async def first_key(self, prefix: bytes, start: bytes, timeout: float) -> KeyValue | None: ...

    async def wait_for_change(self, key: bytes, known: KeyValue, timeout: float) -> KeyValue | None:
        """A pause after a refusal for overload continues in the next call."""

    def is_wait_unimplemented(self) -> bool: ...

    async def sleep(self, seconds: float) -> None: ...

    async def wait(self, seconds: float) -> None:
        """Like `sleep`, but returns early once `wake` was called."""

    def wake(self) -> None: ...

    def add_to_timer(self, check: Check) -> None: ...

    def spawn(self, work: Work) -> Callable[[], bool]:
        """Starts background work. The result returns whether that still runs."""

    async def clean_up(self, work: Work) -> None:
        """Starts background work if possible, and waits briefly for its end."""


def finish[T](coroutine: Coroutine[object, None, T]) -> T:
    """Runs a coroutine of a `ThreadDriver`. That blocks instead of suspending, so it needs no event loop."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return cast(T, stop.value)
    raise AssertionError("a blocking lock has suspended")


class ThreadDriver:
    def __init__(self, clerk: Clerk) -> None:
        self._clerk = clerk
        self._refusals = Refusals()
        # Locked until `wake`. `threading.Event.set` could deadlock in a signal handler.
        self._gate = threading.Lock()
        self._gate.acquire()

    async def txn(
        self,
        when: list[Condition],
        then: list[TxnOperation],
        otherwise: list[TxnOperation],
        timeout: float | None = None,
    ) -> TxnResult:
        return self._clerk.txn(when, then, otherwise, timeout=timeout)

    async def set_ttl(
        self, key: bytes, ttl: float, mod_revision: int | None, timeout: float | None = None
    ) -> bool:
        return self._clerk.set_ttl(key, ttl, if_mod_revision=mod_revision, timeout=timeout)

    async def first_key(self, prefix: bytes, start: bytes, timeout: float) -> KeyValue | None:
        return next(self._clerk.scan(prefix, start=start, limit=1, timeout=timeout), None)

    async def wait_for_change(self, key: bytes, known: KeyValue, timeout: float) -> KeyValue | None:
        return self._clerk._driver.wait_for_change(key, state_of(known), timeout, self._refusals)

    def is_wait_unimplemented(self) -> bool:
        return self._clerk._driver.is_wait_unimplemented()

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    async def wait(self, seconds: float) -> None:
        if self._gate.acquire(timeout=seconds):
            self.wake()

    def wake(self) -> None:
        with suppress(RuntimeError):
            self._gate.release()

    def add_to_timer(self, check: Check) -> None:
        self._clerk._driver.timer.add(check)

    def spawn(self, work: Work) -> Callable[[], bool]:
        is_running = True

        def run() -> None:
            nonlocal is_running
            try:
                finish(work())
            finally:
                is_running = False

        try:
            # `Thread.start` would wait until the thread gets the GIL. gevent patches this function too.
            _thread.start_new_thread(run, ())
        except RuntimeError:
            # Python starts no thread during the exit. A delay is better than a lost lock.
            run()
        return lambda: is_running

    async def clean_up(self, work: Work) -> None:
        thread = threading.Thread(target=lambda: finish(work()), name="distribkv-lock", daemon=True)
        with suppress(RuntimeError):
            thread.start()
            thread.join(CLEANUP_WAIT_MAX)


class TaskDriver:
    # An event loop has only weak references to its tasks.
    _running: ClassVar[set[asyncio.Task[None]]] = set()

    def __init__(self, clerk: AsyncClerk) -> None:
        self._clerk = clerk
        self._refusals = Refusals()
        self._loop = asyncio.get_running_loop()
        self._woken: asyncio.Future[None] = self._loop.create_future()

    async def txn(
        self,
        when: list[Condition],
        then: list[TxnOperation],
        otherwise: list[TxnOperation],
        timeout: float | None = None,
    ) -> TxnResult:
        return await self._clerk.txn(when, then, otherwise, timeout=timeout)

    async def set_ttl(
        self, key: bytes, ttl: float, mod_revision: int | None, timeout: float | None = None
    ) -> bool:
        return await self._clerk.set_ttl(key, ttl, if_mod_revision=mod_revision, timeout=timeout)

    async def first_key(self, prefix: bytes, start: bytes, timeout: float) -> KeyValue | None:
        found = [kv async for kv in self._clerk.scan(prefix, start=start, limit=1, timeout=timeout)]
        return found[0] if found else None

    async def wait_for_change(self, key: bytes, known: KeyValue, timeout: float) -> KeyValue | None:
        waits = self._clerk._driver.router().waits
        return await waits.wait_for_change(key, state_of(known), timeout, self._refusals)

    def is_wait_unimplemented(self) -> bool:
        return self._clerk._driver.router().waits.is_unimplemented()

    async def sleep(self, seconds: float) -> None:
        await _clock.sleep(seconds)

    async def wait(self, seconds: float) -> None:
        await _clock.wait([self._woken], seconds)

    def wake(self) -> None:
        # Any thread may read `held`, also after the loop was closed.
        with suppress(RuntimeError):
            if not self._woken.done():
                self._loop.call_soon_threadsafe(self._woken.cancel)

    def add_to_timer(self, check: Check) -> None:
        self._clerk._driver.timer.add(check)

    def spawn(self, work: Work) -> Callable[[], bool]:
        task = self._start_task(work)
        return lambda: not task.done()

    def _start_task(self, work: Work) -> asyncio.Task[None]:
        task = self._loop.create_task(work(), name="distribkv-lock")
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return task

    async def clean_up(self, work: Work) -> None:
        # The collector may be closing the coroutine of a stopped loop.
        if self._loop.is_running():
            await _clock.wait([self._start_task(work)], CLEANUP_WAIT_MAX)
