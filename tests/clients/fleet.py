"""Nodes and clusters of etcd or distribKV, for all tests in Python.

A case edits the settings of a node freely, and passes them as flags, variables or YAML.
"""

import json
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any, Literal

from certificates import Certificate
from gateway import Gateway
from processes import (
    SHORT_PAUSE,
    Process,
    attempt,
    free_port,
    kill_all,
    run,
    start_all,
    succeeded,
    wait_for,
    with_mounts,
)

# The settings that a restore and a start have in common.
IDENTITY = ["name", "data-dir", "initial-cluster", "initial-cluster-token", "initial-advertise-peer-urls"]
IDENTITY += ["id", "peers"]
SERIAL_NUMBERS = count()


@dataclass
class Store:
    """How to start a node and restore its data. Without `ready_line`, the node is probed over HTTP."""

    program: Path
    small_flags: list[str] = field(default_factory=list)
    restore: list[str] = field(default_factory=list)
    ready_line: str = ""


def text_of(value: object) -> str:
    return json.dumps(value) if isinstance(value, bool) else str(value)


def with_hosts(directory: Path, *command: str) -> list[str]:
    """Returns a command line that resolves the names of `Fleet.new_host`. With such names, it needs root."""
    hosts = directory / "hosts"
    return with_mounts({"/etc/hosts": hosts}, *command) if hosts.exists() else list(command)


class Node(Process):
    """It has etcd's `settings`, which `form` passes to the program. `port` is the metrics port."""

    ready_pause = SHORT_PAUSE

    def __init__(self, name: str, store: Store, directory: Path) -> None:
        super().__init__(name, directory)
        self.store = store
        self.ready_line = store.ready_line
        self.data = directory / name
        self.client_port, self.peer_port = free_port(), free_port()
        self.gateway = Gateway(self.client_port)
        self.form: Literal["flags", "variables", "yaml"] = "flags"
        self.wrapper: list[str] = []
        self.flags: list[str] = []
        self.variables: dict[str, str] = {}
        self.yaml_lines: list[str] = []
        self.etcdctl_flags: list[str] = []
        self.settings: dict[str, object] = {"name": name, "data-dir": self.data}
        self.settings["listen-metrics-urls"] = f"http://{self.address}"
        self.serve_clients("http")
        self.serve_peers("http")

    def serve_clients(self, scheme: str) -> None:
        self.client_url = f"{scheme}://127.0.0.1:{self.client_port}"
        self.settings |= {"listen-client-urls": self.client_url, "advertise-client-urls": self.client_url}

    def serve_peers(self, scheme: str, advertised_host: str = "127.0.0.1") -> None:
        self.settings["listen-peer-urls"] = f"{scheme}://127.0.0.1:{self.peer_port}"
        self.settings["initial-advertise-peer-urls"] = f"{scheme}://{advertised_host}:{self.peer_port}"

    def secure_clients(self, server: Certificate, client: Certificate) -> None:
        self.serve_clients("https")
        self.settings |= server.settings()
        self.etcdctl_flags = client.etcdctl_flags()

    def secure_peers(self, certificate: Certificate, advertised_host: str = "127.0.0.1") -> None:
        self.serve_peers("https", advertised_host)
        self.settings |= certificate.settings("peer-")

    def listen_everywhere(self) -> None:
        for name in ["listen-client-urls", "listen-peer-urls"]:
            self.settings[name] = str(self.settings[name]).replace("127.0.0.1", "0.0.0.0")

    def unset(self, *names: str) -> None:
        for name in names:
            self.settings.pop(name, None)

    @property
    def peer_urls(self) -> str:
        return str(self.settings["initial-advertise-peer-urls"])

    def set_join(self, members: Sequence[Node]) -> None:
        self.settings["join"] = ",".join(member.peer_urls for member in members)

    def launch(self) -> None:
        self.environment = {"PATH": os.environ["PATH"], **self.variables}
        flags = [*self.store.small_flags, *self.flags]
        if self.form == "flags":
            flags += [f"--{name}={text_of(value)}" for name, value in self.settings.items()]
        elif self.form == "variables":
            for name, value in self.settings.items():
                self.environment["ETCD_" + name.upper().replace("-", "_")] = text_of(value)
        else:
            config = self.log.with_suffix(".yaml")
            lines = [f"{name}: {json.dumps(value, default=str)}" for name, value in self.settings.items()]
            config.write_text("\n".join(lines + self.yaml_lines))
            flags.append(f"--config-file={config}")
        program = [*self.wrapper, "env", f"--chdir={self.log.parent}", str(self.store.program.absolute())]
        self.command = with_hosts(self.log.parent, *program, *flags)
        super().launch()

    def try_start(self) -> bool:
        """Returns true if the node gets ready, and false if it exits with an error."""
        self.launch()
        wait_for("the end of the start", lambda: self.is_ready() or not self.is_running(), pause=SHORT_PAUSE)
        assert self.process and (self.is_running() or self.process.returncode > 0)
        return self.is_running()

    def refusal(self) -> str:
        """Returns the log of a start that has to fail."""
        assert not self.try_start(), f"{self.name} serves"
        return self.log.read_text()

    def attempt(self, *arguments: str) -> CompletedProcess[str]:
        return attempt("etcdctl", f"--endpoints={self.client_url}", *self.etcdctl_flags, *arguments)

    def etcdctl(self, *arguments: str) -> str:
        return run("etcdctl", f"--endpoints={self.client_url}", *self.etcdctl_flags, *arguments)

    def kvctl(self, *arguments: str) -> str:
        flags = [f"--endpoints={self.client_url}", "--timeout=60s", *self.etcdctl_flags]
        return run(self.store.program.resolve().with_name("kvctl"), *flags, *arguments)

    def query(self, *arguments: str) -> Any:
        return json.loads(self.etcdctl("--write-out=json", *arguments))

    def status(self) -> Any:
        return self.query("endpoint", "status")[0]["Status"]

    def member_id(self) -> str:
        return f"{self.status()['header']['member_id']:x}"

    def members(self) -> dict[str, Any]:
        return {member.get("name", ""): member for member in self.query("member", "list")["members"]}

    def change_members(self, *arguments: str) -> None:
        """Retries while etcd waits for links that are 5 s old, or for a learner to catch up."""

        def is_accepted(done: CompletedProcess[str]) -> bool:
            is_early = "unhealthy cluster" in done.stderr or "in sync with leader" in done.stderr
            assert succeeded(done) or is_early, done.stderr
            return succeeded(done)

        wait_for(f"member {arguments[0]}", lambda: self.attempt("member", *arguments), is_accepted, pause=0.2)

    def enable_access_control(self, password: str) -> None:
        self.etcdctl("user", "add", f"root:{password}")
        self.etcdctl("user", "grant-role", "root", "root")
        self.etcdctl("auth", "enable")

    def save(self, *flags: str) -> Path:
        snapshot = self.data.with_suffix(".db")
        self.etcdctl(*flags, "snapshot", "save", str(snapshot))
        return snapshot

    def identity_flags(self) -> list[str]:
        return [f"--{name}={value}" for name, value in self.settings.items() if name in IDENTITY]

    def restore(self, snapshot: Path, *flags: str, tool: Store | None = None) -> None:
        """Runs the restore of `tool` or of the node's store, with its settings, which `flags` override."""
        run(*(tool or self.store).restore, snapshot, *self.identity_flags(), *flags)


