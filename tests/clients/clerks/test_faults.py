"""The Clerks of Rust, Go and Python go through each fault together. It lasts until it has had its effect."""

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from time import monotonic

import pytest

from fleet import Store
from processes import kill_all, start_all, wait_for

from .checker import OK, UNAUTHENTICATED, UNAVAILABLE, UNKNOWN, Call, violations
from .cluster import PASSWORD, Cluster
from .relay import Relay
from .worker import Worker, commands
from .workload import EXPIRING, LOG, LONG_TIMEOUT, PAUSE, WRITES, Workload

Clerks = dict[str, list[str]]
REPORTED_MAX = 10


@pytest.fixture
def clerks(request: pytest.FixtureRequest) -> Clerks:
    return commands(Path(request.config.getoption("--installed")))


@pytest.fixture
def cluster(kvserver: Store, directory: Path) -> Iterator[Cluster]:
    with TemporaryDirectory(dir=directory) as name, closing(Cluster(kvserver.program, Path(name))) as cluster:
        yield cluster


def expect(calls: list[Call], *outcomes: str) -> None:
    others = [str(call) for call in calls if not call.has_ended or call.outcome not in outcomes]
    assert not others, "\n".join([f"expected {outcomes}:", *others[:REPORTED_MAX]])


def check(cluster: Cluster, calls: list[Call]) -> None:
    """Completes the history with reads that use no Clerk, until the expiring key is gone, and checks it."""
    history = list(calls)

    def read(key: str) -> str:
        started, value = monotonic(), cluster.read(key)
        history.append(Call("test", "get", key, "", started, monotonic(), OK, value))
        return value

    wait_for("the expiry", lambda: not read(EXPIRING), pause=PAUSE)
    for key in WRITES:
        read(key)
    first_of_rule: dict[str, str] = {}
    for violation in violations(history):
        first_of_rule.setdefault(violation.partition(":")[0], violation)
    assert not first_of_rule, "\n".join(first_of_rule.values())


def test_kills(cluster: Cluster, clerks: Clerks) -> None:
    """Of two leaders, and then of all nodes. Each dies with answers that no Clerk has received."""
    cluster.start_secure()
    with Workload(cluster, clerks).running() as load:
        for _ in range(2):
            load.lose_answers()
            leader = cluster.leader_of(LOG)
            leader.kill()
            cluster.set_muted(False)
            load.wait_for_all(OK)
            leader.start()
        load.lose_answers()
        kill_all(cluster.nodes)
        cluster.set_muted(False)
        cluster.start()
        load.wait_for_all(OK)
    check(cluster, load.calls)
    expect(load.calls, OK)


def test_frozen_node(cluster: Cluster, clerks: Clerks) -> None:
    cluster.start()
    with Workload(cluster, clerks).running() as load:
        with cluster.leader_of(LOG).paused():
            load.wait_for_all(OK)
        # The node now finds old copies of the writes in its sockets.
        load.wait_for_all(OK)
    check(cluster, load.calls)
    expect(load.calls, OK)


def test_frozen_node_behind_one_address(cluster: Cluster, clerks: Clerks) -> None:
    """No advertised address works. The frozen node has all connections, and gets each third new one."""
    cluster.start()
    for relay in cluster.relays:
        relay.ports = []
    leader = cluster.leader_of(LOG)
    with closing(Relay([leader.client_port])) as proxy:
        cluster.clerk_settings["CLERK_ENDPOINTS"] = proxy.address
        with Workload(cluster, clerks).running() as load:
            with leader.paused():
                proxy.ports = [node.client_port for node in cluster.nodes]
                load.wait_for_all(OK)
            load.wait_for_all(OK)
    check(cluster, load.calls)
    expect(load.calls, OK)


def test_lost_answers(cluster: Cluster, clerks: Clerks) -> None:
    cluster.start()
    with Workload(cluster, clerks).running() as load:
        for _ in range(3):
            load.lose_answers()
            cluster.set_muted(False)
            load.wait_for_all(OK)
    check(cluster, load.calls)
    expect(load.calls, OK)


def test_a_resend_under_a_new_id_is_caught(cluster: Cluster, clerks: Clerks) -> None:
    cluster.clerk_settings["CLERK_RESENDS_UNDER_NEW_ID"] = "1"
    with pytest.raises(AssertionError, match="applied more than once"):
        test_lost_answers(cluster, {"rust": clerks["rust"]})


def test_faults_beyond_the_deadline(cluster: Cluster, clerks: Clerks) -> None:
    """First no answer arrives, and then the cluster has no quorum."""
    cluster.start()
    with Workload(cluster, clerks).running() as load:
        load.timeout = 1
        lost = load.lose_answers()
        load.wait_for_all(UNKNOWN, UNAVAILABLE)
        kill_all(cluster.nodes[1:])
        cluster.set_muted(False)
        load.wait_for_all(UNKNOWN, UNAVAILABLE)
        load.timeout = LONG_TIMEOUT
        start_all(cluster.nodes[1:])
        healed = monotonic()
        load.wait_for_all(OK)
    check(cluster, load.calls)
    expect(lost, UNKNOWN)
    expect(load.calls, OK, UNKNOWN, UNAVAILABLE)
    expect([call for call in load.calls if call.started > healed], OK)


