"""Members of etcd or of distribKV, with the same flags."""

import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from gateway import Gateway
from processes import free_port
from support import INSTALLED, Server, run, wait_for


@dataclass
class Store:
    """How to start a member and how to restore its data. `program` is named etcd."""

    program: Path
    restore: list[str]
    small_flags: list[str] = field(default_factory=list)


def etcd_in(directory: Path) -> Store:
    """etcd 3.4 has no etcdutl."""
    tool = "etcdutl" if (directory / "etcdutl").exists() else "etcdctl"
    return Store(directory / "etcd", [str(directory / tool), "snapshot", "restore"])


ETCD = etcd_in(INSTALLED / "bin")
OLD_ETCD = etcd_in(INSTALLED / "etcd-3.4" / "bin")
ETCDS = {"3.4": OLD_ETCD, "3.7": ETCD}
ETCDS |= {path: etcd_in(Path(path)) for path in os.environ.get("OTHER_ETCDS", "").split(":") if path}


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

    def listener_flags(self, listen_client_url: str | None = None) -> list[str]:
        flags = ["--listen-peer-urls", self.peer_url, "--listen-metrics-urls", f"http://{self.address}"]
        flags += ["--listen-client-urls", listen_client_url or self.client_url]
        return [*flags, "--advertise-client-urls", self.client_url]


class Single(Member):
    """A cluster of one member. `store` may change between two starts."""

    def __init__(self, name: str, store: Store, directory: Path) -> None:
        super().__init__(name, directory, "http")
        self.store = store
        self.data = directory / name
        self.gateway = Gateway(self.client_port)
        # etcd 3.4 has no /readyz.
        self.ready_path = "/health"

    def identity_flags(self, data: Path) -> list[str]:
        flags = [f"--name={self.name}", f"--data-dir={data}"]
        flags += [f"--initial-cluster={self.name}={self.peer_url}"]
        return [*flags, f"--initial-advertise-peer-urls={self.peer_url}"]

    def launch(self, *flags: str) -> None:
        self.command = [str(self.store.program), *self.identity_flags(self.data), *self.listener_flags()]
        self.command += ["--bcrypt-cost=4", *self.store.small_flags, *flags]
        super().launch()

    def refusal(self, *flags: str) -> str:
        """Returns the log of a start that has to fail."""
        self.launch(*flags)
        wait_for("the end of the start", lambda: self.is_ready() or not self.is_running())
        assert not self.is_running(), f"{self.store.program} serves from {self.data}"
        assert self.process and self.process.returncode > 0
        return self.log.read_text()

    def save(self, *flags: str) -> Path:
        snapshot = self.data.with_suffix(".db")
        run("etcdctl", f"--endpoints={self.client_url}", *flags, "snapshot", "save", snapshot)
        return snapshot

    def restore(self, snapshot: Path, *flags: str) -> None:
        run(*self.store.restore, snapshot, *self.identity_flags(self.data), *flags)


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
            member.command += [*member.listener_flags(listen), *self.store.small_flags]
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
