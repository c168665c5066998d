"""The node under test and the proxies before it. Each process ends by its process id."""

import random
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

READY_SECONDS = 30
STOP_SECONDS = 20

HAPROXY = """
defaults
  mode http
  timeout connect 10s
  timeout client 60s
  timeout server 60s
frontend clients
  bind 127.0.0.1:{port}
  default_backend node
backend node
  server node 127.0.0.1:{node_port} {protocol}
"""

TRAEFIK = """
http:
  routers:
    node: {{rule: "PathPrefix(`/`)", service: node}}
  services:
    node: {{loadBalancer: {{servers: [{{url: "{url}"}}]}}}}
"""

# By default nginx refuses requests beyond 1 MiB, which includes those with the largest values.
# `user` is for runs as root only; otherwise nginx ignores it.
NGINX = """
daemon off;
master_process off;
user root root;
pid {directory}/nginx.pid;
events {{ worker_connections 4096; }}
http {{
  access_log off;
  client_body_temp_path {directory}/body;
  proxy_temp_path {directory}/proxy;
  fastcgi_temp_path {directory}/fastcgi;
  uwsgi_temp_path {directory}/uwsgi;
  scgi_temp_path {directory}/scgi;
  client_max_body_size 8m;
  server {{
    listen 127.0.0.1:{port} http2;
    location / {{ grpc_pass grpc://127.0.0.1:{node_port}; }}
  }}
}}
"""


class Process:
    """A server program that listens on a free port of the loopback address and logs to a file."""

    def __init__(self, name: str, directory: Path) -> None:
        self.port = free_port()
        self.log = directory / f"{name}.log"
        self.command: list[str] = []
        self.environment: dict[str, str] | None = None
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        self.launch()
        self.wait_until_ready()

    def launch(self) -> None:
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log, env=self.environment)

    def wait_until_ready(self, seconds: float = READY_SECONDS) -> None:
        assert self.process, "the process has not been started"
        deadline = time.monotonic() + seconds
        while not self.is_ready():
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"{self.command[0]} did not start:\n{self.log.read_text()}")
            time.sleep(0.02)

    def is_ready(self) -> bool:
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", self.port)) == 0

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Suspends the process: requests pile up, and it gets them all at once."""
        assert self.process, "the process has not been started"
        self.process.send_signal(signal.SIGSTOP)
        try:
            # A thread stops when it is next scheduled, and the others answer until then.
            deadline = time.monotonic() + STOP_SECONDS
            while not is_stopped(self.process.pid):
                assert time.monotonic() < deadline, "the process does not stop"
                time.sleep(0.001)
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)

    def stop(self) -> None:
        """Sends SIGTERM, and SIGKILL if the process does not end."""
        if self.process is None:
            return
        self.process.terminate()
        try:
            self.process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()


class Node(Process):
    """A cluster of one node. Two cores, so that calls are forwarded between cores on every machine."""

    def __init__(self, kvserver: str, directory: Path) -> None:
        super().__init__("node", directory)
        self.command = [kvserver, "--id", "1", "--peers", self.address]
        self.command += ["--data-dir", str(directory / "data"), "--cores", "2", "--no-pin"]

    def is_ready(self) -> bool:
        return "kvserver ready" in self.log.read_text()


class Etcd(Process):
    """A real etcd of one member, as a control. It elects itself within 0.1 s and hashes passwords fast."""

    def __init__(self, directory: Path) -> None:
        super().__init__("etcd", directory)
        clients, peers = f"http://{self.address}", f"http://127.0.0.1:{free_port()}"
        self.command = ["etcd", f"--data-dir={directory / 'data'}", f"--initial-cluster=default={peers}"]
        self.command += [f"--listen-client-urls={clients}", f"--advertise-client-urls={clients}"]
        self.command += [f"--listen-peer-urls={peers}", f"--initial-advertise-peer-urls={peers}"]
        self.command += ["--heartbeat-interval=10", "--election-timeout=100", "--bcrypt-cost=4"]

    def is_ready(self) -> bool:
        return "serving client traffic" in self.log.read_text()


class HAProxy(Process):
    def __init__(self, directory: Path, node_port: int, protocol: str = "proto h2") -> None:
        super().__init__("haproxy", directory)
        config = directory / "haproxy.cfg"
        config.write_text(HAPROXY.format(port=self.port, node_port=node_port, protocol=protocol))
        self.command = ["haproxy", "-db", "-f", str(config)]


class Traefik(Process):
    def __init__(self, directory: Path, url: str) -> None:
        super().__init__("traefik", directory)
        config = directory / "routes.yml"
        config.write_text(TRAEFIK.format(url=url))
        self.command = ["traefik", f"--entrypoints.clients.address={self.address}"]
        self.command += [f"--providers.file.filename={config}", "--serverstransport.insecureskipverify"]
        self.command += ["--global.checknewversion=false", "--global.sendanonymoususage=false"]

    def is_ready(self) -> bool:
        """It listens before it has read its routes."""
        with suppress(OSError), closing(HTTPConnection(self.address, timeout=READY_SECONDS)) as client:
            client.request("GET", "/version")
            return client.getresponse().status == 200
        return False


class Nginx(Process):
    def __init__(self, directory: Path, node_port: int) -> None:
        super().__init__("nginx", directory)
        config = directory / "nginx.conf"
        config.write_text(NGINX.format(port=self.port, node_port=node_port, directory=directory))
        self.command = ["nginx", "-e", "stderr", "-p", str(directory), "-c", str(config)]


def free_port() -> int:
    """A free port below the ephemeral range, so that no client takes it while its server restarts."""
    while True:
        port = random.randrange(20000, 32000)
        with socket.socket() as server:
            try:
                server.bind(("127.0.0.1", port))
                return port
            except OSError:
                continue


def is_stopped(pid: int) -> bool:
    """Whether every thread is stopped, apart from the kernel's io_uring workers."""
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            name, _, state = (thread / "stat").read_text().rpartition(") ")
            if "(iou-" not in name and not state.startswith("T"):
                return False
    return True
