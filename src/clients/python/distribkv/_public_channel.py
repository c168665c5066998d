"""A blocking channel on grpcio's public API, for versions and wrappers that `_grpcio` does not support.

That API does not show in time that a channel has reconnected. So an Identify precedes each call.
"""

import asyncio
import os
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any

import grpc
from google.protobuf.message import DecodeError

from . import _grpcio
from . import _wire as wire
from ._clock import GrpcTimeout, monotonic
from ._errors import OverloadedError
from ._fork import Process
from ._native import RLock, is_gevent_active, sleep, thread_id
from ._network import Metadata
from ._status import AttemptError, ended, judge, malformed
from ._threads import Threads

# Between two checks whether a fork has ended, or a sender has left a channel.
POLL_PAUSE = 0.005
FORK_SUPPORT = "GRPC_ENABLE_FORK_SUPPORT"

# gevent's locks hang if helpers contend for them. So if grpcio keeps those, it gets one call at a time.
_serial_lock = RLock()


def may_use_futures() -> bool:
    """gevent turns their thread into a greenlet. The fork hook of grpcio stops it before they have ended."""
    has_fork_hook = FORK_SUPPORT in os.environ and not _grpcio.is_off(FORK_SUPPORT)
    return not (has_fork_hook or is_gevent_active())


def complete(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


class PublicChannel:
    certificate: bytes | None = None
    has_waits = False

    def __init__(self, channel: grpc.Channel, address: str, process: Process, threads: Threads) -> None:
        self._channel = channel
        self._address = address
        self._process = process
        self._threads = threads
        self._stubs: dict[str, Any] = {path: channel.unary_unary(str(path)) for path in wire.UNARY}
        self._node: tuple[int, ...] | None = None
        self._is_closed = False
        # The callers that are sending their own batch. Only a `BlockingChannel` has any.
        self._senders: dict[int, None] = {}
        # The futures of grpcio, or None while one starts.
        self._waits: dict[object, Any] = {}
        self._is_serial = not _grpcio.replace_locks(channel, self._senders) and is_gevent_active()
        process.channels.add(self)

    def is_ready(self) -> bool:
        return not self._is_closed

    async def send[T](self, method: wire.Method[T], request: bytes, timeout: float, metadata: Metadata) -> T:
        if method is wire.WAIT:
            return await self._wait(method, request, timeout, metadata)

        def call() -> T:
            deadline = monotonic() + timeout
            self._check_transport(timeout)
            receive = self._first_page if method == wire.SCAN else self._stubs[method]
            return self._parse(method, receive, request, GrpcTimeout(deadline - monotonic()), metadata)

        return await self._threads.run_on_helper(partial(self._between_forks, call))

    async def _wait[T](self, method: wire.Method[T], request: bytes, timeout: float, metadata: Metadata) -> T:
        """Uses `future`, which can be cancelled. grpcio starts one thread for all such calls of a channel."""
        if not may_use_futures():
            raise AttemptError("this process cannot use the thread of grpcio, so waits poll", OverloadedError)
        deadline = monotonic() + timeout
        await self._threads.run_on_helper(
            partial(self._between_forks, partial(self._check_transport, timeout))
        )
        end: asyncio.Future[None] = asyncio.Future()

        def on_end(_call: object) -> None:
            self._threads.post(partial(complete, end))
            del self._waits[end], self._process.users[end]

        while not self._process.try_enter(end, self):
            await asyncio.sleep(POLL_PAUSE)
        self.has_waits = True
        self._waits[end] = None
        try:
            if self._is_closed:
                raise ended(self._address)
            start = self._stubs[method].future
            call = self._waits[end] = start(request, GrpcTimeout(deadline - monotonic()), metadata)
        except BaseException:
            del self._waits[end], self._process.users[end]
            raise
        call.add_done_callback(on_end)
        try:
            await end
        except asyncio.CancelledError:
            self._unless_forking(call.cancel)
            raise
        if call.cancelled():
            raise ended(self._address)
        return self._parse(method, call.result)

    def _unless_forking(self, cancel: Callable[[], object]) -> None:
        """A fork cancels the call itself."""
        thread = thread_id()
        try:
            if self._process.try_enter(thread, None):
                cancel()
        finally:
            self._process.users.pop(thread, None)

    def _check_transport(self, timeout: float) -> None:
        try:
            answer = self._parse(wire.IDENTIFY, self._stubs[wire.IDENTIFY], b"", GrpcTimeout(timeout))
        except AttemptError as failure:
            # The caller's own request was not sent.
            failure.is_lost = False
            raise
        node = answer.cluster_id, answer.instance, answer.node_id, answer.keyspace_id
        self._node = self._node or node
        if node != self._node:
            raise ended(self._address)

    def _between_forks[T](self, work: Callable[[], T]) -> T:
        thread = thread_id()
        while not self._process.try_enter(thread, self):
            sleep(POLL_PAUSE)
        try:
            with _serial_lock if self._is_serial else nullcontext():
                return work()
        except ValueError:
            if not self._is_closed:
                raise
            raise ended(self._address) from None
        finally:
            self._process.users.pop(thread, None)

    def _parse[T](
        self, method: wire.Method[T], receive: Callable[..., bytes | None], *arguments: object
    ) -> T:
        try:
            answer = receive(*arguments)
            if answer is None:
                raise DecodeError
            return method.parse(answer)
        except grpc.RpcError as status:
            raise judge(self._address, method, status) from None
        except DecodeError:
            raise malformed(self._address, method) from None

    def _first_page(self, request: bytes, timeout: float, metadata: Metadata) -> bytes:
        scan: Any = self._channel.unary_stream(str(wire.SCAN))
        stream = scan(request, timeout, metadata)
        page = b""
        try:
            while not wire.is_full_page(page) and (message := next(stream, None)) is not None:
                page += message
        finally:
            self._end_stream(stream)
        return page

    def _end_stream(self, stream: Any) -> None:
        """grpcio would never free a cancelled stream."""
        with suppress(grpc.RpcError):
            for _ in stream:
                pass

    async def close(self) -> None:
        while not await self._threads.run_on_helper(partial(self._between_forks, self.try_close)):
            await asyncio.sleep(POLL_PAUSE)

    def try_close(self) -> bool:
        self._is_closed = True
        # `close` would block until the thread of grpcio has ended them.
        if waits := self._waits.copy():
            for call in filter(None, waits.values()):
                call.cancel()
            return False
        self._channel.close()
        self._process.remove(self)
        return True

    def forget_calls(self) -> None:
        """Only helpers make calls, and they are never interrupted."""
