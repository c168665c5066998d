"""`kvctl mirror` with an etcd that loses data, members or links, and with wrong clocks."""

import re
import shutil
import socket
import struct
from contextlib import ExitStack
from pathlib import Path

import pytest

from conftest import control
from fleet import NativeNode, set_initial_cluster, set_peers, start_added
from mirrors import UNAVAILABLE, UNKNOWN, USAGE, Mirror, SwitchingProxy
from processes import Process, attempt, free_port, get, run, start_all, wait_for


class Scene:
    """Owns the processes of one case."""

    def __init__(self, kvserver, directory, stack):
        self.kvserver, self.directory, self.stack = kvserver, directory, stack

    def etcd(self, name="etcd"):
        return self.stack.enter_context(control(name, self.directory))

    def three(self):
        """The members of an etcd, not started yet. Their election timeout outlasts a busy host."""
        members = [self.etcd(f"etcd{number}") for number in range(1, 4)]
        for member in members:
            member.flags = ["--heartbeat-interval=100", "--election-timeout=1000"]
        return members

    def node(self, name="node"):
        node = NativeNode(name, self.kvserver, self.directory)
        node.settings["bcrypt-cost"] = 4
        return self.stack.enter_context(node)

    def mirror(self, source, node, *flags):
        """`source` has the members that the commands name."""
        addresses = ",".join(f"127.0.0.1:{member.client_port}" for member in source)
        target = [f"--endpoints={node.address}", *flags]
        mirror = Mirror(self.kvserver.program, self.directory, target, [addresses])
        mirror.log = self.directory / f"mirror-{mirror.port}.log"
        return self.stack.enter_context(mirror)

    def pair(self):
        """Returns a running etcd and node, and their mirror, which is not started yet."""
        etcd, node = self.etcd(), self.node()
        set_initial_cluster([etcd])
        start_all([etcd, node])
        return etcd, node, self.mirror([etcd], node)


def protect(etcd, node, mirror):
    """Turns access control on in both sides, and lets the mirror's commands log in."""
    for server in [etcd, node]:
        server.enable_access_control("secret")
        server.etcdctl_flags = ["--user=root:secret"]
    mirror.kvctl.append("--user=root:secret")
    mirror.source.append("--source-user=root:secret")
    mirror.command = mirror.command_line("run", *mirror.source)


@pytest.fixture
def scene(kvserver, directory, request):
    directory /= request.node.name
    directory.mkdir()
    with ExitStack() as stack:
        yield Scene(kvserver, directory, stack)


def put(member, key, **fields):
    return int(member.gateway.call("kv/put", key=key, value=b"value", **fields)["header"]["revision"])


def copied_keys(node):
    return node.gateway.call("kv/range", key=b"\0", range_end=b"\0", serializable=True).get("kvs", [])


def write_and_compact(etcd, key, count):
    """Returns the last revision. Only that one can be read afterwards."""
    revision = [put(etcd, key) for _ in range(count)][-1]
    etcd.gateway.call("kv/compaction", revision=revision, physical=True)
    return revision


@pytest.mark.parametrize("loss", ["restored", "wiped"])
def test_a_source_that_has_lost_keys_does_not_replace_the_mirror(scene, loss):
    etcd, node, mirror = scene.pair()
    put(etcd, b"old")
    etcd.stop()
    backup = shutil.copytree(etcd.data, scene.directory / "backup")
    etcd.start()
    mirror.start()
    mirror.reach([put(etcd, b"lost%d" % number) for number in range(20)][-1])
    keys = copied_keys(node)
    mirror.stop()
    etcd.stop()
    shutil.rmtree(etcd.data)
    if loss == "restored":
        backup.rename(etcd.data)
    etcd.start()
    for _ in range(15):
        put(etcd, b"temporary")
        etcd.gateway.call("kv/deleterange", key=b"temporary")
    revision = write_and_compact(etcd, b"new", 1)

    mirror.launch()
    mirror.wait_for_log("beginning load 2")
    wait_for("a decision", lambda: not mirror.is_running() or mirror.status()["loads"] > 1, pause=0.05)
    assert copied_keys(node) == keys
    assert mirror.exit_status() == USAGE and "--reload" in mirror.output()
    mirror.command.append("--reload")
    mirror.start()
    mirror.reach(revision)
    assert copied_keys(node) == etcd.gateway.pairs()


