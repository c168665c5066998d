"""Clusters with the settings of the status page's tests."""

import base64
import json
import subprocess
import urllib.request
from http.client import HTTPResponse

from fleet import Fleet, NativeNode, set_peers

CALL_SECONDS = 30


class Member(NativeNode):
    def etcd(self, path: str, **request: object) -> HTTPResponse:
        """Calls etcd's JSON gateway. Byte strings are encoded as it requires."""
        body = json.dumps(request, default=lambda value: base64.b64encode(value).decode()).encode()
        return urllib.request.urlopen(f"http://{self.address}/v3/{path}", body, CALL_SECONDS)

    def put(self, key: str, value: bytes) -> None:
        """Writes a native key, whose value may be too large for a command line."""
        command = [self.store.program.with_name("kvctl"), f"--endpoints={self.address}", "put", key, "-"]
        subprocess.run(command, input=value, check=True, timeout=CALL_SECONDS)


class Cluster(Fleet):
    def found(self, size: int, *flags: str, shards: int = 4, zones: str = "") -> Member:
        """Starts the founders, and returns the first."""
        self.nodes = [Member(f"node-{number + 1}", self.store, self.directory) for number in range(size)]
        set_peers(self.nodes)
        for node, zone in zip(self.nodes, zones, strict=False):
            node.settings["zone"] = zone
        self.start(f"--shards={shards}", *flags)
        return self.nodes[0]

    def join(self, name: str, *flags: str) -> None:
        first, member = self.nodes[0], Member(name, self.store, self.directory)
        self.nodes.append(member)
        first.kvctl("member", "add", name, "--peer-urls", member.address)
        member.unset("id", "peers")
        member.settings |= {"name": name, "join": first.address, "listen": member.address}
        member.settings["initial-advertise-peer-urls"] = member.address
        member.flags = list(flags)
        member.start()
