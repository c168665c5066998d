"""Kubernetes and Patroni keep running while `kvctl mirror` moves their etcd, behind HAProxy."""

import itertools
import json
import re
import threading
import time
from contextlib import ExitStack, closing

import pytest

from fleet import Fleet
from kubernetes import ApiServer, ControllerManager
from mirrored import client_ports, mirror_of, new_etcds, started
from mirrors import SwitchingProxy
from postgres import TIMING, Patroni
from processes import Process, attempt, succeeded, wait_for
from test_migration import LEASE, scale

CONFIGMAPS = "/api/v1/namespaces/default/configmaps"
# kubeadm gives etcd this interval. etcd's default is 10 minutes.
PROGRESS_SECONDS = 5


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def sides(kvserver, directory, stack):
    """Three members of etcd and three nodes, with default timeouts and not started yet."""
    fleet = stack.enter_context(closing(Fleet(kvserver, directory)))
    return new_etcds(fleet, 3), fleet.three()


def start(stack, process):
    stack.callback(process.stop)
    process.start()
    return process


class Writer(threading.Thread):
    """Creates objects, and never repeats a call."""

    def __init__(self, api, prefix):
        super().__init__(daemon=True)
        self.api, self.prefix, self.done = api, prefix, threading.Event()
        self.created, self.failures = {}, []

    def run(self):
        for number in itertools.count():
            name = f"{self.prefix}-{number}"
            try:
                self.api.call("POST", CONFIGMAPS, {"metadata": {"name": name}})
                self.created[name] = time.monotonic()
            except (AssertionError, OSError) as error:
                self.failures.append(error)
            if self.done.wait(0.03):
                return

    def wait_for_more(self):
        before = len(self.created)
        wait_for("more writes", lambda: len(self.created) - before, lambda count: count > 20)

    def stop(self):
        self.done.set()
        self.join()


def cache_lists(api):
    """The number of times that each watch cache has listed its resource."""
    pattern = r"^apiserver_watch_cache_initializations_total(\S+) (\d+)$"
    return dict(re.findall(pattern, api.kubectl("get", "--raw=/metrics"), re.MULTILINE))


def start_kubernetes(stack, directory, proxy, files):
    api = ApiServer(directory, [f"https://{proxy.address}"])
    api.command += [f"--etcd-cafile={files.ca}", f"--etcd-certfile={files.cert}"]
    api.command += [f"--etcd-keyfile={files.key}"]
    start(stack, api)
    controllers = stack.enter_context(ControllerManager(directory, api))
    controllers.launch()
    account = api.kubectl_command("get", "serviceaccount/default")
    wait_for("the default service account", lambda: attempt(*account), succeeded)
    api.kubectl("create", "deployment", "web", "--image=web")
    scale(api, 2)
    return api, controllers


def check_writes(api, writers, watch):
    created = {name for writer in writers for name in writer.created}
    assert {item["metadata"]["name"] for item in api.read("configmaps")["items"]} >= created

    def watched():
        return [line.removeprefix("configmap/") for line in watch.log.read_text().splitlines()]

    wait_for("all events", lambda: created - set(watched()), lambda missing: not missing, process=watch)
    assert set(watched()) >= created and len(watched()) == len(set(watched()))
    times = sorted(at for writer in writers for at in writer.created.values())
    failures = [failure for writer in writers for failure in writer.failures]
    pause = max(later - earlier for earlier, later in itertools.pairwise(times))
    print(f"{len(created)} writes, longest pause {pause:.2f} s, {len(failures)} failures: {failures[:1]}")


