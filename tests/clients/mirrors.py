"""`kvctl mirror`, and the proxy that moves clients from its source to its target."""

import json
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

from processes import SHORT_PAUSE, Process, free_port, succeeded, wait_for
from proxies import Proxy

SECONDS = 120
# The exit statuses of kvctl.
NEGATIVE, USAGE, UNAVAILABLE, UNKNOWN = 1, 2, 3, 4

# The check only connects, because a fenced etcd answers /health with 503.
HAPROXY = """
global
  stats socket ipv4@127.0.0.1:{admin_port} level admin
defaults
  mode tcp
  timeout connect 2s
  timeout client 1h
  timeout server 1h
listen etcd
  bind 127.0.0.1:{port}
  option redispatch
  default-server check inter 1s
"""


class SwitchingProxy(Proxy):
    """HAProxy before two clusters. It starts with the old one."""

    def __init__(self, directory: Path, old_ports: list[int], new_ports: list[int]) -> None:
        super().__init__("haproxy", directory)
        self.admin_port = free_port()
        self.old = {f"old{number}": port for number, port in enumerate(old_ports, 1)}
        self.new = {f"new{number}": port for number, port in enumerate(new_ports, 1)}
        text = HAPROXY.format(port=self.port, admin_port=self.admin_port)
        text += "".join(f"  server {name} 127.0.0.1:{port}\n" for name, port in self.old.items())
        text += "".join(f"  server {name} 127.0.0.1:{port} disabled\n" for name, port in self.new.items())
        config = directory / "haproxy.cfg"
        config.write_text(text)
        self.command = ["haproxy", "-db", "-f", str(config)]

    def send(self, *commands: str) -> str:
        with socket.create_connection(("127.0.0.1", self.admin_port), SECONDS) as admin:
            admin.sendall(";".join(commands).encode() + b"\n")
            with admin.makefile() as answer:
                return answer.read().strip()

    def switch(self) -> None:
        """Returns when no client has a connection to the old cluster."""
        assert not self.send(*(f"enable server etcd/{name}" for name in self.new))
        cuts = (f"disable server etcd/{name}; shutdown sessions server etcd/{name}" for name in self.old)
        assert not self.send(*cuts)
        wait_for("no old connections", self.old_states, lambda it: it == {("0", "MAINT")}, pause=0)

    def old_states(self) -> set[tuple[str, str]]:
        """The number of connections and the status of the old servers."""
        rows = (line.split(",") for line in self.send("show stat").splitlines())
        return {(row[4], row[17]) for row in rows if row[1] in self.old}


class Mirror(Process):
    """The process is `kvctl mirror run`. `target` and `source` are the arguments that reach each side."""

    ready_line = "following the source"
    ready_pause = SHORT_PAUSE

    def __init__(self, kvserver: Path, directory: Path, target: list[str], source: list[str]) -> None:
        super().__init__("mirror", directory)
        self.kvctl = [str(kvserver.resolve().with_name("kvctl")), *target]
        self.source = source
        self.command = self.command_line("run", *source)

    def command_line(self, *arguments: str) -> list[str]:
        return [*self.kvctl, "mirror", *arguments]

    def attempt(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = self.command_line(*arguments)
        return subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=SECONDS, check=False
        )

    def call(self, *arguments: str) -> Any:
        """Runs a command that has to succeed."""
        done = self.attempt(*arguments, "--output=json", "--timeout=60s")
        assert done.returncode == 0, f"mirror {arguments[0]}: {done.stderr}{done.stdout}"
        return json.loads(done.stdout)

    def refusal(self, status: int, *arguments: str) -> str:
        """Returns the message of a command that has to fail."""
        done = self.attempt(*arguments)
        assert done.returncode == status, f"mirror {arguments[0]}: {done.returncode}, {done.stderr}"
        return done.stderr

    def status(self) -> Any:
        return self.call("status")

    def wait_for(self, subject: str, condition: Callable[[Any], bool]) -> Any:
        """Returns the first status that meets `condition`, while `run` is running."""
        return wait_for(subject, self.status, condition, pause=0.05, process=self)

    def reach(self, revision: int) -> Any:
        return self.wait_for(
            f"revision {revision}", lambda it: it["stage"] == "following" and it["revision"] >= revision
        )

    def exit_status(self) -> int:
        assert self.process, "the process has not been started"
        return self.process.wait(SECONDS)

    def fence(self) -> int:
        """Returns the final revision. The mirror may lack the newest keys or users at first."""

        def is_fenced(done: subprocess.CompletedProcess[str]) -> bool:
            is_early = "the mirror lags" in done.stderr or "users have changed" in done.stderr
            assert succeeded(done) or is_early, done.stderr
            return succeeded(done)

        arguments = ["fence", *self.source, "--yes", "--allow-user-changes", "--output=json", "--timeout=60s"]
        done = wait_for("the fence", lambda: self.attempt(*arguments), is_fenced, pause=0)
        return int(json.loads(done.stdout)["revision"])

    def promote(self, *flags: str) -> None:
        assert self.call("promote", *self.source, *flags)["result"] == "promoted"
        assert self.exit_status() == 0, self.log.read_text()