@pytest.mark.parametrize("source", ["restored", "intact"])
def test_an_interrupted_load_keeps_its_keys_from_a_restored_source(scene, source):
    etcd, node, mirror = scene.pair()
    put(etcd, b"old")
    etcd.stop()
    backup = shutil.copytree(etcd.data, scene.directory / "backup")
    etcd.start()
    mirror.start()
    mirror.reach(put(etcd, b"lost"))
    keys = copied_keys(node)
    mirror.stop()
    write_and_compact(etcd, b"unsent", 3)
    # The alarm stops the load at its first key.
    node.gateway.call("maintenance/alarm", action="ACTIVATE", alarm="NOSPACE")
    mirror.launch()
    mirror.wait_for("the second load", lambda it: it["stage"] == "loading")
    mirror.stop()
    node.etcdctl("alarm", "disarm")
    if source == "restored":
        etcd.stop()
        shutil.rmtree(etcd.data)
        backup.rename(etcd.data)
        etcd.start()
    revision = write_and_compact(etcd, b"new", 10)

    mirror.launch()
    if source == "intact":
        mirror.reach(revision)
        assert copied_keys(node) == etcd.gateway.pairs()
        return
    wait_for("a decision", lambda: not mirror.is_running() or mirror.status()["loads"] > 2, pause=0.05)
    assert mirror.status()["loads"] == 2
    assert mirror.exit_status() == USAGE and "promote --force --incomplete" in mirror.output()
    assert "add --incomplete" in mirror.refusal(USAGE, "promote", "--force")
    assert "accepts connections" in mirror.refusal(USAGE, "promote", "--force", "--incomplete")
    etcd.stop()
    promoted = mirror.call("promote", "--force", "--incomplete")
    assert promoted["incomplete"] and node.gateway.pairs() == keys
    assert put(node, b"later") == promoted["revision"] + 1 > revision


def test_a_source_with_the_newest_put_of_the_mirror_is_loaded_again(scene):
    etcd, node, mirror = scene.pair()
    put(etcd, b"deleted")
    mirror.start()
    mirror.reach(put(etcd, b"newest"))
    mirror.stop()
    etcd.gateway.call("kv/deleterange", key=b"deleted")
    revision = write_and_compact(etcd, b"new", 3)
    mirror.start()
    assert mirror.reach(revision)["loads"] == 2

    # This revision needs a load, and replaces the newest put. The source's history still has that.
    nested = [{"request_txn": {"success": [{"request_delete_range": {"key": b"new"}}]}}]
    nested.insert(0, {"request_txn": {"success": [{"request_put": {"key": b"new"}}]}})
    revision = int(etcd.gateway.call("kv/txn", success=nested)["header"]["revision"])
    assert mirror.reach(revision)["loads"] == 3
    assert copied_keys(node) == etcd.gateway.pairs()


@pytest.mark.parametrize("access", ["open", "protected"])
def test_a_learner_among_the_addresses(scene, access):
    etcd, node, _ = scene.pair()
    learner = scene.etcd("learner")
    etcd.change_members("add", learner.name, f"--peer-urls={learner.peer_urls}", "--learner")
    start_added(learner, [etcd])
    learner.wait_until_ready()
    revision = put(etcd, b"key")
    mirror = scene.mirror([learner, etcd], node)
    if access == "protected":
        protect(etcd, node, mirror)
    mirror.start()
    assert mirror.fence() == revision
    mirror.call("unfence", *mirror.source)
    mirror.fence()
    mirror.promote("--clients-moved")


