"""The errors of `kvctl mirror` with a real etcd, and the cases that need a new load."""

import json
import shutil
import signal
import subprocess
from contextlib import contextmanager

import pytest

from mirrored import SOURCES, mirror_of, new_etcds, started
from mirrors import NEGATIVE, SECONDS, UNAVAILABLE, USAGE
from processes import SHORT_PAUSE, free_port, is_stopped, wait_for
from support import ETCD


@pytest.fixture
def source(request, fleet):
    (member,) = started(new_etcds(fleet, 1, SOURCES[request.param] if hasattr(request, "param") else ETCD))
    put(member, b"first")
    return member


@pytest.fixture
def target(kvserver, fleet):
    return started([fleet.node()])[0]


@pytest.fixture
def idle_mirror(source, target):
    mirror = mirror_of([source], [target])
    yield mirror
    mirror.stop()


@pytest.fixture
def mirror(idle_mirror):
    idle_mirror.start()
    return idle_mirror


def put(node, key, value=b"value"):
    return int(node.gateway.call("kv/put", key=key, value=value)["header"]["revision"])


def alarms(node):
    return node.gateway.call("maintenance/alarm", action="GET").get("alarms", [])


def set_nospace(node, action):
    node.gateway.call("maintenance/alarm", action=action, memberID=1, alarm="NOSPACE")


def check_refusal(mirror, sources, status, text, *arguments):
    """The command fails with this text, and changes neither side."""

    def state():
        record = mirror.status()
        lasting = [record[name] for name in ["stage", "source_id", "revision", "keys", "leases", "loads"]]
        return lasting, [(node.gateway.revision(), alarms(node)) for node in sources]

    before = state()
    message = mirror.refusal(status, *arguments)
    print(message)
    assert text in message
    assert state() == before


def check_equal(mirror, source, target):
    mirror.reach(source.gateway.revision())
    assert mirror.call("verify", *mirror.source)["differences"] == 0
    copy = target.gateway.call("kv/range", key=b"\0", range_end=b"\0", serializable=True)
    assert copy.get("kvs", []) == source.gateway.pairs()


def check_unfenced(mirror, source):
    assert not alarms(source)
    mirror.reach(put(source, b"unfenced"))


def test_a_used_target(idle_mirror, source, target):
    put(target, b"own")
    target.gateway.call("kv/deleterange", key=b"own")
    check_refusal(idle_mirror, [source], USAGE, "the target is in use", "run", source.client_url)
    for command in [["fence", "--yes"], ["unfence"], ["verify"], ["promote"]]:
        check_refusal(idle_mirror, [source], USAGE, "the target is no mirror", *command, source.client_url)
    put(target, b"own")


def test_a_wrong_source(mirror, fleet, source, target):
    (other,) = started(new_etcds(fleet, 1, name="other"))
    both, text = [source, other], "but the mirror follows"
    for command in [["run"], ["fence", "--yes"], ["unfence"], ["verify"]]:
        check_refusal(mirror, both, USAGE, text, *command, other.client_url)
    check_refusal(mirror, both, USAGE, "the target itself", "fence", "--yes", target.client_url)
    mirror.fence()
    for command in [["unfence"], ["promote"], ["promote", "--clients-moved"]]:
        check_refusal(mirror, both, USAGE, text, *command, other.client_url)


def test_a_protected_source_needs_a_protected_target(idle_mirror, source):
    source.enable_access_control("secret")
    check_refusal(idle_mirror, [], USAGE, "--source-user", "run", source.client_url)
    login = "--source-user=root:secret"
    check_refusal(idle_mirror, [], USAGE, "the target has none", "run", source.client_url, login)


