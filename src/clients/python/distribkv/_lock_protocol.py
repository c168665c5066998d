"""The protocol of proto/lock.md, for both Clerks. All its calls and waits go through a `Driver`.

It uses no mutex, because a fork or a signal handler can interrupt it anywhere.
"""

import os
import re
import secrets
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from . import _log
from ._clock import monotonic, wall
from ._errors import (
    ClosedError,
    Error,
    ForkedError,
    LockBusyError,
    LockLostError,
    NotAnIntegerError,
    OutcomeUnknownError,
    UnauthenticatedError,
    UnavailableError,
)
from ._lock_driver import PAUSE_MAX, TRANSIENT, Driver
from ._lock_queue import Queue
from ._operations import seconds_of, to_bytes
from ._timer import TICK
from ._types import Condition, Data, Delete, Duration, Get, KeyValue, Put, TxnOperation, TxnResult
from ._wire import KEY_BYTES_MAX, tag_of

TTL_MIN, TTL_MAX = 1, 86_400
# The part of the time to live that a holder relies on. The rest covers late timers and a slow clock.
TRUSTED_PART = 0.95
FIRST_PAUSE = 0.01
FREE_ATTEMPTS_MAX = 3
COUNTER_NAME = b"/.distribkv-lock"
OLD_COUNTER_NAME = b"/token"
TOKEN_DIGITS_MAX = 19
# Tokens fit a signed integer of another store.
TOKEN_BITS_MAX = 63
# More than any token of 0.7.0 has, and few enough for the later tokens.
OLD_TOKEN_BITS_MAX = 60
# Far more than a shard writes during an attempt, and less than a restore skips.
REVISION_GAP_MAX = 2**32

RELEASED = "it was released"
EXPIRED = "no renewal was confirmed in time"
REMOVED = "its key has expired, or was changed"
FORKED = "it belongs to the parent process"
ABANDONED = "an exception has interrupted the start or the end of its block"


class Stopwatch:
    """Follows the faster of two clocks. The monotonic one stops while the host is suspended."""

    def __init__(self) -> None:
        self._monotonic = monotonic()
        self._wall = wall()

    def elapsed(self) -> float:
        return max(monotonic() - self._monotonic, wall() - self._wall)


def counters_of(key: bytes) -> tuple[bytes, bytes]:
    """Returns the keys of the last token. They have the shard of the lock, and begin with the lock's key.

    The second is that of the Clerks up to 0.7.0. It may be a key of the program, so it is never written.
    """
    tag = b""
    if not re.match(rb"[^{]*\{[^}]+\}", key):
        if not key or b"{" in key or b"}" in key:
            raise ValueError("the key of a lock must not be empty, and may have braces only with a tag")
        tag = b"{" + key + b"}"
    room = max(KEY_BYTES_MAX - len(key) - len(tag), len(OLD_COUNTER_NAME))
    return key + COUNTER_NAME[:room] + tag, key + OLD_COUNTER_NAME + tag


class Count(NamedTuple):
    """The state of a counter. The default is an absent one."""

    token: int = 0
    mod_revision: int = 0

    def next_token(self, revision: int) -> int:
        return max(self.token - self.mod_revision, 0) + revision + 1


def count_of(found: object, bits_max: int) -> Count | None:
    """Returns None unless the result of a get is a number of at most these bits."""
    if not isinstance(found, KeyValue) or len(found.value) > TOKEN_DIGITS_MAX or not found.value.isdigit():
        return None
    token = int(found.value)
    return Count(token, found.mod_revision) if token.bit_length() <= bits_max else None


