"""`Lock` and `AsyncLock`, which run the lock's protocol on threads and on tasks."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Coroutine, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, ClassVar, TypeVar, cast

from ._asyncio import AsyncClerk
from ._blocking import Clerk
from ._lock_protocol import Contender, Holder, Work
from ._types import Condition, Data, Duration, Put, PutResult, TxnOperation, TxnResult

if TYPE_CHECKING:
    from typing_extensions import Self

T = TypeVar("T")


def finish(coroutine: Coroutine[object, None, T]) -> T:
    """Runs a coroutine of a `ThreadDriver`. That blocks instead of suspending, so it needs no event loop."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return cast(T, stop.value)
    raise AssertionError("a blocking lock has suspended")


class ThreadDriver:
    def __init__(self, clerk: Clerk) -> None:
        self._clerk = clerk
        # Locked until `wake`. `threading.Event.set` could deadlock in a signal handler.
        self._gate = threading.Lock()
        self._gate.acquire()

    async def txn(
        self, when: list[Condition], then: list[TxnOperation], otherwise: list[TxnOperation]
    ) -> TxnResult:
        return self._clerk.txn(when, then, otherwise)

    async def set_ttl(self, key: bytes, ttl: float, mod_revision: int) -> bool:
        return self._clerk.set_ttl(key, ttl, if_mod_revision=mod_revision)

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    async def wait(self, seconds: float) -> None:
        if self._gate.acquire(timeout=seconds):
            self.wake()

    def wake(self) -> None:
        with suppress(RuntimeError):
            self._gate.release()

    def spawn(self, work: Work) -> None:
        threading.Thread(target=lambda: finish(work()), name="distribkv-lock", daemon=True).start()


class TaskDriver:
    # An event loop has only weak references to its tasks.
    _running: ClassVar[set[asyncio.Task[None]]] = set()

    def __init__(self, clerk: AsyncClerk) -> None:
        self._clerk = clerk
        self._woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def txn(
        self, when: list[Condition], then: list[TxnOperation], otherwise: list[TxnOperation]
    ) -> TxnResult:
        return await self._clerk.txn(when, then, otherwise)

    async def set_ttl(self, key: bytes, ttl: float, mod_revision: int) -> bool:
        return await self._clerk.set_ttl(key, ttl, if_mod_revision=mod_revision)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def wait(self, seconds: float) -> None:
        await asyncio.wait([self._woken], timeout=seconds)

    def wake(self) -> None:
        # Any thread may read `held`, also after the loop was closed.
        with suppress(RuntimeError):
            if not self._woken.done():
                self._woken.get_loop().call_soon_threadsafe(self._woken.cancel)

    def spawn(self, work: Work) -> None:
        task = asyncio.get_running_loop().create_task(work(), name="distribkv-lock")
        self._running.add(task)
        task.add_done_callback(self._running.discard)


class BaseLock:
    def __init__(self, holder: Holder) -> None:
        """Private: call `acquire`."""
        self._holder = holder

    @property
    def token(self) -> int:
        """The fencing token, which is higher for each new holder."""
        return self._holder.claim.token

    @property
    def held(self) -> bool:
        """False once the lock is lost or released, and in a forked child. It makes no call."""
        return self._holder.end_reason() is None

    @property
    def guard(self) -> Condition:
        """A condition that holds until the lock's key expires or is released."""
        return self._holder.claim.guard


class Lock(BaseLock):
    """An acquired lock. A thread renews it until it is released or lost, even if this object is dropped.

        with distribkv.Lock.acquire(clerk, "jobs/{7}/lock") as lock:
            lock.put("jobs/{7}/state", "done")

    It is not reentrant.
    """

    @classmethod
    def acquire(cls, clerk: Clerk, key: Data, *, ttl: Duration = 30, wait: Duration | None = None) -> Self:
        """Waits for the lock, also during an outage. `ttl` is how long it outlives its holder: 1 s to 24 h.

        After `wait`, it starts no further attempt, and raises `LockBusyError` or the last call's error.
        """
        if isinstance(clerk, AsyncClerk):
            raise TypeError("an AsyncClerk needs an AsyncLock")
        return cls(finish(Contender(ThreadDriver(clerk), key, ttl).acquire(wait)))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        finish(self._holder.leave(error))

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
    """A `Lock` for asyncio. A task renews it, so a blocked event loop loses it.

        async with await distribkv.AsyncLock.acquire(clerk, "jobs/{7}/lock") as lock:
            await lock.put("jobs/{7}/state", "done")

    A cancelled `acquire` or `release` frees the lock in the background.
    """

    @classmethod
    async def acquire(
        cls, clerk: AsyncClerk, key: Data, *, ttl: Duration = 30, wait: Duration | None = None
    ) -> Self:
        """See `Lock.acquire`."""
        if isinstance(clerk, Clerk):
            raise TypeError("a blocking Clerk needs a Lock")
        return cls(await Contender(TaskDriver(clerk), key, ttl).acquire(wait))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        await self._holder.leave(error)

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
