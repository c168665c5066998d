"""Real nodes on the loopback address, and clients of both APIs."""

import base64
import json
import os
import subprocess
import urllib.request
from http.client import HTTPResponse
from pathlib import Path

from processes import Process

PROGRAMS = Path(os.environ.get("PROGRAMS", "target/debug"))
CALL_SECONDS = 30


class Member(Process):
    def __init__(self, number: int, directory: Path) -> None:
        super().__init__(f"node-{number}", directory)
        self.command = [str(PROGRAMS / "kvserver"), "--profile", "dev", "--listen", self.address]
        self.command += ["--data-dir", str(directory / f"data-{number}")]

    def is_ready(self) -> bool:
        return "kvserver ready" in self.log.read_text()

    def kvctl(self, *arguments: str) -> None:
        command = [str(PROGRAMS / "kvctl"), "--endpoints", self.address, *arguments]
        subprocess.run(command, check=True, timeout=CALL_SECONDS)

    def etcd(self, path: str, **request: object) -> HTTPResponse:
        """Calls etcd's JSON gateway. Byte strings are encoded as it requires."""
        body = json.dumps(request, default=lambda value: base64.b64encode(value).decode()).encode()
        return urllib.request.urlopen(f"http://{self.address}/v3/{path}", body, CALL_SECONDS)


class Cluster:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.members: list[Member] = []

    def start(self, size: int, *flags: str) -> Member:
        """Starts the founders, and returns the first."""
        self.members = [Member(number + 1, self.directory) for number in range(size)]
        peers = ",".join(member.address for member in self.members)
        for number, member in enumerate(self.members, 1):
            member.command += ["--id", str(number), "--peers", peers, "--shards", "4", *flags]
            member.launch()
        for member in self.members:
            member.wait_until_ready()
        return self.members[0]

    def join(self, name: str) -> None:
        first = self.members[0]
        member = Member(len(self.members) + 1, self.directory)
        self.members.append(member)
        first.kvctl("member", "add", name, "--peer-urls", member.address)
        member.command += ["--name", name, "--join", first.address]
        member.command += ["--initial-advertise-peer-urls", member.address]
        member.start()

    def close(self) -> None:
        for member in self.members:
            member.stop()
