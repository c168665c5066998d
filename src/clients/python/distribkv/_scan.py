"""Reads a range in pages. Each page is a call of its own, so a slow reader holds no stream open."""

import asyncio
from time import monotonic

from grpc import StatusCode

from ._connection import Identity
from ._errors import ClosedError, UnavailableError
from ._lanes import NO_ANSWER
from ._operations import key_value, to_bytes
from ._router import CLOSED, Router
from ._status import AttemptError
from ._types import Data, KeyValue
from ._wire import KEY_BYTES_MAX, SCAN, pb

PAGE_KEYS_MAX = 2048


def prefix_end(prefix: bytes) -> bytes:
    """The first key after all keys with the prefix. Empty: there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else b""


def key_range(prefix: Data, start: Data, end: Data) -> tuple[bytes, bytes]:
    prefix = to_bytes(prefix)
    ends = [bound for bound in (prefix_end(prefix), to_bytes(end)) if bound]
    return max(prefix, to_bytes(start)), min(ends, default=b"")


class Scan:
    def __init__(
        self,
        router: Router,
        bounds: tuple[bytes, bytes],
        *,
        limit: int | None = None,
        keys_only: bool,
        stale: bool = False,
        timeout: float | None,
    ) -> None:
        if limit is not None and limit < 0:
            raise ValueError(f"a limit must not be negative: {limit}")
        start, end = bounds
        self._router = router
        self._request = pb.ScanRequest(start=start, end=end, keys_only=keys_only, consistency=int(stale))
        self._remaining = 1 << 64 if limit is None else limit
        self._timeout = router.timeout(timeout)
        self._identity: Identity | None = None

    async def next_page(self) -> list[KeyValue]:
        """Returns an empty page only at the end."""
        if self._remaining <= 0 or b"" < self._request.end <= self._request.start:
            return []
        self._router.bind_loop()
        deadline = monotonic() + self._timeout
        attempt_timeout = self._router.options.attempt_timeout
        last = NO_ANSWER
        failures = 0
        while last.is_transient and (remaining := deadline - monotonic()) > 0:
            # The attempt ends before the deadline, so that the Clerk leaves a silent node.
            timeout = min(attempt_timeout, 0.9 * remaining)
            try:
                return await asyncio.wait_for(self._attempt(timeout), remaining)
            except asyncio.TimeoutError:
                break
            except AttemptError as failure:
                last = failure
            if last.code == StatusCode.DEADLINE_EXCEEDED:
                attempt_timeout *= 2
            await asyncio.sleep(min(last.backoff(failures), deadline - monotonic()))
            failures += 1
        raise last.error(last.message)

    async def _attempt(self, timeout: float) -> list[KeyValue]:
        if self._router.is_closed:
            raise ClosedError(CLOSED)
        cluster, request = self._router.cluster, self._request
        connection = await cluster.connect(None, timeout)
        if self._identity not in (None, connection.identity):
            raise UnavailableError("the endpoints now lead to another cluster: start the scan again")
        request.limit = min(self._remaining, PAGE_KEYS_MAX)
        kvs, has_ended = await cluster.call(connection, SCAN, request.SerializeToString(), timeout)
        self._identity = connection.identity
        self._remaining -= len(kvs)
        if kvs:
            key = kvs[-1].key
            request.start = key + b"\0" if len(key) < KEY_BYTES_MAX else prefix_end(key)
        if not request.start or (has_ended and len(kvs) < request.limit):
            self._remaining = 0
        return [key_value(kv) for kv in kvs]
