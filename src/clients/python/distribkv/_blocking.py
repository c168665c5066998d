"""The blocking Clerk."""

import math
import weakref
from collections.abc import Iterable, Iterator
from typing import Self

from . import _operations as ops
from ._blocking_driver import BlockingDriver, close
from ._options import Options, Password, Tls, parse_endpoints
from ._scan import Scan, key_range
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
from ._waits import UNKNOWN, state_of


class Clerk:
    """A blocking client that threads share. It has the arguments and the guarantees of `AsyncClerk`.

    A call that `KeyboardInterrupt` or `gevent.Timeout` ends counts as cancelled. A forked child gets its own
    connections and sessions. The Clerk closes itself when it is collected, and when the interpreter exits.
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
        nodes, tls = parse_endpoints(endpoints, tls)
        options = Options(nodes, tls, user, password, timeout, attempt_timeout, session_ttl, queue_bytes_max)
        self._driver = BlockingDriver(options)
        weakref.finalize(self, close, [self._driver], wait=False).atexit = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Gives running calls one attempt timeout to end, and closes the sessions and the connections."""
        close([self._driver], wait=True)

    def ping(self, *, timeout: float | None = None) -> None:
        """Checks the connection and the login with one round trip. It needs no permission on a key."""
        self._driver.run(lambda router: router.ping(timeout))

    def get(self, key: Data, *, stale: bool = False, timeout: float | None = None) -> KeyValue | None:
        """Returns the key, or None. With `stale`, any node answers from its own state, without a quorum."""
        return self._driver.call(ops.get(key, stale), timeout)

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
        return self._driver.call(ops.put(key, value, ttl, if_mod_revision, return_previous), timeout)

    def append(
        self, key: Data, value: Data, *, if_mod_revision: int | None = None, timeout: float | None = None
    ) -> AppendResult:
        """Appends to the value. A missing key counts as empty."""
        return self._driver.call(ops.append(key, value, if_mod_revision), timeout)

    def delete(
        self,
        key: Data,
        *,
        if_mod_revision: int | None = None,
        return_previous: bool = False,
        timeout: float | None = None,
    ) -> DeleteResult:
        """Deletes the key. A missing key is no error."""
        return self._driver.call(ops.delete(key, if_mod_revision, return_previous), timeout)

    def increment(
        self, key: Data, amount: int = 1, *, ttl: Duration | None = None, timeout: float | None = None
    ) -> int:
        """Adds to a decimal value, and returns the sum. A missing key counts as 0, and gets `ttl`."""
        return self._driver.call(ops.increment(key, amount, ttl), timeout)

    def get_ttl(
        self, key: Data, *, with_value: bool = False, stale: bool = False, timeout: float | None = None
    ) -> TtlResult | None:
        """Returns the remaining time, or None for a missing key. The value is empty without `with_value`."""
        return self._driver.call(ops.get_ttl(key, with_value, stale), timeout)

    def set_ttl(
        self, key: Data, ttl: Duration, *, if_mod_revision: int | None = None, timeout: float | None = None
    ) -> bool:
        """Sets or renews the time to live. Returns false if the key is missing or the comparison fails."""
        if ttl is None:
            raise TypeError("a time to live must not be None: remove_ttl makes a key permanent")
        return self._driver.call(ops.set_ttl(key, ttl, if_mod_revision), timeout)

    def remove_ttl(
        self, key: Data, *, if_mod_revision: int | None = None, timeout: float | None = None
    ) -> bool:
        """Makes the key permanent. Returns false if it is missing or the comparison fails."""
        return self._driver.call(ops.set_ttl(key, None, if_mod_revision), timeout)

    def txn(
        self,
        when: Iterable[Condition] = (),
        then: Iterable[TxnOperation] = (),
        otherwise: Iterable[TxnOperation] = (),
        *,
        timeout: float | None = None,
    ) -> TxnResult:
        """Atomically applies `then` if all conditions hold, or else `otherwise`, within one shard."""
        return self._driver.call(ops.txn(list(when), list(then), list(otherwise)), timeout)

    def wait_for_change(
        self, key: Data, known: KeyValue | None, *, timeout: float | None = None
    ) -> KeyValue | None:
        """Returns the key, or None, as soon as its mod revision or its value differs from `known`.

        It continues during an outage. At `timeout` it returns the unchanged state, or raises the last error.
        """
        return self._driver.wait_for_change(ops.to_bytes(key), state_of(known), ops.seconds_of(timeout))

    def states(self, key: Data) -> Iterator[KeyValue | None]:
        """Yields the current state of the key, and then each one that differs. It may skip states."""
        key, known = ops.to_bytes(key), UNKNOWN
        while True:
            found = self._driver.wait_for_change(key, known, math.inf)
            known = state_of(found)
            yield found

    def get_many(
        self, keys: Iterable[Data], *, stale: bool = False, timeout: float | None = None
    ) -> list[KeyValue | None]:
        """Gets keys of any shards, in order. It is no snapshot. Raises `PartialError` if any get fails."""
        return self._driver.call_many([ops.get(key, stale) for key in ops.keys_of(keys)], timeout)

    def put_many(
        self, items: ops.Items, *, ttl: Duration | None = None, timeout: float | None = None
    ) -> list[PutResult]:
        """Puts a mapping or pairs. It is not atomic. Raises `PartialError` if any put fails."""
        puts = [ops.put(key, value, ttl, None, False) for key, value in ops.pairs_of(items)]
        return self._driver.call_many(puts, timeout)

    def delete_many(self, keys: Iterable[Data], *, timeout: float | None = None) -> list[DeleteResult]:
        """Deletes keys of any shards. It is not atomic. Raises `PartialError` if any delete fails."""
        deletes = [ops.delete(key, None, False) for key in ops.keys_of(keys)]
        return self._driver.call_many(deletes, timeout)

    def delete_prefix(self, prefix: Data, *, timeout: float | None = None) -> int:
        """Deletes the keys with a prefix, and returns their number. `timeout` applies to each page.

        It is not atomic: after any error some keys may be deleted, and the call can be repeated.
        """
        if not prefix:
            raise ValueError("an empty prefix would delete all keys")
        scan = Scan(key_range(prefix, b"", b""), keys_only=True, timeout=timeout)
        deleted = 0
        while page := self._driver.run(scan.next_page):
            results = self.delete_many([kv.key for kv in page], timeout=timeout)
            deleted += sum(result.existed for result in results)
        return deleted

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
        scan = Scan(bounds, limit=limit, keys_only=keys_only, stale=stale, timeout=timeout)
        while page := self._driver.run(scan.next_page):
            yield from page
