"""Runs the rules on the program's event loop, with the channels of `grpc.aio`."""

import asyncio
import concurrent.futures
import os
from typing import Any
from weakref import WeakSet

import grpc
from google.protobuf.message import DecodeError

from . import _clock, _fork
from . import _wire as wire
from ._clock import GrpcTimeout, monotonic
from ._native import start_thread
from ._network import Metadata, Target, look_up
from ._operations import Call
from ._options import Options
from ._router import Router
from ._status import NOT_BEGUN, ended, judge, malformed
from ._timer import TICK, Check, Timer

# How long a lock's failed or cancelled call waits for its cleanup, and `close` for the blocks of locks.
# The process or the event loop may end next.
CLEANUP_WAIT_MAX = 0.5
CLEANUP_PAUSE = 0.01


class AsyncChannel:
    def __init__(self, target: Target) -> None:
        uri, options, credentials, self.certificate = target.read_settings()
        self._address = target.address
        if credentials:
            self._channel = grpc.aio.secure_channel(uri, credentials, options)
        else:
            self._channel = grpc.aio.insecure_channel(uri, options)
        self._stubs: dict[str, Any] = {path: self._channel.unary_unary(str(path)) for path in wire.UNARY}
        self._stubs[wire.SCAN] = self._first_page
        self._is_new = True

    def is_ready(self) -> bool:
        return self._channel.get_state() == grpc.ChannelConnectivity.READY

    async def send[T](self, method: wire.Method[T], request: bytes, timeout: float, metadata: Metadata) -> T:
        if not (self._is_new or self.is_ready()):
            raise ended(self._address)
        self._is_new = False
        try:
            if method is wire.DOWNLOAD:
                answer = await self._download(request, timeout, metadata)
            else:
                answer = await self._stubs[method](request, timeout=GrpcTimeout(timeout), metadata=metadata)
            if answer is None:
                raise DecodeError
            return method.parse(answer)
        except grpc.aio.AioRpcError as status:
            # A batcher keeps its failure. These refer to the call, which keeps a closed channel's socket
            # open.
            status.__traceback__ = status.__context__ = None
            raise judge(self._address, method, status) from None
        except DecodeError:
            raise malformed(self._address, method) from None

    async def _download(self, request: bytes, timeout: float, metadata: Metadata) -> bytes:
        """Uses a stream, because a unary call shows its headers only at its end."""
        start: Any = self._channel.unary_stream(str(wire.DOWNLOAD))
        stream = start(request, timeout=GrpcTimeout(timeout * wire.DOWNLOAD_TIMEOUTS), metadata=metadata)
        try:
            await _clock.wait_for(stream.initial_metadata(), timeout)
            return b"".join([message async for message in stream])
        except TimeoutError:
            empty = grpc.aio.Metadata()
            raise grpc.aio.AioRpcError(
                grpc.StatusCode.DEADLINE_EXCEEDED, empty, empty, NOT_BEGUN, None
            ) from None
        finally:
            stream.cancel()

    async def _first_page(self, request: bytes, **options: Any) -> bytes:
        scan: Any = self._channel.unary_stream(str(wire.SCAN))
        stream = scan(request, **options)
        page = b""
        try:
            while not wire.is_full_page(page) and isinstance(message := await stream.read(), bytes):
                page += message
        finally:
            stream.cancel()
        return page

    async def close(self) -> None:
        await self._channel.close()


class AsyncNetwork:
    async def look_up(self, host: str) -> list[str]:
        """Has its own thread, because the loop's executor may be busy, and `asyncio.run` waits for it."""
        ips: concurrent.futures.Future[list[str]] = concurrent.futures.Future()

        def run() -> None:
            try:
                ips.set_result(look_up(host))
            except Exception as error:  # noqa: BLE001
                ips.set_exception(error)

        ips.set_running_or_notify_cancel()
        start_thread(run, ())
        return await asyncio.wrap_future(ips)

    async def open(self, target: Target) -> AsyncChannel:
        return AsyncChannel(target)


class LoopTimer(Timer):
    """It is no task, so it continues if a program cancels all tasks."""

    def add(self, check: Check) -> None:
        if not self.checks:
            _clock.alarm(TICK).add_done_callback(self._run)
        self.checks[check] = None

    def _run(self, _alarm: object) -> None:
        try:
            self._tick()
        finally:
            if self.checks:
                _clock.alarm(TICK).add_done_callback(self._run)


class AsyncDriver:
    def __init__(self, options: Options) -> None:
        self.options = options
        self.timer = LoopTimer()
        # The holders of locks whose `async with` block has not ended.
        self.entered: WeakSet[object] = WeakSet()
        self._router = Router(options, AsyncNetwork(), makes_offers=False)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._pid = 0

    def router(self) -> Router:
        """Binds the Clerk to this process and the running loop."""
        _fork.current().claim_asyncio()
        loop = asyncio.get_running_loop()
        self._loop = self._loop or loop
        self._pid = os.getpid()
        if self._loop is not loop:
            raise RuntimeError(
                "an AsyncClerk belongs to the event loop of its first call: create another one"
            )
        return self._router

    def call[T](self, call: Call[T], timeout: float | None) -> asyncio.Future[T]:
        future: asyncio.Future[T] = asyncio.Future()
        if future.get_loop() is not self._loop or os.getpid() != self._pid:
            self.router()
        call.future = future
        call.deadline = monotonic() + self.options.timeout_of(timeout)
        self._router.admit(call)
        return future

    def call_many[T](self, calls: list[Call[T]], timeout: float | None) -> asyncio.Future[list[T]]:
        future: asyncio.Future[list[T]] = asyncio.Future()
        self.router().admit_many(calls, monotonic() + self.options.timeout_of(timeout), future)
        return future

    async def close(self) -> None:
        try:
            # If all tasks were cancelled together, the other ones release their locks first.
            if self.timer.checks:
                await asyncio.sleep(0)
            deadline = monotonic() + CLEANUP_WAIT_MAX
            while self.entered and monotonic() < deadline:
                await _clock.sleep(CLEANUP_PAUSE)
        finally:
            self._router.is_closed = True
            # After a fork, the sessions are the parent's.
            if self._loop and not self._loop.is_closed() and os.getpid() == self._pid:
                await self.router().close()
