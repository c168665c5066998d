"""The servers of large.py: starts and ends their processes, and reads their use of CPU, memory and disk."""

import http.client
import os
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any, BinaryIO

Json = dict[str, Any]

ETCD_PEER_PORT_OFFSET = 10
ETCD_QUOTA_BYTES = 64 << 30
WAIT_SECONDS_MAX = 1800
STOP_SECONDS_MAX = 60
COUNTERS = ("cpu_s", "written_bytes", "read_bytes")


class BenchmarkError(Exception):
    """A scenario cannot continue."""


@dataclass
class Cluster:
    """The nodes of distribKV or etcd, numbered from 0."""

    program: str
    is_etcd: bool
    ports: list[int]
    data: Path
    log: BinaryIO
    cgroup: Path | None
    # `{node}` stands for the number of the node.
    more_flags: list[str]
    processes: dict[int, "subprocess.Popen[bytes]"] = field(default_factory=dict)
    # The nodes that are no founders.
    joined: set[int] = field(default_factory=set)

    @property
    def addresses(self) -> list[str]:
        return [f"127.0.0.1:{port}" for port in self.ports]

    @contextmanager
    def started(self) -> Iterator["Cluster"]:
        # Another server on one of the ports would answer the probes and get the load.
        for port in self.ports:
            with socket.socket() as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                try:
                    probe.bind(("127.0.0.1", port))
                except OSError as error:
                    raise BenchmarkError(f"port {port}: {error.strerror}; change --base-port") from error
        try:
            for node in range(len(self.ports)):
                self.start(node)
            self.wait_until_ready(list(self.processes))
            yield self
        finally:
            for node in list(self.processes):
                self.stop(node, signal.SIGKILL)

    def flags(self, node: int) -> list[str]:
        if node in self.joined:
            return [f"--join={self.addresses[0]}", f"--initial-advertise-peer-urls={self.addresses[node]}"]
        if not self.is_etcd:
            return [f"--id={node + 1}", f"--peers={','.join(self.addresses)}"]
        peers = [f"http://127.0.0.1:{port + ETCD_PEER_PORT_OFFSET}" for port in self.ports]
        return [
            f"--name=node-{node}",
            f"--listen-client-urls=http://{self.addresses[node]}",
            f"--advertise-client-urls=http://{self.addresses[node]}",
            f"--listen-peer-urls={peers[node]}",
            f"--initial-advertise-peer-urls={peers[node]}",
            "--initial-cluster=" + ",".join(f"node-{number}={url}" for number, url in enumerate(peers)),
            "--memory-mlock",
            f"--quota-backend-bytes={ETCD_QUOTA_BYTES}",
            # The default level logs every slow request, which would cost etcd time.
            "--log-level=error",
        ]

    def start(self, node: int, *extra: str) -> None:
        command = [self.program, f"--data-dir={self.data / str(node)}", *self.flags(node), *extra]
        command += [flag.replace("{node}", str(node)) for flag in self.more_flags]
        if self.cgroup:
            # The process joins the cgroup before the server reads its memory limit.
            command = ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(self.cgroup / "cgroup.procs"), *command]
        self.processes[node] = subprocess.Popen(command, stdout=self.log, stderr=self.log)

    def stop(self, node: int, number: signal.Signals) -> None:
        process = self.processes[node]
        process.send_signal(number)
        with suppress(subprocess.TimeoutExpired):
            process.wait(STOP_SECONDS_MAX)
        process.kill()
        process.wait()
        del self.processes[node]

    def wipe(self, node: int) -> None:
        shutil.rmtree(self.data / str(node))

    def check(self) -> None:
        for node, process in self.processes.items():
            if process.poll() is not None:
                raise BenchmarkError(f"node {node + 1} exited with {process.returncode}")

    def get(self, node: int, path: str) -> str | None:
        """The body of an answer with status 200."""
        with closing(http.client.HTTPConnection("127.0.0.1", self.ports[node], timeout=1)) as connection:
            try:
                connection.request("GET", f"/{path}")
                response = connection.getresponse()
                return response.read().decode() if response.status == 200 else None
            except (OSError, http.client.HTTPException):
                return None

    def answers(self, node: int, probe: str) -> bool:
        return self.get(node, probe) is not None

    def wait_until(self, description: str, condition: Callable[[], bool], pause_s: float = 0.05) -> None:
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while not condition():
            self.check()
            if time.monotonic() > deadline:
                raise BenchmarkError(f"timeout while waiting until {description}")
            time.sleep(pause_s)

    def wait_until_ready(self, nodes: list[int]) -> None:
        """A ready node has answered a linearizable read, and none of its replicas is recovering."""
        self.wait_until("the nodes are ready", lambda: all(self.answers(node, "readyz") for node in nodes))

    def disk_use(self, node: int) -> dict[str, int]:
        """The allocated bytes of a node's log, and of its other files."""
        use = {"log_bytes": 0, "files_bytes": 0}
        for directory, _, names in os.walk(self.data / str(node)):
            for name in names:
                is_log = directory.endswith("/wal") if self.is_etcd else name.startswith("seg-")
                with suppress(FileNotFoundError):
                    use["log_bytes" if is_log else "files_bytes"] += (
                        Path(directory, name).stat().st_blocks * 512
                    )
        return use

    def sample(self, only: list[int] | None = None) -> Json:
        """The counters and sizes of each node, or of some."""
        self.check()
        nodes = [{**process_use(self.processes[it].pid), **self.disk_use(it)} for it in only or self.processes]
        return {"nodes": nodes, **{name: fmean(node[name] for node in nodes) for name in nodes[0]}}


def process_use(pid: int) -> dict[str, float]:
    stat = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    io = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return {
        "cpu_s": (int(stat[11]) + int(stat[12])) / os.sysconf("SC_CLK_TCK"),
        "rss_bytes": int(stat[21]) * os.sysconf("SC_PAGE_SIZE"),
        "written_bytes": int(io["write_bytes"]),
        "read_bytes": int(io["read_bytes"]),
    }


def usage_between(first: Json, last: Json) -> Json:
    """The growth of the counters and the last sizes: the mean over the nodes, and under `nodes` each node."""

    def difference(before: Json, after: Json) -> Json:
        return {**after, **{name: after[name] - before[name] for name in COUNTERS}}

    nodes = [difference(*pair) for pair in zip(first["nodes"], last["nodes"], strict=True)]
    return {**difference(first, last), "nodes": nodes}


@contextmanager
def memory_cgroup(limit_bytes: int) -> Iterator[Path]:
    """A cgroup that limits memory, including the page cache."""
    lines = Path("/proc/self/cgroup").read_text().splitlines()
    own = {controller: path.lstrip("/") for _, controller, path in (line.split(":", 2) for line in lines)}
    if "memory" in own:
        parent, limit = Path("/sys/fs/cgroup/memory", own["memory"]), "memory.limit_in_bytes"
        swap = "memory.swappiness"
    else:
        # In version 2 only the root may have both processes and limited children, so this is a sibling.
        parent, limit = Path("/sys/fs/cgroup", Path(own[""]).parent), "memory.max"
        swap = "memory.swap.max"
    cgroup = parent / f"distribkv-large-{os.getpid()}"
    cgroup.mkdir()
    try:
        (cgroup / limit).write_text(str(limit_bytes))
        if (cgroup / swap).exists():
            (cgroup / swap).write_text("0")
        yield cgroup
    finally:
        cgroup.rmdir()
