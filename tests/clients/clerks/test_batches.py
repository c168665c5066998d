"""Batches that their callers have left, and full ones."""

import time
from itertools import count

import pytest

from processes import wait_for

from .checker import OK, UNAVAILABLE, UNKNOWN, Call
from .cluster import Cluster
from .worker import MANY_KEYS, Clerks, Worker
from .workload import (
    LOG,
    LONG_TIMEOUT,
    LOSS_POLLS_MAX,
    PAUSE,
    call_all,
    calls_of,
    check,
    expect,
    idle_workers,
)


@pytest.mark.parametrize("operation", ["cancelled_append", "append"], ids=["cancelled", "timed_out"])
def test_abandoned_write_arrives_late(cluster: Cluster, clerks: Clerks, operation: str) -> None:
    """It reaches the node after the next writes of its Clerk. One of these was queued behind it."""
    cluster.keep_one_node()
    cluster.start()
    with idle_workers(cluster, clerks) as workers:
        # The relay would otherwise delay a Clerk's reply to the last answer, such as a ping.
        time.sleep(3 * PAUSE)
        with cluster.relays[0].delaying():
            abandoned = {worker: worker.submit(operation, LOG, 0.5) for worker in workers}
            time.sleep(3 * PAUSE)
            queued = {worker: worker.submit("append", LOG, LONG_TIMEOUT) for worker in workers}
            expect(finish_all(abandoned), UNKNOWN, UNAVAILABLE, OK)
            expect(call_all(workers, "append") + finish_all(queued), OK)
        expect(call_all(workers, "append"), OK)
    check(cluster, calls_of(workers))


def test_full_batches(cluster: Cluster, clerks: Clerks) -> None:
    """Small values fill a batch by their count, and large ones by their bytes. These also fill an answer."""
    cluster.keep_one_node()
    cluster.start()
    rounds = count()

    def submit(operation: str, number: int, size: int) -> dict[Worker, Call]:
        return {
            it: it.submit(operation, f"{{{LOG}}}{it.name}/{number}/", LONG_TIMEOUT, str(size))
            for it in workers
        }

    def write_with_lost_answers() -> bool:
        """Returns false if a Clerk needed another answer first, as for a new connection."""
        cluster.set_muted(True)
        puts = submit("put_many", next(rounds), 1)
        for _ in range(LOSS_POLLS_MAX):
            time.sleep(PAUSE)
            if are_lost := all(cluster.read(f"{put.key}0") for put in puts.values()):
                break
        cluster.set_muted(False)
        expect_numbers(puts, [1] * MANY_KEYS)
        return are_lost

    with idle_workers(cluster, clerks) as workers:
        large = next(rounds)
        expect_numbers(submit("put_many", large, 2500), [1] * MANY_KEYS)
        expect_numbers(submit("get_many", large, 1), list(range(MANY_KEYS)))
        expect_numbers(submit("put_many", large, 1), [2] * MANY_KEYS)
        wait_for("a lost answer for each Clerk", write_with_lost_answers)
        expect_numbers(submit("get_many", large + 1, 1), list(range(MANY_KEYS)))


def finish_all(calls: dict[Worker, Call]) -> list[Call]:
    return [worker.finish(call) for worker, call in calls.items()]


def expect_numbers(calls: dict[Worker, Call], numbers: list[int]) -> None:
    expect(finish_all(calls), OK)
    for call in calls.values():
        assert [int(it) for it in call.result.split(",")] == numbers, call.client
