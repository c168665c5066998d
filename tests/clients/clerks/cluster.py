"""Three nodes that advertise the addresses of their relays. The test itself reaches them directly."""

import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from itertools import count
from pathlib import Path
from typing import Any
from zlib import crc32

import grpc
from distribkv.v1 import kv_pb2, kv_pb2_grpc

from certificates import Authority
from fleet import Fleet, Node, Store, set_initial_cluster
from processes import COMMAND_SECONDS, REQUEST_SECONDS, SHORT_PAUSE, get, kill_all, wait_for

from .relay import Relay

SLOTS = 16384
USER = "app"
PASSWORD = "secret"


class Cluster(Fleet):
    def __init__(self, kvserver: Path, directory: Path) -> None:
        flags = ["--profile=dev", "--cores=1", "--no-pin"]
        super().__init__(Store(kvserver, flags, [str(kvserver), "restore", *flags, "--from"]), directory)
        self.settings["shards"] = 3
        self.relays: list[Relay] = []
        self.add_founders(3)
        self.clerk_settings = {
            "CLERK_ENDPOINTS": ",".join(relay.address for relay in self.relays),
            "CLERK_SESSION_TTL": "600",
        }
        # False behind a proxy that refuses or buffers them.
        self.passes_streams = True
        self._credentials: grpc.ChannelCredentials | None = None

    def add_founders(self, number: int) -> None:
        """Call it before the start."""
        for _ in range(number):
            node = self.node(f"m{len(self.nodes) + 1}")
            self.relays.append(Relay([node.client_port]))
        set_initial_cluster(self.nodes)
        self._advertise_relays("http")

    def keep_one_node(self) -> None:
        """Call it before the start. Each Clerk then has one connection."""
        for relay in self.relays[1:]:
            relay.close()
        del self.nodes[1:], self.relays[1:]
        set_initial_cluster(self.nodes)
        self.clerk_settings["CLERK_ENDPOINTS"] = self.relays[0].address

    def _advertise_relays(self, scheme: str) -> None:
        for node, relay in zip(self.nodes, self.relays, strict=True):
            node.settings["advertise-client-urls"] = f"{scheme}://{relay.address}"

    def start_secure(self) -> None:
        """The Clerks need a certificate and also a login, because their certificate names no user."""
        authority = Authority(self.directory / "authority")
        server, root, client = (authority.issue(name) for name in ["node", "root", "client"])
        pems = [path.read_bytes() for path in [root.ca, root.key, root.cert]]
        self._credentials = grpc.ssl_channel_credentials(*pems)
        for node in self.nodes:
            node.secure_clients(server, root)
        self._advertise_relays("https")
        self.start()
        self.add_users()
        self.nodes[0].kvctl("auth", "enable")
        files = {"CA": client.ca, "CERT": client.cert, "KEY": client.key}
        self.clerk_settings |= {f"CLERK_{name}": str(path) for name, path in files.items()}

    def add_users(self) -> None:
        for user in ["root", USER]:
            self.nodes[0].kvctl("user", "add", f"{user}:{PASSWORD}")
            self.nodes[0].kvctl("user", "grant-role", user, "root")
        self.clerk_settings |= {"CLERK_USER": USER, "CLERK_PASSWORD": PASSWORD}

    @contextmanager
    def access_control(self) -> Iterator[None]:
        """Without TLS, the test itself cannot read meanwhile."""
        self._etcdctl("auth", "enable")
        yield
        self._etcdctl(f"--user=root:{PASSWORD}", "auth", "disable")

    def close(self) -> None:
        super().close()
        for relay in self.relays:
            relay.close()

    def set_muted(self, is_muted: bool) -> None:
        for relay in self.relays:
            relay.is_muted = is_muted

    def set_password(self, password: str) -> None:
        self._etcdctl("user", "passwd", USER, "--interactive=false", line=password)

    def _etcdctl(self, *arguments: str, line: str = "") -> None:
        """Unlike kvctl, it stays away from the relays."""
        node = self.nodes[0]
        flags = [f"--endpoints={node.client_url}", "--dial-timeout=60s", "--command-timeout=60s"]
        command = ["etcdctl", *flags, *node.etcdctl_flags, *arguments]
        subprocess.run(command, input=f"{line}\n", text=True, timeout=COMMAND_SECONDS, check=True)

    def wipe(self) -> None:
        kill_all(self.nodes)
        for node in self.nodes:
            shutil.rmtree(node.data)

    def back_up(self) -> Path:
        backup = self.directory / "cluster.kvbackup"
        self.nodes[0].kvctl("backup", str(backup))
        return backup

    def restore_with_shards(self, shards: int, backup: Path | None = None) -> None:
        backup = backup or self.back_up()
        self.wipe()
        for node in self.nodes:
            node.settings["shards"] = shards
            node.restore(backup, "--redistribute", f"--shards={shards}")
        self.start()

    def read(self, key: str) -> str:
        return str(self.kv("Get", key=key.encode()).kv.value, "ascii")

    def keys(self, prefix: str) -> list[str]:
        request = kv_pb2.ScanRequest(start=prefix.encode(), end=prefix.encode() + b"\xff")
        with self.channel() as channel:
            pages = kv_pb2_grpc.KVStub(channel).Scan(request, timeout=REQUEST_SECONDS)
            return [it.key.decode() for page in pages for it in page.kvs]

    def kv(self, method: str, node: Node | None = None, **fields: object) -> Any:
        """Repeats the call until it has an answer, so a write may be applied twice."""
        return self._call(kv_pb2_grpc.KVStub, method, getattr(kv_pb2, f"{method}Request")(**fields), node)

    def leader_of(self, key: str) -> Node:
        slot = crc32(key.encode()) % SLOTS

        def leader() -> Node | None:
            table = self._call(kv_pb2_grpc.ClusterStub, "Shards", kv_pb2.ShardsRequest())
            shard = next(it for it in table.shards if it.first_slot <= slot <= it.last_slot)
            return self._nodes_by_id(table).get(shard.leader)

        return wait_for(f"the leader of {key}", leader)

    def holders(self) -> dict[str, set[Node]]:
        """Returns a key of each shard, with the holders of that shard."""
        table = self._call(kv_pb2_grpc.ClusterStub, "Shards", kv_pb2.ShardsRequest())
        nodes = self._nodes_by_id(table)
        return {key_in(shard): {nodes[voter] for voter in shard.voters} for shard in table.shards}

    def _nodes_by_id(self, table: Any) -> dict[int, Node]:
        by_address = {relay.address: node for relay, node in zip(self.relays, self.nodes, strict=True)}
        return {it.node_id: by_address[it.address] for it in table.nodes if it.address in by_address}

    @cached_property
    def has_exchange(self) -> bool:
        """False for the servers of 0.6.0 and before."""

        def status() -> grpc.StatusCode:
            with self.channel() as channel:
                return kv_pb2_grpc.KVStub(channel).Exchange(iter([]), timeout=REQUEST_SECONDS).code()

        code = wait_for("an answer to Exchange", status, lambda it: it != grpc.StatusCode.UNAVAILABLE)
        return bool(code != grpc.StatusCode.UNIMPLEMENTED)

    def metric(self, name: str, label: str = "") -> float:
        """The sum over the running nodes, none of which may be frozen. A restart resets a node's counters."""
        total = 0.0
        for node in self.nodes:
            if node.is_running():
                metrics = wait_for("the metrics", partial(get, node.port, "/metrics"), process=node)
                lines = re.findall(rf"^{name}\b(.*) (\S+)$", metrics, re.MULTILINE)
                total += sum(float(value) for labels, value in lines if label in labels)
        return total

    def items(self, outcome: str = "served") -> float:
        """Counts the items of streams."""
        return self.metric("distribkv_exchange_items_total", f'outcome="{outcome}"')

    def wait_until_identified(self) -> None:
        """A new node is ready shortly before it has an instance. A Clerk would repeat its Identify."""
        identify = partial(self._call, kv_pb2_grpc.ClusterStub, "Identify", kv_pb2.IdentifyRequest())
        wait_for("the instance", identify, lambda it: it.instance, pause=SHORT_PAUSE)

    def open_session(self, key: str) -> int:
        request = kv_pb2.OpenSessionRequest(key=key.encode())
        return int(self._call(kv_pb2_grpc.SessionStub, "Open", request).session)

    def wait_until_sessions_expire(self) -> None:
        def counts() -> set[str]:
            metrics = get(self.nodes[0].port, "/metrics") or ""
            return set(re.findall(r"^distribkv_shard_sessions_max\S* (\d+)", metrics, re.MULTILINE))

        wait_for("the end of all sessions", counts, lambda seen: seen == {"0"})

    def channel(self, node: Node | None = None) -> grpc.Channel:
        """By default, to the first node."""
        address, tls = f"127.0.0.1:{(node or self.nodes[0]).client_port}", self._credentials
        return grpc.secure_channel(address, tls) if tls else grpc.insecure_channel(address)

    def _call(self, stub: Any, method: str, request: object, node: Node | None = None) -> Any:
        def attempt() -> Any:
            with self.channel(node) as channel, suppress(grpc.RpcError):
                return getattr(stub(channel), method)(request, timeout=REQUEST_SECONDS)

        return wait_for(f"an answer to {method}", attempt, process=node or self.nodes[0])


def key_in(shard: Any) -> str:
    keys = (f"key-{number}" for number in count())
    return next(key for key in keys if shard.first_slot <= crc32(key.encode()) % SLOTS <= shard.last_slot)
