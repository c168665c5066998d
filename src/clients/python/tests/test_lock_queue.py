"""The queue of the lock, on a real node."""

import asyncio
import re
import secrets
from concurrent.futures import ThreadPoolExecutor

import pytest

import distribkv as kv
from conftest import PATIENT
from distribkv import _lock_queue
from distribkv import _wire as wire
from distribkv._wire import pb
from test_lock import HOUR, PATIENCE, Faulty, acquire, deliver, eventually, run_async


@pytest.fixture
def key():
    return f"queues/{{{secrets.token_hex()}}}"


@pytest.fixture
def patient(monkeypatch):
    """No entry expires on a slow machine, and no waiter makes an attempt out of turn."""
    for name in ("ENTRY_TTL", "PROBE_PAUSE", "POLL_TIME", "CALL_TIMEOUT"):
        monkeypatch.setattr(_lock_queue, name, HOUR)


def entries(clerk, key):
    return [found.key.decode().rpartition("/")[2] for found in clerk.scan(f"{key}/.distribkv-lock/queue/")]


def test_waiters_are_served_in_order_before_a_holder_that_returns(clerk, key, patient):
    order = []

    def hold(number):
        with acquire(clerk, key):
            order.append(number)

    with ThreadPoolExecutor(8) as pool:
        with acquire(clerk, key):
            for number in range(8):
                pool.submit(hold, number)
                eventually(lambda number=number: len(entries(clerk, key)) > number)
            names = entries(clerk, key)
        hold(8)
    assert order == list(range(9)) and not entries(clerk, key)
    assert all(re.fullmatch("[0-9a-f]{16}-[0-9a-f]{16}", name) for name in names)
    assert [name[:16] for name in names] == [f"fffffffffffffff{digit}" for digit in "89abcdef"]


def test_tasks_are_served_in_order_and_a_cancelled_one_leaves(address, clerk, key, patient):
    order = []

    async def test(other):
        async def hold(number):
            async with await kv.AsyncLock.acquire(other, key):
                order.append(number)

        tasks = []
        async with await kv.AsyncLock.acquire(other, key):
            for number in range(4):
                tasks.append(asyncio.create_task(hold(number)))
                while len(entries(clerk, key)) <= number:
                    await asyncio.sleep(0.01)
            tasks.pop(1).cancel()
        await asyncio.gather(hold(4), *tasks)

    run_async(address, test)
    assert order == [0, 2, 3, 4] and not entries(clerk, key)


def test_a_first_waiter_scans_no_more(clerk, key, patient, monkeypatch):
    class Counting(Faulty):
        scans = 0

        def scan(self, *arguments, **options):
            self.scans += 1
            return clerk.scan(*arguments, **options)

    def wait_for_change(name, *arguments):
        awaited.append(name)
        return original(name, *arguments)

    counting, awaited, original = Counting(clerk), [], clerk._driver.wait_for_change
    monkeypatch.setattr(clerk._driver, "wait_for_change", wait_for_change)
    with ThreadPoolExecutor(1) as pool:
        with acquire(clerk, key):
            waiter = pool.submit(acquire, counting, key)
            eventually(lambda: key.encode() in awaited)
            scans = counting.scans
        waiter.result().release()
    assert counting.scans == scans


def test_an_expired_entry_returns_and_a_waiter_that_gives_up_deletes_it(clerk, key, patient):
    with ThreadPoolExecutor(1) as pool, acquire(clerk, key):
        pytest.raises(kv.LockBusyError, acquire, clerk, key, 0.3)
        eventually(lambda: not entries(clerk, key))
        waiter = pool.submit(lambda: acquire(clerk, key).release())
        eventually(lambda: entries(clerk, key))
        [name] = entries(clerk, key)
        assert clerk.delete(f"{key}/.distribkv-lock/queue/{name}", return_previous=True).previous.value == b""
        eventually(lambda: entries(clerk, key) == [name])
    waiter.result()


