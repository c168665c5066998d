"""Three members of etcd or of distribKV, with the same flags."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from processes import free_port
from support import INSTALLED, Server, run


@dataclass
class Store:
    """How to start a member and how to restore its data. `program` is named etcd."""

    program: Path
    restore: list[str]
    small_flags: list[str] = field(default_factory=list)


ETCD = Store(INSTALLED / "bin" / "etcd", ["etcdutl", "snapshot", "restore"])


def distribkv(kvserver: Path, directory: Path) -> Store:
    link = directory / "bin" / "etcd"
    link.parent.mkdir()
    link.symlink_to(kvserver)
    return Store(link, [str(kvserver), "restore", "--from"], ["--profile", "dev", "--cores", "1", "--no-pin"])


class Member(Server):
    """`port` is the metrics port."""

    def __init__(self, name: str, directory: Path, scheme: str) -> None:
        super().__init__(name, directory)
        self.name = name
        self.client_port = free_port()
        self.client_url = f"{scheme}://127.0.0.1:{self.client_port}"
        self.peer_url = f"{scheme}://127.0.0.1:{free_port()}"


class Cluster:
    def __init__(self, store: Store, directory: Path, scheme: str = "http") -> None:
        self.store = store
        self.directory = directory
        self.generation = 0
        self.members = [Member(name, directory, scheme) for name in ["m1", "m2", "m3"]]
        self.client_urls = [member.client_url for member in self.members]

    def identity_flags(self, member: Member) -> list[str]:
        """The flags that a restore and a start have in common."""
        peers = ",".join(f"{peer.name}={peer.peer_url}" for peer in self.members)
        flags = ["--name", member.name, "--data-dir", f"{self.directory}/{member.name}.{self.generation}"]
        flags += ["--initial-cluster", peers, "--initial-cluster-token", "replacement"]
        return [*flags, "--initial-advertise-peer-urls", member.peer_url]

    def start(self, *flags: str, listen_client_urls: list[str] | None = None) -> None:
        for member, listen in zip(self.members, listen_client_urls or self.client_urls, strict=True):
            member.command = [str(self.store.program), *self.identity_flags(member), *flags]
            member.command += ["--listen-peer-urls", member.peer_url, "--listen-client-urls", listen]
            member.command += ["--advertise-client-urls", member.client_url]
            member.command += ["--listen-metrics-urls", f"http://{member.address}", *self.store.small_flags]
            member.launch()
        for member in self.members:
            member.wait_until_ready()

    def stop(self) -> None:
        for member in self.members:
            member.stop()

    def restore(self, store: Store, snapshot: Path) -> None:
        """Creates new data directories. The next start uses them, with the program of `store`."""
        self.store = store
        self.generation += 1
        for member in self.members:
            run(*store.restore, snapshot, *self.identity_flags(member))

    def etcdctl(self, *arguments: str) -> str:
        return run("etcdctl", "--command-timeout=30s", "--endpoints", ",".join(self.client_urls), *arguments)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.stop()
