"""All uses of grpcio's private names. They only add speed: a channel that fails `supports` needs none.

A blocking call runs Python code under two locks: its channel's, and a global one for observability plugins. A
KeyboardInterrupt there leaves them locked, and a signal handler holds them while it runs. Either stops all
other threads. So a caller that sends its own batch bypasses both. While a plugin is registered, only
the Clerk's threads send.
"""

import gc
import os
import re
import threading
from collections.abc import Callable, Container
from contextlib import suppress
from functools import cache
from inspect import unwrap
from operator import attrgetter
from pathlib import Path
from typing import Any

import grpc

from ._clock import wall
from ._native import Local, RLock, thread_id
from ._status import NOT_BEGUN

READY = grpc.ChannelConnectivity.READY.value[0]
# The default starts a `threading.Thread` for each stream, which gevent turns into a greenlet.
STREAMS_WITHOUT_THREAD = ("SingleThreadedUnaryStream", 1)
# The minor version that check.sh pins. No other one gets the fast path.
TESTED = [1, 86]
FAST_PATH_SWITCH = "DISTRIBKV_GRPCIO_FAST_PATH"
THREAD_NAMES = (b"event_engine", b"grpc_", b"lifeguard", b"timer_manager")
TRIAL_PATH = "/distribkv.Trial/Call"
TRIAL_TIMEOUT = 0.1

CODES = {code.value[0]: code for code in grpc.StatusCode}

cygrpc: Any = getattr(getattr(grpc, "_cython", None), "cygrpc", None)
observability: Any = getattr(grpc, "_observability", None)


def version() -> list[int]:
    return [int(number) for number in re.findall(r"\d+", grpc.__version__)[:2]]


def is_off(variable: str) -> bool:
    return os.environ.get(variable, "").lower() in ("0", "f", "false", "n", "no")


def allows_fast_path() -> bool:
    return version() == TESTED and not is_off(FAST_PATH_SWITCH)


def open_channel(
    uri: str, options: list[tuple[str, Any]], credentials: grpc.ChannelCredentials | None
) -> grpc.Channel:
    """Skips the wrappers of tracers, whose channels lack the private names."""
    create: Callable[..., grpc.Channel] = unwrap(
        grpc.secure_channel if credentials else grpc.insecure_channel
    )
    options = [*options, STREAMS_WITHOUT_THREAD]
    return create(uri, credentials, options) if credentials else create(uri, options)


def supports(channel: grpc.Channel) -> bool:
    return allows_fast_path() and type(channel) is supported_type()


@cache
def supported_type() -> type | None:
    """Tries the private names on a channel without addresses, whose calls fail at once."""
    try:
        channel, call = open_channel("ipv4:", [], None), UnaryCall(shows_headers=True)
        is_ready(channel)
        has_own_locks = replace_locks(channel, ())
        start_stream: Any = channel.unary_stream(TRIAL_PATH)
        end_stream(start_stream(b"", TRIAL_TIMEOUT))
        call.start(channel, TRIAL_PATH, b"", TRIAL_TIMEOUT, ())
        ended = next_ended_call(channel)
        call.cancel()
        channel.close()
        with suppress(grpc.RpcError):
            ended.answer()
    except Exception:  # noqa: BLE001
        return None
    return type(channel) if has_own_locks else None


def can_fork() -> bool:
    # grpcio may have read the variable before it was changed.
    with suppress(AttributeError):
        if cygrpc.is_fork_support_enabled():
            return True
    return not is_off("GRPC_ENABLE_FORK_SUPPORT")


def may_have_threads() -> bool:
    try:
        threads = Path("/proc/self/task").iterdir()
        return any((thread / "comm").read_bytes().startswith(THREAD_NAMES) for thread in threads)
    except OSError:
        # The system is not Linux, or a thread has just ended.
        return True


