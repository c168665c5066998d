"""A Go client that follows the member list loses no read while a node joins."""

import random
import time
from collections import Counter
from contextlib import ExitStack

import pytest

from fleet import set_initial_cluster
from processes import Process, wait_for

MIB = 1 << 20
# The number of large values, and of the entries that a log keeps after a flush, by the source from which the
# new member catches up. Only tables are throttled, so the log needs more data.
SOURCES = {"tables": (16, 0), "log": (96, 4096)}
THROTTLED_SECONDS_MIN = 5
PROFILE = f"""
[node]
cores = "1"
pin = false
spin_us = 0
heap_ready_bytes = 0
segment_bytes = {16 * MIB}
segment_bytes_min = {16 * MIB}
snapshot_bytes_min = {MIB}
snapshot_bytes_max = {4 * MIB}
join_bytes_per_s = {MIB}
"""


def reads(client):
    return client.log.read_text().splitlines()


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("role", ["voter", "learner"])
def test_reads_during_a_join(kvserver, cluster, directory, role, source):
    values, kept_entries = SOURCES[source]
    profile = directory / "slow-join.toml"
    profile.write_text(f"{PROFILE}snapshot_keep_entries = {kept_entries}\n")
    kvserver.small_flags = [f"--profile={profile}"]
    cluster.start()
    gateway = cluster.nodes[0].gateway
    for number in range(values):
        gateway.call("kv/put", key=b"%d" % number, value=random.Random(number).randbytes(MIB))
    gateway.call("kv/put", key=b"key")
    # After a linearizable read, a member has the key for serializable ones too.
    for member in cluster.nodes:
        member.gateway.revision()

    with ExitStack() as stack:
        clients = [stack.enter_context(Process(name, directory)) for name in ["linearizable", "serializable"]]
        for client, flags in zip(clients, [[], ["-serializable"]], strict=True):
            client.command = ["autosync", f"-endpoint={cluster.client_urls[0]}", "-key=key", *flags]
            client.launch()
        wait_for("the first reads", lambda: all(reads(client) for client in clients))

        new = cluster.node("m4")
        added = gateway.call("cluster/member/add", peerURLs=[new.peer_urls], isLearner=role == "learner")
        new_id = added["member"]["ID"]
        set_initial_cluster(cluster.nodes)
        new.settings["initial-cluster-state"] = "existing"
        started = time.monotonic()
        new.launch()
        if role == "learner":
            promote(gateway, new_id)
        new.wait_until_ready()
        for client in clients:
            client.wait_for_log(f"ok {new_id}\n")
        seconds = time.monotonic() - started

    for client in clients:
        failures = Counter(line for line in reads(client) if not line.startswith("ok"))
        assert not failures, client.log.stem
    if source == "tables":
        assert seconds > THROTTLED_SECONDS_MIN, "the join was not throttled, so the reads prove nothing"


def promote(gateway, member_id):
    """Like kubeadm 1.37, waits for the learner's name, and then repeats the promotion."""

    def name():
        members = gateway.call("cluster/member/list")["members"]
        return next(member.get("name") for member in members if member["ID"] == member_id)

    wait_for("the learner's name", name)
    path = "cluster/member/promote"
    wait_for("the promotion", lambda: gateway.attempt(path, ID=member_id), lambda it: "code" not in it)
