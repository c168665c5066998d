"""The lock on a real node. Its lifetime is an hour, and the tests move its wall clock."""

import asyncio
import itertools
import os
import secrets
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

import distribkv as kv
from conftest import PATIENT, local_node
from distribkv import _asyncio_driver, _lock_driver, _lock_protocol

HOUR, PATIENCE = 3600, 30


class Clock:
    suspended = 0

    def time(self):
        return time.time() + self.suspended


class Faulty:
    """A Clerk whose next writes each pass through a fault, which gets the write as a function."""

    def __init__(self, clerk, *faults):
        self.clerk, self.faults = clerk, list(faults)

    def write(self, send):
        return self.faults.pop(0)(send) if self.faults else send()

    def __getattr__(self, name):
        return getattr(self.clerk, name)

    def txn(self, when, then, otherwise, **options):
        if all(isinstance(operation, kv.Get) for operation in then):
            return self.clerk.txn(when, then, otherwise, **options)
        return self.write(lambda: self.clerk.txn(when, then, otherwise, **options))

    def set_ttl(self, *arguments, **options):
        return self.write(lambda: self.clerk.set_ttl(*arguments, **options))


def deliver(send):
    return send()


def lose_request(_send):
    raise kv.OutcomeUnknownError


def lose_answer(send):
    send()
    raise kv.OutcomeUnknownError


def interrupt(send):
    send()
    raise KeyboardInterrupt


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(_lock_protocol, "wall", clock.time)
    return clock


@pytest.fixture
def key():
    return f"locks/{{{secrets.token_hex()}}}"


def acquire(clerk, key, wait=PATIENCE):
    return kv.Lock.acquire(clerk, key, ttl=HOUR, wait=wait)


def eventually(holds):
    deadline = time.monotonic() + PATIENCE
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_holders_exclude_each_other_and_their_tokens_rise(clerk, key):
    log = f"{key}/log"
    clerk.put(log, "")

    def hold(_):
        with acquire(clerk, key) as lock:
            lock.put(log, f"{clerk.get(log).text} {lock.token}")
        assert not lock.held and lock.wait_lost() and not clerk.txn([lock.guard])
        lock.release()

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(hold, range(12)))
    tokens = list(map(int, clerk.get(log).text.split()))
    assert len(tokens) == 12 and tokens == sorted(set(tokens))
    eventually(lambda: all(not thread.name.startswith("distribkv") for thread in threading.enumerate()))


def test_a_wait_ends_and_a_dropped_lock_stays(clerk, key, clock):
    acquire(clerk, key)
    for wait in (0, 0.05):
        with pytest.raises(kv.LockBusyError):
            acquire(clerk, key, wait)
    clock.suspended = HOUR
    eventually(lambda: not clerk.get(key))


def test_keys_and_arguments(clerk, address, key):
    with acquire(clerk, "plain") as lock:
        assert clerk.get("plain/.distribkv-lock{plain}").text == str(lock.token)
        assert lock.put("{plain}state", "x", ttl=HOUR).version == 1 and clerk.get_ttl("{plain}state").ttl
    for name in ("", "a{", "a}", "{}{a}"):
        pytest.raises(ValueError, acquire, clerk, name)
    for options in ({"ttl": 0.5}, {"ttl": None}, {"ttl": 25 * HOUR}, {"wait": -1}, {"wait": float("nan")}):
        pytest.raises(ValueError, kv.Lock.acquire, clerk, key, **options)
    pytest.raises(TypeError, acquire, kv.AsyncClerk(address), key)
    pytest.raises(TypeError, asyncio.run, kv.AsyncLock.acquire(clerk, key))
    for value in ("", "+1", "9" * 19):
        clerk.put(f"{key}/.distribkv-lock", value)
        pytest.raises(kv.NotAnIntegerError, acquire, clerk, key).match("no token")
    for longest in (key.ljust(4090, "k"), "k" * 2044):
        acquire(clerk, longest).release()


@pytest.mark.parametrize("braces", ["", "{}"])
def test_the_old_counter_is_only_read(clerk, key, braces):
    key = "".join(it for it in key if it not in braces)
    old = f"{key}/token{{{key}}}" if braces else f"{key}/token"
    ignored = ["", "text", "-900000000", "+900000000", str(2**60), "9" * 5000]
    floor = 0
    for value in [*ignored, "493817000", "7", "9" * 18, "text"]:
        clerk.put(old, value, ttl=HOUR)
        floor = floor if value in ignored else max(floor, int(value))
        with acquire(clerk, key) as lock:
            assert floor < lock.token < floor + 10**8
            floor = lock.token
        assert clerk.get(old).text == value and clerk.get_ttl(old).ttl


