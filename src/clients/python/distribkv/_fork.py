"""Keeps all threads out of grpcio during a fork, and decides whether the child can use it.

A fork amid a call of grpcio hangs the parent or the child. The child never uses or closes what it inherits.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Protocol

from . import _grpcio
from ._clock import monotonic
from ._errors import ForkedError
from ._native import Local, sleep, thread_id

# A fork cancels waits at once, and other attempts after this time. The Clerk repeats both.
CANCEL_DELAY = 0.5
DRAIN_TIME_MAX = 10.0
# Another gRPC client of the program keeps grpcio running, so a fork waits at most this long after a close.
SHUTDOWN_TIME_MAX = 1.0
POLL_PAUSE = 0.001
REMEDY = 'make the first call after the fork, or use multiprocessing.get_context("spawn")'

# One element for each fork in progress.
_forks: list[None] = []
_thread = Local()


class Channel(Protocol):
    has_waits: bool

    def try_close(self) -> bool: ...

    def forget_calls(self) -> None: ...


class Canary:
    """Shows whether a daemon has closed all files. grpcio would then spin, and use their numbers."""

    def __init__(self) -> None:
        self._pipe = os.pipe()
        self._status = os.fstat(self._pipe[0])

    def is_open(self) -> bool:
        try:
            return os.path.samestat(self._status, os.fstat(self._pipe[0]))
        except OSError:
            return False


class Process:
    def __init__(self, parent: Process | None) -> None:
        self.pid = os.getpid()
        self.channels: set[Channel] = set()
        # The threads within grpcio, and the calls in flight. Each is removed with one atomic `pop`.
        self.users: dict[object, Channel | None] = {}
        self._children: dict[int, Process] = {}
        self._inherits_grpc: bool = parent is not None and parent._uses_grpc
        self._obstacle: str | None = parent._obstacle_of_child() if parent else None
        self._uses_grpc: bool = self._inherits_grpc
        self._canary: Canary | None = parent._canary if parent else None
        self._uses_asyncio = False
        self._is_drained = False
        # Inherited channels keep grpcio running.
        self._may_shut_down: bool = parent is None or (parent._may_shut_down and not parent.channels)
        self._shutdown_deadline = 0.0

    def child(self) -> Process:
        return self._children.setdefault(os.getpid(), Process(self))

    def _obstacle_of_child(self) -> str | None:
        if self._obstacle or not self._uses_grpc:
            return self._obstacle
        if self._uses_asyncio:
            return f"after an AsyncClerk had connected, and grpcio does not survive that: {REMEDY}"
        if not _grpcio.can_fork():
            return (
                "after a Clerk had connected, and grpcio's support for that is off: "
                f"start the program with GRPC_ENABLE_FORK_SUPPORT=1, {REMEDY}"
            )
        if self.users and not (_forks and self._is_drained):
            return f"during a call of a Clerk, and grpcio does not survive that: {REMEDY}"
        return None

    def claim_blocking(self) -> None:
        if self._obstacle:
            raise ForkedError(f"this process was forked {self._obstacle}")
        self._canary = self._canary or Canary()
        if not self._canary.is_open():
            raise ForkedError(f"this process has closed the files of grpcio after a fork: {REMEDY}")
        self._uses_grpc = True

    def claim_asyncio(self) -> None:
        if self._inherits_grpc:
            raise ForkedError(
                f"this process was forked after a Clerk had connected, so no AsyncClerk works: {REMEDY}"
            )
        self._uses_grpc = self._uses_asyncio = True

    def try_enter(self, user: object, channel: Channel | None) -> bool:
        """Adds to `users`, unless a fork is in progress."""
        self.users[user] = channel
        if _forks:
            del self.users[user]
            return False
        return True

    def remove(self, closed: Channel) -> None:
        if self._may_shut_down:
            self._shutdown_deadline = monotonic() + SHUTDOWN_TIME_MAX
        self.channels.discard(closed)

    def drain(self) -> None:
        self._is_drained = False
        start = monotonic()
        while users := self.users.copy():
            waited = monotonic() - start
            # A signal handler may fork during a call of its thread.
            if waited > DRAIN_TIME_MAX or users.keys() == {thread_id()}:
                return
            for channel in users.values():
                if channel and (waited > CANCEL_DELAY or channel.has_waits):
                    channel.try_close()
            sleep(POLL_PAUSE)
        for channel in self.channels.copy():
            channel.forget_calls()
        self._is_drained = True
        # After its last channel, grpcio shuts down in the background. A child would inherit a locked mutex.
        while not self.channels and monotonic() < self._shutdown_deadline and _grpcio.may_have_threads():
            sleep(POLL_PAUSE)


_current = Process(None)


def current() -> Process:
    """Also detects a fork from C, which runs no hooks."""
    global _current
    process = _current
    if process.pid != os.getpid():
        process = _current = process.child()
    return process


def is_forking_thread() -> bool:
    return bool(_forks) and getattr(_thread, "is_forking", False)


@contextmanager
def postponed() -> Iterator[None]:
    """For a call from a signal handler or another hook of the forking thread, which would wait for itself."""
    try:
        _thread.is_forking = False
        _forks.pop()
        yield
    finally:
        _thread.is_forking = True
        _forks.append(None)
        current().drain()


if hasattr(os, "register_at_fork"):
    # The hooks that change `_forks` run no bytecode, so no KeyboardInterrupt can skip them.
    os.register_at_fork(before=lambda: current().drain(), after_in_child=current)
    os.register_at_fork(
        before=partial(_forks.append, None), after_in_parent=_forks.pop, after_in_child=_forks.clear
    )
    os.register_at_fork(
        before=partial(setattr, _thread, "is_forking", True),
        after_in_parent=partial(setattr, _thread, "is_forking", False),
        after_in_child=partial(setattr, _thread, "is_forking", False),
    )
