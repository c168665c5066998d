"""The Clerks of all languages share a lock. Its tokens rise, and no write under an older token succeeds.

Under faults, the Clerks of 0.6.0 contend too. They ignore the queue, so only the others are served in order.
"""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from threading import Event

import pytest

from processes import kill_all, start_all, wait_for

from .checker import LOCK_LOST, OK, UNAUTHENTICATED, UNAVAILABLE, UNKNOWN, Call, lock_violations, overtakings
from .cluster import PASSWORD, Cluster
from .worker import Clerks, Worker
from .workload import LOG, LONG_TIMEOUT, PAUSE, REPORTED_MAX, calls_of, expect, idle_workers, paused

LOCK = f"{{{LOG}}}lock"
LIFETIME = 2
WRITES = ["locked_append", "guarded_append"]


def acquire(worker: Worker, key: str, lifetime: int) -> Call:
    return worker.call("lock", key, LONG_TIMEOUT, str(lifetime))


def submit(worker: Worker, grant: Call, operation: str) -> Call:
    return worker.submit(operation, grant.key, LONG_TIMEOUT, grant.result + "/{}")


def call(worker: Worker, grant: Call, operation: str) -> Call:
    return worker.finish(submit(worker, grant, operation))


def check_locks(cluster: Cluster, workers: list[Worker]) -> None:
    calls = calls_of(workers)
    for key in {it.key for it in calls if it.operation == "lock"}:
        found = list(lock_violations([it for it in calls if it.key == key], cluster.read(f"{key}/log")))
        assert not found, "\n".join(found[:REPORTED_MAX])


def check_order(workers: list[Worker], overtakings_max: int, since: float = 0) -> None:
    grants = [it for it in calls_of(workers) if it.operation == "lock" and it.outcome == OK]
    for key in {it.key for it in grants}:
        for count, grant in overtakings([it for it in grants if it.key == key], since):
            assert count <= overtakings_max, f"overtaken {count} times: {grant}"


def test_paused_holders(cluster: Cluster, clerks: Clerks) -> None:
    """Each Clerk loses a lock to one of another language, and wakes up with writes to make."""
    cluster.keep_one_node()
    cluster.start()
    with idle_workers(cluster, clerks) as workers:
        for holders, successors in [(workers[:2], workers[2:]), (workers[2:], workers[:2])]:
            old = {it: acquire(it, f"{LOCK}-{it.name}", LIFETIME) for it in holders}
            expect(list(old.values()), OK)
            with paused(holders):
                pairs = zip(successors, old.values(), strict=True)
                new = {it: acquire(it, grant.key, 3600) for it, grant in pairs}
                expect(list(new.values()), OK)
                late = [(it, submit(it, old[it], write)) for it in holders for write in WRITES]
            expect([holder.finish(write) for holder, write in late], LOCK_LOST)
            expect([call(it, old[it], "wait_lost") for it in holders], OK)
            expect([call(it, old[it], "unlock") for it in holders], LOCK_LOST)
            expect([call(it, new[it], step) for it in successors for step in [*WRITES, "unlock"]], OK)
    check_locks(cluster, workers)


