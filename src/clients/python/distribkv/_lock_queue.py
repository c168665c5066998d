"""The section "The queue" of proto/lock.md. It only decides when a waiter makes its next attempt."""

import math
import os
import re
import secrets
from contextlib import suppress
from functools import partial

from ._clock import monotonic
from ._errors import Error, UnauthenticatedError
from ._lock_driver import PAUSE_MAX, TRANSIENT, Driver
from ._types import Condition, Delete, Get, KeyValue, Put, TxnResult

ENTRY_TTL = 2.0
RENEWAL_PAUSE = 1.0
# Between two checks whether an entry blocks a free lock.
PROBE_PAUSE = 3.0
# How long a waiter polls after it could not use the queue.
POLL_TIME = 10.0
# A slow call of the queue must not delay the next attempt for long.
CALL_TIMEOUT = ENTRY_TTL
FIRST_PLACE = 2**64 - 1
ENTRY_NAME = re.compile(rb"[0-9a-f]{16}-[0-9a-f]{16}")


class UnusableQueueError(Error):
    """It never reaches the caller."""


class Queue:
    """The view of one waiter."""

    def __init__(self, driver: Driver, key: bytes, counter: bytes, deadline: float) -> None:
        # The waiter's key, which may be stored.
        self.entry: bytes | None = None
        self._driver = driver
        self._key = key
        self._counter = counter
        self._prefix = counter + b"/queue/"
        self._deadline = deadline
        self._pid = os.getpid()
        self._renew_at: float | None = None
        self._is_first = False
        self._usable_at = -math.inf

    @property
    def is_usable(self) -> bool:
        return monotonic() >= self._usable_at

    async def wait_for_turn(self, busy: KeyValue | None) -> None:
        """Returns when an attempt is due. `busy` is the lock's key, if the last attempt has found it."""
        if not self.is_usable or monotonic() >= self._deadline:
            return
        try:
            await self._wait_for_turn(busy)
        except (*TRANSIENT, UnauthenticatedError):
            # The attempt reports a refused login, if that lasts.
            await self._driver.sleep(max(min(PAUSE_MAX, self._deadline - monotonic()), 0))
        except Error:
            await self.leave()

    async def _wait_for_turn(self, busy: KeyValue | None) -> None:
        if self.entry is None:
            newest = await self._scan(b"")
            if newest is None and busy is None:
                return
            place = self._place_of(newest) - 1 if newest else FIRST_PLACE
            if place < 0:
                raise UnusableQueueError
            self.entry = self._prefix + f"{place:016x}-{secrets.token_hex(8)}".encode()
        probe_at = monotonic() + PROBE_PAUSE
        probed: TxnResult | None = None
        while monotonic() < self._deadline:
            self._check_usable()
            until = min(await self._renew(self.entry), self._deadline)
            if self._is_first:
                if busy is None or await self._wait(busy, until) != busy:
                    return
            elif monotonic() >= probe_at:
                previous, probed = probed, await self._probe()
                if previous and probed and previous.results == probed.results:
                    return
                probe_at = monotonic() + PROBE_PAUSE
            elif ahead := await self._scan(self.entry + b"\0"):
                await self._wait(ahead, min(until, probe_at))
            else:
                self._is_first = True
                return

    async def _probe(self) -> TxnResult:
        """The result is true if the lock is free, and then has the counter."""
        return await self._driver.txn([Condition.absent(self._key)], [Get(self._counter)], [], CALL_TIMEOUT)

    def _check_usable(self) -> None:
        if self._pid != os.getpid() or self._driver.is_wait_unimplemented():
            raise UnusableQueueError

    async def _scan(self, start: bytes) -> KeyValue | None:
        self._check_usable()
        found = await self._driver.first_key(self._prefix, start, CALL_TIMEOUT)
        if found and not ENTRY_NAME.fullmatch(found.key, len(self._prefix)):
            raise UnusableQueueError
        return found

    def _place_of(self, entry: KeyValue) -> int:
        return int(entry.key.removeprefix(self._prefix).partition(b"-")[0], 16)

    async def _wait(self, known: KeyValue, until: float) -> KeyValue | None:
        return await self._driver.wait_for_change(known.key, known, max(until - monotonic(), 0))

    async def _renew(self, entry: bytes) -> float:
        """Stores or renews the entry if that is due. Returns the time of the next renewal."""
        now = monotonic()
        if self._renew_at is None or now >= self._renew_at:
            if self._renew_at is None or not await self._driver.set_ttl(entry, ENTRY_TTL, None, CALL_TIMEOUT):
                await self._driver.txn([], [Put(entry, b"", ttl=ENTRY_TTL)], [], CALL_TIMEOUT)
            self._renew_at = now + RENEWAL_PAUSE
        return self._renew_at

    async def leave(self) -> None:
        self._usable_at = monotonic() + POLL_TIME
        self._renew_at, self._is_first = None, False
        entry, self.entry = self.entry, None
        if entry and self._pid == os.getpid():
            await self._driver.clean_up(partial(self._delete, entry))

    async def _delete(self, entry: bytes) -> None:
        with suppress(Error):
            await self._driver.txn([], [Delete(entry)], [], CALL_TIMEOUT)
