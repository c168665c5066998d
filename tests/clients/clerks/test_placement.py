"""A cluster of a release is upgraded, grows to six nodes and shrinks to three, under that release's clients.

`.ci/long placement` runs it. EARLIER_KVSERVER names the server of that release, beside its kvctl and loadgen.
"""

import json
import os
import random
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from zlib import crc32

import pytest

from fleet import Node, Store
from processes import WAIT_SECONDS, Process, kill_all, run, start_all, wait_for
from releases import COMMITS

from .checker import OK
from .cluster import SLOTS
from .move_kills import MoveKills
from .worker import Clerks, released_commands
from .workload import COUNTER, EXPIRING, PAUSE, Workload, check, expect
from .zoned_cluster import SHARDS, ZonedCluster, shards_with_files

EARLIER = Path(os.environ.get("EARLIER_KVSERVER", ""))
# They never change, and give each shard about 1.5 MiB.
FIXED_KEYS = 400 * SHARDS
FIXED_VALUE_BYTES = 4096
# The two loads have different keys. A kill may fail a plain call, but no call of the Rust Clerk.
PLAIN_LOAD = "--target kv --workload mixed:50 --errors-max-percent 100"
CLERK_LOAD = "--target clerk --workload increment --errors-max-percent 0 --timeout 120s"

pytestmark = pytest.mark.skipif(not EARLIER.name, reason="`.ci/long placement` runs it")


def earlier_version() -> str:
    return run(EARLIER, "--version").split()[1]


@pytest.fixture
def cluster(directory: Path) -> Iterator[ZonedCluster]:
    with TemporaryDirectory(dir=directory) as name, closing(ZonedCluster(EARLIER, Path(name))) as cluster:
        yield cluster


@pytest.fixture
def clerks(tmp_path: Path) -> Clerks:
    """loadgen has the released Clerk of Rust."""
    return released_commands(COMMITS[earlier_version()], tmp_path)


def test_grow_and_shrink(cluster: ZonedCluster, clerks: Clerks, kvserver: Store) -> None:
    cluster.start()
    fixed = import_fixed_keys(cluster)
    writers = [(log_in(shard), "append") for shard in range(SHARDS)]
    writers += [(COUNTER, "increment"), ("register", "put"), (EXPIRING, "put_with_ttl")]
    kills, load = MoveKills(cluster), Workload(cluster, clerks, writers)
    # The time of the check grows with the square of the calls.
    load.tick_seconds = 1
    with audited(cluster, "plain", PLAIN_LOAD), audited(cluster, "rust", CLERK_LOAD), load.running():
        upgrade(cluster, kvserver.program, load)
        for _ in range(3):
            cluster.join()
            cluster.kvctl("placement resume")
            kills.until_moves_end()
        check_holders(cluster)
        check_released_kvctl(cluster, fixed)
        lose_zone_of_controller(cluster, load)
        # The clients know only the founders. Two of them leave, and the third gets its shards back.
        for number in [1, 2, 6]:
            remove(cluster, cluster.member(number), kills)
        check_holders(cluster)
        check_released_kvctl(cluster, fixed)
        load.wait_for_all(OK)
    check(cluster, load.calls)
    expect(load.calls, OK)
    assert not kills.missing, f"{kills.count} kills have missed these steps"
    kill_all(cluster.nodes)
    for node in cluster.nodes:
        run(kvserver.program, "verify", "--data-dir", node.data)


