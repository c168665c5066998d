"""A cache backend for Django: `"BACKEND": "distribkv.django.Cache"`.

An integer n is stored as the counter 2n + 1, and any other value as a pickle. `incr` adds an even amount,
which is atomic and keeps the time to live. If the key has just expired, that creates an even counter. Every
method treats such a leftover as missing, and it expires at once. So `incr` never revives a key.
"""

import pickle
from collections.abc import Iterable, Mapping
from operator import index
from typing import Any, TypeGuard

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache  # type: ignore[import-untyped]
from django.core.exceptions import ImproperlyConfigured  # type: ignore[import-untyped]

from . import Clerk, Error, KeyValue, LimitExceededError, NotAnIntegerError, PartialError
from ._wire import KEY_BYTES_MAX

__all__ = ["Cache"]

COUNTERS = range(-(2**62), 2**62)
VALUE_BYTES_MAX = 1 << 20
LEFTOVER_TTL = 0.001
TTL_MAX = 100 * 365 * 86_400
# Every supported Python reads this one.
PICKLE_PROTOCOL = 5

# One for each distinct configuration. Django creates a backend for each thread, or even for each request.
_clerks: dict[object, Clerk] = {}


def shared_clerk(location: str | Iterable[str], options: dict[str, Any]) -> Clerk:
    endpoints = location if isinstance(location, str) else tuple(location)
    settings = (endpoints, frozenset(options.items()))
    if settings not in _clerks:
        # If threads race, the surplus Clerks never connect.
        _clerks.setdefault(settings, Clerk(endpoints, **options))
    return _clerks[settings]


def encode(value: object) -> bytes:
    if type(value) is int and value in COUNTERS:
        return b"%d" % (2 * value + 1)
    return pickle.dumps(value, PICKLE_PROTOCOL)


def decode(data: bytes) -> Any:
    return pickle.loads(data) if data.startswith(pickle.PROTO) else int(data) // 2


def is_live(stored: KeyValue | None) -> TypeGuard[KeyValue]:
    return stored is not None and (stored.value.startswith(pickle.PROTO) or int(stored.value) % 2 == 1)


class Cache(BaseCache):  # type: ignore[misc]
    """`LOCATION` has the endpoints. `OPTIONS` has the arguments of `Clerk`, and the `prefix` of all keys."""

    def __init__(self, location: str | Iterable[str], params: Mapping[str, Any]) -> None:
        super().__init__(params)
        options = dict(params.get("OPTIONS", {}))
        self._prefix: str = options.pop("prefix", "django/")
        if not self._prefix or not isinstance(self._prefix, str):
            raise ImproperlyConfigured("distribkv: the option prefix must be a string that is not empty")
        try:
            self.clerk = shared_clerk(location, options)
        except (TypeError, ValueError) as error:
            raise ImproperlyConfigured(f"distribkv: invalid LOCATION or OPTIONS: {error}") from error

    def _key(self, key: object, version: int | None) -> str:
        return f"{self._prefix}{self.make_and_validate_key(key, version)}"

    def get_backend_timeout(self, timeout: float | None = DEFAULT_TIMEOUT) -> float | None:
        """Returns the time to live: None for a permanent key, and 0 for one that must not be stored."""
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        return None if timeout is None else min(max(timeout, 0), TTL_MAX)

    def get(self, key: object, default: Any = None, version: int | None = None) -> Any:
        stored = self.clerk.get(self._key(key, version))
        return decode(stored.value) if is_live(stored) else default

    def has_key(self, key: object, version: int | None = None) -> bool:
        return is_live(self.clerk.get(self._key(key, version)))

    def set(
        self, key: object, value: object, timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> None:
        """A value that is too large deletes the key, so that no outdated value stays."""
        ttl = self.get_backend_timeout(timeout)
        if ttl == 0 or len(data := encode(value)) > VALUE_BYTES_MAX:
            self.clerk.delete(self._key(key, version))
        else:
            self.clerk.put(self._key(key, version), data, ttl=ttl)

    def add(
        self, key: object, value: object, timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        ttl = self.get_backend_timeout(timeout)
        if ttl == 0:
            return not self.has_key(key, version)
        name = self._key(key, version)
        data = encode(value)
        if len(data) > VALUE_BYTES_MAX:
            return False
        revision = 0
        # Only the increments that were in flight when the key ended can cause further rounds.
        while not (result := self.clerk.put(name, data, ttl=ttl, if_mod_revision=revision)):
            if is_live(result.previous):
                return False
            revision = result.previous.mod_revision if result.previous else 0
        return True

    def touch(self, key: object, timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        ttl = self.get_backend_timeout(timeout)
        if ttl == 0:
            return self.delete(key, version)
        name = self._key(key, version)
        if not is_live(self.clerk.get(name)):
            return False
        return self.clerk.remove_ttl(name) if ttl is None else self.clerk.set_ttl(name, ttl)

    def delete(self, key: object, version: int | None = None) -> bool:
        # With `return_previous`, the shard would have to store a large value as the answer.
        name = self._key(key, version)
        return is_live(self.clerk.get(name)) and self.clerk.delete(name).existed

    def incr(self, key: object, delta: int = 1, version: int | None = None) -> int:
        name = self._key(key, version)
        if index(delta) not in COUNTERS:
            raise LimitExceededError(f"the amount {delta} does not fit in 63 bits")
        if is_live(self.clerk.get(name)):
            try:
                counter = self.clerk.increment(name, 2 * index(delta), ttl=LEFTOVER_TTL)
            except NotAnIntegerError as error:
                raise TypeError(f"the value of {key!r} is not an integer of 63 bits") from error
            if counter % 2 == 1:
                return counter // 2
        raise ValueError(f"the cache has no key {key!r}")

    def get_many(self, keys: Iterable[object], version: int | None = None) -> dict[Any, Any]:
        keys = list(keys)
        found = self.clerk.get_many([self._key(key, version) for key in keys])
        return {key: decode(stored.value) for key, stored in zip(keys, found, strict=True) if is_live(stored)}

    def set_many(
        self, data: Mapping[Any, object], timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Deletes and returns the keys that exceed a limit. Any other failure raises."""
        ttl = self.get_backend_timeout(timeout)
        if ttl == 0:
            self.delete_many(data, version)
            return []
        items = [(self._key(key, version), encode(data[key])) for key in data]
        for name, value in items:
            # A key that is too long has no old value.
            if len(value) > VALUE_BYTES_MAX and len(name.encode()) <= KEY_BYTES_MAX:
                self.clerk.delete(name)
        try:
            self.clerk.put_many(items, ttl=ttl)
        except PartialError as error:
            failed = {key: it for key, it in zip(data, error.results, strict=True) if isinstance(it, Error)}
            if not all(isinstance(it, LimitExceededError) for it in failed.values()):
                raise
            return list(failed)
        return []

    def delete_many(self, keys: Iterable[object], version: int | None = None) -> None:
        self.clerk.delete_many([self._key(key, version) for key in keys])

    def clear(self) -> None:
        self.clerk.delete_prefix(self._prefix)

    # The inherited `aincr` is a get and a set. The inherited methods for many keys make a call for each.

    async def aincr(self, key: object, delta: int = 1, version: int | None = None) -> int:
        return await sync_to_async(self.incr)(key, delta, version)

    async def aget_many(self, keys: Iterable[object], version: int | None = None) -> dict[Any, Any]:
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self, data: Mapping[Any, object], timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[object], version: int | None = None) -> None:
        await sync_to_async(self.delete_many)(keys, version)
