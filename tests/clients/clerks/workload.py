"""The same writers for each Clerk. All share five keys, and read their key after each write.

Before a fault, the counters of the nodes prove for each streaming Clerk that it has a stream.
"""

import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from threading import Event

from processes import kill_all, wait_for

from .checker import OK, Call, marks_of, violations
from .cluster import Cluster
from .worker import Clerks, Worker

# With three shards, these two keys are in different ones. So neither waits for a batch of the other.
LOG = "log"
COUNTER = "counter"
EXPIRING = "expiring"
# The key and the operation of each writer. A Clerk can combine those of one key.
WRITERS = [
    (LOG, "append"),
    (LOG, "append"),
    (LOG, "txn"),
    (COUNTER, "increment"),
    ("register", "put"),
    (EXPIRING, "put_with_ttl"),
    ("mailbox", "put"),
    ("mailbox", "delete"),
]
TICK_SECONDS = 0.4
# No fault lasts this long.
LONG_TIMEOUT = 120
PAUSE = 0.1
LOSS_POLLS_MAX = 30
REPORTED_MAX = 10


class Workload:
    def __init__(self, cluster: Cluster, commands: Clerks, writers: list[tuple[str, str]] = WRITERS) -> None:
        self.cluster = cluster
        self.workers = [
            Worker(name, cluster.directory, command, cluster.clerk_settings)
            for name, command in commands.items()
        ]
        self.timeout = LONG_TIMEOUT
        self.writers = writers
        self.tick_seconds = TICK_SECONDS
        self._threads = ThreadPoolExecutor(len(self.workers) * len(writers))
        self._futures: list[Future[None]] = []
        self._stopping = Event()

    @property
    def calls(self) -> list[Call]:
        return calls_of(self.workers)

    @contextmanager
    def running(self) -> Iterator[Workload]:
        try:
            for worker in self.workers:
                worker.launch()
            # A session id is a log index. A fixed order repeats the ids in each new cluster.
            for worker in self.workers:
                worker.call("append", LOG, LONG_TIMEOUT)
            use_streams(self.cluster, self.workers)
            self.start()
            self.wait_for_all(OK)
            yield self
            self.stop()
            for worker in self.workers:
                worker.close()
        finally:
            self._stopping.set()
            kill_all(self.workers)
            self._threads.shutdown()

    def start(self) -> None:
        self._stopping.clear()
        self._futures = [
            self._threads.submit(self._write, worker, *it) for worker in self.workers for it in self.writers
        ]

    def stop(self) -> None:
        """Returns when all calls have ended."""
        self._stopping.set()
        for writer in self._futures:
            writer.result()
        for worker in self.workers:
            for call in worker.calls:
                worker.finish(call)

    def _write(self, worker: Worker, key: str, operation: str) -> None:
        # All writers wake at the same time, so that their calls are concurrent even at a low rate.
        while not self._stopping.wait(self.tick_seconds - time.monotonic() % self.tick_seconds):
            worker.call(operation, key, self.timeout)
            worker.call("get", key, self.timeout)

    def wait_for_all(self, *outcomes: str) -> None:
        """Waits until all earlier calls have ended, and each Clerk has such outcomes of all operations."""
        since = time.monotonic()
        operations = ["get", *(operation for _, operation in self.writers)]
        wanted = {(worker.name, it) for worker in self.workers for it in operations}

        def missing() -> list[object]:
            for worker in self.workers:
                assert worker.is_running(), f"{worker.name} has ended: {worker.output()}"
            ended = [call for call in self.calls if call.started > since and call.has_ended]
            seen = {(call.client, call.operation) for call in ended if call.outcome in outcomes}
            return [*(wanted - seen), *(it for it in self.calls if it.started <= since and not it.has_ended)]

        wait_for(f"calls that end with {outcomes}", missing, lambda calls: not calls, pause=PAUSE)

    def lose_answers(self) -> list[Call]:
        """Mutes the cluster, and returns appends of each Clerk that are applied, but not answered.

        No call succeeds from now on, until the caller ends the muting. A streaming Clerk has sent such writes
        on its stream.
        """
        lost = wait_for("a lost answer for each Clerk", self._try_to_lose_answers)
        self.start()
        return lost

    def _try_to_lose_answers(self) -> list[Call] | None:
        """Fails if a Clerk needs another answer first, as for a new connection, session or stream."""
        self.stop()
        for worker in self.workers:
            worker.call("append", LOG, LONG_TIMEOUT)
        use_streams(self.cluster, self.workers)
        self.cluster.set_muted(True)
        lost = []
        # The counter of items names no client, so the Clerks take turns.
        for worker in self.workers:
            if not (applied := self._write_while_muted(worker)):
                self.cluster.set_muted(False)
                return None
            lost += applied
        return lost

    def _write_while_muted(self, worker: Worker) -> list[Call]:
        needs_item = has_stream(self.cluster, worker)
        items = self.cluster.items() if needs_item else 0
        calls = [worker.submit(operation, key, self.timeout) for key, operation in self.writers]
        for _ in range(LOSS_POLLS_MAX):
            time.sleep(PAUSE)
            marks = marks_of(self.cluster.read(LOG))
            if applied := [call for call in calls if call.mark in marks]:
                return applied if not needs_item or self.cluster.items() > items else []
        return []