@pytest.mark.parametrize("source", SOURCES, indirect=True)
def test_users_that_are_added_after_the_load_arrive(source, target, request):
    """etcd 3.4 does not report that its users have changed."""
    for node in [source, target]:
        node.enable_access_control("secret")
        node.etcdctl_flags = ["--user=root:secret"]
    mirror = mirror_of([source], [target])
    request.addfinalizer(mirror.stop)
    mirror.start()
    if source.status()["version"].startswith(("3.4.", "3.5.")):
        wait_for(
            "the refusal",
            lambda: mirror.attempt("fence", "--yes", *mirror.source),
            lambda done: done.returncode == USAGE and "--allow-user-changes" in done.stderr,
        )
    source.etcdctl("role", "add", "late")
    source.etcdctl("role", "grant-permission", "late", "readwrite", "own")
    source.etcdctl("user", "add", "late:password")
    source.etcdctl("user", "grant-role", "late", "late")
    final = mirror.fence()
    mirror.promote("--clients-moved")
    late = target.gateway.login("late", "password")
    assert late.call("kv/put", key=b"own")["header"]["revision"] == str(final + 1)
    assert "permission denied" in late.attempt("kv/put", key=b"first")["message"]


def test_a_lagging_mirror(mirror, source):
    mirror.stop()
    assert mirror.exit_status() == 0
    put(source, b"later")
    check_refusal(mirror, [source], UNAVAILABLE, "the mirror lags", "fence", "--yes", *mirror.source)


def test_a_fence_needs_confirmation(mirror, source):
    check_refusal(mirror, [source], USAGE, "--yes", "fence", *mirror.source)


def test_a_source_with_an_alarm(mirror, source):
    set_nospace(source, "ACTIVATE")
    check_refusal(mirror, [source], USAGE, "has the alarm NOSPACE", "fence", "--yes", *mirror.source)


@contextmanager
def waiting_fence(mirror, source, *flags):
    """Yields a `fence` that has raised its alarm, and waits for a revision that the paused `run` lacks."""
    command = mirror.command_line("fence", "--yes", *mirror.source, *flags)
    while True:
        with mirror.paused(), subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as fence:
            try:
                assert any("to undo the fence" in line for line in fence.stderr)
                fence.send_signal(signal.SIGSTOP)
                wait_for("the pause", lambda: fence.poll() is not None or is_stopped(fence.pid), pause=0.001)
                is_early = "code" not in source.gateway.attempt("kv/put", key=b"late")
                fence.send_signal(signal.SIGCONT)
                if is_early:
                    wait_for("the alarm", lambda: alarms(source), pause=SHORT_PAUSE)
                    yield fence
                    return
                fence.wait(SECONDS)
            finally:
                fence.kill()
        mirror.call("unfence", *mirror.source)


@pytest.mark.parametrize("cause", ["SIGINT", "SIGTERM", "timeout"])
def test_a_failed_fence_is_undone(mirror, source, cause):
    with waiting_fence(mirror, source, "--timeout=3s" if cause == "timeout" else "--timeout=60s") as fence:
        if cause != "timeout":
            fence.send_signal(signal.Signals[cause])
        message = fence.stderr.read()
        print(message)
        assert fence.wait() == UNAVAILABLE and "The source takes writes again" in message
        put(source, b"before the mirror continues")
    check_unfenced(mirror, source)


def test_status_shows_a_killed_fence(mirror, source):
    with waiting_fence(mirror, source) as fence:
        fence.kill()
    status = mirror.status()
    assert status["stage"] == "fencing" and f"kvctl mirror unfence {source.client_url}" in status["next"]
    assert "not sealed" in mirror.refusal(USAGE, "promote", "--clients-moved", *mirror.source)
    mirror.call("unfence", *mirror.source)
    check_unfenced(mirror, source)


@pytest.mark.parametrize("source", SOURCES, indirect=True)
def test_an_alarm_is_disarmed_after_the_seal(mirror, source):
    mirror.fence()
    source.etcdctl("alarm", "disarm")
    message = mirror.refusal(USAGE, "promote", "--clients-moved", *mirror.source)
    print(message)
    assert "the source takes writes again" in message
    assert mirror.status()["stage"] == "fencing"

    # `run` notices a write, so that not even the promotion without a source passes.
    mirror.fence()
    source.etcdctl("alarm", "disarm")
    revision = put(source, b"after the seal")
    assert mirror.wait_for("the write", lambda it: it["revision"] == revision)["stage"] != "sealed"
    source.kill()
    check_refusal(mirror, [], USAGE, "not sealed", "promote", *mirror.source)


