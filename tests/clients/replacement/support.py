"""The installed programs, and the stores that the cases compare."""

import os
from pathlib import Path

from fleet import Node, Store, set_initial_cluster

INSTALLED = Path(os.environ["INSTALLED"])
CONDA_BIN = INSTALLED / "conda" / "bin"
DEBIAN = INSTALLED / "debian"


def etcd_in(directory: Path) -> Store:
    """etcd 3.4 has no etcdutl."""
    tool = "etcdutl" if (directory / "etcdutl").exists() else "etcdctl"
    return Store(directory / "etcd", restore=[str(directory / tool), "snapshot", "restore"])


ETCD = etcd_in(INSTALLED / "bin")
OLD_ETCD = etcd_in(INSTALLED / "etcd-3.4" / "bin")
ETCDS = {"3.4": OLD_ETCD, "3.7": ETCD}
ETCDS |= {path: etcd_in(Path(path)) for path in os.environ.get("OTHER_ETCDS", "").split(":") if path}


def distribkv(kvserver: Path, directory: Path) -> Store:
    """The program is named etcd."""
    link = directory / "bin" / "etcd"
    link.parent.mkdir()
    link.symlink_to(kvserver)
    return Store(link, ["--profile", "dev", "--cores", "1", "--no-pin"], [str(kvserver), "restore", "--from"])


def single(name: str, store: Store, directory: Path) -> Node:
    """A cluster of one member that hashes passwords fast, not started yet."""
    node = Node(name, store, directory)
    set_initial_cluster([node])
    node.settings["bcrypt-cost"] = 4
    # etcd 3.4 has no /readyz.
    node.ready_path = "/health"
    return node
