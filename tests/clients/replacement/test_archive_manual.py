"""The commands of tuning/backup bring back a deleted namespace from S3, after the loss of all nodes.

Paths, ids and the time are replaced. The commands run without sudo, and the case takes the place of systemd.
"""

import json
import re
import shlex
import shutil
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from gateway import Gateway
from kubernetes import ApiServer, ControllerManager
from processes import Process, attempt, start_all, wait_for
from s3 import S3, Shell

TUNING = Path(__file__).parents[3] / "tuning"
EXAMPLE_TIME = "2026-03-01T14:29:00Z"
KINDS = "configmaps,secrets,services,serviceaccounts,deployments,replicasets,pods"
CONTROLLERS = "namespace,serviceaccount,deployment,replicaset,garbagecollector"
SHOP = "--namespace=shop"
# Each node adds its id to the port of a keyspace.
BLUE_PORT = 12000
BLUE = Gateway(BLUE_PORT + 1)


def commands(heading, time=EXAMPLE_TIME):
    pages = "".join(page.read_text() for page in TUNING.glob("backup/*.md"))
    _, rest = pages.split(f"# {heading}\n")
    section = rest.split("\n#")[0]
    lines = re.findall(r"(?m)^ *\$ (.*)", section.replace("\\\n", "").replace(EXAMPLE_TIME, time))
    assert lines, f"the section {heading} has no commands"
    return [shlex.split(line, comments=True) for line in lines]


class Host(Process):
    """A node with the files and the command line of the systemd unit, below a directory of its own."""

    def __init__(self, number, directory):
        super().__init__(f"node-{number}", directory)
        self.number, self.root = str(number), directory / f"host-{number}"
        self.data = self.root / "var/lib/distribkv"

    def install(self, kvserver, peers):
        settings = self.root / "etc/distribkv"
        settings.mkdir(parents=True)
        self.data.mkdir(parents=True)
        config = f'[cluster]\npeers = {json.dumps(peers)}\n[node]\ndata_dir = "{self.data}"\n'
        (settings / "cluster.toml").write_text(config)
        shutil.copy(TUNING / "dev.toml", settings / "profile.toml")
        flags = re.search(r"ExecStart=\S+ (.*)", (TUNING / "host/distribkv@.service").read_text())[1]
        self.command = [str(kvserver.resolve()), *self.localize(flags.split())]
        self.command += [f"--keyspace-port-offset={self.number}"]

    def localize(self, words):
        own = {"1": self.number, "%i": self.number, "distribkv": "root"}
        return [f"{self.root}{word}" if word.startswith("/") else own.get(word, word) for word in words]

    def run(self, shell, words):
        match words:
            case ["sudo", "systemctl", "start", "--no-block", "distribkv@1"]:
                self.launch()
                return ""
            case ["sudo", "install", *arguments]:
                return shell.run("install", *self.localize(arguments))
            case ["sudo", "-E", "-u", "distribkv", "kvserver", *arguments]:
                return shell.run("kvserver", *self.localize(arguments))
        raise ValueError(f"unknown command: {words}")

    def destroy(self):
        self.kill()
        shutil.rmtree(self.data)


@pytest.fixture
def hosts(kvserver, directory):
    with ExitStack() as stack:
        hosts = [stack.enter_context(Host(number, directory)) for number in [1, 2, 3]]
        for host in hosts:
            host.install(kvserver.program, [peer.address for peer in hosts])
        start_all(hosts)
        yield hosts


@pytest.fixture
def shell(kvserver, hosts, directory):
    with S3(directory) as s3:
        s3.start()
        exported = {word.split("=")[0] for _, *words in commands("S3") for word in words}
        assert s3.variables().keys() == exported | {"AWS_EC2_METADATA_DISABLED"}
        yield Shell(kvserver.program, s3, [host.address for host in hosts], directory)


@pytest.fixture
def archiver(shell):
    (command,) = commands("Continuous backup")
    assert command[:3] == ["kvctl", "archive", "run"]
    with shell.archiver(*command[3:]) as archiver:
        yield archiver


