"""`kvctl mirror` moves an etcd with access control to a node, while a client watches through HAProxy."""

import json
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from conftest import control
from fleet import NativeNode
from mirrors import USAGE, Mirror, SwitchingProxy
from processes import Process, attempt, run, start_all, wait_for

SECONDS = 60
SOURCE_ROOT, TARGET_ROOT, APP = "root:old", "root:new", "app:secret"


class Etcdctl:
    def __init__(self, port, user):
        self.command = ["etcdctl", f"--endpoints=127.0.0.1:{port}", "--write-out=json"]
        self.command += [f"--user={user}"] if user else []
        self.command += [f"--dial-timeout={SECONDS}s", f"--command-timeout={SECONDS}s"]

    def __call__(self, *arguments):
        return run(*self.command, *arguments)

    def query(self, *arguments):
        return json.loads(self(*arguments))

    def put(self, key, *flags):
        return self.query("put", key, "value", *flags)["header"]["revision"]

    def grant(self):
        return f"{self.query('lease', 'grant', '600')['ID']:x}"

    def refusal(self, *arguments):
        done = attempt(*self.command, *arguments)
        assert done.returncode != 0, done.stdout
        return done.stderr


class Watcher(Process):
    """One `etcdctl watch`. Its client reconnects, logs in and resumes by itself."""

    def __init__(self, directory, client, revision):
        super().__init__("watcher", directory)
        self.command = [*client.command, "watch", "/app/", "--prefix", f"--rev={revision}"]

    def revisions(self):
        lines = self.output().split("\n")[:-1]
        answers = [json.loads(line) for line in lines if line.startswith('{"Header"')]
        return [event["kv"]["mod_revision"] for it in answers for event in it["Events"] or []]

    def revisions_up_to(self, last):
        return wait_for(f"event {last}", self.revisions, lambda it: last in it, pause=0.02, process=self)


@pytest.fixture
def scene(kvserver, directory):
    directory /= "mirror"
    directory.mkdir()
    etcd, node = control("source", directory), NativeNode("target", kvserver, directory)
    node.settings["bcrypt-cost"] = 4
    proxy = SwitchingProxy(directory, [etcd.client_port], [node.client_port])
    target = [f"--endpoints={node.address}", f"--user={TARGET_ROOT}"]
    source = [f"127.0.0.1:{etcd.client_port}", f"--source-user={SOURCE_ROOT}"]
    mirror = Mirror(kvserver.program, directory, target, source)
    with etcd, node, proxy, mirror, ExitStack() as stack:
        start_all([etcd, node])
        proxy.start()
        for server, root in [(etcd, SOURCE_ROOT), (node, TARGET_ROOT)]:
            for command in [f"user add {root}", "user grant-role root root", "auth enable"]:
                Etcdctl(server.client_port, None)(*command.split())
        old, new = Etcdctl(etcd.client_port, SOURCE_ROOT), Etcdctl(node.client_port, TARGET_ROOT)
        app = Etcdctl(proxy.port, APP)
        yield SimpleNamespace(
            directory=directory, stack=stack, proxy=proxy, mirror=mirror, old=old, new=new, app=app
        )


def test_a_protected_etcd_moves(scene):
    mirror, old, new, app = scene.mirror, scene.old, scene.new, scene.app
    old("role", "add", "app")
    old("role", "grant-permission", "app", "readwrite", "/app/", "--prefix")
    old("user", "add", APP)
    old("user", "grant-role", "app", "app")
    leases = [old.grant(), old.grant()]
    app.put("/app/leased", f"--lease={leases[0]}")
    base = app.put("/app/changed")
    mirror.start()
    status = mirror.reach(base)
    assert (status["base"], status["keys"], status["leases"]) == (base, 2, 2)

    watcher = scene.stack.enter_context(Watcher(scene.directory, app, base + 1))
    watcher.launch()
    leases += [old.grant(), old.grant()]
    app.put("/app/changed", f"--lease={leases[2]}")
    app.put("/app/deleted")
    app("del", "/app/deleted")
    compacted = app.put("/app/changed")
    watcher.revisions_up_to(compacted)
    mirror.reach(compacted)
    old("compact", str(compacted))
    mirror.wait_for("the compaction", lambda it: it["compacted"] == compacted)
    assert mirror.call("verify", *mirror.source)["differences"] == 0

    assert mirror.fence() == compacted
    assert "corrupt cluster" in app.refusal("put", "/app/refused", "value")
    mirror.call("unfence", *mirror.source)
    final = app.put("/app/unfenced")
    leases.append(old.grant())
    assert mirror.fence() == final
    assert "still answers" in mirror.refusal(USAGE, "promote", *mirror.source)
    scene.proxy.switch()
    mirror.promote("--clients-moved")

    assert new.query("get", "", "--prefix")["kvs"] == old.query("get", "", "--prefix")["kvs"]
    assert {f"{lease['id']:x}" for lease in new.query("lease", "list")["leases"]} == set(leases)
    assert "permission denied" in app.refusal("put", "/other", "value")
    assert app.put("/app/promoted", f"--lease={leases[1]}") == final + 1
    app("lease", "revoke", leases[0])
    assert watcher.revisions_up_to(final + 2) == list(range(base + 1, final + 3))
    assert "corrupt cluster" in old.refusal("put", "/app/refused", "value")