def log_in(shard: int) -> str:
    keys = (f"log-{number}" for number in count())
    return next(key for key in keys if crc32(key.encode()) % SLOTS * SHARDS // SLOTS == shard)


def import_fixed_keys(cluster: ZonedCluster) -> dict[str, str]:
    fixed = {f"fixed/{it}": random.randbytes(FIXED_VALUE_BYTES // 2).hex() for it in range(FIXED_KEYS)}
    file = cluster.directory / "fixed.jsonl"
    file.write_text("".join(json.dumps({"key": key, "value": value}) + "\n" for key, value in fixed.items()))
    cluster.kvctl(f"import {file}")
    cluster.kvctl("snapshot")
    return fixed


@contextmanager
def audited(cluster: ZonedCluster, name: str, flags: str) -> Iterator[None]:
    """Runs the released loadgen. Its audit must cover the whole block, and its last calls must succeed."""
    with Process(name, cluster.directory) as loadgen:
        flags += " --audit --keys 200 --rate 50 --warmup 0s --duration 1h --output json"
        flags += f" --endpoints {cluster.endpoints}"
        loadgen.command = [str(EARLIER.with_name("loadgen")), *flags.split()]
        loadgen.ready_line = " op/s"
        loadgen.start()
        yield
        assert loadgen.is_running(), loadgen.output()
        loadgen.stop()
    lines = loadgen.output().splitlines()
    assert loadgen.process and loadgen.process.returncode == 0, lines[-20:]
    result = json.loads(next(line for line in lines if line.startswith("{")))
    audit, last = result["audit"], result["series"][-2]
    print(f"{name}: {result['operations']} operations, {result['errors']} errors")
    # It reports `recorded_s` only if its recording has ended early.
    assert audit["passed"] and audit["unread"] == 0 and audit["recorded_s"] is None, audit
    assert last["operations"] and not last["errors"], last


def upgrade(cluster: ZonedCluster, kvserver: Path, load: Workload) -> None:
    cluster.store.program = kvserver
    for node in cluster.nodes:
        cluster.give_zone(node)
        node.restart()
        load.wait_for_all(OK)
    # A cluster of a later release has placement from its founding on.
    if earlier_version() == "0.5.0":
        with pytest.raises(AssertionError, match="finalized"):
            cluster.kvctl("placement set --replicas 3")
    cluster.kvctl("cluster finalize")
    cluster.kvctl("placement set --replicas 3")


def check_holders(cluster: ZonedCluster) -> None:
    """Each zone has each shard. Each node has an equal share, and no file of another shard."""
    cluster.kvctl("placement --wait")
    holders = [[cluster.member(number) for number in row.holders] for row in cluster.placement().shards]
    for of_shard in holders:
        assert sorted(str(node.settings["zone"]) for node in of_shard) == ["a", "b", "c"]
    for node in cluster.nodes:
        held = {shard for shard in range(SHARDS) if node in holders[shard]}
        assert len(held) == 3 * SHARDS // len(cluster.nodes), node.name
        wait_for(f"files of only {held}", partial(shards_with_files, node), held.__eq__, process=node)


def check_released_kvctl(cluster: ZonedCluster, fixed: dict[str, str]) -> None:
    kvctl = partial(cluster.kvctl, kvserver=EARLIER)
    backup = cluster.directory / f"of-{len(cluster.nodes)}.kvbackup"
    for line in ["put greeting hello", "health", "shards", "member list", "snapshot 0", f"backup {backup}"]:
        kvctl(line)
    assert kvctl("get greeting") == "hello"
    assert dict(line.split("\t") for line in kvctl("scan --prefix fixed/").splitlines()) == fixed
    wait_for("the status", lambda: kvctl("status"), lambda it: it.count(" ok\n") == len(cluster.nodes))


def lose_zone_of_controller(cluster: ZonedCluster, load: Workload) -> None:
    before = cluster.placement()
    zone = cluster.member(before.shared.leader).settings["zone"]
    lost = [node for node in cluster.nodes if node.settings["zone"] == zone]
    kill_all(lost)
    load.wait_for_all(OK)
    cluster.kvctl("--keyspace etcd put zone lost", EARLIER)
    start_all(lost)
    load.wait_for_all(OK)
    assert [set(it.holders) for it in cluster.placement().shards] == [set(it.holders) for it in before.shards]


def remove(cluster: ZonedCluster, node: Node, kills: MoveKills) -> None:
    with Process("removal", cluster.directory) as removal:
        removal.command = cluster.kvctl_command(f"member remove {node.name}")
        removal.launch()
        count_before = kills.count
        kills.until_moves_end()
        assert removal.process
        # A kill may have taken the answer.
        statuses = [0] if kills.count == count_before else [0, 4]
        assert removal.process.wait(WAIT_SECONDS) in statuses, removal.output()
    wait_for(f"the exit of {node.name}", lambda: not node.is_running(), pause=PAUSE)
    assert "was removed from its cluster" in node.output()
    cluster.nodes.remove(node)