def test_a_dead_waiter_expires_and_a_single_attempt_ignores_it(clerk, key, patient):
    entry = f"{key}/.distribkv-lock/queue/{'f' * 16}-{'0' * 16}"
    clerk.put(entry, "")
    acquire(Faulty(clerk, deliver, deliver, pytest.fail), key, wait=0).release()
    clerk.set_ttl(entry, 0.3)
    with acquire(clerk, key, wait=None):
        assert not entries(clerk, key)


def test_a_permanent_entry_blocks_no_waiter(clerk, key, patient, monkeypatch):
    reads = []

    class Overtaken(Faulty):
        """The lock is free at each read, but has another holder after each of the first three."""

        def txn(self, when, then, otherwise, **options):
            result = clerk.txn(when, then, otherwise, **options)
            if isinstance(then[-1], kv.Get):
                reads.append(result.succeeded)
                if len(reads) <= 3:
                    acquire(clerk, key, wait=0).release()
            return result

    monkeypatch.setattr(_lock_queue, "PROBE_PAUSE", 0.05)
    clerk.put(f"{key}/.distribkv-lock/queue/{'f' * 16}-{'0' * 16}", "")
    with acquire(Overtaken(clerk), key, wait=None):
        # The fourth and the fifth read find the same counter. The sixth is that of the attempt.
        assert reads == [True] * 6 and len(entries(clerk, key)) == 1


def test_a_waiter_returns_to_the_queue(clerk, key, monkeypatch):
    class Cleaning(Faulty):
        def scan(self, *arguments, **options):
            found = list(clerk.scan(*arguments, **options))
            clerk.delete(f"{key}/.distribkv-lock/queue/other")
            return iter(found)

    monkeypatch.setattr(_lock_queue, "POLL_TIME", 0.1)
    with ThreadPoolExecutor(1) as pool:
        with acquire(clerk, key):
            clerk.put(f"{key}/.distribkv-lock/queue/other", "")
            waiter = pool.submit(acquire, Cleaning(clerk), key)
            eventually(lambda: any(name.startswith("f") for name in entries(clerk, key)))
        waiter.result().release()


@pytest.mark.parametrize("name", ["other", f"{'0' * 16}-{'0' * 16}"])
def test_a_waiter_polls_beside_a_foreign_key(clerk, key, patient, name):
    clerk.put(f"{key}/.distribkv-lock/queue/{name}", "")
    with acquire(Faulty(clerk, deliver, deliver, pytest.fail), key, wait=None):
        assert entries(clerk, key) == [name]


@pytest.mark.parametrize("denied", ["scan", "put", "claim", "wait"])
def test_a_waiter_polls_if_it_cannot_use_the_queue(address, clerk, key, patient, denied, monkeypatch):
    refusals = []

    def refuse(step):
        if step == denied:
            refusals.append(step)
            raise kv.PermissionDeniedError

    class Denying(Faulty):
        def scan(self, *arguments, **options):
            refuse("scan")
            return self.clerk.scan(*arguments, **options)

        def txn(self, when, then, otherwise, **options):
            if isinstance(then[-1], kv.Delete) and len(then) > 1:
                refuse("claim")
            elif not when and isinstance(then[0], kv.Put):
                refuse("put")
            return self.clerk.txn(when, then, otherwise, **options)

    if denied == "wait":
        missing = wire.method("/distribkv.v1.KV/Missing", pb.GetResponse.FromString)
        monkeypatch.setattr(kv._waits, "WAIT", missing)
    with kv.Clerk(address, **PATIENT) as other, ThreadPoolExecutor(1) as pool:
        with acquire(clerk, key):
            waiter = pool.submit(acquire, Denying(other), key, None)
            if denied == "wait":
                eventually(lambda: other._driver.is_wait_unimplemented() and not entries(clerk, key))
            else:
                eventually(lambda: refusals or entries(clerk, key))
        waiter.result(PATIENCE).release()
    assert refusals == ([] if denied == "wait" else [denied])
    eventually(lambda: not entries(clerk, key))
