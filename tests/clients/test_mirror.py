"""`kvctl mirror` moves an etcd with access control to a node, while a client watches through HAProxy."""

import json
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

from mirrors import USAGE, Mirror, SwitchingProxy
from processes import Etcd, Node, Process
from test_programs import SECONDS, run

SOURCE_ROOT, TARGET_ROOT, APP = "root:old", "root:new", "app:secret"


class Etcdctl:
    def __init__(self, server, user):
        self.command = ["etcdctl", f"--endpoints={server.address}", "--write-out=json"]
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
        command = [*self.command, *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS, check=False)
        assert done.returncode != 0, done.stdout
        return done.stderr


class Watcher(Process):
    """One `etcdctl watch`. Its client reconnects, logs in and resumes by itself."""

    def __init__(self, directory, client, revision):
        super().__init__("watcher", directory)
        self.command = [*client.command, "watch", "/app/", "--prefix", f"--rev={revision}"]

    def revisions_up_to(self, last):
        deadline = time.monotonic() + SECONDS
        while True:
            lines = self.log.read_text().split("\n")[:-1]
            answers = [json.loads(line) for line in lines if line.startswith('{"Header"')]
            revisions = [event["kv"]["mod_revision"] for it in answers for event in it["Events"] or []]
            if last in revisions:
                return revisions
            assert self.process.poll() is None and time.monotonic() < deadline, self.log.read_text()
            time.sleep(0.02)


@pytest.fixture
def scene(request, directory):
    directory /= "mirror"
    (directory / "source").mkdir(parents=True)
    kvserver = request.config.getoption("--kvserver")
    etcd, node = Etcd(directory / "source"), Node(kvserver, directory)
    node.command.append("--bcrypt-cost=4")
    proxy = SwitchingProxy(directory, [etcd.port], [node.port])
    target = [f"--endpoints={node.address}", f"--user={TARGET_ROOT}"]
    mirror = Mirror(Path(kvserver), directory, target, [etcd.address, f"--source-user={SOURCE_ROOT}"])
    with ExitStack() as stack:
        for process in [etcd, node, proxy]:
            stack.callback(process.stop)
            process.start()
        stack.callback(mirror.stop)
        for server, root in [(etcd, SOURCE_ROOT), (node, TARGET_ROOT)]:
            for command in [f"user add {root}", "user grant-role root root", "auth enable"]:
                Etcdctl(server, None)(*command.split())
        old, new = Etcdctl(etcd, SOURCE_ROOT), Etcdctl(node, TARGET_ROOT)
        app = Etcdctl(proxy, APP)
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

    watcher = Watcher(scene.directory, app, base + 1)
    scene.stack.callback(watcher.stop)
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
