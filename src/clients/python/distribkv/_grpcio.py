"""All uses of grpcio's private names. The tests run with the oldest allowed version and a current one.

A blocking call runs Python code under two locks: its channel's, and a global one for observability plugins. A
KeyboardInterrupt there leaves them locked, and a signal handler holds them while it runs. Either stops all
other threads. So a caller that sends its own batch bypasses both. If this module does not find them, only
the Clerk's threads send.
"""

import gc
import os
import re
import threading
import time
from collections.abc import Container
from operator import attrgetter
from typing import Any

import grpc

from ._native import Local, RLock, thread_id

READY = grpc.ChannelConnectivity.READY.value[0]
# The default starts a `threading.Thread` for each stream, which gevent turns into a greenlet.
STREAMS_WITHOUT_THREAD = ("SingleThreadedUnaryStream", 1)
FORKS_BY_DEFAULT = [1, 80]

CODES = {code.value[0]: code for code in grpc.StatusCode}

_private: Any = grpc
cygrpc = _private._cython.cygrpc


def can_fork() -> bool:
    if cygrpc.is_fork_support_enabled():
        return True
    version = [int(number) for number in re.findall(r"\d+", grpc.__version__)]
    is_off = os.environ.get("GRPC_ENABLE_FORK_SUPPORT", "").lower() in ("0", "f", "false", "n", "no")
    return version >= FORKS_BY_DEFAULT and not is_off


def is_ready(channel: Any) -> bool:
    """The public `subscribe` reports changes late, and from a thread that prevents forks."""
    return bool(channel._channel.check_connectivity_state(False) == READY)


class UnaryCall:
    """A call that starts without blocking. The public `future` would start a `threading.Thread` each time."""

    def __init__(self) -> None:
        self._message = cygrpc.ReceiveMessageOperation(0)
        self._status = cygrpc.ReceiveStatusOnClientOperation(0)
        self._call: Any = None

    def start(self, channel: Any, path: str, request: bytes, timeout: float, metadata: object) -> None:
        operations = (
            cygrpc.SendInitialMetadataOperation(metadata, 0),
            cygrpc.SendMessageOperation(request, 0),
            cygrpc.SendCloseFromClientOperation(0),
            cygrpc.ReceiveInitialMetadataOperation(0),
            self._message,
            self._status,
        )
        flags, deadline = cygrpc.PropagationConstants.GRPC_PROPAGATE_DEFAULTS, time.time() + timeout
        self._call = channel._channel.integrated_call(
            flags, path.encode(), None, deadline, metadata, None, ((operations, self),)
        )

    def cancel(self) -> None:
        if self._call:
            self._call.cancel(cygrpc.StatusCode.cancelled, "the connection was closed")

    def answer(self) -> bytes | None:
        """Raises `RpcError`. The call must have ended."""
        if code := self._status.code():
            trailers = grpc.aio.Metadata(*self._status.trailing_metadata())
            known = CODES.get(code, grpc.StatusCode.UNKNOWN)
            raise grpc.aio.AioRpcError(known, grpc.aio.Metadata(), trailers, self._status.details(), None)
        message: bytes | None = self._message.message()
        return message


def next_ended_call(channel: Any) -> UnaryCall:
    call: UnaryCall | None = None
    while call is None:
        call = channel._channel.next_call_event().tag
    return call


def end_stream(stream: Any) -> None:
    """grpcio frees a stream only after its last event was read."""
    stream.cancel()
    while stream._state.due:
        stream._consume_next_event()


def state_of(channel: Any) -> list[Any]:
    """The fields of the channel's state, which Cython shows only to the collector."""
    parts = gc.get_referents(channel._channel)
    return gc.get_referents(*(part for part in parts if type(part).__name__ == "_ChannelState"))


def forget_calls(channel: grpc.Channel) -> None:
    """An idle channel may still list interrupted calls. A forked child would wait for them."""
    for field in state_of(channel):
        if isinstance(field, set):
            field.clear()


class ChannelLock:
    """The lock only keeps calls apart from `close`. So the channel must stay open while it has senders."""

    def __init__(self, senders: Container[int]) -> None:
        self._senders = senders
        self._lock = RLock()

    def acquire(self) -> bool:
        return thread_id() in self._senders or bool(self._lock.acquire())

    def release(self, *_: object) -> None:
        if thread_id() not in self._senders:
            self._lock.release()

    def locked(self) -> bool:
        return True

    __enter__ = acquire
    __exit__ = release
    _is_owned = locked


class PluginLock(Local):  # type: ignore[misc]
    """A shared lock, except in a thread that has set its own. Like an `RLock`, it runs no bytecode."""

    shared = lock = RLock()
    __enter__ = property(attrgetter("lock.__enter__"))
    __exit__ = property(attrgetter("lock.__exit__"))


plugin_lock = PluginLock()


def replace_locks(channel: grpc.Channel, senders: Container[int]) -> bool:
    """Returns whether callers may send. The new locks also work between real threads under gevent."""
    conditions = [field for field in state_of(channel) if isinstance(field, threading.Condition)]
    if len(conditions) != 1 or not hasattr(getattr(grpc, "_observability", None), "_plugin_lock"):
        return False
    lock: Any = ChannelLock(senders)
    threading.Condition.__init__(conditions[0], lock)
    _private._observability._plugin_lock = plugin_lock
    return True