def test_pause_beyond_the_session(cluster: Cluster, clerks: Clerks) -> None:
    """A stored answer ends with its session. An idle Clerk loses nothing."""
    cluster.clerk_settings["CLERK_SESSION_TTL"] = "5"
    cluster.start()
    with Workload(cluster, clerks).running() as load:
        lost = load.lose_answers()
        with load.paused():
            cluster.set_muted(False)
            cluster.wait_until_sessions_expire()
        load.wait_for_all(OK)
        load.stop()
        with load.paused():
            cluster.wait_until_sessions_expire()
        expect([worker.call("append", LOG, LONG_TIMEOUT) for worker in load.workers], OK)
    check(cluster, load.calls)
    expect(lost, UNKNOWN)
    expect(load.calls, OK, UNKNOWN)


def test_changed_password(cluster: Cluster, clerks: Clerks) -> None:
    cluster.start_secure()
    with Workload(cluster, clerks).running() as load:
        # The same password only revokes the tokens.
        cluster.set_password(PASSWORD)
        load.wait_for_all(OK)
        load.stop()
        expect(load.calls, OK)
        lost = load.lose_answers()
        cluster.set_password("another")
        cluster.set_muted(False)
        # The nodes throttle the wrong password, so running writers would compete for the few logins.
        load.stop()
        expect([worker.call("append", LOG, LONG_TIMEOUT) for worker in load.workers], UNAUTHENTICATED)
        cluster.set_password(PASSWORD)
        load.start()
        load.wait_for_all(OK)
    check(cluster, load.calls)
    expect(lost, UNKNOWN)
    expect(load.calls, OK, UNKNOWN, UNAUTHENTICATED)


@contextmanager
def idle_workers(cluster: Cluster, clerks: Clerks) -> Iterator[list[Worker]]:
    """Each has one session."""
    workers = Workload(cluster, clerks).workers
    try:
        for worker in workers:
            worker.launch()
        expect(append_once(workers, LONG_TIMEOUT), OK)
        yield workers
    finally:
        kill_all(workers)


def append_once(workers: list[Worker], timeout: int) -> list[Call]:
    calls = {worker: worker.submit("append", LOG, timeout) for worker in workers}
    return [worker.finish(call) for worker, call in calls.items()]


def abandon_a_write(cluster: Cluster, workers: list[Worker]) -> None:
    cluster.set_muted(True)
    expect(append_once(workers, 1), UNKNOWN)
    cluster.set_muted(False)


def test_switched_access_control(cluster: Cluster, clerks: Clerks) -> None:
    """The shard ends the sessions, so no Clerk waits for their time to live, which exceeds the timeout."""
    cluster.keep_one_node()
    cluster.start_secure()
    with idle_workers(cluster, clerks) as workers:
        abandon_a_write(cluster, workers)
        cluster.nodes[0].kvctl("auth", "disable")
        cluster.nodes[0].kvctl("auth", "enable")
        expect(append_once(workers, 30), OK)


def test_certificate_with_another_login(cluster: Cluster, clerks: Clerks) -> None:
    """The login is told that the certificate's session has ended, but the shard still has it."""
    cluster.keep_one_node()
    cluster.start_secure()
    kvctl = cluster.nodes[0].kvctl
    kvctl("user", "add", f"client:{PASSWORD}")
    kvctl("user", "grant-role", "client", "root")
    kvctl("auth", "disable")
    with idle_workers(cluster, clerks) as workers:
        # The Clerks have no token, and need none until their certificate is refused.
        kvctl("auth", "enable")
        expect(append_once(workers, LONG_TIMEOUT), OK)
        abandon_a_write(cluster, workers)
        kvctl("user", "delete", "client")
        expect([worker.call("get", LOG, LONG_TIMEOUT) for worker in workers], OK)
        expect(append_once(workers, 3), UNAVAILABLE)


def test_restore_with_other_shards(cluster: Cluster, clerks: Clerks) -> None:
    """The backup has all acknowledged writes, and some that a resend would apply again."""
    cluster.start_secure()
    with Workload(cluster, clerks).running() as load:
        lost = load.lose_answers()
        with load.paused():
            cluster.set_muted(False)
            cluster.restore_with_shards(5)
        load.wait_for_all(OK)
    check(cluster, load.calls)
    expect(lost, UNKNOWN)
    expect(load.calls, OK, UNKNOWN)


def test_wiped_cluster(cluster: Cluster, clerks: Clerks) -> None:
    """New Clerks get the session ids of the old ones, which then return with writes to resend."""
    cluster.start()
    # Elections take log indexes too. These sessions bring both clusters to the same index.
    last_id = max(cluster.open_session(LOG) for _ in range(10))
    with ExitStack() as stack:
        old = stack.enter_context(Workload(cluster, clerks).running())
        old.wait_for_all(OK)
        lost = old.lose_answers()
        with old.paused():
            check(cluster, old.calls)
            cluster.wipe()
            wiped = monotonic()
            cluster.set_muted(False)
            cluster.start()
            wait_for("the same session id", lambda: cluster.open_session(LOG) >= last_id, pause=0)
            new_clerks = {f"new-{name}": command for name, command in clerks.items()}
            new = stack.enter_context(Workload(cluster, new_clerks).running())
            # Its sequences stay below the old ones, which would acknowledge them.
            new.stop()
        old.wait_for_all(OK)
        new.start()
        new.wait_for_all(OK)
    # The old cluster has applied the lost writes, so the new one must not have them.
    check(cluster, [call for call in old.calls + new.calls if call.ended > wiped and call not in lost])
    expect(lost, UNKNOWN)
    expect(old.calls, OK, UNKNOWN)
    expect(new.calls, OK)
