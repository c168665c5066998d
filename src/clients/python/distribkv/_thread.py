"""The thread whose event loop runs all blocking Clerks of a process."""

import asyncio
import atexit
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine
from queue import SimpleQueue
from typing import Any, TypeVar

from . import _fork
from ._errors import ClosedError
from ._router import Router

T = TypeVar("T")

_lock = threading.Lock()
_loop: asyncio.AbstractEventLoop | None = None
_open_routers: set[Router] = set()


def running_loop() -> asyncio.AbstractEventLoop:
    global _loop
    _fork.claim_grpc()
    if sys.is_finalizing():
        raise ClosedError("the interpreter is exiting")
    if _loop is None:
        with _lock:
            if _loop is None:
                loop = asyncio.new_event_loop()
                loop.set_exception_handler(report)
                threading.Thread(target=loop.run_forever, name="distribkv", daemon=True).start()
                _loop = loop
    return _loop


def is_loop_thread() -> bool:
    """The collector may run any finalizer on the loop's thread, where a wait would stop all Clerks."""
    return _loop is not None and asyncio._get_running_loop() is _loop


def report(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    # grpcio wakes all loops through one socket. In older versions, those that find it empty raise this.
    if not isinstance(context.get("exception"), BlockingIOError):
        loop.default_exception_handler(context)


def run(call: Coroutine[Any, Any, T]) -> T:
    """Waits for a call, which ends by its own deadline.

    The waiting thread holds no lock that the loop needs, so a KeyboardInterrupt is safe at any point.
    """
    try:
        loop = running_loop()
        if is_loop_thread():
            raise RuntimeError("a finalizer or a password function cannot call a blocking Clerk")
    except BaseException:
        call.close()
        raise
    task: asyncio.Task[T] | None = None
    finished: SimpleQueue[asyncio.Task[T]] = SimpleQueue()

    def start() -> None:
        nonlocal task
        task = loop.create_task(call)
        task.add_done_callback(finished.put)

    try:
        loop.call_soon_threadsafe(start)
        done = finished.get()
    except BaseException:
        loop.call_soon_threadsafe(lambda: task.cancel() if task else call.close())
        raise
    return done.result()


def close_with(owner: object, router: Router) -> Callable[[], None]:
    """Closes the router when its owner is collected, or at the exit. The returned function closes it now."""
    _open_routers.add(router)
    weakref.finalize(owner, close, [router], wait=False).atexit = False
    return lambda: close([router], wait=True)


def close(routers: list[Router], *, wait: bool) -> None:
    async def close_all() -> None:
        await asyncio.gather(*(router.close() for router in routers))
        _open_routers.difference_update(routers)

    for router in routers:
        router.is_closed = True
    if _loop is None or _fork.is_forked() or sys.is_finalizing() or _open_routers.isdisjoint(routers):
        _open_routers.difference_update(routers)
    elif wait and not is_loop_thread():
        run(close_all())
    else:
        asyncio.run_coroutine_threadsafe(close_all(), _loop)


atexit.register(lambda: close(list(_open_routers), wait=True))
