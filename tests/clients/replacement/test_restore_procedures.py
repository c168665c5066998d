"""etcd's procedures for restoring and resetting a data directory work unchanged."""

import random
import shutil

import pytest

from fleet import bootstrap, check_cluster, check_replication, grow, join, set_initial_cluster
from processes import kill_all, run, start_all, wait_for
from support import ETCD

MIB = 1 << 20
FOREIGN_DIRECTORY = 15


def fill(node):
    lease = node.gateway.call("lease/grant", TTL=600)["ID"]
    for number in range(12):
        node.gateway.call("kv/put", key=b"data/%d" % (number % 5), value=b"%d" % number)
    node.gateway.call("kv/put", key=b"data/leased", lease=lease)
    node.gateway.call("kv/deleterange", key=b"data/0")
    return pairs(node)


def pairs(node):
    return node.query("get", "data/", "--prefix").get("kvs", [])


def restore_all(nodes, snapshot, *flags):
    set_initial_cluster(nodes)
    for node in nodes:
        node.restore(snapshot, *flags, tool=ETCD)


def check_data(nodes, expected):
    check_cluster(nodes)
    for node in nodes:
        assert pairs(node) == expected, node.name


def check_restart(nodes):
    """A restart does not repeat a restore or a reset."""
    expected = fill(nodes[0])
    revision = nodes[0].gateway.revision()
    cluster_id = nodes[0].status()["header"]["cluster_id"]
    kill_all(nodes)
    start_all(nodes)
    assert nodes[0].gateway.revision() == revision
    assert nodes[0].status()["header"]["cluster_id"] == cluster_id
    check_data(nodes, expected)


def check_compacted(node, revision):
    assert node.gateway.revision() > revision
    with node.gateway.watch(key=b"data/1", start_revision=revision) as answers:
        assert any("compact_revision" in answer for answer in answers)


@pytest.fixture(params=["etcd", "own"])
def source(request, fleet):
    """A running node with data, of etcd or of the store under test."""
    (node,) = bootstrap([fleet.node("source", ETCD if request.param == "etcd" else None)])
    fill(node)
    return node


def test_restore_on_all_members(fleet, source):
    nodes = fleet.three()
    restore_all(nodes, source.save())
    start_all(nodes)
    assert nodes[0].gateway.revision() >= source.gateway.revision()
    assert nodes[0].etcdctl("lease", "list") == source.etcdctl("lease", "list")
    check_data(nodes, pairs(source))
    check_restart(nodes)


def test_restore_keeps_access_control(fleet, source):
    source.enable_access_control("secret")
    nodes = fleet.three()
    for node in [source, *nodes]:
        node.etcdctl_flags = ["--user=root:secret"]
    restore_all(nodes, source.save())
    start_all(nodes)
    check_data(nodes, pairs(source))
    assert "user name is empty" in nodes[0].gateway.attempt("kv/range", key=b"data/1")["message"]


def test_restore_on_one_member(fleet, source):
    """As in OpenShift, only the restore has the token, and every start has the state `existing`."""
    nodes = fleet.three()
    restore_all(nodes[:1], source.save(), "--initial-cluster-token=only-for-the-restore")
    nodes[0].settings["initial-cluster-state"] = "existing"
    nodes[0].start()
    grow(nodes)
    check_data(nodes, pairs(source))
    check_restart(nodes)


@pytest.mark.parametrize("size", [1, 3])
def test_restored_directory_names_the_members(fleet, source, size):
    """etcd's guide and Talos start a restored member without the `initial-` flags."""
    nodes = fleet.three()[:size]
    restore_all(nodes, source.save())
    urls = {node.name: [node.peer_urls] for node in nodes}
    for node in nodes:
        node.unset("initial-cluster", "initial-advertise-peer-urls")
    start_all(nodes)
    check_data(nodes, pairs(source))
    assert {name: member["peerURLs"] for name, member in nodes[0].members().items()} == urls


