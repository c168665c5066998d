"""Members change their timeouts, addresses and lists of members while the cluster serves."""

from dataclasses import replace

import pytest

from fleet import bootstrap, check_cluster, check_replication, initial_cluster, start_added
from processes import free_port, kill_all, start_all, wait_for
from support import ETCD

DIFFERENT_SETTINGS = 19
SLOWER = {"heartbeat-interval": 200, "election-timeout": 1000}
FASTER = {"heartbeat-interval": 50, "election-timeout": 500}


def test_timeouts_change_by_rolling_restart(fleet):
    nodes = bootstrap(fleet.three())
    for timeouts in [SLOWER, FASTER]:
        for node in nodes:
            node.stop()
            check_replication([other for other in nodes if other is not node])
            node.settings |= timeouts
            node.start()
            check_replication(nodes)


def test_lease_reads_need_equal_timeouts(kvserver, fleet, directory):
    profile = directory / "leases.toml"
    profile.write_text('[cluster]\nlease_reads = true\n[node]\ncores = "1"\npin = false\nspin_us = 0\n')
    fleet.store = replace(kvserver, small_flags=[f"--profile={profile}"])
    *others, node = bootstrap(fleet.three())
    node.stop()
    node.settings |= SLOWER
    assert "--election-timeout" in node.refusal()
    assert node.process.returncode == DIFFERENT_SETTINGS
    check_replication(others)


@pytest.mark.parametrize(("size", "index"), [(1, 0), (3, 0), (3, 2)])
def test_moved_member_serves_its_own_update(fleet, size, index):
    nodes = bootstrap(fleet.three()[:size])
    node = nodes[index]
    member_id = node.member_id()
    node.peer_port = free_port()
    node.serve_peers("http")
    node.settings["initial-cluster"] = initial_cluster(nodes)
    node.restart()
    node.change_members("update", member_id, f"--peer-urls={node.peer_urls}")
    for other in nodes:
        wait_for("the new URL", other.members, lambda it: it[node.name]["peerURLs"] == [node.peer_urls])
    # The other members still have the old address in their flags. The quorum now needs the moved member.
    kill_all(nodes)
    quorum = [node] if size == 1 else [node, nodes[1]]
    start_all(quorum)
    check_replication(quorum)


@pytest.mark.parametrize("working", [0, 1])
def test_either_peer_url_is_enough(fleet, working):
    nodes = fleet.three()
    for node in nodes:
        urls = ",".join(f"http://127.0.0.{host}:{node.peer_port}" for host in [1, 2])
        node.settings |= {"listen-peer-urls": urls, "initial-advertise-peer-urls": urls}
    kill_all(bootstrap(nodes))
    for node in nodes:
        node.settings["listen-peer-urls"] = node.peer_urls.split(",")[working]
    start_all(nodes)
    check_cluster(nodes)
    for node in nodes:
        assert nodes[0].members()[node.name]["peerURLs"] == node.peer_urls.split(",")


def test_first_peer_url_never_works(fleet):
    nodes = fleet.three()
    for node in nodes:
        working = f"http://127.0.0.2:{node.peer_port}"
        node.settings["initial-advertise-peer-urls"] += f",{working}"
        node.settings["listen-peer-urls"] = working
    bootstrap(nodes)


def test_member_added_by_name_starts_with_its_address(fleet):
    *members, node = nodes = fleet.three()
    url = f"http://{fleet.new_host('new.store.test')}:{node.peer_port}"
    bootstrap(members)
    members[0].change_members("add", node.name, f"--peer-urls={url}")
    start_added(node, members)
    check_cluster(nodes)
    node.restart()
    check_cluster(nodes)
    assert members[0].members()[node.name]["peerURLs"] == [url]


@pytest.mark.parametrize("size", [1, 3])
def test_initial_cluster_with_more_members(fleet, size):
    """A chart lists the future members when it scales up. One of them sorts before the present ones."""
    nodes = bootstrap(fleet.three()[:size])
    members = nodes[0].members()
    listed = initial_cluster([fleet.node("m0"), *nodes, fleet.node("m4")])
    for node in nodes:
        node.settings["initial-cluster"] = listed
        node.restart()
        check_replication(nodes)
        assert node.members() == members
        assert fleet.store is ETCD or "initial-cluster" in node.log.read_text()


@pytest.mark.parametrize("listed", ["former", "present"])
def test_initial_cluster_after_a_removal(fleet, listed):
    former, *nodes = bootstrap(fleet.three())
    nodes[0].change_members("remove", former.member_id())
    check_cluster(nodes)
    kill_all([former, *nodes])
    for node in nodes:
        node.settings["initial-cluster"] = initial_cluster([former, *nodes] if listed == "former" else nodes)
    start_all(nodes)
    check_cluster(nodes)
