"""The faults that concern the streams of Rust and Go. Python's unary calls go through them too."""

import time
from functools import partial
from itertools import combinations, count
from queue import SimpleQueue
from typing import Any

import pytest
from distribkv.v1 import kv_pb2, kv_pb2_grpc

from processes import WAIT_SECONDS, kill_all, start_all, wait_for

from .checker import OK
from .cluster import USER, Cluster
from .worker import Clerks, Worker
from .workload import (
    COUNTER,
    LOG,
    LONG_TIMEOUT,
    PAUSE,
    call_all,
    calls_of,
    check,
    counting,
    expect,
    has_stream,
    idle_workers,
    launched,
    paused,
    use_streams,
)

DEFAULT_TIMEOUT = 10
# A write of this size still travels on a stream.
PIECE = "x" * 30_000 + "{}"


def get_item(tag: int, key: str) -> Any:
    batch = {"operations": [{"get": {"key": key.encode()}}]}
    return kv_pb2.ExchangeRequest(items=[{"tag": tag, "timeout_ms": 1000 * LONG_TIMEOUT, "request": batch}])


def require_exchange(cluster: Cluster) -> None:
    if not cluster.has_exchange:
        pytest.skip("this server has no KV.Exchange")


def test_graceful_stop(cluster: Cluster, clerks: Clerks) -> None:
    """Open streams must not keep the node from its own exit."""
    cluster.start()
    with counting(cluster, clerks) as load:
        leader = cluster.leader_of(COUNTER)
        load.stop()
        use_streams(cluster, load.workers, COUNTER)
        load.timeout = DEFAULT_TIMEOUT
        load.start()
        load.wait_for_all(OK)
        leader.stop()
        assert leader.process and leader.process.returncode == 0, leader.output()
        load.wait_for_all(OK)
        load.stop()
        use_streams(cluster, load.workers, COUNTER)
        leader.start()


def test_leaderless_shard(cluster: Cluster, clerks: Clerks) -> None:
    """All calls go to the first node, so that one stream carries both shards."""
    cluster.settings["shards"] = 8
    for node in cluster.nodes:
        node.settings |= cluster.settings
    cluster.add_founders(2)
    cluster.start()
    require_exchange(cluster)
    cluster.nodes[0].kvctl("placement", "set", "--replicas=3")
    cluster.nodes[0].kvctl("placement", "--wait")
    holders = cluster.holders()
    # The other three nodes are a quorum of the system group.
    victims, stuck, fast = next(
        (pair, stuck, fast)
        for pair in combinations(cluster.nodes[1:], 2)
        for stuck in holders
        for fast in holders
        if holders[stuck].issuperset(pair) and not holders[fast].issuperset(pair)
    )
    for relay in cluster.relays[1:]:
        relay.ports = []
    requests: SimpleQueue[Any] = SimpleQueue()
    with idle_workers(cluster, clerks) as workers, cluster.channel() as channel:
        expect(call_all(workers, "increment", key=stuck), OK)
        kill_all(victims)
        expect(call_all(workers, "increment", key=fast), OK)
        use_streams(cluster, workers, fast)
        waiting = [(worker, worker.submit("increment", stuck, LONG_TIMEOUT)) for worker in workers]
        # A Clerk's attempt ends soon. This item stays on its stream until the shard has a leader.
        answers = kv_pb2_grpc.KVStub(channel).Exchange(iter(requests.get, None), timeout=WAIT_SECONDS)
        requests.put(get_item(0, stuck))
        for tag in range(1, 50):
            requests.put(get_item(tag, fast))
            assert [(it.tag, it.HasField("response")) for it in next(answers).answers] == [(tag, True)]
            expect(call_all(workers, "increment", DEFAULT_TIMEOUT, fast), OK)
        assert not any(call.has_ended for _, call in waiting)
        start_all(victims)
        requests.put(None)
        assert [it.tag for response in answers for it in response.answers] == [0]
        expect([worker.finish(call) for worker, call in waiting], OK)
    check(cluster, calls_of(workers))


def test_reader_that_never_reads(cluster: Cluster, clerks: Clerks) -> None:
    """It asks for answers just below the size that a node withholds, and for as many as the node accepts."""
    growth_max = 256 << 20
    cluster.keep_one_node()
    cluster.start()
    require_exchange(cluster)
    resident_bytes = partial(cluster.metric, "process_resident_memory_bytes")
    with idle_workers(cluster, clerks) as workers, cluster.channel() as channel:
        expect(call_all(workers[:2], "append", key="large", value=PIECE), OK)
        before, items = resident_bytes(), [cluster.items()]

        def has_stalled() -> bool:
            assert resident_bytes() < before + growth_max
            items.append(cluster.items())
            return items[0] < items[-1] and items[-10:] == items[-1:] * 10

        stream = kv_pb2_grpc.KVStub(channel).Exchange(get_item(tag, "large") for tag in count())
        wait_for("the end of the node's answers", has_stalled, pause=PAUSE)
        expect(call_all(workers, "increment", key=COUNTER) + call_all(workers, "get", key="large"), OK)
        use_streams(cluster, workers)
        assert resident_bytes() < before + growth_max
        assert not stream.done()
    check(cluster, calls_of(workers))


