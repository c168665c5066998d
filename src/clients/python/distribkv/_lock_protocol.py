"""The protocol of proto/lock.md, for both Clerks. All its calls and waits go through a `Driver`.

It uses no mutex, because a fork or a signal handler can interrupt it anywhere.
"""

from __future__ import annotations

import math
import os
import re
import secrets
import time
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Protocol

from ._errors import (
    ClosedError,
    Error,
    ForkedError,
    LockBusyError,
    LockLostError,
    NotAnIntegerError,
    OutcomeUnknownError,
    OverloadedError,
    UnavailableError,
)
from ._operations import to_bytes
from ._types import Condition, Data, Delete, Duration, Get, KeyValue, Put, TxnOperation, TxnResult

TTL_MIN, TTL_MAX = 1, 86_400
# The part of the time to live that a holder relies on. The rest covers late timers and a slow clock.
TRUSTED_PART = 0.95
FIRST_PAUSE = 0.01
# Also the longest wait between two clock checks: timers stop while the host is suspended.
PAUSE_MAX = 0.25
FREE_ATTEMPTS_MAX = 3
TOKEN_DIGITS_MAX = 18
# Far more than a shard writes during an attempt, and less than a restore skips.
REVISION_GAP_MAX = 2**32
TRANSIENT = (UnavailableError, OverloadedError, OutcomeUnknownError)

RELEASED = "it was released"
EXPIRED = "no renewal was confirmed in time"
REMOVED = "its key has expired, or was changed"
FORKED = "it belongs to the parent process"

Work = Callable[[], Coroutine[object, None, None]]


class Driver(Protocol):
    """A Clerk, and the threads or tasks of one lock."""

    async def txn(
        self, when: list[Condition], then: list[TxnOperation], otherwise: list[TxnOperation]
    ) -> TxnResult: ...

    async def set_ttl(self, key: bytes, ttl: float, mod_revision: int) -> bool: ...

    async def sleep(self, seconds: float) -> None: ...

    async def wait(self, seconds: float) -> None:
        """Like `sleep`, but returns early once `wake` was called."""

    def wake(self) -> None: ...

    def spawn(self, work: Work) -> None:
        """Starts background work, or raises RuntimeError."""


class Stopwatch:
    """Follows the faster of two clocks. The monotonic one stops while the host is suspended."""

    def __init__(self) -> None:
        self._monotonic = time.monotonic()
        self._wall = time.time()

    def elapsed(self) -> float:
        return max(time.monotonic() - self._monotonic, time.time() - self._wall)


def seconds_of(duration: Duration | None) -> float:
    if duration is None:
        return math.inf
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not seconds >= 0:
        raise ValueError(f"a time must be at least 0, not {duration}")
    return seconds


def counter_of(key: bytes) -> bytes:
    """Returns the key of the last token. It has the shard of the lock, and begins with the lock's key."""
    if re.match(rb"[^{]*\{[^}]+\}", key):
        return key + b"/token"
    if not key or b"{" in key or b"}" in key:
        raise ValueError("the key of a lock must not be empty, and may have braces only with a tag")
    return key + b"/token{" + key + b"}"


def next_token(last: KeyValue | None, revision: int) -> int:
    if last is None:
        return revision + 1
    if not last.value.isdigit() or len(last.value) > TOKEN_DIGITS_MAX:
        raise NotAnIntegerError(f"{last.key!r} does not contain the token of a lock")
    return max(int(last.value) - last.mod_revision, 0) + revision + 1


@dataclass(frozen=True)
class Claim:
    """One attempt to write the lock's key. Competing claims can share a token, but differ in owner."""

    driver: Driver
    key: bytes
    token: int
    pid: int
    owner: str = field(default_factory=lambda: secrets.token_hex(8))

    @property
    def value(self) -> bytes:
        return f"{self.token}:{self.owner}".encode()

    @property
    def guard(self) -> Condition:
        return Condition.value(self.key, "==", self.value)

    def is_inherited(self) -> bool:
        """Greenlets and tasks continue in a forked child."""
        return self.pid != os.getpid()

    async def free(self) -> bool:
        """Deletes the key if it has this claim. The Clerk applies no earlier write after this one."""
        return (await self.driver.txn([self.guard], [Delete(self.key)], [])).succeeded

    def abandon(self) -> None:
        """Frees the key in the background. If that fails, the key expires."""
        with suppress(RuntimeError):
            self.driver.spawn(self.free_with_retries)

    async def free_with_retries(self) -> None:
        with suppress(Error):
            for _ in range(FREE_ATTEMPTS_MAX):
                with suppress(*TRANSIENT):
                    if not self.is_inherited():
                        await self.free()
                    return
                await self.driver.sleep(PAUSE_MAX)


