"""A cluster whose nodes come and go, and take turns in three zones. Clients reach them without relays."""

from contextlib import suppress
from pathlib import Path
from typing import Any

import grpc
from distribkv.v1 import kv_pb2, kv_pb2_grpc

from fleet import Node
from processes import REQUEST_SECONDS, run, wait_for

from .cluster import Cluster
from .workload import PAUSE

SHARDS = 12
# Each move copies tables, and does so slowly.
SETTINGS = """[node]
join_bytes_per_s = 1048576
snapshot_keep_entries = 0
"""
CHANNEL_OPTIONS = [("grpc.initial_reconnect_backoff_ms", 100), ("grpc.max_reconnect_backoff_ms", 100)]


class ZonedCluster(Cluster):
    """`nodes` has the current members, and `_by_id` also the removed ones, in the order of their ids."""

    def __init__(self, kvserver: Path, directory: Path) -> None:
        super().__init__(kvserver, directory)
        config = directory / "settings.toml"
        config.write_text(SETTINGS)
        self.settings |= {"shards": SHARDS, "config": config}
        for node in self.nodes:
            node.settings |= self.settings
            node.serve_clients("http")
        self._by_id = list(self.nodes)
        self.clerk_settings["CLERK_ENDPOINTS"] = self.endpoints
        self._stubs: dict[Node, Any] = {}

    @property
    def endpoints(self) -> str:
        return ",".join(f"127.0.0.1:{node.client_port}" for node in self.nodes)

    def member(self, number: int) -> Node:
        return self._by_id[number - 1]

    def number_of(self, node: Node) -> int:
        return self._by_id.index(node) + 1

    def kvctl_command(self, line: str, kvserver: Path | None = None) -> list[str]:
        program = (kvserver or self.store.program).with_name("kvctl")
        return [str(program), f"--endpoints={self.endpoints}", "--timeout=60s", *line.split()]

    def kvctl(self, line: str, kvserver: Path | None = None) -> str:
        """Runs the kvctl of the nodes' version, or that beside another server."""
        return run(*self.kvctl_command(line, kvserver))

    def give_zone(self, node: Node) -> None:
        node.settings["zone"] = "abc"[self._by_id.index(node) % 3]

    def join(self) -> None:
        node = self.node(f"m{len(self._by_id) + 1}")
        self._by_id.append(node)
        self.give_zone(node)
        self.add_member(node)
        self.kvctl("member list --wait")

    def placement(self, without: Node | None = None) -> Any:
        """The view of the first node that answers."""

        def view() -> Any:
            others = (node for node in self.nodes if node is not without)
            views = (self._ask(node, "Placement", kv_pb2.PlacementRequest()) for node in others)
            return next(filter(None, views), None)

        return wait_for("the placement", view, pause=PAUSE)

    def replicas_of(self, node: Node) -> dict[int, Any] | None:
        """By shard. None if the node does not answer."""
        status = self._ask(node, "Status", kv_pb2.StatusRequest())
        return {replica.shard: replica for replica in status.replicas} if status else None

    def _ask(self, node: Node, method: str, request: object) -> Any:
        if node not in self._stubs:
            channel = grpc.insecure_channel(f"127.0.0.1:{node.client_port}", CHANNEL_OPTIONS)
            self._stubs[node] = kv_pb2_grpc.ClusterStub(channel)
        with suppress(grpc.RpcError):
            return getattr(self._stubs[node], method)(request, timeout=REQUEST_SECONDS)


def shards_with_files(node: Node) -> set[int]:
    """The native shards that have a table in the node's directory, or a part of one."""
    return {int(file.name.split("-")[1]) for file in node.data.rglob("table-*")} & set(range(SHARDS))