def test_restore_without_member_flags(fleet, source):
    """The guide of Kubernetes passes only `--data-dir`, so the directory has another name and peer URL."""
    node = fleet.node()
    run(*ETCD.restore, source.save(), f"--data-dir={node.data}")
    bootstrap([node])
    assert pairs(node) == pairs(source)
    check_restart([node])


def test_restore_with_bumped_revision(fleet, source):
    """The bump exceeds the 2^40 revisions that every conversion adds."""
    bump = 1 << 42
    nodes = fleet.three()
    restore_all(nodes, source.save(), f"--bump-revision={bump}", "--mark-compacted")
    start_all(nodes)
    check_data(nodes, pairs(source))
    for node in nodes:
        check_compacted(node, source.gateway.revision() + bump - 1)


def replace_member_folders(nodes, snapshot):
    kill_all(nodes)
    for node in nodes:
        restored = node.data / "restored"
        node.restore(snapshot, f"--data-dir={restored}", tool=ETCD)
        shutil.rmtree(node.data / "member")
        (restored / "member").rename(node.data / "member")
        restored.rmdir()
    start_all(nodes)


def test_restore_replaces_the_member_folder(fleet):
    nodes = bootstrap(fleet.three())
    saved = fill(nodes[0])
    snapshot = nodes[0].save()
    fill(nodes[0])
    revision = nodes[0].gateway.revision()
    replace_member_folders(nodes, snapshot)
    check_data(nodes, saved)
    if fleet.store is not ETCD:
        check_compacted(nodes[0], revision)


def test_second_restore_repeats_no_revision(kvserver, fleet):
    (node,) = bootstrap([fleet.node()])
    saved = fill(node)
    snapshot = node.save()
    for _ in range(2):
        fill(node)
        revision = node.gateway.revision()
        replace_member_folders([node], snapshot)
        assert pairs(node) == saved
        check_compacted(node, revision)


def test_member_from_another_snapshot_is_not_served(kvserver, fleet):
    (source,) = bootstrap([fleet.node("source", ETCD)])
    nodes = fleet.three()
    saved = fill(source)
    restore_all(nodes, source.save())
    start_all(nodes)
    nodes[2].kill()
    shutil.rmtree(nodes[2].data)
    fill(source)
    nodes[2].restore(source.save(), tool=ETCD)
    nodes[2].launch()
    assert nodes[2].attempt("--dial-timeout=3s", "--command-timeout=3s", "get", "data/1").returncode != 0
    check_replication(nodes[:2])
    assert pairs(nodes[0]) == saved


def test_member_folder_holds_all_state(fleet, directory):
    (node,) = bootstrap([fleet.node()])
    saved = fill(node)
    node.stop()
    (directory / "moved").mkdir()
    (node.data / "member").rename(directory / "moved/member")
    # Talos and Bitnami take any remaining file for data, and etcdutl refuses to restore beside one.
    assert list(node.data.iterdir()) == []
    node.start()
    assert pairs(node) == []
    node.settings["data-dir"] = directory / "moved"
    node.restart()
    check_data([node], saved)


def paths(data):
    """Unlike `rglob`, `walk` tolerates directories that disappear."""
    return {parent / name for parent, folders, files in data.walk() for name in folders + files}


def kill_after_changes(node, changes):
    """Starts the node and kills it once its file names have changed `changes` times, or it serves."""
    states = [paths(node.data)]

    def is_due():
        assert node.is_running(), node.log.read_text()
        if (state := paths(node.data)) != states[-1]:
            states.append(state)
        return len(states) > changes or "kvserver ready" in node.log.read_text()

    node.launch()
    wait_for("changes in the directory", is_due, pause=0.0002)
    node.kill()


