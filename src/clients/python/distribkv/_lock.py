"""`Lock` and `AsyncLock`, which run the lock's protocol on threads and on tasks."""

import weakref
from collections.abc import Iterable
from typing import Self, cast

from ._asyncio import AsyncClerk
from ._blocking import Clerk
from ._lock_driver import TaskDriver, ThreadDriver, finish
from ._lock_protocol import Contender, Holder
from ._types import Condition, Data, Duration, Put, PutResult, TxnOperation, TxnResult


class BaseLock:
    def __init__(self, holder: Holder) -> None:
        """Private: call `acquire`."""
        self._holder = holder
        self._reference = weakref.ref(self)

    @property
    def token(self) -> int:
        """The fencing token, which is higher for each new holder."""
        return self._holder.token

    @property
    def held(self) -> bool:
        """False once the lock is lost or released, and in a forked child. It makes no call."""
        return self._holder.end_reason() is None

    @property
    def guard(self) -> Condition:
        """A condition that holds until the lock's key expires or is released."""
        return self._holder.claim.guard


class Lock(BaseLock):
    """An acquired lock. The Clerk renews it until it is released or lost.

        with distribkv.Lock.acquire(clerk, "jobs/{7}/lock") as lock:
            lock.put("jobs/{7}/state", "done")

    It is not reentrant. A dropped lock stays held, unless a `with` block has entered it.

    The lock keeps its token and its queue in keys that begin with `KEY/.distribkv-lock`.
    """

    @classmethod
    def acquire(cls, clerk: Clerk, key: Data, *, ttl: Duration = 30, wait: Duration | None = None) -> Self:
        """Waits for the lock, also during an outage. `ttl` is how long it outlives its holder: 1 s to 24 h.

        Waiters get it in about their order. `wait=0` makes one attempt, and ignores them. After `wait`, it
        makes a last attempt, and raises `LockBusyError` or the last call's error.
        """
        if isinstance(clerk, AsyncClerk):
            raise TypeError("an AsyncClerk needs an AsyncLock")
        contender = Contender(ThreadDriver(clerk), key, ttl)
        try:
            return cls(finish(contender.acquire(wait)))
        except BaseException:
            if contender.holder:
                contender.holder.is_abandoned = True
            raise

    def __enter__(self) -> Self:
        # Python runs signal handlers only at calls and jumps, so this has none.
        self._holder.entered = self._reference
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        try:
            finish(self._holder.leave(error))
        finally:
            self._holder.is_abandoned = True

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Returns true as soon as the lock is lost or released, and false after `timeout`."""
        return finish(self._holder.wait_lost(timeout))

    def txn(self, when: Iterable[Condition] = (), then: Iterable[TxnOperation] = ()) -> TxnResult:
        """Like `Clerk.txn` on keys with the lock's tag. Without the lock, it raises `LockLostError`."""
        return finish(self._holder.txn(when, then))

    def put(self, key: Data, value: Data, *, ttl: Duration | None = None) -> PutResult:
        """A `txn` with one put."""
        return cast(PutResult, self.txn(then=[Put(key, value, ttl=ttl)]).results[0])

    def release(self) -> None:
        """Ends the renewals, and frees the lock. Raises `LockLostError` if it was lost before."""
        finish(self._holder.release())


class AsyncLock(BaseLock):
    """A `Lock` for asyncio. The event loop renews it, so a blocked loop loses it.

        async with await distribkv.AsyncLock.acquire(clerk, "jobs/{7}/lock") as lock:
            await lock.put("jobs/{7}/state", "done")

    A cancelled `acquire` or `release` frees the lock. It waits up to 1 s for that, and the rest runs in the
    background.

    The lock keeps its token and its queue in keys that begin with `KEY/.distribkv-lock`.
    """

    def __init__(self, holder: Holder, clerk: AsyncClerk) -> None:
        """Private: call `acquire`."""
        super().__init__(holder)
        self._entered = clerk._driver.entered

    @classmethod
    async def acquire(
        cls, clerk: AsyncClerk, key: Data, *, ttl: Duration = 30, wait: Duration | None = None
    ) -> Self:
        """See `Lock.acquire`."""
        if isinstance(clerk, Clerk):
            raise TypeError("a blocking Clerk needs a Lock")
        return cls(await Contender(TaskDriver(clerk), key, ttl).acquire(wait), clerk)

    async def __aenter__(self) -> Self:
        self._holder.entered = self._reference
        self._entered.add(self._holder)
        return self

    async def __aexit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        try:
            await self._holder.leave(error)
        finally:
            self._entered.discard(self._holder)

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """See `Lock.wait_lost`."""
        return await self._holder.wait_lost(timeout)

    async def txn(self, when: Iterable[Condition] = (), then: Iterable[TxnOperation] = ()) -> TxnResult:
        """See `Lock.txn`."""
        return await self._holder.txn(when, then)

    async def put(self, key: Data, value: Data, *, ttl: Duration | None = None) -> PutResult:
        """See `Lock.put`."""
        return cast(PutResult, (await self.txn(then=[Put(key, value, ttl=ttl)])).results[0])

    async def release(self) -> None:
        """See `Lock.release`."""
        await self._holder.release()
