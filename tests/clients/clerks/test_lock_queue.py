"""The waiters of a lock are served in about their order, and nothing in the queue can block the lock."""

import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from processes import SHORT_PAUSE, kill_all, wait_for

from .checker import OK, Call
from .cluster import USER, Cluster
from .test_lock import LOCK, acquire, call, check_locks, check_order
from .worker import Clerks, Worker
from .workload import LONG_TIMEOUT, PAUSE, Workload, calls_of, expect, idle_workers, launched

# Only a release frees a lock of this lifetime.
LIFETIME = 3600
COUNTER = "/.distribkv-lock"
QUEUE = f"{LOCK}{COUNTER}/queue/"
# Each waiter tries out of turn every few seconds, and may hit a handover.
OVERTAKINGS_MAX = 2
TURNS_MAX = 10

Waiters = list[tuple[Worker, Call]]


@pytest.fixture(autouse=True)
def one_node(cluster: Cluster) -> None:
    cluster.keep_one_node()


def ask(worker: Worker, key: str = LOCK) -> tuple[Worker, Call]:
    return worker, worker.submit("lock", key, LONG_TIMEOUT, str(LIFETIME))


def line_up(cluster: Cluster, workers: list[Worker]) -> Waiters:
    """Each asks for the lock when the previous one has its entry."""

    def new_entries(known: set[str]) -> set[str]:
        return set(cluster.keys(QUEUE)) - known

    waiters = []
    for worker in workers:
        before = new_entries(set())
        waiters.append(ask(worker))
        if worker.is_released:
            time.sleep(PAUSE)
        else:
            wait_for(f"the entry of {worker.name}", partial(new_entries, before), pause=SHORT_PAUSE)
    return waiters


def serve(waiters: Waiters) -> None:
    """Each releases the lock as soon as it has it."""

    def take_turn(worker: Worker, grant: Call) -> None:
        expect([worker.finish(grant)], OK)
        expect([call(worker, grant, "unlock")], OK)

    with ThreadPoolExecutor(len(waiters)) as threads:
        for turn in [threads.submit(take_turn, *it) for it in waiters]:
            turn.result()


def loop_beside_waiters(cluster: Cluster, clerks: Clerks) -> None:
    """Each Clerk is the looping holder once, beside two waiters of each Clerk."""
    with ThreadPoolExecutor(1) as thread, idle_workers(cluster, clerks) as workers:
        for holder in workers:
            grant = acquire(holder, LOCK, LIFETIME)
            served = thread.submit(serve, line_up(cluster, 2 * workers))
            for _ in range(TURNS_MAX):
                time.sleep(PAUSE)
                call(holder, grant, "unlock")
                grant = acquire(holder, LOCK, LIFETIME)
                if served.done():
                    break
            call(holder, grant, "unlock")
            served.result()
    expect(calls_of(workers), OK)
    check_locks(cluster, workers)
    check_order(workers, OVERTAKINGS_MAX)


def test_looping_holder(cluster: Cluster, clerks: Clerks) -> None:
    cluster.start()
    loop_beside_waiters(cluster, clerks)
    assert cluster.keys(QUEUE) == []
    assert cluster.metric("grpc_server_started_total", '"Wait"') > 0


def test_released_clerks_starve(cluster: Cluster, released_clerks: Clerks) -> None:
    cluster.start()
    with pytest.raises(AssertionError, match="overtaken"):
        loop_beside_waiters(cluster, released_clerks)


def test_killed_waiters_at_the_head(cluster: Cluster, clerks: Clerks) -> None:
    cluster.start()
    victims = Workload(cluster, {f"killed-{name}": it for name, it in clerks.items()}).workers
    with idle_workers(cluster, clerks) as workers:
        grant = acquire(workers[0], LOCK, LIFETIME)
        try:
            for victim in victims:
                victim.launch()
            line_up(cluster, victims)
            waiters = line_up(cluster, workers)
        finally:
            kill_all(victims)
        expect([call(workers[0], grant, "unlock")], OK)
        serve(waiters)
        wait_for("an empty queue", lambda: not cluster.keys(QUEUE), pause=PAUSE)
    check_locks(cluster, workers)


def serve_after_a_holder(workers: list[Worker], key: str = LOCK) -> None:
    grant = acquire(workers[0], key, LIFETIME)
    waiters = [ask(it, key) for it in workers]
    time.sleep(5 * PAUSE)
    assert not [it for _, it in waiters if it.has_ended]
    expect([grant, call(workers[0], grant, "unlock")], OK)
    serve(waiters)


def test_without_the_permissions_for_the_queue(cluster: Cluster, clerks: Clerks) -> None:
    """The user has only the lock and its counters. Then it may also read the queue, but not write it."""
    cluster.start_secure()
    kvctl = cluster.nodes[0].kvctl
    kvctl("role", "add", "locker")
    for access, key in [("readwrite", LOCK), ("readwrite", LOCK + COUNTER), ("read", f"{LOCK}/token")]:
        kvctl("role", "grant-permission", "locker", access, key)
    kvctl("user", "grant-role", USER, "locker")
    kvctl("user", "revoke-role", USER, "root")
    with launched(cluster, clerks) as workers:
        serve_after_a_holder(workers)
        kvctl("role", "grant-permission", "locker", "read", QUEUE, "--prefix")
        serve_after_a_holder(workers)
        assert "permission" in workers[0].call("put", f"{QUEUE}probe", LONG_TIMEOUT).result.lower()
    check_locks(cluster, workers)


def test_foreign_keys_in_the_queue(cluster: Cluster, clerks: Clerks) -> None:
    """They never expire. One sorts before all entries and one after them. Two look like entries."""
    cluster.start()
    names = ["!", "notes", f"{0:016x}-{0:016x}", f"{2**64 - 1:016x}-{0:016x}"]
    foreign = {f"{LOCK}{n}": f"{LOCK}{n}{COUNTER}/queue/{name}" for n, name in enumerate(names)}
    for key in foreign.values():
        cluster.kv("Put", key=key.encode(), value=b"mine")
    with ThreadPoolExecutor(len(foreign)) as threads, idle_workers(cluster, clerks) as workers:
        list(threads.map(partial(serve_after_a_holder, workers), foreign))
    check_locks(cluster, workers)
    assert [cluster.read(key) for key in foreign.values()] == ["mine"] * len(foreign)