def next_token(last: KeyValue | None, old: object, revision: int) -> int:
    count = count_of(last, TOKEN_BITS_MAX)
    if last and not count:
        raise NotAnIntegerError(f"the lock's counter {last.key!r} has a value that is no token")
    counts = [count or Count(), count_of(old, OLD_TOKEN_BITS_MAX) or Count()]
    return max(counts, key=lambda it: it.token).next_token(revision)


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

    async def abandon(self) -> None:
        """Frees the key in the background. If that fails, the key expires."""
        await self.driver.clean_up(self.free_with_retries)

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
        self._counter, self._old_counter = counters_of(self._key)
        self._ttl = seconds_of(ttl)
        if not TTL_MIN <= self._ttl <= TTL_MAX:
            raise ValueError(f"the ttl of a lock must be {TTL_MIN} to {TTL_MAX} seconds, not {ttl}")
        self._pid = os.getpid()
        # A claim without a holder, which may be stored now or later.
        self._unsettled: Claim | None = None
        # The lock's key, if the last attempt has found it.
        self._busy: KeyValue | None = None
        # Set before its renewals start.
        self.holder: Holder | None = None

    async def acquire(self, wait: Duration | None) -> Holder:
        deadline = monotonic() + seconds_of(wait)
        queue = Queue(self._driver, self._key, self._counter, deadline)
        pause = FIRST_PAUSE
        try:
            while True:
                # An unsettled claim may block the lock for all waiters.
                if not self._unsettled:
                    await queue.wait_for_turn(self._busy)
                try:
                    return await self._attempt(queue)
                except (LockBusyError, *TRANSIENT):
                    if monotonic() >= deadline:
                        raise
                except Error as error:
                    # The entry may be the cause.
                    if not queue.entry or isinstance(error, UnauthenticatedError):
                        raise
                    await queue.leave()
                if self._busy and queue.is_usable:
                    pause = FIRST_PAUSE
                else:
                    remaining = max(deadline - monotonic(), 0)
                    await self._driver.sleep(min(secrets.SystemRandom().uniform(pause / 2, pause), remaining))
                    pause = min(2 * pause, PAUSE_MAX)
        finally:
            if self._unsettled:
                await self._unsettled.abandon()
            await queue.leave()

    def _check_process(self) -> None:
        if self._pid != os.getpid():
            raise ForkedError("this process was forked while it waited for a lock")

    async def _attempt(self, queue: Queue) -> Holder:
        self._busy = None
        self._check_process()
        if self._unsettled:
            await self._unsettled.free()
            self._unsettled = None
        key, counter = self._key, self._counter
        get_old = Get(self._old_counter)
        read = await self._driver.txn([Condition.absent(key)], [Get(counter), get_old], [Get(key)])
        last = read.results[0]
        assert isinstance(last, KeyValue | None), last
        if not read:
            self._busy = last
            raise LockBusyError(f"another holder has the lock {key!r}")
        self._check_process()
        claim = Claim(self._driver, key, next_token(last, read.results[1], read.revision), self._pid)
        is_unchanged = Condition.value(counter, "==", last.value) if last else Condition.absent(counter)
        # A condition on the old counter would starve the lock while a program writes that key.
        then: list[TxnOperation] = [get_old]
        then += [Put(key, claim.value, ttl=self._ttl), Put(counter, str(claim.token))]
        if queue.entry:
            then.append(Delete(queue.entry))
        holder = Holder(claim, self._ttl)
        self._unsettled = claim
        try:
            stored = await self._driver.txn([Condition.absent(key), is_unchanged], then, [])
            if not stored:
                raise LockBusyError(f"another holder has taken the lock {key!r}")
        except Error as error:
            if not isinstance(error, OutcomeUnknownError):
                self._unsettled = None
            raise
        holder.token = await self._confirm_token(claim, read.revision, stored)
        if holder.remaining() <= 0:
            raise UnavailableError(f"acquiring the lock {key!r} took longer than its time to live")
        self.holder = holder
        self._driver.add_to_timer(holder.check)
        self._unsettled = queue.entry = None
        return holder

    async def _confirm_token(self, claim: Claim, read_at: int, stored: TxnResult) -> int:
        """Raises the token above those that a restore has lost since the read, and above the old counter."""
        token = claim.token
        if (gap := stored.revision - read_at) > REVISION_GAP_MAX:
            token += gap
        old = count_of(stored.results[0], OLD_TOKEN_BITS_MAX)
        if old and old.token >= token:
            token = old.next_token(stored.revision)
        put = Put(self._counter, str(token))
        if token != claim.token and not await self._driver.txn([claim.guard], [put], []):
            raise UnavailableError(f"the lock {self._key!r} was lost while it was acquired")
        return token


class Holder:
    """Renews a claim until it is released or lost. Create it before the claim is sent."""

    def __init__(self, claim: Claim, ttl: float) -> None:
        self.claim = claim
        self.token = claim.token
        # A weak reference to the lock, once a `with` block has entered it.
        self.entered: Callable[[], object] | None = None
        # No caller will release the lock. Setting this needs no call, at which a signal handler could raise.
        self.is_abandoned = False
        self._driver = claim.driver
        self._ttl = ttl
        # Started before the last confirmed write was sent.
        self._confirmed = Stopwatch()
        # A dict, because `setdefault` atomically keeps the first reason.
        self._ended: dict[str, str] = {}
        self._renewal_error: Error | None = None
        self._is_renewing: Callable[[], bool] = lambda: False
        self._has_warned = False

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
        deadline = monotonic() + seconds_of(timeout)
        while not self.end_reason():
            remaining = deadline - monotonic()
            if remaining <= 0:
                return False
            await self._driver.wait(max(min(remaining, self.remaining(), PAUSE_MAX), 0))
        return True

    def check(self) -> bool:
        """Starts the work that is due before the timer's next tick. Returns false if none remains."""
        if self.is_abandoned or (self.entered and self.entered() is None):
            self._end(ABANDONED)
        reason = self.end_reason()
        if reason not in (None, EXPIRED, ABANDONED):
            return False
        if self._is_renewing():
            return True
        if reason:
            self._driver.spawn(self.claim.free_with_retries)
            return False
        if self._confirmed.elapsed() + TICK >= self._ttl / 3:
            self._is_renewing = self._driver.spawn(self._renew)
        return True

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

    async def txn(self, when: Iterable[Condition], then: Iterable[TxnOperation]) -> TxnResult:
        if reason := self.end_reason():
            raise self._lost(reason) from self._renewal_error
        conditions, operations = [self.claim.guard, *when], list(then)
        self._check_tags([*conditions, *operations])
        result = await self._driver.txn(conditions, operations, [Get(self.claim.key)])
        if not result:
            stored = result.results.pop()
            if not isinstance(stored, KeyValue) or stored.value != self.claim.value:
                self._end(REMOVED)
                raise self._lost(REMOVED)
        return result

    def _check_tags(self, parts: list[Condition | TxnOperation]) -> None:
        """Another tag works only while it happens to have the lock's shard."""
        keys = (to_bytes(it.key) for it in parts if isinstance(it, Condition | TxnOperation))
        if not self._has_warned and any(tag_of(key) != tag_of(self.claim.key) for key in keys):
            self._has_warned = True
            _log.foreign_tag()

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
            # A signal handler may have interrupted the first one.
            self._end(RELEASED)
            await self.claim.abandon()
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