@pytest.mark.parametrize("source", SOURCES, indirect=True)
def test_another_alarm_comes_and_goes_after_the_seal(mirror, source):
    """Before etcd 3.6 this lifts the fence, although the CORRUPT alarm stays listed."""
    mirror.fence()
    set_nospace(source, "ACTIVATE")
    set_nospace(source, "DEACTIVATE")
    assert [alarm["alarm"] for alarm in alarms(source)] == ["CORRUPT"]
    is_lifted = "code" not in source.gateway.attempt("kv/deleterange", key=b"absent")
    print(f"etcd {source.status()['version']}: the fence is {'lifted' if is_lifted else 'kept'}")
    if is_lifted:
        assert "takes writes again" in mirror.refusal(USAGE, "promote", "--clients-moved", *mirror.source)
        mirror.call("unfence", *mirror.source)
        check_unfenced(mirror, source)
        mirror.fence()
    mirror.promote("--clients-moved")
    assert "corrupt cluster" in source.gateway.attempt("kv/put", key=b"refused")["message"]


def test_a_promotion_while_the_source_answers(mirror, fleet, source, target):
    check_refusal(mirror, [source], USAGE, "not sealed", "promote", "--clients-moved", *mirror.source)
    check_refusal(mirror, [source], USAGE, "still reaches the source", "promote", "--force")
    final = mirror.fence()
    check_refusal(mirror, [source], USAGE, "still answers", "promote", *mirror.source)
    mistyped = f"127.0.0.1:{free_port()}"
    check_refusal(mirror, [source], USAGE, "still answers", "promote", mistyped)
    source.stop()
    mirror.promote()
    mirror.launch()
    assert mirror.exit_status() == 0, mirror.log.read_text()
    assert put(target, b"promoted") == final + 1
    source.ready_path = "/metrics"
    source.start()
    check_refusal(mirror, [source], USAGE, "a second history", "unfence", *mirror.source)


def restore_older(mirror, source, *flags):
    """Returns the revision of a mirror whose source has lost its last writes, but kept its cluster id."""
    snapshot = source.save()
    mirror.reach([put(source, b"first", b"lost") for _ in range(3)][-1])
    source.kill()
    shutil.rmtree(source.data)
    source.restore(snapshot, *flags)
    return mirror.status()["revision"]


def test_a_source_is_restored_to_an_older_state(mirror, source):
    revision = restore_older(mirror, source)
    source.start()
    assert mirror.exit_status() == USAGE
    assert "another history" in mirror.log.read_text()
    assert mirror.status()["revision"] == revision
    for command in [["run"], ["verify"], ["fence", "--yes"]]:
        check_refusal(mirror, [source], USAGE, "another history", *command, *mirror.source)


def test_a_restored_source_passes_the_mirror(mirror, source, target):
    revision = restore_older(mirror, source)
    mirror.stop()
    source.start()
    wait_for("a later revision", lambda: put(source, b"first", b"other"), lambda it: it > revision, pause=0)
    check_refusal(mirror, [source], USAGE, "another history", "run", *mirror.source)
    verified = mirror.attempt("verify", *mirror.source, "--output=json")
    assert verified.returncode == NEGATIVE
    assert json.loads(verified.stdout)["first"] == [{"kind": "changed", "key": "first"}]
    mirror.command.append("--reload")
    mirror.start()
    check_equal(mirror, source, target)


def test_a_restored_source_with_higher_revisions_does_not_replace_the_keys(mirror, source):
    revision = restore_older(mirror, source, "--bump-revision=1000", "--mark-compacted")
    source.start()
    assert mirror.exit_status() == USAGE
    assert "another history" in mirror.log.read_text()
    status = mirror.status()
    assert (status["stage"], status["revision"], status["loads"]) == ("following", revision, 1)


def test_keys_that_a_restore_with_higher_revisions_has_lost_are_kept(mirror, source):
    snapshot = source.save()
    mirror.reach([put(source, b"lost%d" % number) for number in range(20)][-1])
    source.kill()
    shutil.rmtree(source.data)
    source.restore(snapshot, "--bump-revision=1000", "--mark-compacted")
    source.start()
    assert mirror.exit_status() == USAGE
    assert "may have another history" in mirror.log.read_text()
    assert mirror.status()["keys"] == 21