@pytest.mark.parametrize("idle_watchers", ["notified", "behind"])
def test_kubernetes_moves(directory, ca, sides, stack, idle_watchers):
    """An idle watcher resumes from its last notification. The mirror has no history before its load."""
    (source, target), server, client = sides, ca.issue("server"), ca.issue("client")
    for node in source + target:
        node.secure_clients(server, client)
        node.secure_peers(server)
        if idle_watchers == "notified":
            node.settings["watch-progress-notify-interval"] = f"{PROGRESS_SECONDS}s"
    started(source)
    started(target)
    proxy = start(stack, SwitchingProxy(directory, client_ports(source), client_ports(target)))
    api, controllers = start_kubernetes(stack, directory, proxy, client)
    watch = stack.enter_context(Process("watch", directory))
    watch.command = api.kubectl_command("get", "configmaps", "--watch", "--output=name")
    watch.command.append("--request-timeout=0")
    watch.launch()
    writers = [start(stack, Writer(api, prefix)) for prefix in ["a", "b"]]
    writers[0].wait_for_more()
    lease, lists = api.read(*LEASE)["spec"], cache_lists(api)
    assert len(lists) > 40

    mirror = start(stack, mirror_of(source, target))
    if idle_watchers == "notified":
        # etcd skips a watcher that had an event in the last interval, and adds up to a tenth to each.
        time.sleep(2.5 * PROGRESS_SECONDS)
    else:
        # A compaction moves no watcher.
        source[0].etcdctl("compact", str(mirror.status()["base"]))
    assert mirror.call("verify", *mirror.source)["differences"] == 0
    mirror.fence()
    proxy.switch()
    mirror.promote("--clients-moved")
    for member in source:
        member.kill()

    for writer in writers:
        writer.wait_for_more()
    scale(api, 4)
    renewed = api.read(*LEASE)["spec"]["renewTime"]
    wait_for("a renewal", lambda: api.read(*LEASE)["spec"], lambda lease: lease["renewTime"] > renewed)
    # A cache that lost its watch lists again after a delay.
    time.sleep(2 * PROGRESS_SECONDS)
    for writer in writers:
        writer.stop()
    check_writes(api, writers, watch)
    current = api.read(*LEASE)["spec"]
    assert current == {**lease, "renewTime": current["renewTime"]}
    assert api.is_running() and api.is_ready() and controllers.is_running()
    listed = [name for name, count in cache_lists(api).items() if count != lists.get(name, "1")]
    print(f"{len(listed)} of {len(lists)} caches have listed again")
    assert bool(listed) == (idle_watchers == "behind"), listed


@pytest.mark.parametrize("access", ["open", "auth"])
def test_patroni_moves(directory, sides, stack, access):
    source, target = map(started, sides)
    proxy = start(stack, SwitchingProxy(directory, client_ports(source), client_ports(target)))
    # Without this setting, Patroni asks for the members and bypasses the proxy.
    etcd3 = {"hosts": [proxy.address], "use_proxies": True}
    if access == "auth":
        source[0].etcdctl("role", "add", "patroni")
        source[0].etcdctl("role", "grant-permission", "patroni", "readwrite", "/service/", "--prefix")
        source[0].etcdctl("user", "add", "patroni:patronipw")
        source[0].etcdctl("user", "grant-role", "patroni", "patroni")
        etcd3 |= {"username": "patroni", "password": "patronipw"}
        for node in [source[0], target[0]]:
            node.enable_access_control("rootpw")
            node.etcdctl_flags = ["--user=root:rootpw"]
    first = start(stack, Patroni("first", directory, etcd3))
    wait_for("the primary", first.is_primary)
    second = start(stack, Patroni("second", directory, etcd3))
    assert first.sql("create table orders as select 1 as id") == "SELECT 1"
    started_at = first.sql("select pg_postmaster_start_time()")
    leader = source[0].query("get", "/service/database/leader")["kvs"]

    mirror = start(stack, mirror_of(source, target))
    mirror.fence()
    # Each Patroni meets the fence, and fails to publish its new position.
    assert first.sql("insert into orders values (2)")
    for patroni in [first, second]:
        patroni.wait_for_log("corrupt cluster")
    proxy.switch()
    mirror.promote("--clients-moved")
    for member in source:
        member.kill()

    # Without renewals in the target, the leader key would expire in this time.
    end = time.monotonic() + TIMING["ttl"] + 2 * TIMING["loop_wait"]
    while time.monotonic() < end:
        assert first.sql("insert into orders values (0)") and not second.is_primary()
        time.sleep(0.5)
    assert target[0].query("get", "/service/database/leader")["kvs"] == leader
    assert first.is_primary() and first.sql("select pg_postmaster_start_time()") == started_at
    assert "demot" not in first.log.read_text().lower()
    wait_for("the replica's rows", lambda: second.sql("select sum(id) from orders"), lambda it: it == "3")

    # The replica still follows the keys: it takes over when the primary releases its lock.
    first.stop()
    wait_for("the new primary", second.is_primary)
    member = target[0].etcdctl("get", "/service/database/members/second", "--print-value-only")
    assert json.loads(member)["state"] == "running"