class NativeNode(Node):
    """It has `--id` and `--peers`, and one port for everything. Until `set_peers`, it is the only member."""

    def __init__(self, name: str, store: Store, directory: Path) -> None:
        super().__init__(name, store, directory)
        self.client_port = self.peer_port = self.gateway.port = self.port
        self.client_url = f"http://{self.address}"
        self.settings = {"data-dir": self.data}
        set_peers([self])

    @property
    def peer_urls(self) -> str:
        return self.address

    def set_join(self, members: Sequence[Node]) -> None:
        super().set_join(members)
        self.unset("id", "peers")
        self.settings["name"] = self.name
        self.settings["listen"] = self.settings["initial-advertise-peer-urls"] = self.address


class LocalCluster(Process):
    """`kvserver local --tls`, whose certificates the programs of the manual use."""

    ready_line = "Process ids of the nodes"

    def __init__(self, name: str, kvserver: Path, directory: Path) -> None:
        super().__init__(name, directory)
        self.port = free_port(consecutive=3)
        self.addresses = [f"localhost:{self.port + offset}" for offset in range(3)]
        self.data = directory / name
        self.kvctl = kvserver.with_name("kvctl")
        flags = ["--tls", f"--base-port={self.port}", f"--data-dir={self.data}"]
        self.command = [str(kvserver), "local", *flags]

    def node_pids(self) -> str:
        return str(re.findall(rf"{self.ready_line}: ([\d ]+)", self.output())[0])


