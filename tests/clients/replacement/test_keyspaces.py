"""One cluster takes the place of several etcd clusters, under Kubernetes and etcdctl."""

import json
import re
import threading
import time
from contextlib import ExitStack, closing

import pytest

from fleet import Fleet, bootstrap, start_added, with_hosts
from gateway import Gateway
from kubernetes import ApiServer
from processes import attempt, run, wait_for
from support import ETCD, single

# These ports are free in the network namespace of the run. Each node adds its offset.
PORTS = {"red": 12000, "red-events": 12010, "red-leases": 12020, "blue": 12030}
DOMAIN = "keyspaces.test"
NAMES = ["m1", "m2", "m3", "m4"]
COLLECTIONS = {
    "configmaps": "/api/v1/namespaces/default/configmaps",
    "events": "/api/v1/namespaces/default/events",
    "leases": "/apis/coordination.k8s.io/v1/namespaces/default/leases",
}


class Provider:
    """Three nodes with TLS and access control, and a spare one. `red` and `blue` are the tenants."""

    def __init__(self, fleet, ca):
        self.fleet = fleet
        server = ca.issue("server", ",".join(["IP:127.0.0.1", *(f"DNS:*.{name}.{DOMAIN}" for name in NAMES)]))
        self.certificates = {name: ca.issue(name) for name in ["root", "red", "blue"]}
        for offset, name in enumerate(NAMES):
            node = fleet.node(name)
            node.secure_clients(server, self.certificates["root"])
            node.secure_peers(server)
            node.settings["keyspace-port-offset"] = offset
        self.nodes = bootstrap(fleet.nodes[:3])
        self.nodes[0].enable_access_control("secret")
        for keyspace, port in PORTS.items():
            tenant = keyspace.split("-")[0]
            self.kvctl("keyspace", "create", keyspace, f"--port={port}")
            self.etcdctl("root", self.urls(keyspace), "user", "add", tenant, "--no-password")
            self.etcdctl("root", self.urls(keyspace), "user", "grant-role", tenant, "root")

    def urls(self, keyspace, nodes=None):
        offsets = [node.settings["keyspace-port-offset"] for node in nodes or self.nodes]
        return [f"https://127.0.0.1:{PORTS[keyspace] + offset}" for offset in offsets]

    def kvctl(self, *arguments):
        return self.nodes[0].kvctl(*arguments)

    def etcdctl(self, user, urls, *arguments, runner=run):
        flags = [f"--endpoints={','.join(urls)}", "--command-timeout=30s", "--dial-timeout=30s"]
        flags += self.certificates[user].etcdctl_flags()
        return runner(*with_hosts(self.fleet.directory, "etcdctl", *flags, *arguments))

    def statuses(self, user, url):
        text = self.etcdctl(user, [url], "endpoint", "status", "--cluster", "--write-out=json")
        return {member["Endpoint"]: member["Status"] for member in json.loads(text)}

    def resources(self, keyspace):
        keys = self.etcdctl("root", self.urls(keyspace), "get", "/registry/", "--prefix", "--keys-only")
        return {key.split("/")[2] for key in keys.split()}

    def api_server(self, tenant, overrides):
        """It does not follow the members, so it gets the address of the spare node too."""
        directory, files, nodes = self.fleet.directory / tenant, self.certificates[tenant], self.fleet.nodes
        directory.mkdir()
        api = ApiServer(directory, self.urls(tenant, nodes))
        api.log = directory.with_suffix(".log")
        api.command += [f"--etcd-cafile={files.ca}", f"--etcd-certfile={files.cert}"]
        api.command += [f"--etcd-keyfile={files.key}"]
        for resource, keyspace in overrides.items():
            api.command += [f"--etcd-servers-overrides={resource}#{';'.join(self.urls(keyspace, nodes))}"]
        return api