def test_a_new_role_outdates_the_tokens_of_the_source(scene):
    etcd, node, mirror = scene.pair()
    key = scene.directory / "jwt.key"
    run("openssl", "rand", "-hex", "-out", key, "32")
    etcd.settings["auth-token"] = f"jwt,priv-key={key},sign-method=HS256,ttl=1h"
    etcd.restart()
    protect(etcd, node, mirror)
    mirror.start()
    etcd.etcdctl("role", "add", "new")
    etcd.etcdctl("user", "add", "new:password")
    wait_for("the user", mirror.output, lambda log: "copied 2 users" in log or "is old" in log, pause=0.05)
    revision = etcd.query("put", "key", "value")["header"]["revision"]
    wait_for("the put", lambda: "is old" in mirror.output() or mirror.status()["revision"] == revision)
    # `run` reads the revision twice a second, so it has met the new role by the end of the fence.
    assert "is old" not in mirror.output()
    assert mirror.fence() == revision
    assert "is old" not in mirror.output()


def alarms(etcd):
    return etcd.gateway.call("maintenance/alarm", action="GET").get("alarms", [])


def test_an_unfence_waits_for_a_member_that_may_hold_the_alarm(scene):
    members, node = scene.three(), scene.node()
    set_initial_cluster(members)
    start_all([*members, node])
    follower = next(it for it in members if it.status()["leader"] != it.status()["header"]["member_id"])
    others = [member for member in members if member is not follower]
    mirror = scene.mirror([*others, follower], node)
    mirror.start()
    mirror.fence()
    with follower.paused():
        message = mirror.refusal(UNKNOWN, "unfence", *mirror.source)
        assert f"127.0.0.1:{follower.client_port} does not answer" in message
        assert mirror.status()["stage"] == "fencing"
        put(others[0], b"accepted meanwhile")
    mirror.call("unfence", *mirror.source)
    assert mirror.status()["stage"] == "following"

    # A stopped member holds nothing.
    mirror.fence()
    follower.stop()
    mirror.call("unfence", *mirror.source)
    mirror.reach(put(others[0], b"unfenced"))


def test_an_alarm_that_arrives_after_the_unfence_is_shown(scene):
    etcd, _, mirror = scene.pair()
    mirror.start()
    mirror.fence()
    (alarm,) = alarms(etcd)
    mirror.call("unfence", *mirror.source)
    etcd.gateway.call("maintenance/alarm", action="ACTIVATE", **alarm)
    mirror.wait_for_log("THE SOURCE REFUSES WRITES")
    status = mirror.status()
    assert status["stage"] == "fencing" and "kvctl mirror unfence" in status["next"]
    mirror.call("unfence", *mirror.source)
    mirror.reach(put(etcd, b"unfenced"))


def test_a_promotion_checks_the_members_that_were_not_named(scene):
    members, node = scene.three(), scene.node()
    set_initial_cluster(members)
    start_all([*members, node])
    put(members[0], b"key")
    mirror = scene.mirror(members[:1], node)
    mirror.start()
    mirror.fence()
    assert "#" not in mirror.status()["next"]
    for member in members[:2]:
        member.kill()
        assert "the source has a member at" in mirror.refusal(USAGE, "promote", *mirror.source)
    members[2].kill()
    mirror.promote()
    mirror.launch()
    assert mirror.exit_status() == 0, mirror.output()


def test_a_timeout_is_no_closed_port(scene):
    etcd, _, mirror = scene.pair()
    mirror.start()
    mirror.fence()
    mirror.stop()
    etcd.kill()
    # The kernel drops connection requests while the queue of a listener is full.
    address = ("127.0.0.1", etcd.client_port)
    with socket.create_server(address, backlog=0), socket.create_connection(address):
        assert "neither accepts nor refuses" in mirror.refusal(USAGE, "promote", *mirror.source)
        assert mirror.call("promote", *mirror.source, "--clients-moved")["result"] == "promoted"


def shifted_clock(scene, node):
    """Returns a function that sets the node's clock ahead by some seconds. The node must start later."""
    library, file = scene.directory / "clock.so", scene.directory / "shift"
    run("cc", "-shared", "-fPIC", Path(__file__).parents[1] / "nodes/archive/clock.c", "-o", library)
    file.write_bytes(bytes(8))
    node.variables = {"LD_PRELOAD": str(library), "SHIFT_FILE": str(file)}

    def shift(seconds):
        with file.open("r+b") as mapped:
            mapped.write(struct.pack("q", seconds))

    return shift