def test_a_claim_passes_a_token_that_the_old_counter_gets_after_its_read(clerk, key):
    def overtake(send):
        clerk.put(f"{key}/token", str(10**9))
        return send()

    with acquire(Faulty(clerk, overtake), key, wait=0) as lock:
        assert lock.token > 10**9 and clerk.get(f"{key}/.distribkv-lock").text == str(lock.token)


def test_a_token_exceeds_the_last_token_and_revision(clerk, key):
    for last in (0, 10**15):
        revision = clerk.put(f"{key}/.distribkv-lock", str(last)).revision
        with acquire(clerk, key) as lock:
            assert lock.token > max(last, revision)


def test_an_overtaken_claim_takes_a_new_token(clerk, key):
    tokens = []

    def overtake(send):
        with acquire(clerk, key) as other:
            tokens.append(other.token)
        return send()

    with acquire(Faulty(clerk, overtake, overtake), key) as lock:
        assert tokens[0] < tokens[1] < lock.token


def test_a_claim_across_a_restore_skips_ahead(clerk, key):
    def restore(send):
        result = send()
        result.revision += 2**40
        return result

    with acquire(Faulty(clerk, restore), key) as lock:
        assert lock.token > 2**40


def test_a_replaced_holder_neither_writes_nor_releases(clerk, key):
    writer, releaser, failing = [(acquire(clerk, key), clerk.delete(key))[0] for _ in range(3)]
    with acquire(clerk, key) as lock:
        pytest.raises(kv.LockLostError, writer.put, f"{key}/state", "stale")
        with pytest.raises(kv.LockLostError), releaser:
            pass
        with pytest.raises(KeyError), failing:
            raise KeyError
        refused = lock.txn([kv.Condition.exists(f"{key}/state")], [kv.Delete(f"{key}/state")])
        assert (refused.succeeded, refused.results, lock.held, writer.held) == (False, [], True, False)


def test_a_write_settles_a_claim_that_a_read_would_miss(clerk, key):
    pending = []

    def delay(send):
        pending.append(send)
        raise kv.OutcomeUnknownError

    def arrive_first(send):
        assert pending.pop()()
        return send()

    acquire(Faulty(clerk, delay, lose_request, arrive_first), key).release()
    assert not pending


@pytest.mark.parametrize("faults", [[lose_answer, lose_request], [interrupt], [deliver, lose_request]])
def test_a_failed_acquire_or_release_frees_the_lock(clerk, key, faults):
    with pytest.raises((kv.OutcomeUnknownError, KeyboardInterrupt)):
        acquire(Faulty(clerk, *faults), key, wait=0).release()
    acquire(clerk, key).release()


def test_settling_spares_a_rival_with_the_same_token(clerk, key):
    rivals = []

    def lose_race(send):
        rivals.append(acquire(clerk, key))
        lose_answer(send)

    def settle(send):
        result = send()
        rivals.pop().release()
        return result

    acquire(Faulty(clerk, lose_race, settle), key).release()


def test_a_claim_that_is_answered_too_late_is_repeated(clerk, key, clock):
    def stall(send):
        clock.suspended += HOUR
        return send()

    with acquire(Faulty(clerk, stall), key) as lock:
        assert lock.held


def test_a_lifetime_counts_from_the_sending_of_a_confirmed_renewal(clerk, key, clock):
    stuck, resumed = threading.Event(), threading.Event()

    def slow(send):
        clock.suspended += 0.4 * HOUR
        return send()

    def hang(send):
        stuck.set()
        resumed.wait(PATIENCE)
        return send()

    lock = acquire(Faulty(clerk, deliver, lose_request, slow, lose_answer, hang), key)
    clerk.set_ttl(key, HOUR / 10)
    clock.suspended = 0.4 * HOUR
    assert stuck.wait(PATIENCE) and clerk.get_ttl(key).ttl > HOUR / 2
    clock.suspended = 1.3 * HOUR
    assert not lock.wait_lost(0.01)
    threading.Timer(0.05, setattr, [clock, "suspended", 1.4 * HOUR]).start()
    assert lock.wait_lost(PATIENCE)
    pytest.raises(kv.LockLostError, lock.put, f"{key}/state", "late")
    resumed.set()
    eventually(lambda: not clerk.get(key))
    pytest.raises(kv.LockLostError, lock.release)


def test_a_closed_clerk_ends_its_holders_and_waiters(address, key, clock):
    with kv.Clerk(address, timeout=PATIENCE) as clerk:
        lock = acquire(clerk, key)
    pytest.raises(kv.ClosedError, acquire, clerk, key)
    clock.suspended = HOUR / 2
    assert lock.wait_lost(PATIENCE)


