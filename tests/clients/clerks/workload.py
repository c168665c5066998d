"""The same writers for each Clerk. All share four keys, and read their key after each write."""

import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from threading import Event

from processes import kill_all, wait_for

from .checker import OK, Call, marks_of
from .cluster import Cluster
from .worker import Worker

# With three shards, these two keys are in different ones. So neither waits for a batch of the other.
LOG = "log"
COUNTER = "counter"
EXPIRING = "expiring"
WRITES = {LOG: "append", COUNTER: "increment", "register": "put", EXPIRING: "put_with_ttl"}
# The key of each writer. A Clerk can combine those of the log.
WRITERS = [LOG, LOG, *WRITES]
TICK_SECONDS = 0.4
# No fault lasts this long.
LONG_TIMEOUT = 120
PAUSE = 0.1
LOSS_POLLS_MAX = 30


class Workload:
    def __init__(self, cluster: Cluster, commands: dict[str, list[str]]) -> None:
        self.cluster = cluster
        self.workers = [
            Worker(name, cluster.directory, command, cluster.clerk_settings)
            for name, command in commands.items()
        ]
        self.timeout = LONG_TIMEOUT
        self._threads = ThreadPoolExecutor(len(self.workers) * len(WRITERS))
        self._writers: list[Future[None]] = []
        self._stopping = Event()

    @property
    def calls(self) -> list[Call]:
        return [call for worker in self.workers for call in worker.calls]

    @contextmanager
    def running(self) -> Iterator["Workload"]:
        try:
            for worker in self.workers:
                worker.launch()
            # A session id is a log index. A fixed order repeats the ids in each new cluster.
            for worker in self.workers:
                worker.call("append", LOG, LONG_TIMEOUT)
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
        self._writers = [self._threads.submit(self._write, it, key) for it in self.workers for key in WRITERS]

    def stop(self) -> None:
        """Returns when all calls have ended."""
        self._stopping.set()
        for writer in self._writers:
            writer.result()
        for worker in self.workers:
            for call in worker.calls:
                worker.finish(call)

    def _write(self, worker: Worker, key: str) -> None:
        # All writers wake at the same time, so that their calls are concurrent even at a low rate.
        while not self._stopping.wait(TICK_SECONDS - time.monotonic() % TICK_SECONDS):
            worker.call(WRITES[key], key, self.timeout)
            worker.call("get", key, self.timeout)

    def wait_for_all(self, *outcomes: str) -> None:
        """Waits until all earlier calls have ended, and each Clerk has such outcomes of all operations."""
        since = time.monotonic()
        wanted = {(worker.name, it) for worker in self.workers for it in ["get", *WRITES.values()]}

        def missing() -> list[object]:
            for worker in self.workers:
                assert worker.is_running(), f"{worker.name} has ended: {worker.output()}"
            ended = [call for call in self.calls if call.started > since and call.has_ended]
            seen = {(call.client, call.operation) for call in ended if call.outcome in outcomes}
            return [*(wanted - seen), *(it for it in self.calls if it.started <= since and not it.has_ended)]

        wait_for(f"calls that end with {outcomes}", missing, lambda calls: not calls, pause=PAUSE)

    @contextmanager
    def paused(self) -> Iterator[None]:
        with ExitStack() as stack:
            for worker in self.workers:
                stack.enter_context(worker.paused())
            yield

    def lose_answers(self) -> list[Call]:
        """Mutes the cluster, and returns appends of each Clerk that are applied, but not answered.

        No call succeeds from now on, until the caller ends the muting.
        """
        lost = wait_for("a lost answer for each Clerk", self._try_to_lose_answers)
        self.start()
        return lost

    def _try_to_lose_answers(self) -> list[Call] | None:
        """Fails if a Clerk needs another answer first, as for a new connection or session."""
        self.stop()
        for worker in self.workers:
            worker.call("append", LOG, LONG_TIMEOUT)
        self.cluster.set_muted(True)
        calls = [worker.submit(WRITES[key], key, self.timeout) for worker in self.workers for key in WRITERS]
        for _ in range(LOSS_POLLS_MAX):
            time.sleep(PAUSE)
            applied = marks_of(self.cluster.read(LOG))
            lost = [call for call in calls if call.mark in applied]
            if len({call.client for call in lost}) == len(self.workers):
                return lost
        self.cluster.set_muted(False)
        return None