class Contender:
    """Waits for a lock."""

    def __init__(self, driver: Driver, key: Data, ttl: Duration) -> None:
        self._driver = driver
        self._key = to_bytes(key)
        self._counter = counter_of(self._key)
        self._ttl = seconds_of(ttl)
        if not TTL_MIN <= self._ttl <= TTL_MAX:
            raise ValueError(f"the ttl of a lock must be {TTL_MIN} to {TTL_MAX} seconds, not {ttl}")
        self._pid = os.getpid()
        # A claim without a holder, which may be stored now or later.
        self._unsettled: Claim | None = None

    async def acquire(self, wait: Duration | None) -> Holder:
        deadline = time.monotonic() + seconds_of(wait)
        pause = FIRST_PAUSE
        try:
            while True:
                try:
                    return await self._attempt()
                except (LockBusyError, *TRANSIENT):
                    remaining = deadline - time.monotonic()
                    if remaining <= 0:
                        raise
                await self._driver.sleep(min(secrets.SystemRandom().uniform(pause / 2, pause), remaining))
                pause = min(2 * pause, PAUSE_MAX)
        finally:
            if self._unsettled:
                self._unsettled.abandon()

    def _check_process(self) -> None:
        if self._pid != os.getpid():
            raise ForkedError("this process was forked while it waited for a lock")

    async def _attempt(self) -> Holder:
        self._check_process()
        if self._unsettled:
            await self._unsettled.free()
            self._unsettled = None
        key, counter = self._key, self._counter
        read = await self._driver.txn([Condition.absent(key)], [Get(counter)], [])
        if not read:
            raise LockBusyError(f"another holder has the lock {key!r}")
        self._check_process()
        [last] = read.results
        assert isinstance(last, KeyValue | None), last
        claim = Claim(self._driver, key, next_token(last, read.revision), self._pid)
        is_unchanged = Condition.value(counter, "==", last.value) if last else Condition.absent(counter)
        puts: list[TxnOperation] = [Put(key, claim.value, ttl=self._ttl), Put(counter, str(claim.token))]
        holder = Holder(claim, self._ttl)
        self._unsettled = claim
        try:
            stored = await self._driver.txn([Condition.absent(key), is_unchanged], puts, [])
            if not stored:
                raise LockBusyError(f"another holder has taken the lock {key!r}")
        except Error as error:
            if not isinstance(error, OutcomeUnknownError):
                self._unsettled = None
            raise
        if (gap := stored.revision - read.revision) > REVISION_GAP_MAX:
            # Moves the counter beyond the tokens that the restored cluster lacks.
            await self._driver.txn([claim.guard], [Put(counter, str(claim.token + gap))], [])
            raise UnavailableError(f"the cluster was restored while the lock {key!r} was acquired")
        if holder.remaining() <= 0:
            raise UnavailableError(f"acquiring the lock {key!r} took longer than its time to live")
        self._driver.spawn(holder.keep)
        self._unsettled = None
        return holder


class Holder:
    """Renews a claim until it is released or lost. Create it before the claim is sent."""

    def __init__(self, claim: Claim, ttl: float) -> None:
        self.claim = claim
        self._driver = claim.driver
        self._ttl = ttl
        # Started before the last confirmed write was sent.
        self._confirmed = Stopwatch()
        # A dict, because `setdefault` atomically keeps the first reason.
        self._ended: dict[str, str] = {}
        self._renewal_error: Error | None = None

    def remaining(self) -> float:
        return self._ttl * TRUSTED_PART - self._confirmed.elapsed()

    def end_reason(self) -> str | None:
        """Returns why the lock is not held. It reads the clock, so a stuck renewal cannot delay it."""
        if self.claim.is_inherited():
            return FORKED
        if self.remaining() <= 0:
            self._end(EXPIRED)
        return self._ended.get("reason")

    def _end(self, reason: str) -> None:
        self._ended.setdefault("reason", reason)
        self._driver.wake()

    def _lost(self, reason: str) -> LockLostError:
        return LockLostError(f"the lock {self.claim.key!r} is not held: {reason}")

    async def wait_lost(self, timeout: Duration | None) -> bool:
        deadline = time.monotonic() + seconds_of(timeout)
        while not self.end_reason():
            remaining = deadline - time.monotonic()
            if remaining <= 0:
                return False
            await self._driver.wait(max(min(remaining, self.remaining(), PAUSE_MAX), 0))
        return True

    async def keep(self) -> None:
        try:
            while not self.end_reason():
                due_in = self._ttl / 3 - self._confirmed.elapsed()
                if due_in > 0:
                    await self._driver.wait(min(due_in, PAUSE_MAX))
                else:
                    await self._renew()
        except BaseException:
            self._end("its renewals were interrupted")
            raise
        if self.end_reason() == EXPIRED:
            await self.claim.free_with_retries()

    async def _renew(self) -> None:
        """A wiped cluster repeats revisions, so the value has to show whose revision this is."""
        key = self.claim.key
        try:
            read = await self._driver.txn([self.claim.guard], [Get(key)], [])
            stored = read.results[0] if read else None
            if not isinstance(stored, KeyValue):
                self._end(REMOVED)
            elif not self.end_reason():
                sent = Stopwatch()
                if not await self._driver.set_ttl(key, self._ttl, stored.mod_revision):
                    self._end(REMOVED)
                elif not self.end_reason():
                    self._confirmed = sent
                    self._renewal_error = None
        except ClosedError:
            self._end("its Clerk was closed")
        except Error as error:
            self._renewal_error = error
            await self._driver.wait(PAUSE_MAX)

    async def txn(self, when: Iterable[Condition], then: Iterable[TxnOperation]) -> TxnResult:
        if reason := self.end_reason():
            raise self._lost(reason) from self._renewal_error
        result = await self._driver.txn([self.claim.guard, *when], list(then), [Get(self.claim.key)])
        if not result:
            stored = result.results.pop()
            if not isinstance(stored, KeyValue) or stored.value != self.claim.value:
                self._end(REMOVED)
                raise self._lost(REMOVED)
        return result

    async def release(self) -> None:
        reason = self.end_reason()
        if reason in (RELEASED, FORKED):
            return
        if reason:
            raise self._lost(reason) from self._renewal_error
        try:
            self._end(RELEASED)
            was_held = await self.claim.free()
        except BaseException:
            self.claim.abandon()
            raise
        if not was_held:
            raise self._lost(REMOVED)

    async def leave(self, error: BaseException | None) -> None:
        """Ends a `with` block. An error of the block takes precedence."""
        try:
            await self.release()
        except Error:
            if error is None:
                raise
