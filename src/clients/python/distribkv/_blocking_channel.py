"""The I/O of the blocking Clerk. Every call of grpcio passes the gate of `_fork`.

The loop starts its unary calls itself, and one helper waits for all answers of a channel. With a helper for
each call, the contention for the GIL would cost a fifth of the rate.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

import grpc
from google.protobuf.message import DecodeError

from . import _grpcio
from . import _wire as wire
from ._fork import Process
from ._grpcio import UnaryCall, plugin_lock
from ._native import RLock, sleep, thread_id
from ._network import Metadata, Target, look_up
from ._offer import Report
from ._status import AttemptError, ended, judge, malformed
from ._threads import Threads

T = TypeVar("T")

# Between two checks whether a fork has ended, or a sender has left a channel.
POLL_PAUSE = 0.005


def complete(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


class BlockingChannel:
    def __init__(self, target: Target, process: Process, threads: Threads) -> None:
        uri, options, credentials, self.certificate = target.read_settings()
        options.append(_grpcio.STREAMS_WITHOUT_THREAD)
        if credentials:
            self._channel = grpc.secure_channel(uri, credentials, options)
        else:
            self._channel = grpc.insecure_channel(uri, options)
        self._address = target.address
        self._process = process
        self._threads = threads
        self._shard_batch: Any = self._channel.unary_unary(str(wire.SHARD_BATCH))
        self._scan: Any = self._channel.unary_stream(str(wire.SCAN))
        # The calls of the loop, from before their start until their end.
        self._calls: dict[UnaryCall, asyncio.Future[None]] = {}
        # The loop counts the first, and the polling helper the second.
        self._started = self._ended = 0
        self._is_polling = False
        self._is_new = True
        self._is_closed = False
        # The threads within `send_directly`.
        self._senders: dict[int, None] = {}
        self.takes_senders = _grpcio.replace_locks(self._channel, self._senders)
        process.channels.add(self)

    def is_ready(self) -> bool:
        thread = thread_id()
        try:
            # During a fork, the check before each call is enough.
            return not self._process.try_enter(thread, None) or _grpcio.is_ready(self._channel)
        except ValueError:
            return False
        finally:
            self._process.users.pop(thread, None)

    async def send(self, method: wire.Method[T], request: bytes, timeout: float, metadata: Metadata) -> T:
        if method == wire.SCAN:
            read = partial(self._parse, method, self._first_page, request, timeout, metadata)
            return await self._threads.run_on_helper(partial(self._between_forks, read))
        call = UnaryCall()
        while not self._process.try_enter(call, self):
            await asyncio.sleep(POLL_PAUSE)
        end = self._calls[call] = asyncio.Future()
        try:
            self._check_transport()
            call.start(self._channel, method, request, timeout, metadata)
        except BaseException:
            del self._calls[call], self._process.users[call]
            raise
        self._started += 1
        if not self._is_polling:
            # The other lanes start their calls first.
            self._is_polling = True
            end.get_loop().call_soon(self._start_polling)
        await end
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
            self._check_transport()
            return self._parse(wire.SHARD_BATCH, self._shard_batch, request, timeout, metadata)
        except AttemptError as failure:
            return failure
        finally:
            # Python runs signal handlers only at calls and jumps, so the only call comes last.
            plugin_lock.lock = plugin_lock.shared
            del self._senders[thread]
            self._process.users.pop(thread, None)

    def _between_forks(self, work: Callable[[], T]) -> T:
        thread = thread_id()
        while not self._process.try_enter(thread, self):
            sleep(POLL_PAUSE)
        try:
            return work()
        except ValueError:
            if not self._is_closed:
                raise
            raise ended(self._address) from None
        finally:
            self._process.users.pop(thread, None)

    def _check_transport(self) -> None:
        # Only the first call, which is Identify, may make the channel connect.
        if self._is_closed or not (self._is_new or _grpcio.is_ready(self._channel)):
            raise ended(self._address)
        self._is_new = False

    def _parse(self, method: wire.Method[T], receive: Callable[..., bytes | None], *arguments: object) -> T:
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
        self._check_transport()
        stream = self._scan(request, timeout, metadata)
        page = b""
        try:
            while not wire.is_full_page(page) and (message := next(stream, None)) is not None:
                page += message
        finally:
            _grpcio.end_stream(stream)
        return page

    async def close(self) -> None:
        while not await self._threads.run_on_helper(partial(self._between_forks, self.try_close)):
            await asyncio.sleep(POLL_PAUSE)

    def try_close(self) -> bool:
        """Refuses new calls, and cancels those of the loop. Returns false while a unary call runs."""
        self._is_closed = True
        for call in self._calls.copy():
            call.cancel()
        if self._senders or self._calls:
            return False
        self._channel.close()
        self._process.channels.discard(self)
        return True

    def forget_calls(self) -> None:
        _grpcio.forget_calls(self._channel)


class BlockingNetwork:
    def __init__(self, process: Process, threads: Threads) -> None:
        self._process = process
        self._threads = threads

    async def look_up(self, host: str) -> list[str]:
        return await self._threads.run_on_helper(partial(look_up, host))

    async def open(self, target: Target) -> BlockingChannel:
        while not self._process.try_enter(thread_id(), None):
            await asyncio.sleep(POLL_PAUSE)
        try:
            return BlockingChannel(target, self._process, self._threads)
        finally:
            self._process.users.pop(thread_id(), None)