class Writer(threading.Thread):
    """Creates and reads objects of each collection. Unlike kubectl, it never repeats a call."""

    def __init__(self, api, prefix):
        super().__init__(daemon=True)
        self.api, self.prefix, self.done = api, prefix, threading.Event()
        self.created, self.failures = [], []

    def run(self):
        while not self.done.wait(0.05):
            name = f"{self.prefix}-{time.monotonic_ns()}"
            try:
                for path in COLLECTIONS.values():
                    self.api.call("POST", path, {"metadata": {"name": name}})
                    self.api.call("GET", f"{path}/{name}")
                self.created.append(name)
            except (AssertionError, OSError) as error:
                self.failures.append(error)

    def wait_for_more(self):
        before = len(self.created)
        wait_for("more writes", lambda: len(self.created) > before + 5 or len(self.failures) > 100)
        assert len(self.failures) <= 100, self.failures[-1]

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_exception):
        self.done.set()
        self.join()


def names(api, collection="configmaps"):
    return {item["metadata"]["name"] for item in api.read(collection)["items"]}


@pytest.fixture
def provider(kvserver, directory, ca):
    with closing(Fleet(kvserver, directory)) as fleet:
        yield Provider(fleet, ca)


def restore_blue(provider, blue, snapshot):
    """The API server keeps running. It has to notice that its caches are outdated."""
    blue.kubectl("create", "configmap", "saved")
    provider.etcdctl("blue", provider.urls("blue")[:1], "snapshot", "save", snapshot)
    blue.kubectl("delete", "configmap", "saved")
    blue.kubectl("create", "configmap", "discarded")
    provider.kvctl("keyspace", "restore", "blue", snapshot, "--replace", "--yes")
    cached = blue.kubectl_command("get", f"--raw={COLLECTIONS['configmaps']}?resourceVersion=0")
    wait_for("the restored object in the cache", lambda: attempt(*cached), lambda it: '"saved"' in it.stdout)
    assert names(blue) == {"saved"}


def replace_node(provider):
    gone, new = provider.nodes.pop(0), provider.fleet.nodes[-1]
    provider.kvctl("member", "replace", gone.name, new.name, f"--peer-urls={new.peer_urls}")
    start_added(new, [*provider.nodes, gone])
    provider.kvctl("member", "list", "--wait")
    assert gone.process.wait(timeout=60) == 0
    provider.nodes.append(new)
    for keyspace in PORTS:
        assert set(provider.statuses("root", provider.urls(keyspace)[-1])) == set(provider.urls(keyspace))


def test_two_api_servers_are_tenants(provider, directory):
    with ExitStack() as stack:
        overrides = {"/events": "red-events", "coordination.k8s.io/leases": "red-leases"}
        red = stack.enter_context(provider.api_server("red", overrides))
        blue = stack.enter_context(provider.api_server("blue", {}))
        red.start()
        blue.start()
        with Writer(red, "red") as undisturbed:
            undisturbed.wait_for_more()
            restore_blue(provider, blue, directory / "blue.db")
            undisturbed.wait_for_more()
        assert not undisturbed.failures

        with Writer(red, "red") as of_red, Writer(blue, "blue") as of_blue:
            of_blue.wait_for_more()
            replace_node(provider)
            # From here on, each write needs the new node.
            provider.nodes.pop(0).stop()
            of_red.wait_for_more()
            of_blue.wait_for_more()
        for writer, foreign in [(undisturbed, "blue-"), (of_red, "blue-"), (of_blue, "red-")]:
            print(f"{writer.prefix}: {len(writer.created)} rounds, failures: {writer.failures}")
            for collection in COLLECTIONS:
                stored = names(writer.api, collection)
                assert stored >= set(writer.created)
                assert not any(name.startswith(foreign) for name in stored)
        assert provider.resources("red-events") == {"events"}
        assert provider.resources("red-leases") == {"leases"}
        assert provider.resources("red") & set(COLLECTIONS) == {"configmaps"}
        assert provider.resources("blue") >= set(COLLECTIONS)
        assert not provider.nodes[0].etcdctl("get", "/", "--prefix")