def look_at_the_past(shell, archiver, time):
    restore, *others = commands("Look at the past", time)
    shell.run(*restore)
    archiver.wait_for_line("keyspace past: stored a snapshot")
    return "".join(shell.run(*command) for command in others)


def create_shop(api):
    api.kubectl("create", "namespace", "shop")
    api.kubectl(SHOP, "create", "configmap", "prices", "--from-literal=tea=3")
    api.kubectl(SHOP, "create", "secret", "generic", "till", "--from-literal=code=1234")
    api.kubectl(SHOP, "create", "service", "clusterip", "web", "--tcp=80")
    api.kubectl(SHOP, "create", "deployment", "web", "--image=web", "--replicas=2")
    wait_for_replicas(api, 2)


def wait_for_replicas(api, count):
    deployment = partial(api.read, SHOP, "deployment/web")
    wait_for(f"{count} pods", deployment, lambda it: it["status"].get("replicas") == count)


def shop(api):
    """The objects include their UIDs and resource versions."""
    return [api.read("namespace/shop"), *api.read(SHOP, KINDS)["items"]]


def settled_shop(api, archiver, gateway):
    """Returns the objects and a time at which they were current, unless a controller changes one."""
    objects, time = shop(api), archiver.checkpoint(gateway)
    return (objects, time) if shop(api) == objects else None


def restore_cluster(shell, hosts, time):
    outputs = [host.run(shell, command) for command in commands("Restore a cluster", time) for host in hosts]
    ids = re.findall(r"restored: cluster (\w+)", "".join(outputs))
    assert ids == [ids[0]] * len(hosts)
    for host in hosts:
        host.wait_until_ready()


def test_deleted_namespace_and_lost_nodes(hosts, shell, archiver, directory):
    gateway = Gateway(hosts[0].port)
    with (
        ApiServer(directory, [f"http://{host.address}" for host in hosts]) as api,
        ControllerManager(directory, api) as controllers,
    ):
        controllers.command += [f"--controllers={CONTROLLERS}", "--leader-elect=false"]
        api.start()
        controllers.launch()
        create_shop(api)
        shell.kvctl("keyspace", "create", "blue", f"--port={BLUE_PORT}")
        shell.kvctl("--keyspace=blue", "put", "greeting", "early")
        archiver.wait_for_line("keyspace blue: stored a snapshot")
        archiver.checkpoint(BLUE, "blue")
        before, time = wait_for("settled objects", lambda: settled_shop(api, archiver, gateway))

        shell.kvctl("--keyspace=blue", "put", "greeting", "late")
        api.kubectl("delete", "namespace", "shop")
        assert "NotFound" in attempt(*api.kubectl_command("get", "namespace/shop")).stderr
        assert api.read(SHOP, KINDS)["items"] == []
        archiver.checkpoint(gateway)
        archiver.checkpoint(BLUE, "blue")
        assert before[0]["metadata"]["uid"] in look_at_the_past(shell, archiver, time)
        revision = gateway.revision()
        for host in hosts:
            host.destroy()

        controllers.stop()
        api.kill()
        listed, verified = (shell.run(*command) for command in commands("List and verify"))
        assert "span" in listed and f"ok {archiver.url}/etcd/" in verified
        restore_cluster(shell, hosts, time)
        assert shell.kvctl("--keyspace=blue", "get", "greeting").strip() == "early"
        BLUE.call("kv/put", key=b"greeting", value=b"mistake")
        shell.run(*commands("Restore a keyspace", time)[0], "--yes")
        assert shell.kvctl("--keyspace=blue", "get", "greeting").strip() == "early"
        api.start()
        assert shop(api) == before
        assert gateway.revision() > revision

        controllers.launch()
        api.kubectl(SHOP, "scale", "deployment/web", "--replicas=3")
        wait_for_replicas(api, 3)
        archiver.checkpoint(gateway)
        assert len({row["timeline"] for row in shell.rows(archiver.url) if row["keyspace"] == "etcd"}) == 2