def test_a_holder_does_not_renew_its_twin_in_a_wiped_cluster(tmp_path_factory, key, clock):
    with local_node(tmp_path_factory.mktemp("old")) as old, kv.Clerk(old, timeout=PATIENCE) as clerk:
        moving = Faulty(clerk)
        lock = acquire(moving, key)
    with local_node(tmp_path_factory.mktemp("new")) as new, kv.Clerk(new, timeout=PATIENCE) as clerk:
        moving.clerk = clerk
        with kv.Lock.acquire(clerk, key, ttl=9 * HOUR, wait=0) as twin:
            clock.suspended = HOUR / 2
            assert twin.token == lock.token and lock.wait_lost(PATIENCE)
            assert clerk.get_ttl(key).ttl > 8 * HOUR


def test_idle_locks_share_a_thread_and_a_stuck_renewal_delays_no_other(clerk, key, clock):
    stuck, resumed = threading.Event(), threading.Event()

    def hang(send):
        stuck.set()
        resumed.wait(PATIENCE)
        return send()

    before = set(threading.enumerate())
    keys = [f"{key}/{n}" for n in range(20)]
    locks = [acquire(Faulty(clerk, deliver, hang), key), *(acquire(clerk, key) for key in keys)]
    eventually(lambda: len(set(threading.enumerate()) - before) == 1)
    for name in keys:
        clerk.set_ttl(name, HOUR / 10)
    clock.suspended = HOUR / 2
    assert stuck.wait(PATIENCE)
    eventually(lambda: all(clerk.get_ttl(name).ttl > HOUR / 2 for name in keys))
    resumed.set()
    for lock in locks:
        lock.release()


@pytest.mark.parametrize("error", [MemoryError, SystemExit])
@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_the_timer_continues_after_an_exception(clerk, key, clock, error):
    errors = [error]

    def check():
        if errors:
            raise errors.pop()

    with acquire(clerk, key):
        clerk._driver.timer.add(check)
        eventually(lambda: not errors)
        clerk.set_ttl(key, HOUR / 10)
        clock.suspended = HOUR / 2
        eventually(lambda: clerk.get_ttl(key).ttl > HOUR / 2)


@pytest.mark.parametrize("use", ["condition", "get", "put"])
def test_a_foreign_tag_is_logged_once(clerk, key, caplog, use):
    def has_shard(name):
        with suppress(kv.CrossShardError):
            return clerk.txn([], [kv.Get(key), kv.Get(name)])

    foreign = next(filter(has_shard, (f"secret/{n}" for n in itertools.count())))
    with acquire(clerk, key) as lock:
        assert lock.txn([kv.Condition.exists(key)], [kv.Put(f"{key}/state", "x")]) and not caplog.messages
        for _ in range(2):
            if use == "condition":
                assert lock.txn(iter([kv.Condition.version(foreign, "<", 1000)]))
                assert not lock.txn(iter([kv.Condition.version(foreign, ">", 1000)]))
            else:
                assert lock.txn(then=[kv.Get(foreign) if use == "get" else kv.Put(foreign, "x")])
    assert caplog.messages == ["a guarded key lacks the tag of its lock"]


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_an_exception_at_any_point_of_a_block_frees_the_lock(clerk, key):
    def interrupt_at(point):
        """Returns the function in which it has raised."""
        points, functions = itertools.count(), []

        def profile(frame, event, _):
            is_ours = frame.f_globals["__name__"] in ("distribkv._lock", "distribkv._lock_protocol")
            if is_ours and event in ("call", "c_return") and next(points) == point:
                functions.append(frame.f_code.co_name)
                raise KeyboardInterrupt

        with suppress(KeyboardInterrupt):
            sys.setprofile(profile)
            try:
                with acquire(clerk, f"{key}/{point}/lock", wait=0):
                    pass
            finally:
                sys.setprofile(None)
        return functions[0] if functions else None

    functions = list(itertools.takewhile(bool, map(interrupt_at, itertools.count())))
    # The entry into `__enter__` is the documented window.
    window = [f"{key}/{functions.index('__enter__')}/lock".encode()]
    eventually(lambda: [it.key for it in clerk.scan(key) if it.key.endswith(b"/lock")] == window)
    assert "__exit__" in functions
    clerk.delete_prefix(key)


def run_async(address, test):
    async def main():
        async with kv.AsyncClerk(address, **PATIENT) as clerk:
            await asyncio.wait_for(test(clerk), 2 * PATIENCE)

    asyncio.run(main())