def test_expired_token(cluster: Cluster, clerks: Clerks) -> None:
    """The paused Clerks cannot close their streams. They log in again, and return to streams."""
    ttl = 2
    cluster.keep_one_node()
    cluster.nodes[0].settings["auth-token-ttl"] = ttl
    cluster.start_secure()
    logins = partial(cluster.metric, "grpc_server_handled_total", '"Authenticate"')
    with idle_workers(cluster, clerks) as workers:
        with paused(workers):
            # A look at the token would renew it.
            time.sleep(2 * ttl)
        for worker in workers:
            before = logins()
            worker.call("increment", COUNTER, DEFAULT_TIMEOUT)
            assert logins() > before, f"{worker.name} has used an expired token"
        use_streams(cluster, workers)
    check(cluster, calls_of(workers))
    expect(calls_of(workers), OK)


def test_revoked_permission(cluster: Cluster, clerks: Clerks) -> None:
    """The token stays valid, so only the check of each item protects the keys."""
    cluster.keep_one_node()
    cluster.start_secure()
    kvctl = cluster.nodes[0].kvctl
    with idle_workers(cluster, clerks) as workers:
        expect(call_all(workers, "increment", key=COUNTER), OK)
        kvctl("user", "revoke-role", USER, "root")
        revoked = time.monotonic()
        for worker in workers:
            before = cluster.metric("distribkv_exchange_items_total")
            worker.call("increment", COUNTER, DEFAULT_TIMEOUT)
            worker.call("get", COUNTER, DEFAULT_TIMEOUT)
            if has_stream(cluster, worker):
                assert cluster.metric("distribkv_exchange_items_total") > before, worker.name
        for call in calls_of(workers):
            assert call.started < revoked or "permission" in call.result.lower(), call
        kvctl("user", "grant-role", USER, "root")
        expect(call_all(workers, "increment", key=COUNTER), OK)
        use_streams(cluster, workers)
    check(cluster, calls_of(workers))


def test_nat(cluster: Cluster, clerks: Clerks) -> None:
    """It drops the connections to all nodes, while their streams are open."""
    cluster.start()
    with counting(cluster, clerks) as load:
        load.stop()
        use_streams(cluster, load.workers, COUNTER)
        for relay in cluster.relays:
            relay.drop_connections()
        load.timeout = DEFAULT_TIMEOUT
        load.start()
        load.wait_for_all(OK)
        load.stop()
        use_streams(cluster, load.workers, COUNTER)


def test_slow_link(cluster: Cluster, clerks: Clerks) -> None:
    """Appends build values of almost 1 MiB. Their reads outlast an attempt, beside small writes."""
    cluster.keep_one_node()
    cluster.start()
    cluster.relays[0].round_trip = 0.05
    cluster.relays[0].bytes_per_second = 300_000

    def submit_all(workers: list[Worker], operation: str, value: str = "{}") -> None:
        calls = [(it, it.submit(operation, f"{{{LOG}}}{it.name}", LONG_TIMEOUT, value)) for it in workers]
        expect(call_all(workers, "increment", key=COUNTER), OK)
        expect([worker.finish(call) for worker, call in calls], OK)

    with idle_workers(cluster, clerks) as workers:
        for _ in range(34):
            submit_all(workers, "append", PIECE)
        submit_all(workers, "get")
        for worker in workers:
            wait_for(f"a withheld answer for {worker.name}", partial(is_withheld, cluster, worker))
    check(cluster, calls_of(workers))
    expect(calls_of(workers), OK)


def is_withheld(cluster: Cluster, worker: Worker) -> bool:
    use_streams(cluster, [worker])
    before = cluster.items("withheld")
    worker.call("get", f"{{{LOG}}}{worker.name}", LONG_TIMEOUT)
    return cluster.items("withheld") > before or not has_stream(cluster, worker)


def test_tls_with_a_long_round_trip(cluster: Cluster, clerks: Clerks) -> None:
    """The handshakes and Identify together outlast an attempt, but not the default timeout of a call."""
    cluster.keep_one_node()
    cluster.start_secure()
    cluster.relays[0].round_trip = 0.75
    with launched(cluster, clerks) as workers:
        expect(call_all(workers, "increment", DEFAULT_TIMEOUT, COUNTER), OK)
    check(cluster, calls_of(workers))
