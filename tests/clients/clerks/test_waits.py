"""All Clerks wait for a change of one key. After each fault, each returns the change, and no other state."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from threading import Event

from fleet import Node
from processes import SHORT_PAUSE, kill_all, wait_for

from .checker import OK, Call
from .cluster import USER, Cluster
from .test_nginx import behind_nginx, expect_no_event
from .test_streams import DEFAULT_TIMEOUT
from .worker import Clerks, Worker
from .workload import COUNTER, LONG_TIMEOUT, PAUSE, call_all, calls_of, check, expect, launched, paused

KEY = "setting"
ABSENT = "0:"
# After this time a Clerk sends its next Wait, which would hide a lost wake-up.
RENEWAL_SECONDS = 50
# A stopping node waits this long for calls that do not end.
DRAIN_SECONDS = 5
# The default of nginx.
CONCURRENT_STREAMS_MAX = 128


class Waiters:
    """Each Clerk follows KEY with its iterator, and with single waits. The test writes without a Clerk."""

    def __init__(self, cluster: Cluster, workers: list[Worker]) -> None:
        self.cluster = cluster
        self.workers = workers
        self.known = self.read()
        self.calls = [(it, it.submit("next_state", KEY, LONG_TIMEOUT, KEY)) for it in workers]
        self.expect(self.known)

    def read(self, node: Node | None = None) -> str:
        kv = self.cluster.kv("Get", node, key=KEY.encode()).kv
        return f"{kv.mod_revision}:{kv.value.decode()}"

    def put(self, value: str, node: Node | None = None) -> str:
        """Returns the new state. With the condition, a repeated call changes nothing."""
        revision = int(self.read(node).partition(":")[0])
        self.cluster.kv("Put", node, key=KEY.encode(), value=value.encode(), if_mod_revision=revision)
        return self.read(node)

    def submit(self, single_waits: int = 1) -> None:
        requests = [("next_state", KEY), *single_waits * [("wait", self.known)]]
        self.calls = [
            (worker, worker.submit(operation, KEY, LONG_TIMEOUT, value))
            for worker in self.workers
            for operation, value in requests
        ]

    def start(self, single_waits: int = 1) -> None:
        """Returns when the leader keeps all waits, so that no Clerk polls."""
        self.wait_for_count(0)
        self.submit(single_waits)
        self.wait_for_count(len(self.calls))

    def wait_for_count(self, count: int) -> None:
        def waiters() -> float:
            assert not count or not self.ended(), self.ended()
            return self.cluster.metric("distribkv_key_waiters")

        wait_for(f"{count} waiters", waiters, lambda it: it >= count if count else it == 0, pause=SHORT_PAUSE)

    def ended(self) -> list[Call]:
        return [call for _, call in self.calls if call.has_ended]

    def expect(self, state: str) -> None:
        for worker, call in self.calls:
            assert (worker.finish(call).outcome, call.result) == (OK, state), call
            assert call.ended < call.started + RENEWAL_SECONDS, f"only the next Wait has ended {call}"
        self.known = state

    def change(self, value: str, node: Node | None = None) -> None:
        self.expect(self.put(value, node))


@contextmanager
def waiting(cluster: Cluster, clerks: Clerks, single_waits: int = 1) -> Iterator[Waiters]:
    """The block begins with waits in flight, and ends them. Then the Clerks must use `KV.Wait` again."""
    cluster.kv("Put", key=KEY.encode(), value=b"first", if_mod_revision=0)
    with launched(cluster, clerks) as workers:
        waiters = Waiters(cluster, workers)
        waiters.start(single_waits)
        yield waiters
        waiters.start()
        waiters.change("last")


def another(cluster: Cluster, node: Node) -> Node:
    return next(it for it in cluster.nodes if it is not node)


def test_events(cluster: Cluster, clerks: Clerks) -> None:
    cluster.keep_one_node()
    cluster.start()
    on_key = partial(cluster.kv, key=KEY.encode())

    def set_ttl(ttl_ms: int | None) -> None:
        batch = cluster.kv("ShardBatch", operations=[{"set_ttl": {"key": KEY.encode(), "ttl_ms": ttl_ms}}])
        assert batch.outcomes[0].set_ttl.succeeded, batch

    with waiting(cluster, clerks) as waiters:
        waiters.change("first")
        waiters.start()
        on_key("Delete")
        waiters.expect(ABSENT)
        waiters.start()
        waiters.change("created")

        waiters.start()
        answers = partial(cluster.metric, "grpc_server_handled_total", '"Wait"')
        before = answers()
        for ttl_ms in [3_600_000, None, 7_200_000]:
            set_ttl(ttl_ms)
        assert not on_key("Put", value=b"refused", if_mod_revision=0).succeeded
        time.sleep(3 * PAUSE)
        assert before > 0 and (answers(), waiters.ended()) == (before, [])
        set_ttl(1)
        waiters.expect(ABSENT)

        # These changes happen between two waits.
        waiters.put("skipped")
        state = waiters.put("current")
        waiters.submit()
        waiters.expect(state)


def test_kills(cluster: Cluster, clerks: Clerks) -> None:
    """Of the leader, and then of all nodes, for longer than the timeout of a call."""
    cluster.start_secure()
    with waiting(cluster, clerks) as waiters:
        leader = cluster.leader_of(KEY)
        leader.kill()
        waiters.change("killed", another(cluster, leader))
        waiters.start()
        kill_all(cluster.nodes)
        time.sleep(DEFAULT_TIMEOUT + 1)
        cluster.start()
        waiters.wait_for_count(len(waiters.calls))
        waiters.change("restarted")


def test_frozen_leader(cluster: Cluster, clerks: Clerks) -> None:
    cluster.start()
    with waiting(cluster, clerks) as waiters:
        leader = cluster.leader_of(KEY)
        with leader.paused():
            waiters.change("meanwhile", another(cluster, leader))
            # The node wakes up with the old state.
            waiters.submit()
        waiters.wait_for_count(len(waiters.calls))
        waiters.change("thawed")


def test_graceful_stop(cluster: Cluster, clerks: Clerks) -> None:
    cluster.start()
    with waiting(cluster, clerks) as waiters:
        leader = cluster.leader_of(KEY)
        began = time.monotonic()
        leader.stop()
        assert time.monotonic() < began + DRAIN_SECONDS, "the node has waited for its waiters"
        assert leader.process and leader.process.returncode == 0, leader.output()
        waiters.wait_for_count(len(waiters.calls))
        waiters.change("stopped", another(cluster, leader))
        leader.start()


def test_nat(cluster: Cluster, clerks: Clerks) -> None:
    """Only their pings show the Clerks that no answer will come."""
    cluster.start()
    with waiting(cluster, clerks) as waiters:
        for relay in cluster.relays:
            relay.drop_connections()
        waiters.change("dropped")


def test_lost_answers(cluster: Cluster, clerks: Clerks) -> None:
    cluster.start()
    with waiting(cluster, clerks) as waiters:
        cluster.set_muted(True)
        waiters.put("lost")
        waiters.wait_for_count(0)
        state = waiters.put("current")
        time.sleep(3 * PAUSE)
        cluster.set_muted(False)
        waiters.expect(state)


def test_wiped_cluster(cluster: Cluster, clerks: Clerks) -> None:
    """Only the value shows the change."""
    cluster.start()
    with waiting(cluster, clerks) as waiters:
        with paused(waiters.workers):
            cluster.wipe()
            cluster.start()
            state = waiters.put("wiped")
            assert state == waiters.known.replace("first", "wiped")
        waiters.expect(state)


def test_restore_with_other_shards(cluster: Cluster, clerks: Clerks) -> None:
    """The key returns to its earlier value."""
    cluster.start()
    with waiting(cluster, clerks) as waiters:
        backup = cluster.back_up()
        waiters.change("newer")
        waiters.start()
        cluster.restore_with_shards(5, backup)
        assert cluster.read(KEY) == "first"
        waiters.expect(waiters.read())


def test_expired_token(cluster: Cluster, clerks: Clerks) -> None:
    ttl = 2
    cluster.keep_one_node()
    cluster.nodes[0].settings["auth-token-ttl"] = ttl
    cluster.start_secure()
    logins = partial(cluster.metric, "grpc_server_handled_total", '"Authenticate"')
    with waiting(cluster, clerks) as waiters:
        with paused(waiters.workers):
            time.sleep(2 * ttl)
            before = logins()
            state = waiters.put("expired")
        waiters.expect(state)
    assert logins() >= before + len(clerks), "a Clerk has used an expired token"


def test_revoked_permission(cluster: Cluster, clerks: Clerks) -> None:
    """The token stays valid, so only the check before the answer protects the value."""
    cluster.keep_one_node()
    cluster.start_secure()
    with launched(cluster, clerks) as workers:
        waiters = Waiters(cluster, workers)
        waiters.start()
        cluster.nodes[0].kvctl("user", "revoke-role", USER, "root")
        state = waiters.put("secret")
        for worker, call in waiters.calls:
            assert worker.finish(call).outcome != OK and "permission" in call.result.lower(), call
        cluster.nodes[0].kvctl("user", "grant-role", USER, "root")
        assert {it.result for it in call_all(workers, "wait", key=KEY, value=ABSENT)} == {state}


def test_move(cluster: Cluster, clerks: Clerks) -> None:
    """The leader leaves the cluster, and a node that lacked the shard gets it."""
    cluster.add_founders(1)
    cluster.start()
    cluster.nodes[0].kvctl("placement", "set", "--replicas=3")
    cluster.nodes[0].kvctl("placement", "--wait")
    with waiting(cluster, clerks) as waiters:
        leader = cluster.leader_of(KEY)
        another(cluster, leader).kvctl("member", "remove", leader.name)
        wait_for(f"the exit of {leader.name}", lambda: not leader.is_running(), pause=PAUSE)
        cluster.relays.pop(cluster.nodes.index(leader)).close()
        cluster.nodes.remove(leader)
        assert all(it == set(cluster.nodes) for it in cluster.holders().values())
        waiters.wait_for_count(len(waiters.calls))
        waiters.change("moved")


def test_behind_nginx(cluster: Cluster, clerks: Clerks) -> None:
    """It ends each Wait early. Each Clerk has more waits than fit on one connection."""
    log = cluster.directory / "nginx.log"
    with (
        behind_nginx(cluster, "grpc_read_timeout 4s;"),
        waiting(cluster, clerks, CONCURRENT_STREAMS_MAX + 1) as waiters,
    ):
        while log.read_text().count("timed out") < len(waiters.calls):
            expect(call_all(waiters.workers, "increment", DEFAULT_TIMEOUT, COUNTER), OK)
            assert time.monotonic() < waiters.calls[0][1].started + RENEWAL_SECONDS, "nginx ends no Wait"
            time.sleep(PAUSE)
        waiters.wait_for_count(len(waiters.calls))
        waiters.change("renewed")
        expect_no_event(waiters.workers, "node lost")


def test_busy_key(cluster: Cluster, clerks: Clerks) -> None:
    """The Clerks increment a counter and follow it, while its leader dies. Each state counts as a read."""
    cluster.start()
    stopping = Event()

    def increment(worker: Worker) -> None:
        while not stopping.wait(PAUSE / 2):
            worker.call("increment", COUNTER, LONG_TIMEOUT)

    def follow(worker: Worker) -> None:
        states = []
        while not stopping.is_set():
            states.append(worker.call("next_state", COUNTER, LONG_TIMEOUT, COUNTER).result)
        assert len(set(states)) == len(states), f"{worker.name} has repeated a state: {states}"

    def wait_for_states() -> None:
        since = time.monotonic()

        def fewest() -> int:
            return min(sum(it.mark == COUNTER and it.started > since for it in w.calls) for w in workers)

        wait_for("ten states for each Clerk", fewest, lambda it: it > 10, pause=PAUSE)

    with ThreadPoolExecutor(2 * len(clerks)) as threads, launched(cluster, clerks) as workers:
        loops = [threads.submit(loop, it) for loop in [increment, follow] for it in workers]
        try:
            wait_for_states()
            leader = cluster.leader_of(COUNTER)
            leader.kill()
            wait_for_states()
            leader.start()
            wait_for_states()
        finally:
            stopping.set()
        while not all(it.done() for it in loops):
            call_all(workers, "increment", key=COUNTER)
        for loop in loops:
            loop.result()
    expect(calls_of(workers), OK)
    check(cluster, [as_read(it) if it.operation == "next_state" else it for it in calls_of(workers)])


def as_read(wait: Call) -> Call:
    return replace(wait, operation="get", result=wait.result.partition(":")[2])


def test_upgrade(cluster: Cluster, clerks: Clerks, released_programs: Path) -> None:
    """The Clerks poll the nodes of 0.6.0, and return to `KV.Wait` after the finalization."""
    current, cluster.store.program = cluster.store.program, released_programs / "kvserver"
    cluster.start()
    with launched(cluster, clerks) as workers:
        waiters = Waiters(cluster, workers)
        for value in ["created", "changed"]:
            waiters.submit()
            time.sleep(5 * PAUSE)
            waiters.change(value)
        waiters.submit()
        cluster.store.program = current
        for node in cluster.nodes:
            node.restart()
        assert cluster.metric("distribkv_key_waiters") == 0
        cluster.nodes[0].kvctl("cluster", "finalize")
        waiters.wait_for_count(len(waiters.calls))
        waiters.change("finalized")