def has_stream(cluster: Cluster, worker: Worker) -> bool:
    return worker.is_streaming and cluster.passes_streams and cluster.has_exchange


def use_streams(cluster: Cluster, workers: list[Worker], key: str = LOG, outcome: str = "served") -> None:
    """Each streaming Clerk reads `key` until a node has counted such an item. No other call may run."""

    def count_after_read(worker: Worker) -> float:
        worker.call("get", key, LONG_TIMEOUT)
        return cluster.items(outcome)

    for worker in workers:
        if has_stream(cluster, worker):
            subject, before = f"a {outcome} item of {worker.name}", cluster.items(outcome)
            wait_for(subject, partial(count_after_read, worker), before.__lt__, pause=PAUSE / 5)


@contextmanager
def launched(cluster: Cluster, clerks: Clerks) -> Iterator[list[Worker]]:
    workers = Workload(cluster, clerks).workers
    try:
        for worker in workers:
            worker.launch()
        yield workers
        for worker in workers:
            worker.close()
    finally:
        kill_all(workers)


@contextmanager
def idle_workers(cluster: Cluster, clerks: Clerks) -> Iterator[list[Worker]]:
    """Each has one session, and a streaming one has just used its stream."""
    with launched(cluster, clerks) as workers:
        expect(call_all(workers, "append"), OK)
        use_streams(cluster, workers)
        yield workers


@contextmanager
def paused(workers: list[Worker]) -> Iterator[None]:
    with ExitStack() as stack:
        for worker in workers:
            stack.enter_context(worker.paused())
        yield


def call_all(
    workers: list[Worker], operation: str, timeout: float = LONG_TIMEOUT, key: str = LOG, value: str = "{}"
) -> list[Call]:
    """Makes concurrent calls."""
    calls = [(worker, worker.submit(operation, key, timeout, value)) for worker in workers]
    return [worker.finish(call) for worker, call in calls]


def calls_of(workers: list[Worker]) -> list[Call]:
    return [call for worker in workers for call in worker.calls]


def expect(calls: list[Call], *outcomes: str) -> None:
    others = [str(call) for call in calls if not call.has_ended or call.outcome not in outcomes]
    assert not others, "\n".join([f"expected {outcomes}:", *others[:REPORTED_MAX]])


@contextmanager
def counting(cluster: Cluster, clerks: Clerks) -> Iterator[Workload]:
    """Increments almost without a pause. All succeed, and none is lost or doubled."""
    load = Workload(cluster, clerks, [(COUNTER, "increment"), (f"{{{LOG}}}{COUNTER}", "increment")])
    load.tick_seconds = PAUSE / 5
    with load.running():
        yield load
    expect(load.calls, OK)
    # `check` would take too long for so many calls.
    for key, operation in load.writers:
        sums = sorted(int(it.result) for it in load.calls if (it.key, it.operation) == (key, operation))
        assert sums == list(range(1, int(cluster.read(key)) + 1)), key


def check(cluster: Cluster, calls: list[Call]) -> None:
    """Completes the history with reads that use no Clerk, until the expiring key is gone, and checks it."""
    history = list(calls)

    def read(key: str) -> str:
        started, value = time.monotonic(), cluster.read(key)
        history.append(Call("test", "get", key, "", started, time.monotonic(), OK, value))
        return value

    wait_for("the expiry", lambda: not read(EXPIRING), pause=PAUSE)
    for key in sorted({*dict(WRITERS), *(call.key for call in calls)}):
        read(key)
    first_of_rule: dict[str, str] = {}
    for violation in violations(history):
        first_of_rule.setdefault(violation.partition(":")[0], violation)
    assert not first_of_rule, "\n".join(first_of_rule.values())
