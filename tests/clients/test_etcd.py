"""Clients of the etcd API: etcdctl, Go's client/v3, Python's aetcd, npm's etcd3 and Rust's etcd-client."""

import asyncio
import json
from pathlib import Path

import aetcd
import pytest

from processes import run

SECONDS = 60
HERE = Path(__file__).parent
CASES = ["kv", "watch", "lease", "lock", "election", "cluster"]


@pytest.mark.parametrize("case", CASES)
def test_etcd_npm(node, key, case):
    run("node", HERE / "etcd_npm.js", node.address, case, key)


@pytest.mark.parametrize("case", CASES)
def test_etcd_rust(address, key, case):
    run("etcd-rust", address, case, key)


def go_test(name, *flags):
    assert f"--- PASS: {name} " in run("etcd-go", "-test.v", f"-test.run=^{name}$", *flags)


def test_etcd_go(address):
    go_test("TestKvserver", "-endpoint", address)


def test_etcd_go_control():
    """The same cases against etcd itself."""
    go_test("TestControl")


def test_etcdctl(address, key):
    def etcdctl(*arguments):
        return run("etcdctl", "--endpoints", address, *arguments).strip()

    lease = etcdctl("lease", "grant", "60").split()[1]
    revision = json.loads(etcdctl("put", key, "1", "--lease", lease, "-w", "json"))["header"]["revision"]
    assert "TTL(60)" in etcdctl("lease", "keep-alive", "--once", lease)
    etcdctl("lease", "revoke", lease)
    assert etcdctl("get", key) == ""
    assert etcdctl("get", key, f"--rev={revision}", "--print-value-only") == "1"
    assert etcdctl("lock", key, "echo", "held") == "held"
    assert json.loads(etcdctl("endpoint", "health", "--cluster", "-w", "json"))[0]["health"]


async def keys(client, key):
    await client.put(key + b"/a", b"1")
    await client.put(key + b"/b", b"2")
    assert await client.replace(key + b"/a", b"1", b"3")
    assert not await client.replace(key + b"/a", b"1", b"4")
    assert [pair.value for pair in await client.get_prefix(key, sort_order="descend")] == [b"2", b"3"]
    assert (await client.delete_prefix(key)).deleted == 2


async def watch(client, key):
    watcher = await client.watch_prefix(key)
    await client.put(key, b"1")
    await client.delete(key)
    events = aiter(watcher)
    assert (await anext(events)).kv.value == b"1"
    assert (await anext(events)).kind == aetcd.EventKind.DELETE
    await watcher.cancel()


async def lease(client, key):
    granted = await client.lease(60)
    await client.put(key, b"1", lease=granted)
    assert (await granted.refresh()).TTL == 60
    assert await granted.keys() == [key]
    await granted.revoke()
    assert await client.get(key) is None


async def lock(client, key):
    async with client.lock(key) as held:
        assert await held.is_acquired()
        assert not await client.lock(key).acquire(timeout=0)
    assert not await held.is_acquired()


async def cluster(client, _key):
    assert [member.id async for member in client.members()] == [(await client.status()).leader.id]
    assert [alarm async for alarm in client.list_alarms()] == []


@pytest.mark.parametrize("case", [keys, watch, lease, lock, cluster])
def test_etcd_python(server, key, case):
    async def connected():
        async with aetcd.Client("127.0.0.1", server.port) as client:
            await asyncio.wait_for(case(client, key), SECONDS)

    asyncio.run(connected())
