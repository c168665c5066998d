"""Three nodes that advertise the addresses of their relays. The test itself reaches them directly."""

import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from zlib import crc32

import grpc
from distribkv.v1 import kv_pb2, kv_pb2_grpc

from certificates import Authority
from fleet import Fleet, Node, Store, set_initial_cluster
from processes import COMMAND_SECONDS, REQUEST_SECONDS, get, kill_all, wait_for

from .relay import Relay

SLOTS = 16384
USER = "app"
PASSWORD = "secret"


class Cluster(Fleet):
    def __init__(self, kvserver: Path, directory: Path) -> None:
        flags = ["--profile=dev", "--cores=1", "--no-pin"]
        super().__init__(Store(kvserver, flags, [str(kvserver), "restore", *flags, "--from"]), directory)
        self.settings["shards"] = 3
        set_initial_cluster(self.three())
        self.relays = [Relay([node.client_port]) for node in self.nodes]
        self._advertise_relays("http")
        self.clerk_settings = {
            "CLERK_ENDPOINTS": ",".join(relay.address for relay in self.relays),
            "CLERK_SESSION_TTL": "600",
        }
        self._credentials: grpc.ChannelCredentials | None = None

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

    def restore_with_shards(self, shards: int) -> None:
        backup = self.directory / f"for-{shards}.kvbackup"
        self.nodes[0].kvctl("backup", str(backup))
        self.wipe()
        for node in self.nodes:
            node.settings["shards"] = shards
            node.restore(backup, "--redistribute", f"--shards={shards}")
        self.start()

    def read(self, key: str) -> str:
        response = self._call(kv_pb2_grpc.KVStub, "Get", kv_pb2.GetRequest(key=key.encode()))
        return str(response.kv.value, "ascii")

    def leader_of(self, key: str) -> Node:
        slot = crc32(key.encode()) % SLOTS
        by_address = {relay.address: node for relay, node in zip(self.relays, self.nodes, strict=True)}

        def leader() -> Node | None:
            table = self._call(kv_pb2_grpc.ClusterStub, "Shards", kv_pb2.ShardsRequest())
            shard = next(it for it in table.shards if it.first_slot <= slot <= it.last_slot)
            return {it.node_id: by_address.get(it.address) for it in table.nodes}.get(shard.leader)

        return wait_for(f"the leader of {key}", leader)

    def open_session(self, key: str) -> int:
        request = kv_pb2.OpenSessionRequest(key=key.encode())
        return int(self._call(kv_pb2_grpc.SessionStub, "Open", request).session)

    def wait_until_sessions_expire(self) -> None:
        def counts() -> set[str]:
            metrics = get(self.nodes[0].port, "/metrics") or ""
            return set(re.findall(r"^distribkv_shard_sessions_max\S* (\d+)", metrics, re.MULTILINE))

        wait_for("the end of all sessions", counts, lambda seen: seen == {"0"})

    def _call(self, stub: Any, method: str, request: object) -> Any:
        def attempt() -> Any:
            address, tls = f"127.0.0.1:{self.nodes[0].client_port}", self._credentials
            channel = grpc.secure_channel(address, tls) if tls else grpc.insecure_channel(address)
            with channel, suppress(grpc.RpcError):
                return getattr(stub(channel), method)(request, timeout=REQUEST_SECONDS)

        return wait_for(f"an answer to {method}", attempt, process=self.nodes[0])