def lag_metric(node):
    return float(re.search(r"\ndistribkv_mirror_lag_seconds\S* (\S+)", get(node.port, "/metrics"))[1])


@pytest.mark.parametrize("moment", ["first", "later"])
def test_a_clock_that_was_ahead_hides_no_lag(scene, moment):
    etcd, node = scene.etcd(), scene.node()
    shift = shifted_clock(scene, node)
    start_all([etcd, node])
    mirror = scene.mirror([etcd], node)
    if moment == "later":
        mirror.start()
    shift(3600)
    if moment == "first":
        mirror.start()
    # The refusal proves that `run` has reported meanwhile.
    assert "still reaches the source" in mirror.refusal(USAGE, "promote", "--force")
    shift(0)
    assert "still reaches the source" in mirror.refusal(USAGE, "promote", "--force")
    assert "to switch" in mirror.wait_for("a small lag", lambda it: it["lag_ms"] is not None)["next"]

    etcd.kill()
    wait_for("the lag in the metrics", lambda: lag_metric(node), lambda lag: 1 < lag < 600)
    lag = mirror.status()["lag_ms"]
    assert lag is None if moment == "first" else 1000 < lag < 600_000
    assert mirror.call("promote", "--force")["result"] == "promoted"


def test_nodes_whose_clocks_differ_agree_that_the_source_is_alive(scene):
    etcd, behind, ahead = scene.etcd(), scene.node("behind"), scene.node("ahead")
    set_peers([behind, ahead])
    shifted_clock(scene, ahead)(6)
    start_all([etcd, behind, ahead])
    scene.mirror([etcd], behind).start()
    operator = scene.mirror([etcd], ahead)
    assert "still reaches the source" in operator.refusal(USAGE, "promote", "--force")
    wait_for("a small lag", operator.status, lambda it: "to switch" in it["next"])
    assert operator.fence() == 1


def test_a_source_without_a_quorum_after_the_seal(scene):
    members, node = scene.three(), scene.node()
    set_initial_cluster(members)
    start_all([*members, node])
    mirror = scene.mirror(members, node)
    mirror.start()
    mirror.fence()
    for member in members[:2]:
        member.kill()
    message = mirror.refusal(UNAVAILABLE, "promote", *mirror.source, "--clients-moved", "--timeout=3s")
    assert "without a quorum" in message and "stop all of them" in message
    members[2].kill()
    mirror.promote("--clients-moved")


def test_a_user_with_the_name_of_an_operator_costs_one_snapshot(scene):
    etcd, node, mirror = scene.pair()
    protect(etcd, node, mirror)
    node.etcdctl("user", "add", "ann:operator")
    node.etcdctl("user", "grant-role", "ann", "root")
    mirror.start()
    etcd.etcdctl("user", "add", "ann:client")
    mirror.wait_for_log("retrying")
    assert '"ann". Delete one of the two' in mirror.output()
    snapshots = etcd.output().count("sending database snapshot to client")
    # This takes 3 s, and `run` looks at the users every second.
    assert "users have changed" in mirror.refusal(UNAVAILABLE, "fence", *mirror.source, "--yes")
    node.etcdctl("user", "delete", "ann")
    mirror.wait_for_log("copied 2 users")
    assert etcd.output().count("sending database snapshot to client") == snapshots > 0
    assert "kvctl user passwd root" in mirror.refusal(USAGE, "fence", *mirror.source)


def test_the_fence_of_another_mirror_is_not_to_be_disarmed(scene):
    etcd, node, first = scene.pair()
    node.kvctl("keyspace", "create", "second")
    second = scene.mirror([etcd], node, "--keyspace=second")
    start_all([first, second])
    first.fence()
    message = second.refusal(USAGE, "fence", *second.source, "--yes")
    assert "fenced for another mirror" in message and "alarm disarm" not in message
    first.call("unfence", *first.source)
    second.fence()


