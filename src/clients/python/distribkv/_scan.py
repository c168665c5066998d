"""Reads a range in pages. Each page is a call of its own, so a slow reader holds no stream open."""

from functools import partial

from ._cluster import Cluster
from ._connection import Connection, Identity
from ._errors import UnavailableError
from ._operations import key_value, to_bytes
from ._options import checked_timeout
from ._router import Router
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
        self._request = pb.ScanRequest(start=start, end=end, keys_only=keys_only, consistency=int(stale))
        self._remaining = 1 << 64 if limit is None else limit
        self._timeout = None if timeout is None else checked_timeout(timeout)
        self._page_keys = PAGE_KEYS_MAX
        self._identity: Identity | None = None

    async def next_page(self, router: Router) -> list[KeyValue]:
        """Returns an empty page only at the end."""
        if self._remaining <= 0 or b"" < self._request.end <= self._request.start:
            return []
        return await router.read(partial(self._attempt, router.cluster), self._timeout)

    async def _attempt(self, cluster: Cluster, connection: Connection, timeout: float) -> list[KeyValue]:
        request = self._request
        if self._identity not in (None, connection.identity):
            raise UnavailableError("the endpoints now lead to another cluster: start the scan again")
        request.limit = min(self._remaining, self._page_keys)
        kvs, has_ended = await cluster.call(connection, SCAN, request.SerializeToString(), timeout)
        self._identity = connection.identity
        self._remaining -= len(kvs)
        if kvs:
            # The rest of a stream after a full page is discarded, so it should be short.
            self._page_keys = min(2 * len(kvs), PAGE_KEYS_MAX)
            key = kvs[-1].key
            request.start = key + b"\0" if len(key) < KEY_BYTES_MAX else prefix_end(key)
        if not request.start or (has_ended and len(kvs) < request.limit):
            self._remaining = 0
        return [key_value(kv) for kv in kvs]
