"""Runs the rules for blocking callers.

A caller that finds its batcher idle sends the batch itself, and wakes no thread: see `_offer`. Any other
caller gives its call to the loop of `_threads`, and waits. Under gevent all do, because grpcio would block
the hub.
"""

import asyncio
import atexit
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from . import _fork
from ._batchers import abandoned
from ._blocking_channel import BlockingChannel, BlockingNetwork
from ._clock import monotonic
from ._errors import ClosedError, ForkedError
from ._grpcio import may_have_plugin
from ._native import is_gevent_active, thread_id
from ._offer import Offer
from ._operations import Call
from ._options import Options
from ._router import CLOSED, Router
from ._status import operation_error
from ._threads import GeventReply, Reply, Threads
from ._timer import ThreadTimer
from ._types import KeyValue
from ._waits import Refusals, State
from ._wire import pb

FORK_CHECK_PAUSE = 1.0


def new_reply() -> Reply[Any]:
    return GeventReply() if is_gevent_active() else Reply()


class Runtime:
    """The state of all blocking Clerks in one process."""

    def __init__(self, process: _fork.Process) -> None:
        process.claim_blocking()
        self.threads = Threads()
        self.network = BlockingNetwork(process, self.threads)
        self.routers: dict[BlockingDriver, Router] = {}
        self._process = process
        # The call that each thread is sending itself.
        self._sending: dict[int, tuple[Offer, Call[Any]]] = {}
        self._tasks: dict[Reply[Any], asyncio.Task[None]] = {}

    def call[T](self, router: Router, call: Call[T], timeout: float) -> T:
        now, thread = monotonic(), thread_id()
        reply: Reply[T] = new_reply()
        call.future = reply
        call.deadline = now + timeout
        # Calls that are on their way to a batcher come first.
        may_send = self.threads.is_idle() and type(reply) is Reply and thread not in self._sending
        offer = router.offer_for(call) if may_send else None
        if offer is None:
            return self.wait(reply, partial(router.admit, call))
        channel, metadata = offer.connection.channel, offer.connection.metadata
        if metadata is None or not isinstance(channel, BlockingChannel) or may_have_plugin():
            return self.wait(reply, partial(router.admit, call))
        call.sent_at = now
        call.attempt_timeout = min(timeout, router.options.attempt_timeout)
        self._sending[thread] = offer, call
        try:
            request = offer.claim(call, now)
            if request is None:
                self.threads.post(partial(router.admit, call))
            else:
                report = channel.send_directly(thread, request, call.attempt_timeout, metadata)
                if isinstance(report, pb.ShardBatchResponse) and offer.complete(report, now, monotonic()):
                    outcome = report.outcomes[0]
                    if not outcome.HasField("error"):
                        return call.decode(outcome, outcome.revision)
                    reply.set_exception(operation_error(outcome.error))
                else:
                    self.threads.post(partial(offer.report, call, report))
        except BaseException:
            reply.is_done = True
            self.threads.post(partial(offer.report, call, abandoned()))
            raise
        finally:
            del self._sending[thread]
        return self.wait(reply, None)

    def wait[T](self, reply: Reply[T], start: Callable[[], None] | None) -> T:
        """Runs `start` on the loop, which ends each call by its deadline. Any exception cancels the call."""
        try:
            if _fork.is_forking_thread():
                with _fork.postponed():
                    return self.wait(reply, start)
            if suspended := self._sending.get(thread_id()):
                # This is a signal handler or a finalizer, so the batcher must not wait for this thread.
                offer, call = suspended
                self.threads.post(partial(offer.report, call, abandoned()))
            if start:
                self.threads.post(start)
            while not reply.is_done:
                self.threads.wait(reply, FORK_CHECK_PAUSE)
                if not reply.is_done and _fork.current() is not self._process:
                    raise ForkedError("this call began before a fork, and continues only in the parent")
        finally:
            reply.is_done = True
        if reply.error:
            raise reply.error
        return reply.value

    def start[T](self, work: Callable[[], Awaitable[T]], reply: Reply[T]) -> None:
        async def run() -> None:
            try:
                reply.set_result(await work())
            except Exception as error:  # noqa: BLE001
                reply.set_exception(error)

        task = self._tasks[reply] = asyncio.create_task(run())
        task.add_done_callback(lambda _: self._tasks.pop(reply))

    def cancel(self, reply: Reply[Any]) -> None:
        if task := self._tasks.get(reply):
            task.cancel()