def test_a_key_above_the_limit_stops_the_mirror_until_it_is_deleted(scene):
    etcd, node, mirror = scene.pair()
    put(etcd, b"kept")
    mirror.start()
    put(etcd, b"k" * 70_000)
    assert mirror.exit_status() == USAGE and "delete that in the source" in mirror.output()
    etcd.gateway.call("kv/deleterange", key=b"k" * 70_000)
    mirror.start()
    assert mirror.reach(put(etcd, b"later"))["loads"] == 2
    assert copied_keys(node) == etcd.gateway.pairs()


def test_a_mirror_follows_from_a_revision_above_the_size_of_a_request(scene):
    etcd, node = scene.etcd(), scene.node()
    set_initial_cluster([etcd])
    etcd.flags = [f"--max-request-bytes={8 << 20}"]
    start_all([etcd, node])
    sizes = {b"large": 2800 << 10, b"small": 400 << 10}
    puts = [{"request_put": {"key": key, "value": bytes(size)}} for key, size in sizes.items()]
    etcd.gateway.call("kv/txn", success=puts)
    mirror = scene.mirror([etcd], node)
    mirror.start()
    assert mirror.reach(put(etcd, b"later"))["loads"] == 1


def test_a_complete_mirror_needs_no_load_if_its_newest_revision_exceeds_a_request(scene):
    etcd, node = scene.etcd(), scene.node()
    set_initial_cluster([etcd])
    etcd.flags = node.flags = [f"--max-request-bytes={8 << 20}"]
    start_all([etcd, node])
    etcd.gateway.call("kv/put", key=b"large", value=bytes(3500 << 10))
    mirror = scene.mirror([etcd], node)
    mirror.start()
    mirror.stop()
    node.stop()
    node.flags = []
    node.start()
    mirror.start()
    mirror.fence()
    mirror.promote("--clients-moved")
    assert "beginning load" not in mirror.output()


def test_a_stalled_run_does_not_log_that_it_follows(scene):
    etcd, node, mirror = scene.pair()
    mirror.start()
    mirror.stop()
    node.gateway.call("maintenance/alarm", action="ACTIVATE", alarm="NOSPACE")
    revision = put(etcd, b"refused")
    mirror.launch()
    mirror.wait_for_log("NOSPACE")
    assert "following" not in mirror.output()
    node.etcdctl("alarm", "disarm")
    mirror.wait_until_ready()
    mirror.reach(revision)


def test_the_script_of_the_manual_ends_at_an_error_of_haproxy():
    manual = (Path(__file__).parents[2] / "proto/etcd/migration/mirror.md").read_text()
    function = re.search(r"\$ (haproxy\(\) .*)", manual)[1]
    for answer, output in [("", "promote\n"), ("No such server.", "No such server.\n")]:
        script = f"set -e; socat() {{ echo '{answer}'; echo; }}; {function}; haproxy command; echo promote"
        assert attempt("bash", "-c", script).stdout == output


def test_the_fence_warns_of_waiting_locks_until_the_switch_is_safe(scene):
    etcd, node, mirror = scene.pair()
    proxy = scene.stack.enter_context(SwitchingProxy(scene.directory, [etcd.client_port], [node.port]))
    proxy.start()

    def lock(name, keys):
        client = scene.stack.enter_context(Process(name, scene.directory))
        client.command = ["etcdctl", f"--endpoints={proxy.address}", "lock", "jobs", "--ttl=60"]
        client.launch()
        wait_for("its key", lambda: len(etcd.gateway.pairs()) == keys, pause=0.02, process=client)
        return client

    holder, early = lock("holder", 1), lock("early", 2)
    mirror.start()
    assert "(clients: 1, first name: jobs)" in mirror.refusal(USAGE, "fence", *mirror.source)
    early.stop()
    wait_for("the end of its wait", lambda: len(etcd.gateway.pairs()) == 1, pause=0.02)
    waiter = lock("waiter", 2)
    mirror.reach(etcd.gateway.revision())
    assert "for a lock" not in mirror.refusal(USAGE, "fence", *mirror.source)
    mirror.fence()
    proxy.switch()
    mirror.promote("--clients-moved")
    holder.stop()
    waiter.wait_for_log("jobs/")