class Contest:
    """Each Clerk takes the lock again and again, and writes under its token and under its previous one."""

    def __init__(self, cluster: Cluster, workers: list[Worker]) -> None:
        self.cluster = cluster
        self.workers = workers
        self.current = [it for it in workers if not it.is_released]
        self.stopping = Event()
        self.is_rushing = False
        # These let the others go first. A released Clerk rarely gets the lock while the queue has an entry.
        self._resting: set[str] = set()

    def contend(self, worker: Worker) -> None:
        previous = None
        while not self.stopping.wait(0 if self.is_rushing else PAUSE):
            if worker.name in self._resting and not self.is_rushing:
                continue
            grant = acquire(worker, LOCK, LIFETIME)
            if grant.outcome != OK:
                continue
            for write in WRITES * 2:
                call(worker, grant, write)
                time.sleep(PAUSE / 4)
            if previous:
                call(worker, previous, "guarded_append")
            call(worker, grant, "unlock")
            previous = grant

    def wait_for_writes(self, clerks: int, among: list[Worker] | None = None) -> Worker:
        """Waits until this many Clerks have written under the lock. Returns the last one."""
        since, workers = time.monotonic(), among or self.workers

        def writers() -> list[str]:
            writes = [it for it in calls_of(workers) if it.operation == WRITES[0] and it.outcome == OK]
            names = [it.client for it in sorted(writes, key=lambda it: it.ended) if it.started > since]
            self._resting = set(names)
            return names

        names = wait_for(
            "writes under the lock", writers, lambda it: len(set(it)) >= clerks, pause=PAUSE / 10
        )
        self._resting = set()
        return next(worker for worker in self.workers if worker.name == names[-1])

    def wait_for_all(self) -> None:
        """Returns at the beginning of a turn, so that the next fault hits a holder."""
        self.wait_for_writes(len(self.workers))

    def wait_for_most(self) -> None:
        """Like `wait_for_all`, but shorter. Current and released Clerks have written."""
        self.wait_for_writes(len(self.workers) // 2 + 1)

    def rush(self) -> None:
        """Each Clerk asks again as soon as it has released the lock. The current ones get two turns."""
        self.is_rushing = True
        for _ in range(2):
            self.wait_for_writes(len(self.current), self.current)
        self.is_rushing = False

    def lose_answers(self, seconds: float = 3 * PAUSE) -> None:
        self.cluster.set_muted(True)
        time.sleep(seconds)


def lost_answers(cluster: Cluster, contest: Contest) -> None:
    for seconds in [PAUSE, LIFETIME / 2, 2 * LIFETIME]:
        contest.lose_answers(seconds)
        cluster.set_muted(False)
        contest.wait_for_most()


def late_requests(cluster: Cluster, contest: Contest) -> None:
    leader = cluster.nodes.index(cluster.leader_of(LOG))
    with cluster.relays[leader].delaying():
        contest.wait_for_most()


def kills(cluster: Cluster, contest: Contest) -> None:
    """Of the leader, of a quorum, and of all nodes."""
    for nodes in [[cluster.leader_of(LOG)], cluster.nodes[1:], cluster.nodes]:
        contest.lose_answers()
        kill_all(nodes)
        cluster.set_muted(False)
        time.sleep(1.5 * LIFETIME)
        start_all(nodes)
        contest.wait_for_most()


def frozen_node(cluster: Cluster, contest: Contest) -> None:
    with cluster.leader_of(LOG).paused():
        contest.wait_for_most()


def paused_holder(cluster: Cluster, contest: Contest) -> None:
    for _ in contest.current:
        with contest.wait_for_writes(2).paused():
            contest.wait_for_most()


def expired_sessions(cluster: Cluster, contest: Contest) -> None:
    contest.lose_answers()
    with paused(contest.workers):
        cluster.set_muted(False)
        cluster.wait_until_sessions_expire()


def access_control(cluster: Cluster, contest: Contest) -> None:
    contest.lose_answers()
    with cluster.access_control():
        cluster.set_muted(False)
        contest.wait_for_most()


def changed_password(cluster: Cluster, contest: Contest) -> None:
    contest.lose_answers()
    cluster.set_password("another")
    cluster.set_muted(False)
    time.sleep(1.5 * LIFETIME)
    cluster.set_password(PASSWORD)


def restore(cluster: Cluster, contest: Contest) -> None:
    """The backup has all granted tokens. An older one would repeat some, as a wiped cluster does."""
    contest.lose_answers()
    with paused(contest.workers):
        cluster.set_muted(False)
        cluster.restore_with_shards(5)


FAULTS = [lost_answers, late_requests, kills, frozen_node, paused_holder, expired_sessions]
FAULTS += [access_control, changed_password, restore]


@contextmanager
def contending(cluster: Cluster, clerks: Clerks) -> Iterator[Contest]:
    """After the block, each Clerk must get the lock again."""
    # After a failure the workers end first, and with them the calls of the threads.
    with ThreadPoolExecutor(len(clerks)) as threads, idle_workers(cluster, clerks) as workers:
        contest = Contest(cluster, workers)
        contenders = [threads.submit(contest.contend, worker) for worker in workers]
        try:
            contest.wait_for_most()
            yield contest
            contest.wait_for_all()
        finally:
            contest.stopping.set()
        for contender in contenders:
            contender.result()
    check_locks(cluster, workers)
    expect(calls_of(workers), OK, LOCK_LOST, UNKNOWN, UNAVAILABLE, UNAUTHENTICATED)


@pytest.mark.parametrize("fault", FAULTS)
def test_contenders(
    cluster: Cluster, clerks: Clerks, released_clerks: Clerks, fault: Callable[[Cluster, Contest], None]
) -> None:
    cluster.clerk_settings["CLERK_SESSION_TTL"] = "5"
    if fault is access_control:
        cluster.start()
        cluster.add_users()
    else:
        cluster.start_secure()
    with contending(cluster, clerks | released_clerks) as contest:
        fault(cluster, contest)
        # A waiter that the fault keeps from the cluster is overtaken by design.
        healed = time.monotonic()
        contest.rush()
    check_order(contest.current, 2 * len(clerks), healed)


def test_contenders_on_released_nodes(
    cluster: Cluster, clerks: Clerks, released_clerks: Clerks, released_programs: Path
) -> None:
    """These lack `KV.Wait`, so all Clerks poll."""
    cluster.store.program = released_programs / "kvserver"
    cluster.start()
    with contending(cluster, clerks | released_clerks) as contest:
        contest.wait_for_most()
    expect([it for it in calls_of(contest.workers) if it.operation == "lock"], OK)