def test_a_forced_promotion_after_the_source_is_lost(mirror, source, target):
    source.gateway.call("lease/grant", ID=1, TTL=600)
    source.gateway.call("kv/put", key=b"leased", lease=1)
    last, pairs = mirror.reach(source.gateway.revision())["revision"], source.gateway.pairs()
    with mirror.paused():
        lost = put(source, b"lost")
        source.kill()
        mirror.process.kill()
    check_refusal(mirror, [], USAGE, "not sealed", "promote", *mirror.source)
    result = mirror.call("promote", "--force")
    assert result["forced"] and result["last_revision"] == last and result["last_write_age_ms"] > 0
    assert target.gateway.pairs() == pairs
    assert put(target, b"promoted") > result["revision"] > lost
    assert target.gateway.call("lease/timetolive", ID=1)["grantedTTL"] == "600"
    with target.gateway.watch(key=b"lost", start_revision=lost + 1) as answers:
        assert any("compact_revision" in answer for answer in answers)


def test_run_ends_after_a_forced_promotion(mirror, source):
    source.kill()
    mirror.call("promote", "--force")
    assert mirror.exit_status() == 0


@pytest.mark.parametrize("source", SOURCES, indirect=True)
def test_a_new_load_after_a_compaction(mirror, source, target):
    source.gateway.call("lease/grant", ID=1, TTL=600)
    source.gateway.call("kv/put", key=b"leased", lease=1)
    put(source, b"deleted")
    mirror.reach(put(source, b"kept"))
    mirror.stop()
    source.gateway.call("kv/deleterange", key=b"deleted")
    source.gateway.call("lease/revoke", ID=1)
    put(source, b"first", b"changed")
    source.gateway.call("kv/compaction", revision=put(source, b"new"), physical=True)
    mirror.start()
    check_equal(mirror, source, target)
    status = mirror.status()
    assert (status["loads"], status["leases"]) == (2, 0)
    assert "compacted" in mirror.log.read_text()


def test_a_new_load_after_a_delete_above_the_size_of_a_request(mirror, source, target):
    for batch in range(40):
        keys = [b"/large/%d/%d/" % (batch, number) + b"k" * 2000 for number in range(100)]
        source.gateway.call("kv/txn", success=[{"request_put": {"key": key}} for key in keys])
    assert mirror.reach(source.gateway.revision())["loads"] == 1
    source.gateway.call("kv/deleterange", key=b"/large/", range_end=b"/large0")
    check_equal(mirror, source, target)
    assert mirror.status()["loads"] == 2
    assert "exceeds the size of a request" in mirror.log.read_text()
    mirror.reach(put(source, b"later"))


def test_many_leases_keep_their_ttls(mirror, source, target):
    """`fence` reads the TTLs of generated ids before it stops the writes, and the others afterwards."""

    def grant(lease, ttl):
        return int(source.gateway.call("lease/grant", ID=lease, TTL=ttl)["ID"]), ttl

    ttls = dict(grant(0, 600 + number) for number in range(1100))
    grant(7, 600)
    mirror.wait_for("the leases", lambda status: status["leases"] > len(ttls))
    source.gateway.call("lease/revoke", ID=7)
    ttls.update([grant(7, 900)])
    mirror.fence()
    mirror.promote("--clients-moved")
    assert len(target.gateway.call("lease/leases")["leases"]) == len(ttls)
    for lease, ttl in ttls.items():
        assert int(target.gateway.call("lease/timetolive", ID=lease)["grantedTTL"]) == ttl


def test_a_promotion_without_the_certificates_of_the_source(ca, fleet, target):
    """Its silence must not pass for that of a stopped source."""
    (source,) = new_etcds(fleet, 1)
    source.secure_clients(ca.issue("server"), ca.issue("client"))
    mirror, address = mirror_of(started([source]), [target]), f"127.0.0.1:{source.client_port}"
    mirror.source[0] = address
    mirror.command = mirror.command_line("run", *mirror.source)
    with mirror:
        mirror.start()
        mirror.fence()
        for flags in [[], ["--clients-moved"]]:
            check_refusal(mirror, [], USAGE, "pass the --source-cacert", "promote", address, *flags)
        source.kill()
        assert mirror.call("promote", address)["result"] == "promoted"