def test_etcdctl_on_the_port_of_a_keyspace(provider):
    urls, others = provider.urls("red"), provider.urls("blue")

    def red(*arguments, runner=run):
        return provider.etcdctl("red", urls, *arguments, runner=runner)

    assert re.findall(r"https://[\d.:]+", red("member", "list")) == urls
    red("endpoint", "health", "--cluster")
    assert red("defrag", "--cluster").count("Finished defragmenting") == 3
    assert "whole cluster" in red("member", "remove", "1", runner=attempt).stderr
    assert "permission denied" in provider.etcdctl("red", others, "get", "key", runner=attempt).stderr
    inner = provider.etcdctl("blue", others, "lock", "name", "echo", "both", runner=lambda *words: words)
    assert red("lock", "name", "--", *inner).split() == ["both"]

    before, of_blue = provider.statuses("red", urls[0])[urls[0]], provider.statuses("blue", others[0])
    assert before["header"]["cluster_id"] != of_blue[others[0]]["header"]["cluster_id"]
    assert "Leadership transferred" in red("move-leader", str(before["leader"] % 3 + 1))
    assert max(it["raftTerm"] for it in provider.statuses("red", urls[0]).values()) > before["raftTerm"]
    assert provider.statuses("blue", others[0])[others[0]]["raftTerm"] == of_blue[others[0]]["raftTerm"]

    provider.kvctl("keyspace", "update", "red", "--quota=1MiB")
    put = ["put", "key", "x" * 100_000]
    wait_for("the quota", lambda: red(*put, runner=attempt).stderr, lambda it: "space exceeded" in it)
    wait_for("the alarm", lambda: red("alarm", "list"), lambda alarms: "NOSPACE" in alarms)
    assert not provider.etcdctl("blue", others, "alarm", "list")
    provider.etcdctl("blue", others, "put", "key", "value")
    red("compact", str(json.loads(red("del", "key", "--write-out=json"))["header"]["revision"]))
    red("defrag", "--cluster")
    red("alarm", "disarm")
    red("put", "key", "value")


def test_etcdctl_with_the_server_name_of_a_keyspace(provider):
    def url(keyspace, node):
        return f"https://{provider.fleet.new_host(f'{keyspace}.{node.name}.{DOMAIN}')}:{node.client_port}"

    provider.kvctl("cluster", "set", f"keyspace-domain={DOMAIN}")
    urls = [url("red", node) for node in provider.nodes]
    provider.etcdctl("red", provider.urls("red"), "put", "key", "of-red")
    assert provider.etcdctl("red", urls, "get", "key").split() == ["key", "of-red"]
    assert set(provider.statuses("red", urls[0])) == set(urls)
    unknown = provider.etcdctl("root", [url("green", provider.nodes[0])], "put", "key", "", runner=attempt)
    assert "there is no keyspace green" in unknown.stderr
    assert not provider.nodes[0].etcdctl("get", "key")


def test_one_tenant_leaves_a_shared_etcd(kvserver, directory):
    with single("shared", ETCD, directory) as shared, single("node", kvserver, directory) as node:
        shared.start()
        for lease, tenant in enumerate([b"/blue/", b"/red/", b"/red0"], 1):
            shared.gateway.call("lease/grant", ID=lease, TTL=600)
            for key in [b"changed", b"deleted", b"changed"]:
                shared.gateway.call("kv/put", key=tenant + key, value=tenant)
            shared.gateway.call("kv/put", key=tenant + b"leased", lease=lease)
            shared.gateway.call("kv/deleterange", key=tenant + b"deleted")
        shared.gateway.call("auth/user/add", name="blue", password="secret")
        node.start()
        node.kvctl("keyspace", "restore", "red", shared.save(), "--prefix=/red/", f"--port={PORTS['red']}")

        red = Gateway(PORTS["red"])
        assert red.pairs() == shared.gateway.call("kv/range", key=b"/red/", range_end=b"/red0")["kvs"]
        assert red.revision() > shared.gateway.revision()
        assert red.call("lease/leases")["leases"] == [{"ID": "2"}]
        assert "users" not in red.call("auth/user/list")
        with red.watch(key=b"/red/changed", start_revision=shared.gateway.revision()) as answers:
            assert any("compact_revision" in answer for answer in answers)
        red.call("lease/revoke", ID=2)
        assert len(red.pairs()) == 1
        assert not node.gateway.pairs()
