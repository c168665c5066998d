"""The Clerks behind nginx, with its default timeouts and limits."""

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from processes import wait_for
from proxies import Nginx

from .checker import OK, UNKNOWN
from .cluster import Cluster
from .test_streams import PIECE
from .worker import STREAMING, Clerks, Worker
from .workload import (
    LONG_TIMEOUT,
    PAUSE,
    Workload,
    call_all,
    calls_of,
    check,
    counting,
    expect,
    has_stream,
    idle_workers,
    use_streams,
)

EXCHANGE = "/distribkv.v1.KV/Exchange"
# The defaults of nginx: `keepalive_requests`, `client_max_body_size`, and the longest of its timeouts.
REQUESTS_MAX = 1000
BODY_BYTES_MAX = 1 << 20
KEEPALIVE_SECONDS = 75
# The default of the Clerks.
ATTEMPT_TIMEOUT = 2


@contextmanager
def behind_nginx(cluster: Cluster, directives: str = "") -> Iterator[Path]:
    """Starts one node, its relay and nginx in a row. Returns the access log."""
    cluster.keep_one_node()
    log = cluster.directory / "access.log"
    directives += f"access_log {log};"
    with Nginx(cluster.directory, cluster.relays[0].server_address[1], directives) as nginx:
        cluster.nodes[0].settings["advertise-client-urls"] = f"http://{nginx.address}"
        cluster.clerk_settings["CLERK_ENDPOINTS"] = nginx.address
        cluster.start()
        cluster.wait_until_identified()
        nginx.start()
        yield log


def expect_no_event(workers: list[Worker], pattern: str) -> None:
    for worker in workers:
        assert not re.search(pattern, worker.output()), f"{worker.name}: {worker.output()}"


@pytest.mark.parametrize("outcome", [OK, UNKNOWN])
def test_cut_stream(cluster: Cluster, clerks: Clerks, outcome: str) -> None:
    """nginx loses the node, and ends the streams on intact connections. For UNKNOWN, it stays cut off."""
    with behind_nginx(cluster), Workload(cluster, clerks).running() as load:
        load.timeout = LONG_TIMEOUT if outcome == OK else ATTEMPT_TIMEOUT
        lost = load.lose_answers()
        if outcome == UNKNOWN:
            cluster.relays[0].ports = []
        cluster.set_muted(False)
        load.stop()
    check(cluster, load.calls)
    expect(lost, outcome)
    if outcome == OK:
        expect(load.calls, OK)


@pytest.mark.parametrize(
    ("directives", "pings"), [("", REQUESTS_MAX), ("keepalive_requests 50;", 150)], ids=["default", "early"]
)
def test_routine_goaway(cluster: Cluster, clerks: Clerks, directives: str, pings: int) -> None:
    """A stream is one request, so pings use up the connections."""
    with behind_nginx(cluster, directives) as log, counting(cluster, clerks) as load:
        for _ in range(pings // 10):
            call_all(10 * load.workers, "ping")
        load.wait_for_all(OK)
        load.stop()
        use_streams(cluster, load.workers)
        assert log.read_text().count("/Identify") >= 2 * len(clerks)
        expect_no_event(load.workers, "node lost|retrying")


def test_body_size(cluster: Cluster, clerks: Clerks) -> None:
    """nginx counts all items of a stream as one body."""
    puts = 3 * BODY_BYTES_MAX // len(PIECE)
    with behind_nginx(cluster), idle_workers(cluster, clerks) as workers:
        for worker in workers:
            if has_stream(cluster, worker):
                before = cluster.items()
                for _ in range(puts):
                    worker.call("put", "register", ATTEMPT_TIMEOUT, PIECE)
                assert (cluster.items() - before) * len(PIECE) > BODY_BYTES_MAX, worker.name
        expect_no_event(workers, "node lost|retrying")
    check(cluster, calls_of(workers))
    expect(calls_of(workers), OK)
    assert "too large" not in (cluster.directory / "nginx.log").read_text()


def test_timeouts(cluster: Cluster, clerks: Clerks) -> None:
    """Idle and busy Clerks outlast them. nginx ends none of their streams."""
    idle_clerks = {f"idle-{name}": command for name, command in clerks.items()}
    with (
        behind_nginx(cluster),
        idle_workers(cluster, idle_clerks) as idle,
        counting(cluster, clerks) as load,
    ):
        time.sleep(KEEPALIVE_SECONDS + 5)
        load.stop()
        expect(call_all(idle, "append"), OK)
        use_streams(cluster, idle + load.workers)
        expect_no_event(idle + load.workers, "node lost")
    assert "timed out" not in (cluster.directory / "nginx.log").read_text()


@pytest.mark.parametrize(
    "for_streams",
    ["return 404;", "return 502;", "proxy_pass http://{node};"],
    ids=["unknown_route", "bad_gateway", "buffered"],
)
def test_without_streams(cluster: Cluster, clerks: Clerks, for_streams: str) -> None:
    """No call has the time to wait for an attempt on a stream. `proxy_pass` first reads the whole request."""
    cluster.passes_streams = False
    route = f"location = {EXCHANGE} {{ {for_streams.format(node=cluster.relays[0].address)} }}"
    with behind_nginx(cluster, route) as log, counting(cluster, clerks) as load:
        load.timeout = ATTEMPT_TIMEOUT
        wait_for(
            "the end of each probe", lambda: log.read_text().count(EXCHANGE) >= len(STREAMING), pause=PAUSE
        )
        for _ in range(10):
            load.wait_for_all(OK)
        assert log.read_text().count(EXCHANGE) < 3 * len(STREAMING), "a Clerk repeats its probe at once"
        expect_no_event(load.workers, "node lost|retrying")
    assert cluster.items() == 0
