"""The blocking Clerk: an `AsyncClerk` on a background thread."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from . import _operations as ops
from ._asyncio import AsyncClerk
from ._options import Password, Tls
from ._scan import Scan, key_range
from ._thread import close_with, run
from ._types import (
    AppendResult,
    Condition,
    Data,
    DeleteResult,
    Duration,
    KeyValue,
    PutResult,
    TtlResult,
    TxnOperation,
    TxnResult,
)

if TYPE_CHECKING:
    from typing_extensions import Self


class Clerk:
    """A blocking client that threads share. It has the arguments and the guarantees of `AsyncClerk`.

    A call that `KeyboardInterrupt` ends counts as cancelled. The Clerk closes itself when it is collected,
    and when the interpreter exits.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        tls: Tls | None = None,
        user: str | None = None,
        password: Password | None = None,
        timeout: float = 10.0,
        attempt_timeout: float = 2.0,
        session_ttl: float = 60.0,
        queue_bytes_max: int = 256 << 20,
    ) -> None:
        self._clerk = AsyncClerk(
            endpoints,
            tls=tls,
            user=user,
            password=password,
            timeout=timeout,
            attempt_timeout=attempt_timeout,
            session_ttl=session_ttl,
            queue_bytes_max=queue_bytes_max,
        )
        self._router = self._clerk._router
        self._close = close_with(self, self._router)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Gives running calls one attempt timeout to end, and closes the sessions and the connections."""
        self._close()

    def get(self, key: Data, *, stale: bool = False, timeout: float | None = None) -> KeyValue | None:
        """Returns the key, or None. With `stale`, any node answers from its own state, without a quorum."""
        return run(self._clerk.get(key, stale=stale, timeout=timeout))

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        if_mod_revision: int | None = None,
        return_previous: bool = False,
        timeout: float | None = None,
    ) -> PutResult:
        """Stores the value, and replaces or removes the time to live. `if_mod_revision=0` only creates."""
        return run(
            self._clerk.put(
                key,
                value,
                ttl=ttl,
                if_mod_revision=if_mod_revision,
                return_previous=return_previous,
                timeout=timeout,
            )
        )

    def append(
        self, key: Data, value: Data, *, if_mod_revision: int | None = None, timeout: float | None = None
    ) -> AppendResult:
        """Appends to the value. A missing key counts as empty."""
        return run(self._clerk.append(key, value, if_mod_revision=if_mod_revision, timeout=timeout))

    def delete(
        self,
        key: Data,
        *,
        if_mod_revision: int | None = None,
        return_previous: bool = False,
        timeout: float | None = None,
    ) -> DeleteResult:
        """Deletes the key. A missing key is no error."""
        return run(
            self._clerk.delete(
                key, if_mod_revision=if_mod_revision, return_previous=return_previous, timeout=timeout
            )
        )

    def increment(
        self, key: Data, amount: int = 1, *, ttl: Duration | None = None, timeout: float | None = None
    ) -> int:
        """Adds to a decimal value, and returns the sum. A missing key counts as 0, and gets `ttl`."""
        return run(self._clerk.increment(key, amount, ttl=ttl, timeout=timeout))

    def get_ttl(
        self, key: Data, *, with_value: bool = False, stale: bool = False, timeout: float | None = None
    ) -> TtlResult | None:
        """Returns the remaining time, or None for a missing key. The value is empty without `with_value`."""
        return run(self._clerk.get_ttl(key, with_value=with_value, stale=stale, timeout=timeout))

    def set_ttl(
        self, key: Data, ttl: Duration, *, if_mod_revision: int | None = None, timeout: float | None = None
    ) -> bool:
        """Sets or renews the time to live. Returns false if the key is missing or the comparison fails."""
        return run(self._clerk.set_ttl(key, ttl, if_mod_revision=if_mod_revision, timeout=timeout))

    def remove_ttl(
        self, key: Data, *, if_mod_revision: int | None = None, timeout: float | None = None
    ) -> bool:
        """Makes the key permanent. Returns false if it is missing or the comparison fails."""
        return run(self._clerk.remove_ttl(key, if_mod_revision=if_mod_revision, timeout=timeout))

    def txn(
        self,
        when: Iterable[Condition] = (),
        then: Iterable[TxnOperation] = (),
        otherwise: Iterable[TxnOperation] = (),
        *,
        timeout: float | None = None,
    ) -> TxnResult:
        """Atomically applies `then` if all conditions hold, or else `otherwise`, within one shard."""
        return run(self._clerk.txn(list(when), list(then), list(otherwise), timeout=timeout))

    def get_many(
        self, keys: Iterable[Data], *, stale: bool = False, timeout: float | None = None
    ) -> list[KeyValue | None]:
        """Gets keys of any shards, in order. It is no snapshot. Raises `PartialError` if any get fails."""
        return run(self._clerk.get_many(ops.keys_of(keys), stale=stale, timeout=timeout))

    def put_many(
        self, items: ops.Items, *, ttl: Duration | None = None, timeout: float | None = None
    ) -> list[PutResult]:
        """Puts a mapping or pairs. It is not atomic. Raises `PartialError` if any put fails."""
        return run(self._clerk.put_many(ops.pairs_of(items), ttl=ttl, timeout=timeout))

    def delete_many(self, keys: Iterable[Data], *, timeout: float | None = None) -> list[DeleteResult]:
        """Deletes keys of any shards. It is not atomic. Raises `PartialError` if any delete fails."""
        return run(self._clerk.delete_many(ops.keys_of(keys), timeout=timeout))

    def delete_prefix(self, prefix: Data, *, timeout: float | None = None) -> int:
        """Deletes the keys with a prefix, and returns their number. `timeout` applies to each page.

        It is not atomic: after any error some keys may be deleted, and the call can be repeated.
        """
        return run(self._clerk.delete_prefix(prefix, timeout=timeout))

    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        limit: int | None = None,
        keys_only: bool = False,
        stale: bool = False,
        timeout: float | None = None,
    ) -> Iterator[KeyValue]:
        """Yields the keys with `prefix`, from `start` to before `end`, in order.

        It is no snapshot. `timeout` applies to each page.
        """
        bounds = key_range(prefix, start, end)
        scan = Scan(self._router, bounds, limit=limit, keys_only=keys_only, stale=stale, timeout=timeout)
        while page := run(scan.next_page()):
            yield from page
