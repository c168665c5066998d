"""Members whose settings a case edits freely, and passes as flags, variables or YAML."""

import json
import os
import time
from collections.abc import Callable
from itertools import count
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any, Literal, TypeVar

from certificates import Certificate
from cluster import ETCD, Store
from gateway import Gateway
from processes import free_port
from support import Server, attempt, get, run, with_mounts

WAIT_SECONDS = 30
POLL_SECONDS = 0.02
IDENTITY = ["name", "data-dir", "initial-cluster", "initial-cluster-token", "initial-advertise-peer-urls"]
SERIAL_NUMBERS = count()

T = TypeVar("T")


def until(subject: str, condition: Callable[[], T | None], pause: float = POLL_SECONDS) -> T:
    """Returns the first true result of `condition`. Unlike `wait_for`, it is for steps of a few seconds."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited {WAIT_SECONDS} s for {subject}"
        time.sleep(pause)
    return result


def text_of(value: object) -> str:
    return json.dumps(value) if isinstance(value, bool) else str(value)


class Node(Server):
    """`port` is the metrics port. `form` decides how the program gets `settings`."""

    def __init__(self, name: str, store: Store, fleet: "Fleet") -> None:
        super().__init__(name, fleet.directory)
        self.name = name
        self.store = store
        self.hosts_file = fleet.hosts_file
        self.data = fleet.directory / name
        self.port, self.client_port, self.peer_port = (fleet.new_port() for _ in range(3))
        self.gateway = Gateway(self.client_port)
        self.form: Literal["flags", "variables", "yaml"] = "flags"
        self.variables: dict[str, str] = {}
        self.yaml_lines: list[str] = []
        self.etcdctl_flags: list[str] = []
        self.settings: dict[str, object] = {"name": name, "data-dir": self.data}
        self.settings |= {"heartbeat-interval": 50, "election-timeout": 500}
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

    def launch(self) -> None:
        self.environment = {"PATH": os.environ["PATH"], **self.variables}
        flags = list(self.store.small_flags)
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
        program = ["env", f"--chdir={self.log.parent}", str(self.store.program)]
        self.command = with_mounts({"/etc/hosts": self.hosts_file}, *program, *flags)
        super().launch()

    def is_ready(self) -> bool:
        return get(self.port, self.ready_path) is not None

    def wait_until_ready(self, seconds: float = WAIT_SECONDS) -> None:
        super().wait_until_ready(seconds)

    def restart(self) -> None:
        self.stop()
        self.start()

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()

    def try_start(self) -> bool:
        """Returns true if the node gets ready, and false if it exits with an error."""
        self.launch()
        until("the end of the start", lambda: self.is_ready() or not self.is_running())
        assert self.process and (self.is_running() or self.process.returncode > 0)
        return self.is_running()

    def refusal(self) -> str:
        """Returns the log of a start that has to fail."""
        assert not self.try_start(), f"{self.name} serves"
        return self.log.read_text()

    def wait_for_log(self, text: str) -> None:
        until(f"{text!r} in the log of {self.name}", lambda: text in self.log.read_text())

    def attempt(self, *arguments: str) -> CompletedProcess[str]:
        return attempt("etcdctl", f"--endpoints={self.client_url}", *self.etcdctl_flags, *arguments)

    def etcdctl(self, *arguments: str) -> str:
        return run("etcdctl", f"--endpoints={self.client_url}", *self.etcdctl_flags, *arguments)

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

        def accepted() -> bool:
            done = self.attempt("member", *arguments)
            is_early = "unhealthy cluster" in done.stderr or "in sync with leader" in done.stderr
            assert done.returncode == 0 or is_early, done.stderr
            return done.returncode == 0

        until(f"member {arguments[0]}", accepted, pause=0.2)

    def enable_access_control(self, password: str) -> None:
        self.etcdctl("user", "add", f"root:{password}")
        self.etcdctl("user", "grant-role", "root", "root")
        self.etcdctl("auth", "enable")

    def save(self) -> Path:
        snapshot = self.data.with_suffix(".db")
        self.etcdctl("snapshot", "save", str(snapshot))
        return snapshot

    def restore(self, snapshot: Path, *flags: str) -> None:
        """Runs etcdutl with the node's settings, which `flags` override."""
        identity = [f"--{name}={value}" for name, value in self.settings.items() if name in IDENTITY]
        run(*ETCD.restore, snapshot, *identity, *flags)


class Fleet:
    """Owns the nodes of one case, their ports and their host names."""

    def __init__(self, store: Store, directory: Path) -> None:
        self.store = store
        self.directory = directory
        self.hosts_file = directory / "hosts"
        self.hosts_file.write_text("127.0.0.1 localhost\n")
        self.nodes: list[Node] = []
        self.ports: set[int] = set()

    def new_port(self) -> int:
        port = until("a free port", lambda: {free_port()} - self.ports).pop()
        self.ports.add(port)
        return port

    def new_host(self, name: str) -> str:
        """Makes all nodes resolve `name` to 127.0.0.1."""
        with self.hosts_file.open("a") as hosts:
            hosts.write(f"127.0.0.1 {name}\n")
        return name

    def node(self, name: str = "node", store: Store | None = None) -> Node:
        self.nodes.append(Node(name, store or self.store, self))
        return self.nodes[-1]

    def three(self) -> list[Node]:
        return [self.node(name) for name in ["m1", "m2", "m3"]]

    def close(self) -> None:
        for node in self.nodes:
            node.kill()


def initial_cluster(nodes: list[Node]) -> str:
    return ",".join(f"{node.name}={url}" for node in nodes for url in node.peer_urls.split(","))


def set_initial_cluster(nodes: list[Node]) -> None:
    for node in nodes:
        node.settings["initial-cluster"] = initial_cluster(nodes)


def start_all(nodes: list[Node]) -> None:
    for node in nodes:
        node.launch()
    for node in nodes:
        node.wait_until_ready()


def kill_all(nodes: list[Node]) -> None:
    for node in nodes:
        node.kill()


def bootstrap(nodes: list[Node]) -> list[Node]:
    set_initial_cluster(nodes)
    start_all(nodes)
    check_cluster(nodes)
    return nodes


def start_added(node: Node, members: list[Node]) -> None:
    node.settings["initial-cluster"] = initial_cluster([*members, node])
    node.settings["initial-cluster-state"] = "existing"
    node.launch()
    until(f"the join of {node.name}", lambda: not node.is_running() or node.name in members[0].members(), 0.1)
    assert node.is_running(), node.log.read_text()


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
    until("a write", lambda: nodes[-1].attempt("--command-timeout=2s", "put", "probe", value).returncode == 0)
    for node in nodes:
        assert node.etcdctl("get", "probe").split() == ["probe", value], node.name


def check_cluster(nodes: list[Node]) -> None:
    """The nodes serve the same data, and are the only members."""
    check_replication(nodes)
    names = {node.name for node in nodes}
    until(f"the members {sorted(names)}", lambda: all(set(node.members()) == names for node in nodes), 0.1)