def test_crash_during_the_conversion(kvserver, fleet):
    (source,) = bootstrap([fleet.node("source", ETCD)])
    for number in range(8):
        source.gateway.call("kv/put", key=b"data/large/%d" % number, value=random.randbytes(MIB // 4))
    saved = fill(source)
    snapshot = source.save()
    interrupted = 0
    for changes in [1, 2, 3, 4, 6, 8, 11, 14, 18, 24]:
        node = fleet.node(f"after-{changes}")
        restore_all([node], snapshot)
        original = (node.data / "member/snap/db").read_bytes()
        kill_after_changes(node, changes)
        interrupted += "kvserver ready" not in node.log.read_text()
        kill_after_changes(node, 2)
        node.start()
        check_data([node], saved)
        node.kill()
        assert any(path.read_bytes() == original for path in node.data.rglob("db")), "the original is lost"
        shutil.rmtree(node.data)
    assert interrupted > 0


@pytest.mark.parametrize("origin", ["new", "restored"])
def test_directory_in_which_etcd_ran_is_refused(kvserver, fleet, origin):
    """The last writes are only in etcd's log."""
    node = fleet.node(store=ETCD)
    if origin == "restored":
        (source,) = bootstrap([fleet.node("source", ETCD)])
        restore_all([node], source.save())
    node.settings["backend-batch-interval"] = "1h"
    node.start()
    node.gateway.call("kv/put", key=b"data/last")
    saved = pairs(node)
    node.kill()
    node.store = kvserver
    for force in [False, True]:
        node.settings["force-new-cluster"] = force
        assert "snapshot save" in node.refusal()
        assert node.process.returncode == FOREIGN_DIRECTORY
    node.store = ETCD
    node.unset("force-new-cluster")
    node.start()
    assert pairs(node) == saved


def test_wiped_member_is_removed_and_added(fleet):
    *others, node = nodes = bootstrap(fleet.three())
    saved = fill(node)
    member_id = node.member_id()
    node.stop()
    shutil.rmtree(node.data / "member")
    check_replication(others)
    others[0].change_members("remove", member_id)
    join(node, others)
    check_data(nodes, saved)
    assert node.member_id() != member_id


@pytest.fixture
def forced(fleet):
    """Three former members. The first runs alone with `--force-new-cluster`, and the others are wiped."""
    survivor, *lost = nodes = bootstrap(fleet.three())[::-1]
    saved = fill(survivor)
    revision = survivor.gateway.revision()
    kill_all(lost)
    for node in lost:
        shutil.rmtree(node.data / "member")
    survivor.settings["force-new-cluster"] = True
    survivor.restart()
    assert survivor.gateway.revision() >= revision
    check_data([survivor], saved)
    return nodes


def test_force_new_cluster(forced):
    forced[0].unset("force-new-cluster")
    check_restart(forced[:1])
    grow(forced)
    check_restart(forced)


def test_force_new_cluster_left_on(forced):
    check_restart(forced[:1])


def test_force_new_cluster_left_on_with_new_members(kvserver, forced):
    """etcd would drop the new members, which then continue as a second cluster."""
    grow(forced)
    forced[0].restart()
    check_cluster(forced)
    check_restart(forced)


def test_force_new_cluster_after_a_second_loss(forced):
    survivor = forced[0]
    survivor.unset("force-new-cluster")
    survivor.restart()
    grow(forced)
    saved = fill(survivor)
    kill_all(forced[1:])
    survivor.settings["force-new-cluster"] = True
    survivor.restart()
    check_data([survivor], saved)


@pytest.mark.parametrize("origin", ["empty", "used", "restored"])
def test_force_new_cluster_with_a_new_name(fleet, origin):
    """k3s resets a cluster in this way."""
    (node,) = bootstrap([fleet.node()])
    saved = [] if origin == "empty" else fill(node)
    snapshot = node.save()
    node.stop()
    if origin != "used":
        shutil.rmtree(node.data)
    if origin == "restored":
        node.restore(snapshot, tool=ETCD)
    node.name = "renamed"
    node.settings |= {"name": node.name, "force-new-cluster": True}
    bootstrap([node])
    assert pairs(node) == saved