def is_ready(channel: Any) -> bool:
    """The public `subscribe` reports changes late, and from a thread that prevents forks."""
    return bool(channel._channel.check_connectivity_state(False) == READY)


class UnaryCall:
    """A call that starts without blocking. The public `future` would start a `threading.Thread` each time."""

    def __init__(self, shows_headers: bool) -> None:
        self.events_due = 2 if shows_headers else 1
        self._message = cygrpc.ReceiveMessageOperation(0)
        self._status = cygrpc.ReceiveStatusOnClientOperation(0)
        self._call: Any = None

    def start(self, channel: Any, path: str, request: bytes, timeout: float, metadata: object) -> None:
        head = (
            cygrpc.SendInitialMetadataOperation(metadata, 0),
            cygrpc.SendMessageOperation(request, 0),
            cygrpc.SendCloseFromClientOperation(0),
            cygrpc.ReceiveInitialMetadataOperation(0),
        )
        tail = self._message, self._status
        # Each batch ends with one event.
        batches = [(head + tail, self)] if self.events_due == 1 else [(head, self), (tail, self)]
        flags, deadline = cygrpc.PropagationConstants.GRPC_PROPAGATE_DEFAULTS, wall() + timeout
        self._call = channel._channel.integrated_call(
            flags, path.encode(), None, deadline, metadata, None, batches
        )

    def cancel(self) -> None:
        if self._call:
            self._call.cancel(cygrpc.StatusCode.cancelled, "the connection was closed")

    def require_headers(self) -> None:
        """Ends a call that shows its headers, if it has none yet."""
        if self.events_due == 2:
            self._call.cancel(cygrpc.StatusCode.deadline_exceeded, NOT_BEGUN)

    def answer(self) -> bytes | None:
        """Raises `RpcError`. The call must have ended."""
        message: bytes | None = self._message.message()
        if code := self._status.code():
            trailers = grpc.aio.Metadata(*self._status.trailing_metadata())
            known = CODES.get(code, grpc.StatusCode.UNKNOWN)
            raise grpc.aio.AioRpcError(known, grpc.aio.Metadata(), trailers, self._status.details(), None)
        return message


def next_ended_call(channel: Any) -> UnaryCall:
    while True:
        call: UnaryCall | None = channel._channel.next_call_event().tag
        if call:
            call.events_due -= 1
            if call.events_due == 0:
                return call


def end_stream(stream: Any) -> None:
    """grpcio frees a stream only after its last event was read."""
    stream.cancel()
    while stream._state.due:
        stream._consume_next_event()


def state_of(channel: Any) -> list[Any]:
    """The fields of the channel's state, which Cython shows only to the collector."""
    parts = gc.get_referents(getattr(channel, "_channel", None))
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
    """grpcio's lock, except in a thread that has set its own. Like an `RLock`, it runs no bytecode."""

    shared: Any = getattr(observability, "_plugin_lock", None)
    # gevent's variant is written in Python.
    if type(shared).__name__ == "_RLock":
        shared = RLock()
    lock = shared
    acquire = property(attrgetter("lock.acquire"))
    release = property(attrgetter("lock.release"))
    __enter__ = property(attrgetter("lock.__enter__"))
    __exit__ = property(attrgetter("lock.__exit__"))


plugin_lock = PluginLock()


def may_have_plugin() -> bool:
    return getattr(observability, "_OBSERVABILITY_PLUGIN", True) is not None


def replace_locks(channel: grpc.Channel, senders: Container[int]) -> bool:
    """Returns whether it has replaced them. The new locks also work between real threads under gevent."""
    if not allows_fast_path():
        return False
    conditions = [field for field in state_of(channel) if isinstance(field, threading.Condition)]
    if len(conditions) != 1 or not isinstance(plugin_lock.shared, RLock):
        return False
    lock: Any = ChannelLock(senders)
    threading.Condition.__init__(conditions[0], lock)
    observability._plugin_lock = plugin_lock
    return True
