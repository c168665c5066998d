"""The I/O of the blocking Clerk. Every call of grpcio passes the gate of `_fork`.

The loop starts its unary calls itself, and one helper waits for all answers of a channel. With a helper for
each call, the contention for the GIL would cost a fifth of the rate.
"""

import asyncio
from functools import partial
from typing import Any

import grpc

from . import _grpcio
from . import _wire as wire
from ._clock import GrpcTimeout
from ._fork import Process
from ._grpcio import UnaryCall, plugin_lock
from ._native import RLock, thread_id
from ._network import Metadata, Target, look_up
from ._offer import Report
from ._public_channel import POLL_PAUSE, PublicChannel, complete
from ._status import AttemptError, ended
from ._threads import Threads


class BlockingChannel(PublicChannel):
    def __init__(self, channel: grpc.Channel, address: str, process: Process, threads: Threads) -> None:
        super().__init__(channel, address, process, threads)
        # The calls of the loop, from before their start until their end.
        self._calls: dict[UnaryCall, asyncio.Future[None]] = {}
        # The loop counts the first, and the polling helper the second.
        self._started = self._ended = 0
        self._is_polling = False
        self._is_new = True

    def is_ready(self) -> bool:
        thread = thread_id()
        try:
            # During a fork, the check before each call is enough.
            return not self._process.try_enter(thread, None) or _grpcio.is_ready(self._channel)
        except ValueError:
            return False
        finally:
            self._process.users.pop(thread, None)

    async def send[T](self, method: wire.Method[T], request: bytes, timeout: float, metadata: Metadata) -> T:
        if method == wire.SCAN:
            return await super().send(method, request, timeout, metadata)
        is_download = method is wire.DOWNLOAD
        longest = timeout * wire.DOWNLOAD_TIMEOUTS if is_download else timeout
        call = UnaryCall(shows_headers=is_download)
        while not self._process.try_enter(call, self):
            await asyncio.sleep(POLL_PAUSE)
        end = self._calls[call] = asyncio.Future()
        try:
            self._check_transport(timeout)
            call.start(self._channel, method, request, longest, metadata)
        except BaseException:
            del self._calls[call], self._process.users[call]
            raise
        self._started += 1
        if not self._is_polling:
            # The other batchers start their calls first.
            self._is_polling = True
            end.get_loop().call_soon(self._start_polling)
        if is_download:
            timer = end.get_loop().call_later(timeout, self._unless_forking, call.require_headers)
            end.add_done_callback(lambda _: timer.cancel())
        self.has_waits |= method is wire.WAIT
        try:
            await end
        except asyncio.CancelledError:
            if method is wire.WAIT:
                self._unless_forking(call.cancel)
            raise
        return self._parse(method, call.answer)

    def _start_polling(self, _previous: object = None) -> None:
        self._is_polling = self._ended < self._started
        if self._is_polling:
            self._threads.run_on_helper(self._poll).add_done_callback(self._start_polling)

    def _poll(self) -> None:
        while self._ended < self._started:
            call = _grpcio.next_ended_call(self._channel)
            self._ended += 1
            self._threads.post(partial(complete, self._calls.pop(call)))
            del self._process.users[call]

    def send_directly(self, thread: int, request: bytes, timeout: float, metadata: Metadata) -> Report:
        """Sends a batch on the caller's thread, which holds no shared lock meanwhile."""
        self._senders[thread] = None
        try:
            plugin_lock.lock = RLock()
            if not self._process.try_enter(thread, None):
                return None
            self._check_transport(timeout)
            stub = self._stubs[wire.SHARD_BATCH]
            return self._parse(wire.SHARD_BATCH, stub, request, GrpcTimeout(timeout), metadata)
        except AttemptError as failure:
            return failure
        finally:
            # Python runs signal handlers only at calls and jumps, so the only call comes last.
            plugin_lock.lock = plugin_lock.shared
            del self._senders[thread]
            self._process.users.pop(thread, None)

    def _check_transport(self, timeout: float) -> None:
        # Only the first call, which is Identify, may make the channel connect.
        if self._is_closed or not (self._is_new or _grpcio.is_ready(self._channel)):
            raise ended(self._address)
        self._is_new = False

    def _end_stream(self, stream: Any) -> None:
        _grpcio.end_stream(stream)

    def try_close(self) -> bool:
        """Refuses new calls, and cancels those of the loop. Returns false while a unary call runs."""
        self._is_closed = True
        for call in self._calls.copy():
            call.cancel()
        return not (self._senders or self._calls) and super().try_close()

    def forget_calls(self) -> None:
        _grpcio.forget_calls(self._channel)


class BlockingNetwork:
    def __init__(self, process: Process, threads: Threads) -> None:
        self._process = process
        self._threads = threads

    async def look_up(self, host: str) -> list[str]:
        return await self._threads.run_on_helper(partial(look_up, host))

    async def open(self, target: Target) -> PublicChannel:
        while not self._process.try_enter(thread_id(), None):
            await asyncio.sleep(POLL_PAUSE)
        try:
            uri, options, credentials, certificate = target.read_settings()
            opened = _grpcio.open_channel(uri, options, credentials)
            kind = BlockingChannel if _grpcio.supports(opened) else PublicChannel
            channel = kind(opened, target.address, self._process, self._threads)
            channel.certificate = certificate
            return channel
        finally:
            self._process.users.pop(thread_id(), None)