def forward_to(scene, member):
    forward = scene.stack.enter_context(SwitchingProxy(scene.directory, [member.client_port], []))
    forward.client_port = forward.port
    forward.start()
    return forward


def forwarded(scene, *hidden):
    """The `hidden` settings get addresses that lead nowhere from here, like the localhost of a pod."""
    etcd, node = scene.etcd(), scene.node()
    etcd.settings |= {name: f"http://127.0.0.1:{free_port()}" for name in hidden}
    set_initial_cluster([etcd])
    start_all([etcd, node])
    forward = forward_to(scene, etcd)
    mirror = scene.mirror([forward], node)
    mirror.start()
    return etcd, forward, mirror


@pytest.mark.parametrize("port", ["client_port", "peer_port"])
def test_a_promotion_probes_the_advertised_addresses(scene, port):
    etcd, forward, mirror = forwarded(scene, *(["advertise-client-urls"] if port == "peer_port" else []))
    mirror.fence()
    forward.kill()
    assert f"a member at 127.0.0.1:{getattr(etcd, port)}" in mirror.refusal(USAGE, "promote", *mirror.source)
    etcd.kill()
    mirror.promote()


def test_addresses_that_were_never_open_prove_nothing(scene):
    _, forward, mirror = forwarded(scene, "advertise-client-urls", "initial-advertise-peer-urls")
    mirror.fence()
    forward.kill()
    assert "may only be a forward" in mirror.refusal(USAGE, "promote", *mirror.source)
    mirror.promote("--clients-moved")


def test_a_forced_promotion_after_the_loss_of_a_forward(scene):
    _, forward, mirror = forwarded(scene)
    mirror.stop()
    forward.kill()
    assert "accepts connections" in mirror.refusal(USAGE, "promote", "--force")
    assert mirror.call("promote", "--force", "--clients-moved")["forced"]


def test_another_cluster_has_the_addresses_of_a_member(scene):
    etcd, forward, mirror = forwarded(scene)
    mirror.fence()
    forward.kill()
    etcd.kill()
    etcd.settings |= {"data-dir": scene.directory / "other", "initial-cluster-token": "other"}
    etcd.start()
    assert "add its address to SOURCE" in mirror.refusal(USAGE, "promote", *mirror.source)
    mirror.source = [etcd.client_url]
    assert "another cluster" in mirror.refusal(USAGE, "promote", *mirror.source)
    mirror.promote("--clients-moved")


def test_an_unfence_does_not_skip_the_member_behind_a_closed_forward(scene):
    members, node = scene.three(), scene.node()
    set_initial_cluster(members)
    start_all([*members, node])
    forward = forward_to(scene, members[2])
    mirror = scene.mirror([*members[:2], forward], node)
    mirror.start()
    mirror.fence()
    forward.kill()
    assert f"127.0.0.1:{members[2].client_port}" in mirror.refusal(UNKNOWN, "unfence", *mirror.source)
    mirror.call("unfence", ",".join(member.client_url for member in members))


def test_an_unfence_needs_evidence_that_an_unreachable_member_has_stopped(scene: Scene) -> None:
    members, node = scene.three(), scene.node()
    *others, hidden = members
    hidden.settings["advertise-client-urls"] = f"http://127.0.0.1:{free_port()}"
    set_initial_cluster(members)
    start_all([*members, node])
    forward = forward_to(scene, hidden)
    mirror = scene.mirror([*others, forward], node)
    mirror.start()
    mirror.fence()
    forward.kill()
    assert "perhaps a forward" in mirror.refusal(UNKNOWN, "unfence", *mirror.source)
    hidden.stop()
    mirror.call("unfence", *mirror.source)


def test_a_forced_promotion_warns_of_members_that_it_cannot_see(scene):
    _, forward, mirror = forwarded(scene, "advertise-client-urls", "initial-advertise-peer-urls")
    forward.kill()
    assert "may still run behind a closed forward" in mirror.refusal(0, "promote", "--force")
