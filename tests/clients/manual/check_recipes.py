"""Checks the Python of proto/recipes.md. test_recipes.py saves the page's code as `recipes`."""

import os
import secrets
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from unittest.mock import Mock

import aetcd
import distribkv
import pytest
import recipes

# No check needs a key with the short time to be alive, or one with the long time to expire.
SHORT, LONG = 0.001, 3600
THREADS = 8
# No window of this length ends before the year 2049.
DECADES = 40 * 365 * 86400


@pytest.fixture(scope="module")
def clerk():
    tls = distribkv.Tls("data/tls/ca.crt", "data/tls/client.crt", "data/tls/client.key")
    login = {"user": "app", "password": os.environ["PASSWORD"]}
    with distribkv.Clerk("localhost:10001", tls=tls, timeout=60, **login) as clerk:
        yield clerk


@pytest.fixture
def name():
    return "{" + secrets.token_hex() + "}"


def concurrently(work):
    with ThreadPoolExecutor(THREADS) as pool:
        return list(pool.map(work, range(THREADS)))


def eventually(attempt):
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        with suppress(recipes.Busy):
            if result := attempt():
                return result
        time.sleep(0.05)
    raise AssertionError("no success within 120 s")


def test_the_installed_clerk_is_logged_in_beside_aetcd(clerk):
    assert distribkv.__file__.startswith(sys.prefix)
    assert aetcd.rpc.AuthenticateRequest.DESCRIPTOR.full_name == "etcdserverpb.AuthenticateRequest"
    with pytest.raises(distribkv.PermissionDeniedError):
        clerk.get("invoices/1")


def test_sessions(clerk):
    session = recipes.create_session(clerk, "a", LONG)
    assert recipes.use_session(clerk, session, 2 * LONG).value == b"a"
    assert clerk.get_ttl(f"sessions/{session}").ttl > LONG
    assert recipes.save_session(clerk, session, "b", LONG)
    assert clerk.get_ttl(f"sessions/{session}").ttl <= LONG
    assert recipes.use_session(clerk, session, LONG).value == b"b"

    def update_or_end(thread):
        if thread == 0:
            recipes.end_session(clerk, session)
        recipes.save_session(clerk, session, "c", LONG)

    concurrently(update_or_end)
    assert recipes.use_session(clerk, session, LONG) is None

    idle = recipes.create_session(clerk, "a", SHORT)
    eventually(lambda: clerk.get(f"sessions/{idle}") is None)
    assert not recipes.save_session(clerk, idle, "b", LONG)
    assert recipes.use_session(clerk, idle, LONG) is None


def test_idempotency_keys(clerk, name):
    runs = []

    def work():
        runs.append(name)
        with pytest.raises(recipes.Busy):
            recipes.once(clerk, name, LONG, bytes)
        return b"paid"

    answers = concurrently(lambda _: eventually(lambda: recipes.once(clerk, name, LONG, work)))
    assert (answers, len(runs)) == ([b"paid"] * THREADS, 1)
    assert clerk.get_ttl(f"requests/{name}").ttl <= LONG
    assert [recipes.once(clerk, f"{name}2", LONG, it) for it in [bytes, work]] == [b"", b""]


def test_an_expired_claim_stores_no_answer(clerk, name):
    def slow_work():
        eventually(lambda: recipes.once(clerk, name, LONG, lambda: b"second"))
        return b"first"

    recipes.once(clerk, name, SHORT, slow_work)
    assert recipes.once(clerk, name, LONG, bytes) == b"second"


def test_rate_limiter(clerk, name):
    assert sum(concurrently(lambda _: recipes.allow(clerk, name, 5, DECADES))) == 5
    # A window ends although its counter has not expired yet.
    for _ in range(5):
        assert recipes.allow(clerk, f"{name}2", 1, SHORT)
        time.sleep(2 * SHORT)
    eventually(lambda: not list(clerk.scan(f"rates/{name}2")))


@pytest.mark.parametrize("braces", ["{}", ""])
def test_the_lock_needs_only_its_prefix_and_excludes_a_plain_put(clerk, name, braces):
    key = f"jobs/{name.strip(braces)}/lock"
    with distribkv.Lock.acquire(clerk, key, ttl=LONG, wait=0):
        assert not clerk.put(key, b"", ttl=LONG, if_mod_revision=0)
    plain = clerk.put(key, b"", ttl=LONG, if_mod_revision=0)
    with pytest.raises(distribkv.LockBusyError):
        distribkv.Lock.acquire(clerk, key, wait=0)
    clerk.set_ttl(key, SHORT)
    with distribkv.Lock.acquire(clerk, key, ttl=LONG, wait=120) as lock:
        assert lock.token > plain.revision
    with pytest.raises(distribkv.PermissionDeniedError):
        distribkv.Lock.acquire(clerk, "invoices/lock")


def test_newest(clerk, name):
    feed = f"feeds/{name}"
    recipes.publish(clerk, feed, "old", SHORT)
    eventually(lambda: recipes.newest(clerk, feed, 1) == [])
    concurrently(lambda thread: recipes.publish(clerk, feed, str(thread), LONG))
    assert sorted(map(int, recipes.newest(clerk, feed, 100))) == list(range(THREADS))
    for entry in "abcd":
        recipes.publish(clerk, feed, entry, LONG)
    assert recipes.newest(clerk, feed, 3) == [b"d", b"c", b"b"]


def test_configuration(clerk, name):
    key, seen = f"config/{name}", []

    def apply(value):
        seen.append(value)
        if len(seen) == 4:
            raise InterruptedError

    with ThreadPoolExecutor(1) as pool:
        follower = pool.submit(recipes.follow_config, clerk, key, apply)
        for count, value in enumerate(["a", "b", None], 1):
            eventually(lambda count=count: len(seen) == count)
            clerk.put(key, value) if value else clerk.delete(key)
        assert isinstance(follower.exception(), InterruptedError)
    assert seen == [None, b"a", b"b", None]


def test_each_job_runs_once(clerk, name):
    queue, done = f"jobs/{name}", []

    def add_or_run(thread):
        for number in range(5):
            if thread % 2:
                recipes.add_job(clerk, queue, str(5 * (thread // 2) + number))
            else:
                recipes.run_next_job(clerk, queue, LONG, done.append)

    concurrently(add_or_run)
    assert sorted(map(int, done)) == list(range(5 * THREADS // 2))
    assert list(clerk.scan(f"{queue}/jobs/")) == []


def test_a_job_just_after_the_scan_ends_the_wait(clerk, name):
    queue, done = f"jobs/{name}", []

    def scan(prefix):
        jobs = list(clerk.scan(prefix))
        if not jobs:
            recipes.add_job(clerk, queue, "late")
        return jobs

    def wait_for_change(key, known, timeout):
        assert clerk.get(key) != known, "this wait would miss the job"
        return clerk.wait_for_change(key, known, timeout=timeout)

    worker = Mock(wraps=clerk, scan=scan, wait_for_change=wait_for_change)
    for _ in range(2):
        recipes.run_next_job(worker, queue, LONG, done.append)
    assert done == [b"late", b"late"]


def test_the_job_of_a_failed_worker_is_repeated(clerk, name):
    queue, done = f"jobs/{name}", []
    recipes.add_job(clerk, queue, "job")
    with pytest.raises(InterruptedError):
        recipes.run_next_job(clerk, queue, 0.3, Mock(side_effect=InterruptedError))
    recipes.run_next_job(clerk, queue, 0.3, done.append)
    assert done == [b"job"]
