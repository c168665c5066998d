"""The Clerks of Rust, Go and Python go through each fault together. It lasts until it has had its effect."""

from contextlib import ExitStack, closing
from time import monotonic

import pytest

from processes import kill_all, start_all, wait_for

from .checker import OK, UNAUTHENTICATED, UNAVAILABLE, UNKNOWN
from .cluster import PASSWORD, Cluster
from .relay import Relay
from .worker import Clerks, Worker
from .workload import (
    LOG,
    LONG_TIMEOUT,
    Workload,
    call_all,
    calls_of,
    check,
    expect,
    idle_workers,
    launched,
    paused,
)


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
        with paused(load.workers):
            cluster.set_muted(False)
            cluster.wait_until_sessions_expire()
        load.wait_for_all(OK)
        load.stop()
        with paused(load.workers):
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


def test_wrong_password_under_load(cluster: Cluster, clerks: Clerks) -> None:
    """The node soon throttles it. It remains the reported cause, and the right one still logs in."""
    cluster.keep_one_node()
    cluster.start_secure()
    with Workload(cluster, clerks).running() as load:
        cluster.clerk_settings["CLERK_PASSWORD"] = "wrong"
        with launched(cluster, {f"wrong-{name}": it for name, it in clerks.items()}) as refused:
            expect(call_all(refused, "ping"), UNAUTHENTICATED)
            for operation in ["append", "get", "txn"]:
                expect(call_all(50 * refused, operation), UNAUTHENTICATED)
            cluster.set_password(PASSWORD)
            load.wait_for_all(OK)
            expect(call_all(50 * refused, "append"), UNAUTHENTICATED)
        call_all(load.workers, "ping")
    check(cluster, [call for call in load.calls + calls_of(refused) if call.operation != "ping"])
    expect(load.calls, OK)


def test_access_control_enabled_under_load(cluster: Cluster, clerks: Clerks) -> None:
    """Each switch ends the sessions, and with them the stored answers."""
    cluster.start()
    cluster.add_users()
    with Workload(cluster, clerks).running() as load:
        lost = load.lose_answers()
        with cluster.access_control():
            cluster.set_muted(False)
            load.wait_for_all(OK)
        load.wait_for_all(OK)
    check(cluster, load.calls)
    expect(lost, UNKNOWN)
    expect(load.calls, OK, UNKNOWN)


def abandon_a_write(cluster: Cluster, workers: list[Worker]) -> None:
    cluster.set_muted(True)
    expect(call_all(workers, "append", 1), UNKNOWN)
    cluster.set_muted(False)


def test_switched_access_control(cluster: Cluster, clerks: Clerks) -> None:
    """The shard ends the sessions, so no Clerk waits for their time to live, which exceeds the timeout."""
    cluster.keep_one_node()
    cluster.start_secure()
    with idle_workers(cluster, clerks) as workers:
        abandon_a_write(cluster, workers)
        cluster.nodes[0].kvctl("auth", "disable")
        cluster.nodes[0].kvctl("auth", "enable")
        expect(call_all(workers, "append", 30), OK)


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
        expect(call_all(workers, "append"), OK)
        abandon_a_write(cluster, workers)
        kvctl("user", "delete", "client")
        expect([worker.call("get", LOG, LONG_TIMEOUT) for worker in workers], OK)
        expect(call_all(workers, "append", 3), UNAVAILABLE)


def test_restore_with_other_shards(cluster: Cluster, clerks: Clerks) -> None:
    """The backup has all acknowledged writes, and some that a resend would apply again."""
    cluster.start_secure()
    with Workload(cluster, clerks).running() as load:
        lost = load.lose_answers()
        with paused(load.workers):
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
        with paused(old.workers):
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
