"""The real clocks and timers, which a program's tests cannot stop or move with freezegun or time-machine.

freezegun replaces the functions of `time` in all modules, and so stops the timers of asyncio. Code that an
`AsyncClerk` runs therefore uses `alarm`, `sleep`, `wait` and `wait_for` of this module, and not asyncio's.
"""

import asyncio
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from importlib.util import module_from_spec
from types import BuiltinFunctionType
from typing import Any

from ._timer import ThreadTimer

# A second instance of the module has its own function objects, also if it is created during a freeze.
_time: Any = module_from_spec(time.__spec__)

monotonic: Callable[[], float] = _time.monotonic

# Rings the overdue alarms: a freeze that moves a loop's clock backward stops its earlier timers.
_watchdog = ThreadTimer()


def wall() -> float:
    """Seconds since 1970. time-machine changes the C function of all instances, but no monotonic clock."""
    hatch = getattr(sys.modules.get("time_machine"), "escape_hatch", None)
    if hatch and hatch.is_travelling():
        # Another thread may end the travel.
        with suppress(ValueError):
            return float(hatch.time.time())
    return float(_time.time())


class GrpcTimeout(float):
    """Makes grpcio's `time.time() + timeout` a real deadline. Give it only to grpcio: no other sum works."""

    def __radd__(self, _now: float) -> float:
        return wall() + float(self)


class Loop(asyncio.SelectorEventLoop):
    """An event loop whose own timers use the real clock."""

    def time(self) -> float:
        return monotonic()


def alarm(delay: float) -> asyncio.Future[None]:
    """Returns a future that is done after the delay. Cancel it to release its timer."""
    loop, at = asyncio.get_running_loop(), monotonic() + delay
    future: asyncio.Future[None] = loop.create_future()

    def is_frozen() -> bool:
        return not isinstance(time.monotonic, BuiltinFunctionType) and not isinstance(loop, Loop)

    def ring() -> None:
        if future.done():
            return
        # The start of a freeze usually moves the loop's clock forward, so all its timers expire.
        if is_frozen() and (remaining := at - monotonic()) > 0:
            thread = threading.Timer(min(remaining, threading.TIMEOUT_MAX), ring_from_thread)
            thread.daemon = True
            thread.start()
            future.add_done_callback(lambda _: thread.cancel())
        else:
            future.set_result(None)

    def ring_from_thread() -> None:
        # The loop may be closed.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(ring)

    def ring_if_due() -> bool:
        if monotonic() < at:
            return not (future.done() or loop.is_closed())
        ring_from_thread()
        return False

    if delay <= 0 or is_frozen():
        timer = loop.call_soon(ring)
    else:
        timer = loop.call_later(delay, ring)
        if "freezegun" in sys.modules and not isinstance(loop, Loop):
            _watchdog.add(ring_if_due)
    future.add_done_callback(lambda _: timer.cancel())
    return future


async def sleep(delay: float) -> None:
    await (alarm(delay) if delay > 0 else asyncio.sleep(0))


async def wait(futures: Iterable[asyncio.Future[Any]], timeout: float) -> None:
    """Returns when one of the futures is done, or after the timeout. It cancels none."""
    end = alarm(timeout)
    try:
        await asyncio.wait([*futures, end], return_when=asyncio.FIRST_COMPLETED)
    finally:
        end.cancel()


async def wait_for[T](work: Awaitable[T], timeout: float) -> T:
    """After the timeout, it cancels the work and raises `asyncio.TimeoutError`."""
    task = asyncio.ensure_future(work)
    # asyncio would log an error that comes after the caller's cancellation.
    task.add_done_callback(lambda _: task.cancelled() or task.exception())
    try:
        await wait([task], timeout)
        if not task.done():
            raise TimeoutError
        return task.result()
    finally:
        task.cancel()
