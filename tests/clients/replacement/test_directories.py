"""Neither store serves the wrong data from a directory that the other has used."""

import hashlib
import os
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from fleet import NativeNode
from processes import free_port, run
from support import ETCD, ETCDS, single

ETCD_STARTS = [[], [], ["--initial-cluster-state=existing"], ["--force-new-cluster"]]
DAMAGE_SCRIPTS = {
    "intact": None,
    "removed": "rm member/snap/db",
    "emptied": "truncate -c -s 0 member/snap/db",
}
# Each runs in the parent of the node's directory `node` and of etcdutl's directory `restored`.
RESTORE_SCRIPTS = {
    "replaced": "rm -rf node/member && mv restored/member node/",
    "nested": "mv restored/member node/member",
    "merged": "cp -r restored/member node/",
    "database": "mkdir -p node/member/snap && cp restored/member/snap/db node/member/snap/",
}


def contents(data):
    return {path: path.is_file() and hashlib.sha256(path.read_bytes()).digest() for path in data.rglob("*")}


def check_that_etcd_refuses(data):
    before = contents(data)
    for store in ETCDS.values():
        with single("etcd", store, data.parent) as etcd:
            etcd.settings["data-dir"] = data
            for flags in ETCD_STARTS:
                etcd.flags = flags
                assert "invalid database" in etcd.refusal()
    assert contents(data) == before


def fill(node):
    node.start()
    node.gateway.call("kv/put", key=b"key", value=b"value")
    return node.gateway.pairs()


@pytest.mark.parametrize("script", DAMAGE_SCRIPTS.values(), ids=DAMAGE_SCRIPTS)
def test_etcd_refuses_an_opened_directory(kvserver, directory, script):
    """A start repairs `db`. etcd would take an empty file for a new database."""
    with single("node", kvserver, directory) as node:
        pairs = fill(node)
        node.stop()
        if script:
            run("env", "--chdir", node.data, "sh", "-c", script)
            node.start()
            node.stop()
        check_that_etcd_refuses(node.data)
        node.start()
        assert node.gateway.pairs() == pairs


def test_etcd_refuses_a_restored_directory(kvserver, directory):
    with single("source", ETCD, directory) as source, single("node", kvserver, directory) as node:
        pairs = fill(source)
        node.restore(source.save())
        check_that_etcd_refuses(node.data)
        node.start()
        assert node.gateway.pairs() == pairs


@pytest.mark.parametrize("lost", ["cluster.toml founding-a", "cluster.toml founding-b"])
def test_a_converted_directory_needs_one_copy_of_its_founding(kvserver, directory, lost):
    """The flags of the node do not name the cluster that the conversion has founded."""
    with single("source", ETCD, directory) as source, single("node", kvserver, directory) as node:
        pairs = fill(source)
        node.restore(source.save())
        node.start()
        node.stop()
        for name in lost.split():
            (node.data / "member" / name).unlink(missing_ok=True)
        node.start()
        assert node.gateway.pairs() == pairs


def test_etcd_refuses_a_directory_with_native_settings(kvserver, directory):
    """`EARLIER_KVSERVER` creates the directory, if that is set."""
    current = kvserver.program.resolve()
    earlier = replace(kvserver, program=Path(os.environ.get("EARLIER_KVSERVER", current)))
    with NativeNode("node", earlier, directory) as node:
        node.start()
        node.etcdctl("put", "key", "value")
        node.stop()
        shutil.rmtree(node.data / "member", ignore_errors=True)
        node.store = replace(kvserver, program=current)
        node.start()
        node.stop()
        check_that_etcd_refuses(node.data)
        node.start()
        assert node.etcdctl("get", "key").split() == ["key", "value"]


def check_that_second_store_is_refused(node, snapshot, script):
    url = f"http://127.0.0.1:{node.peer_port}"
    flags = ["--name=node", f"--initial-cluster=node={url}", f"--initial-advertise-peer-urls={url}"]
    run(*ETCD.restore, snapshot, f"--data-dir={node.data.parent / 'restored'}", *flags)
    run("env", "--chdir", node.data.parent, "sh", "-c", RESTORE_SCRIPTS[script])
    # Every start may write its process id to the lock file.
    lock = {node.data / "member" / "LOCK": None}
    before = contents(node.data / "member") | lock
    for _ in range(2):
        assert "two stores" in node.refusal()
    assert contents(node.data / "member") | lock == before


@pytest.mark.parametrize("script", ["nested", "merged", "database"])
def test_two_stores_in_member_are_refused(kvserver, directory, script):
    with single("node", kvserver, directory) as node:
        fill(node)
        snapshot = node.save()
        latest = node.gateway.call("kv/put", key=b"key", value=b"later")["header"]["revision"]
        node.stop()
        check_that_second_store_is_refused(node, snapshot, script)
        run("env", "--chdir", node.data, "sh", "-c", "rm -rf member/member member/snap/* member/wal/*.wal")
        node.start()
        assert node.gateway.revision() == int(latest)


@pytest.mark.parametrize("script", RESTORE_SCRIPTS)
def test_two_stores_are_refused(kvserver, directory, script):
    """A node with `--peers` keeps its state beside `member`."""
    with NativeNode("node", kvserver, directory) as node:
        node.client_port = node.gateway.port = free_port()
        node.client_url = node.settings["listen-client-urls"] = f"http://127.0.0.1:{node.client_port}"
        saved = fill(node)
        snapshot = node.save()
        node.gateway.call("kv/put", key=b"key", value=b"later")
        latest = node.gateway.pairs()
        node.stop()
        check_that_second_store_is_refused(node, snapshot, script)

        # The operator can continue with either store.
        shutil.move(node.data / "member", directory / "aside")
        node.start()
        assert node.gateway.pairs() == latest
        node.stop()
        node.settings["data-dir"] = directory / "new"
        node.restore(snapshot)
        node.start()
        assert node.gateway.pairs() == saved