def test_a_task_renews_and_reports_the_loss(address, key, clock):
    async def test(clerk):
        lock = await kv.AsyncLock.acquire(clerk, key, ttl=HOUR)
        lost = asyncio.create_task(lock.wait_lost())
        await clerk.set_ttl(key, HOUR / 10)
        clock.suspended = HOUR / 2
        while (await clerk.get_ttl(key)).ttl < HOUR / 2:
            await asyncio.sleep(0.01)
        assert await lock.put(f"{key}/state", "x") and not lost.done()
        await clerk.delete(key)
        clock.suspended = HOUR
        with pytest.raises(kv.LockLostError):
            async with lock:
                await lost

    run_async(address, test)


@pytest.mark.parametrize("step", ["acquire", "block", "release"])
def test_a_cancelled_task_frees_the_lock(address, key, step):
    async def cancel(send):
        if step == "acquire":
            await send()
        asyncio.current_task().cancel()
        await asyncio.sleep(PATIENCE)

    async def hold(clerk):
        faults = [deliver] * ["acquire", "block", "release"].index(step) + [cancel]
        async with await kv.AsyncLock.acquire(Faulty(clerk, *faults), key, ttl=HOUR) as lock:
            await lock.put(f"{key}/state", "x")

    async def test(clerk):
        with pytest.raises(asyncio.CancelledError):
            await asyncio.create_task(hold(clerk))
        await (await kv.AsyncLock.acquire(clerk, key, wait=PATIENCE)).release()

    run_async(address, test)


@pytest.mark.parametrize("step", ["block", "release", "close", "late"])
def test_the_end_of_a_loop_frees_its_locks(address, clerk, key, step, monkeypatch):
    for module in (_asyncio_driver, _lock_driver):
        monkeypatch.setattr(module, "CLEANUP_WAIT_MAX", PATIENCE)
    other, tasks, arrived = kv.AsyncClerk(address, **PATIENT), [], []

    async def stay(_send=None):
        arrived.append(None)
        await asyncio.sleep(HOUR)

    async def hold(number):
        faulty = Faulty(other, deliver, stay if step == "release" else deliver)
        async with await kv.AsyncLock.acquire(faulty, f"{key}/{number}/lock", ttl=HOUR):
            try:
                if step != "release":
                    await stay()
            finally:
                if step == "late":
                    await asyncio.sleep(0.05)

    async def own_clerk():
        async with other:
            await asyncio.sleep(HOUR)

    async def main():
        tasks.extend(asyncio.create_task(hold(number)) for number in range(30))
        if step in ("close", "late"):
            tasks.append(asyncio.create_task(own_clerk()))
        while len(arrived) < 30:
            await asyncio.sleep(0.01)

    asyncio.run(main())
    assert not [it.key for it in clerk.scan(key) if it.key.endswith(b"/lock")]


def test_a_cancelled_close_closes_the_clerk(address, key):
    async def test(clerk):
        await kv.AsyncLock.acquire(clerk, key, ttl=HOUR)
        closing = asyncio.create_task(clerk.close())
        await asyncio.sleep(0)
        closing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await closing
        with pytest.raises(kv.ClosedError):
            await clerk.get(key)

    run_async(address, test)


def test_a_lock_is_renewed_after_all_other_tasks_were_cancelled(address, key, clock):
    async def main():
        clerk = kv.AsyncClerk(address, **PATIENT)
        async with clerk, await kv.AsyncLock.acquire(clerk, key, ttl=HOUR) as lock:
            await clerk.set_ttl(key, HOUR / 10)
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()
            clock.suspended = HOUR / 2
            while (await clerk.get_ttl(key)).ttl < HOUR / 2:
                assert not await lock.wait_lost(0.01)

    asyncio.run(main())


FORKING = """
import os, signal, sys, time, distribkv
clerk, key, now = distribkv.Clerk(sys.argv[1], timeout=30), sys.argv[2], time.time
with distribkv.Lock.acquire(clerk, key, ttl=3600) as lock:
    clerk.set_ttl(key, 600)
    if os.fork() == 0:
        signal.alarm(30)
        distribkv._lock_protocol.wall = lambda: now() + 1800
        time.sleep(0.6)
        sys.exit(lock.held)
    assert os.wait()[1] == 0
    assert clerk.get_ttl(key).ttl < 1000
    distribkv._lock_protocol.wall = lambda: now() + 1800
    while clerk.get_ttl(key).ttl < 1000:
        assert not lock.wait_lost(0.01)
assert not clerk.get(key)
distribkv.Lock.acquire(clerk, key)  # must not delay the exit
"""


@pytest.mark.parametrize("patch", ["", "from gevent import monkey; monkey.patch_all()"])
def test_only_the_parent_of_a_fork_renews_and_releases(address, key, patch):
    env = {**os.environ, "PYTHONPATH": str(Path(kv.__file__).parent.parent)}
    subprocess.run([sys.executable, "-c", patch + FORKING, address, key], env=env, timeout=60, check=True)