# It keeps the runtimes of the ancestors, whose destructors would close their connections.
_runtimes: dict[_fork.Process, Runtime] = {}


class BlockingDriver:
    def __init__(self, options: Options) -> None:
        self.options = options
        self.is_closed = False
        self.timer = ThreadTimer()

    def _enter(self) -> tuple[Runtime, Router]:
        if sys.is_finalizing():
            raise ClosedError("the interpreter is exiting")
        process = _fork.current()
        runtime = _runtimes.get(process) or _runtimes.setdefault(process, Runtime(process))
        if thread_id() in runtime.threads.ids:
            raise RuntimeError(
                "a finalizer, a log handler or a password function cannot call a blocking Clerk"
            )
        router = runtime.routers.get(self)
        if router is None:
            router = runtime.routers.setdefault(
                self, Router(self.options, runtime.network, makes_offers=True)
            )
        # This check comes last, so that a concurrent `close` finds the router.
        if self.is_closed:
            raise ClosedError(CLOSED)
        return runtime, router

    def call[T](self, call: Call[T], timeout: float | None) -> T:
        runtime, router = self._enter()
        return runtime.call(router, call, self.options.timeout_of(timeout))

    def call_many[T](self, calls: list[Call[T]], timeout: float | None) -> list[T]:
        runtime, router = self._enter()
        reply: Reply[list[T]] = new_reply()
        deadline = monotonic() + self.options.timeout_of(timeout)
        return runtime.wait(reply, partial(router.admit_many, calls, deadline, reply))

    def run[T](self, work: Callable[[Router], Awaitable[T]]) -> T:
        runtime, router = self._enter()
        reply: Reply[T] = new_reply()
        return runtime.wait(reply, partial(runtime.start, partial(work, router), reply))

    def wait_for_change(
        self, key: bytes, known: State, seconds: float, refusals: Refusals | None = None
    ) -> KeyValue | None:
        runtime, router = self._enter()
        reply: Reply[KeyValue | None] = new_reply()
        work = partial(router.waits.wait_for_change, key, known, seconds, refusals)
        cancel = partial(runtime.cancel, reply)
        try:
            return runtime.wait(reply, partial(runtime.start, work, reply))
        except BaseException:
            runtime.threads.post(cancel)
            raise

    def is_wait_unimplemented(self) -> bool:
        _, router = self._enter()
        return router.waits.is_unimplemented()


def close(drivers: list[BlockingDriver], *, wait: bool) -> None:
    for driver in drivers:
        driver.is_closed = True
    runtime = _runtimes.get(_fork.current())
    if runtime is None or sys.is_finalizing():
        return
    routers = [router for driver in drivers if (router := runtime.routers.get(driver))]
    if not routers:
        return

    async def close_routers() -> None:
        await asyncio.gather(*(router.close() for router in routers))
        for driver in drivers:
            runtime.routers.pop(driver, None)

    if wait and thread_id() not in runtime.threads.ids:
        reply = new_reply()
        runtime.wait(reply, partial(runtime.start, close_routers, reply))
    else:
        runtime.threads.post(partial(runtime.start, close_routers, Reply()))


class Exit:
    """Closes all Clerks after the last `atexit` handler, which is when `atexit` releases its handlers."""

    # `multiprocessing` may also release them in a child, without a call.
    _is_exiting = False

    def __call__(self) -> None:
        self._is_exiting = True

    def __del__(self) -> None:
        if self._is_exiting and (runtime := _runtimes.get(_fork.current())):
            close(list(runtime.routers), wait=True)


atexit.register(Exit())
