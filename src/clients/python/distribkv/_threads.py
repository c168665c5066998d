"""The threads behind the blocking Clerks of a process: one runs the rules, and helpers make blocking calls.

Signal handlers and gevent never interrupt these threads. A caller reaches them only through `SimpleQueue`,
whose methods are atomic and reentrant.
"""

import asyncio
import selectors
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib import import_module
from queue import Empty
from typing import Any

from ._clock import Loop
from ._native import RLock, SimpleQueue, start_thread, thread_id

# Each busy connection, lookup and page of a scan needs one. Further ones wait.
HELPERS_MAX = 1024
# Without a thread for the loop, a caller runs it for this long between two checks of its reply.
LOOP_SLICE = 0.002


class Reply[T]:
    """A future that the loop completes, and for which one thread waits."""

    __slots__ = ("_signal", "error", "is_done", "value")
    value: T

    def __init__(self) -> None:
        # The waiter sets it to cancel the call.
        self.is_done = False
        self.error: BaseException | None = None
        self._signal = SimpleQueue()

    def done(self) -> bool:
        return self.is_done

    def set_result(self, value: T) -> None:
        self.value = value
        self.is_done = True
        self._wake()

    def set_exception(self, error: BaseException) -> None:
        self.error = error
        self.is_done = True
        self._wake()

    def _wake(self) -> None:
        self._signal.put(None)

    def wait(self, timeout: float) -> None:
        try:
            self._signal.get(True, timeout)
        except Empty:
            return


class GeventReply[T](Reply[T]):
    """Other greenlets run during its wait.

    Only an async watcher may wake the hub. `run_callback_threadsafe` changes libev's count of watchers, which
    expiring timers change without the GIL. After a lost update, every greenlet can get a `LoopExit`.
    """

    _watcher: Any = None

    def _wake(self) -> None:
        if watcher := self._watcher:
            # The waiter may be closing it, and checks `is_done` itself afterwards.
            with suppress(Exception):
                watcher.send()

    def wait(self, timeout: float) -> None:
        woken = import_module("gevent.event").Event()
        with import_module("gevent").get_hub().loop.async_() as watcher:
            try:
                watcher.start(woken.set)
                self._watcher = watcher
                if not self.is_done:
                    woken.wait(timeout)
            finally:
                self._watcher = None
                watcher.stop()


class Inbox(selectors.SelectSelector):
    """Makes an event loop wait for functions from other threads, instead of sockets."""

    def __init__(self) -> None:
        super().__init__()
        self.queue = SimpleQueue()

    def select(self, timeout: float | None = None) -> list[Any]:
        try:
            if timeout != 0:
                self.queue.get(True, timeout)()
            for _ in range(self.queue.qsize()):
                self.queue.get()()
        except Empty:
            pass
        except Exception as error:  # noqa: BLE001
            asyncio.get_running_loop().call_exception_handler(
                {"message": "a Clerk failed", "exception": error}
            )
        return []


class Threads:
    """Python starts no thread during the exit. The waiting caller then does the work."""

    def __init__(self) -> None:
        inbox = Inbox()
        self.post: Callable[[Callable[[], object]], None] = inbox.queue.put
        self.is_idle: Callable[[], bool] = inbox.queue.empty
        self.ids: set[int] = set()
        self._loop = Loop(inbox)
        self._loop_lock = RLock()
        self._is_started = False
        self._jobs = SimpleQueue()
        self._helpers = self._unfinished_jobs = 0

    def wait(self, reply: Reply[Any], timeout: float) -> None:
        if not self._is_started:
            try:
                start_thread(self._run_loop, ())
            except RuntimeError:
                self._run_loop(LOOP_SLICE)
                return
        reply.wait(timeout)

    def _run_loop(self, duration: float | None = None) -> None:
        """Several callers may start it at once."""
        if not self._loop_lock.acquire(blocking=False):
            return
        try:
            self.ids.add(thread_id())
            if duration is None:
                self._is_started = True
            else:
                self._loop.call_later(duration, self._loop.stop)
            self._loop.run_forever()
        finally:
            self._is_started = False
            self.ids.discard(thread_id())
            self._loop_lock.release()

    def run_on_helper[T](self, work: Callable[[], T]) -> asyncio.Future[T]:
        """Only the loop calls this."""
        future: asyncio.Future[T] = self._loop.create_future()
        self._unfinished_jobs += 1
        if self._helpers < min(self._unfinished_jobs, HELPERS_MAX):
            with suppress(RuntimeError):
                start_thread(self._help, ())
                self._helpers += 1
        if self._helpers:
            self._jobs.put((work, future))
        else:
            self._run_job(work, future)
        return future

    def _help(self) -> None:
        self.ids.add(thread_id())
        while True:
            self._run_job(*self._jobs.get())

    def _run_job(self, work: Callable[[], Any], future: asyncio.Future[Any]) -> None:
        try:
            self.post(partial(self._finish, future, future.set_result, None if future.done() else work()))
        except Exception as error:  # noqa: BLE001
            self.post(partial(self._finish, future, future.set_exception, error))

    def _finish(self, future: asyncio.Future[Any], complete: Callable[[Any], None], outcome: object) -> None:
        self._unfinished_jobs -= 1
        if not future.done():
            complete(outcome)
