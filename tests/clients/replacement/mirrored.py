"""An etcd and a cluster of distribKV as the two sides of a mirror."""

import http.client
from functools import partial
from typing import Any

from fleet import Fleet, Node, Store, set_initial_cluster
from gateway import Gateway
from mirrors import Mirror
from processes import SHORT_PAUSE, start_all, wait_for
from support import ETCD, ETCDS, INSTALLED, etcd_in

SOURCES = ETCDS | {version: etcd_in(INSTALLED / f"etcd-{version}" / "bin") for version in ["3.5", "3.6"]}


def new_etcds(fleet: Fleet, count: int, store: Store = ETCD, name: str = "etcd") -> list[Node]:
    """The members of one cluster, not started yet."""
    members = [fleet.node(f"{name}{number}", store) for number in range(1, count + 1)]
    for member in members:
        # etcd 3.4 has no /readyz.
        member.ready_path = "/health"
    set_initial_cluster(members)
    return members


def started(nodes: list[Node]) -> list[Node]:
    set_initial_cluster(nodes)
    start_all(nodes)
    return nodes


def urls(nodes: list[Node]) -> str:
    return ",".join(node.client_url for node in nodes)


def client_ports(nodes: list[Node]) -> list[int]:
    return [node.client_port for node in nodes]


def mirror_of(source: list[Node], target: list[Node], *target_flags: str) -> Mirror:
    """Each side is reached with the certificates of its etcdctl."""
    source_flags = [flag.replace("--", "--source-", 1) for flag in source[0].etcdctl_flags]
    flags = [f"--endpoints={urls(target)}", *target[0].etcdctl_flags, *target_flags]
    return Mirror(target[0].store.program, target[0].log.parent, flags, [urls(source), *source_flags])


def answer_of(gateway: Gateway, path: str, **fields: Any) -> Any:
    """Returns None after any failure."""
    try:
        answer = gateway.attempt(path, **fields)
    except (OSError, http.client.HTTPException, ValueError):
        return None
    return None if "code" in answer else answer


def wait_for_reads(members: list[Node]) -> None:
    """Unlike /health, this also passes with an alarm."""
    reads = [partial(answer_of, member.gateway, "kv/range", key=b"\0") for member in members]
    wait_for("reads", lambda: [read() for read in reads], all, pause=SHORT_PAUSE)


def leader_index(gateways: list[Gateway]) -> int:
    def leaders() -> list[int]:
        statuses = enumerate(answer_of(gateway, "maintenance/status") for gateway in gateways)
        return [index for index, it in statuses if it and it.get("leader") == it["header"]["member_id"]]

    return wait_for("a leader", leaders, pause=SHORT_PAUSE)[0]
