"""The commands of tuning/performance/full-disk.md free a disk that the keys of either API have filled."""

import os
from functools import partial
from pathlib import Path

import pytest

from fleet import NativeNode
from processes import attempt, run, succeeded, wait_for
from transcript import steps

PAGE = Path(__file__).parents[3] / "tuning/performance/full-disk.md"
DISK_MIB = 400


@pytest.fixture
def node(kvserver, directory):
    """Only the node sees its disk, so the mount and the loop device end with it."""
    image = directory / "disk.img"
    run("mkfs.ext4", "-q", "-m0", image, f"{DISK_MIB}M")
    with NativeNode("node", kvserver, directory) as node:
        node.data.mkdir()
        mount = 'mount -o loop "$0" "$1" && shift && exec "$@"'
        node.wrapper = ["unshare", "--mount", "sh", "-c", mount, str(image), str(node.data)]
        node.start()
        yield node


def shell(node, command):
    path = f"PATH={node.store.program.resolve().parent}:{os.environ['PATH']}"
    script = "exec 2>&1\n" + command.replace("localhost:10001", node.address)
    return attempt("env", path, f"KVCTL_ENDPOINTS={node.address}", "bash", "-c", script)


def fill(node, keyspace):
    for number in range(DISK_MIB):
        done = shell(node, f"head -c 1000000 /dev/urandom | kvctl --keyspace {keyspace} put logs/{number} -")
        if not succeeded(done):
            assert "full" in done.stdout
            return
    pytest.fail("the disk has not filled")


@pytest.mark.parametrize("keyspace", ["native", "etcd"])
def test_the_page_frees_a_full_disk(node, keyspace):
    node.kvctl(f"--keyspace={keyspace}", "put", "kept", "value")
    fill(node, keyspace)
    for step in steps(PAGE.read_text()):
        if step.command.startswith("kvctl") and ("--keyspace etcd" in step.command) != (keyspace == "etcd"):
            continue
        if step.is_repeated():
            wait_for(step.command, partial(shell, node, step.command), succeeded, process=node)
        else:
            done = shell(node, step.command)
            assert step.accepts(done.returncode, done.stdout), f"{step}\nbut: {done.stdout}"

    # A flush alone may end the alarm, because it lowers the reserve. So the values must be gone too.
    wait_for("the removal of the values", lambda: table_bytes(node), lambda size: size < 16 << 20)
    node.kvctl(f"--keyspace={keyspace}", "put", "new", "value")
    assert node.kvctl(f"--keyspace={keyspace}", "get", "kept") == "value"


def table_bytes(node):
    data = f"/proc/{node.process.pid}/root{node.data}"
    sizes = run("find", data, "-ignore_readdir_race", "-name", "*.tab", "-printf", "%s\n")
    return sum(map(int, sizes.split()))