class Fleet:
    """Owns the nodes of one case and their host names. Each new node gets `settings`."""

    def __init__(self, store: Store, directory: Path) -> None:
        self.store = store
        self.directory = directory
        self.settings: dict[str, object] = {}
        self.nodes: list[Node] = []

    def new_host(self, name: str) -> str:
        """Makes `name` resolve to 127.0.0.1, in the nodes that start later."""
        with (self.directory / "hosts").open("a") as hosts:
            hosts.write(f"127.0.0.1 localhost\n127.0.0.1 {name}\n")
        return name

    def add(self, node: Node) -> Node:
        node.settings |= self.settings
        self.nodes.append(node)
        return node

    def node(self, name: str = "node", store: Store | None = None) -> Node:
        return self.add(Node(name, store or self.store, self.directory))

    def native_node(self, name: str = "node") -> Node:
        return self.add(NativeNode(name, self.store, self.directory))

    def three(self) -> list[Node]:
        return [self.node(name) for name in ["m1", "m2", "m3"]]

    @property
    def client_urls(self) -> list[str]:
        return [node.client_url for node in self.nodes]

    def start(self, *flags: str) -> None:
        for node in self.nodes:
            node.flags = list(flags)
        start_all(self.nodes)

    def found(self, size: int, *flags: str, shards: int = 4, zones: str = "") -> Node:
        """Starts a cluster of native nodes, and returns the first. `zones` has one letter for each node."""
        set_peers([self.native_node(f"node-{number + 1}") for number in range(size)])
        for node, zone in zip(self.nodes, zones, strict=False):
            node.settings["zone"] = zone
        self.start(f"--shards={shards}", *flags)
        return self.nodes[0]

    def add_member(self, node: Node, *flags: str) -> None:
        """Adds a new node with kvctl, and starts it with `--join`. All other nodes are running."""
        members = [member for member in self.nodes if member is not node]
        members[0].kvctl("member", "add", node.name, "--peer-urls", node.peer_urls)
        node.set_join(members)
        node.flags = list(flags)
        node.start()

    def etcdctl(self, *arguments: str) -> str:
        return run("etcdctl", "--command-timeout=30s", "--endpoints", ",".join(self.client_urls), *arguments)

    def close(self) -> None:
        kill_all(self.nodes)


def set_peers(nodes: Sequence[Node]) -> None:
    for number, node in enumerate(nodes, 1):
        node.settings |= {"id": number, "peers": ",".join(peer.address for peer in nodes)}


def initial_cluster(nodes: list[Node]) -> str:
    return ",".join(f"{node.name}={url}" for node in nodes for url in node.peer_urls.split(","))


def set_initial_cluster(nodes: list[Node]) -> None:
    for node in nodes:
        node.settings["initial-cluster"] = initial_cluster(nodes)


def bootstrap(nodes: list[Node]) -> list[Node]:
    set_initial_cluster(nodes)
    start_all(nodes)
    check_cluster(nodes)
    return nodes


def start_added(node: Node, members: list[Node]) -> None:
    node.settings["initial-cluster"] = initial_cluster([*members, node])
    node.settings["initial-cluster-state"] = "existing"
    node.launch()
    wait_for("the join", members[0].members, lambda it: node.name in it, pause=0.1, process=node)
    assert node.is_running(), node.output()


def join(node: Node, members: list[Node]) -> None:
    """Adds a learner and promotes it."""
    members[0].change_members("add", node.name, f"--peer-urls={node.peer_urls}", "--learner")
    start_added(node, members)
    members[0].change_members("promote", f"{members[0].members()[node.name]['ID']:x}")
    node.wait_until_ready()


def grow(nodes: list[Node]) -> None:
    """Joins the other nodes to the first, which is running."""
    for index in range(1, len(nodes)):
        join(nodes[index], nodes[:index])
    check_cluster(nodes)


def check_replication(nodes: list[Node]) -> None:
    """Every node reads a new write. The write may have to wait for an election."""
    value = str(next(SERIAL_NUMBERS))
    put = ["--command-timeout=2s", "put", "probe", value]
    wait_for("a write", lambda: nodes[-1].attempt(*put), succeeded, pause=SHORT_PAUSE)
    for node in nodes:
        assert node.etcdctl("get", "probe").split() == ["probe", value], node.name


def check_cluster(nodes: list[Node]) -> None:
    """The nodes serve the same data, and are the only members."""
    check_replication(nodes)
    names = [{node.name for node in nodes}] * len(nodes)
    wait_for("the members", lambda: [set(it.members()) for it in nodes], lambda it: it == names, pause=0.1)
