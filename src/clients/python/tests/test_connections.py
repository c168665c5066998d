"""Dials, lost connections, short deadlines and the log, for both Clerks."""

import asyncio
import logging
import socket
import threading
from contextlib import suppress

import pytest
from grpc import StatusCode

import distribkv as kv
from distribkv import _wire as wire
from distribkv._wire import pb
from fake import Node, ThreadedClerk, both_clerks, hang, refuse, side_by_side, until

# For each name, a function that returns its IP addresses.
NAMES = {}


@pytest.fixture(autouse=True)
def resolver(monkeypatch):
    def getaddrinfo(host, *_, **__):
        if host not in NAMES:
            raise socket.gaierror("unknown name")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (ip, 0)) for ip in NAMES[host]()]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


def name_for(node, look_up):
    port = node.address.split(":")[1]
    NAMES[f"kv{port}.invalid"] = look_up
    return f"kv{port}.invalid:{port}"


async def start_beside(node, ip, **options):
    other = Node(**options)
    await other.start(node.address.replace("127.0.0.1", ip))
    return other


@both_clerks
async def test_dropped_idle_connections_cost_one_attempt(clerk_class):
    async with Node() as a, Node(node_id=2) as b, Node(node_id=3) as c:
        nodes = [a, b, c]
        for node in nodes:
            node.sessions, node.values = a.sessions, a.values
        async with clerk_class([node.address for node in nodes]) as clerk:
            await clerk.append("k", "x")
            await until(lambda: all(node.peers for node in nodes))
            await asyncio.sleep(0.1)
            for node in nodes:
                node.frozen_peers.update(node.peers)
            assert (await clerk.append("k", "x")).length == 2


@both_clerks
async def test_a_suspect_connection_prevents_the_adoption_of_a_stranger(clerk_class):
    async with Node() as node:
        stranger = await start_beside(node, "127.0.0.2", instance=2)
        ips = ["127.0.0.1"]
        node.address = name_for(node, lambda: ips)
        async with clerk_class(node.address, attempt_timeout=1.5, timeout=30) as clerk:
            await clerk.append("k", "x")
            ips[0] = "127.0.0.2"
            node.faults.append(hang)
            assert (await clerk.append("k", "x")).length == 2
            assert set(stranger.paths) == {wire.IDENTIFY}
            node.frozen_peers.update(node.peers)
            await until(lambda: stranger.batches, lambda: clerk.get("k"))
        await stranger.server.stop(None)


@both_clerks
async def test_the_addresses_of_a_name_are_dialed_side_by_side(clerk_class):
    async with Node() as frozen:
        frozen.frozen_paths.add(wire.IDENTIFY)
        healthy = await start_beside(frozen, "127.0.0.3")
        name = name_for(frozen, lambda: ["127.0.0.1", "127.0.0.2", "127.0.0.3"])
        for _ in range(4):
            async with clerk_class(name, attempt_timeout=60) as clerk:
                await clerk.ping()
        await healthy.server.stop(None)


@both_clerks
async def test_a_stranger_among_the_addresses_is_not_adopted_during_a_restart(clerk_class):
    async with Node() as node:
        stranger = await start_beside(node, "127.0.0.2", instance=2)
        ips = ["127.0.0.1"]
        async with clerk_class(name_for(node, lambda: ips)) as clerk:
            await clerk.append("k", "x")
            ips.append("127.0.0.2")
            await node.server.stop(None)
            read = asyncio.create_task(clerk.get("k"))
            await until(lambda: len(stranger.paths) > 1)
            await node.start(node.address)
            assert (await read).value == b"x"
        await stranger.server.stop(None)


@both_clerks
async def test_a_slow_lookup_is_named_and_awaited(clerk_class):
    answered, lookups = threading.Event(), []

    def look_up():
        lookups.append(answered.wait(30))
        return ["127.0.0.1"]

    async with Node() as node, clerk_class(name_for(node, look_up), attempt_timeout=1) as clerk:
        with pytest.raises(kv.UnavailableError, match="lookup of kv"):
            await clerk.get("k", timeout=1.2)
        answered.set()
        await clerk.get("k")
        assert lookups == [True]
    async with clerk_class("missing.invalid:1", timeout=0.3) as clerk:
        with pytest.raises(kv.UnavailableError, match="lookup of missing"):
            await clerk.ping()


@both_clerks
async def test_a_short_deadline_blames_no_node(clerk_class):
    async with Node() as node, clerk_class(node.address) as clerk:
        await clerk.get("k")
        node.frozen_paths = {wire.SCAN, wire.SHARD_BATCH}
        with pytest.raises(kv.UnavailableError):
            await anext(clerk.scan(timeout=0.06))
        with pytest.raises(kv.UnavailableError):
            await clerk.get("k", timeout=0.06)
        node.frozen_paths.clear()
        await clerk.get("k")
        assert len(set(node.peers)) == 1


@both_clerks
async def test_short_deadlines_still_leave_a_frozen_connection(clerk_class):
    async with Node() as node, clerk_class(node.address, attempt_timeout=0.4) as clerk:
        await clerk.get("k")
        node.frozen_peers.update(node.peers)
        while len(node.batches) < 2:
            with suppress(kv.UnavailableError):
                await clerk.get("k", timeout=0.06)


@both_clerks
async def test_a_stranger_at_the_leaders_address_gets_only_identify(clerk_class):
    async with Node() as node, clerk_class(node.address, user="app", password="secret") as clerk:
        async with Node(node_id=2) as node.leader:
            await until(lambda: len(node.leader.batches) > 2, lambda: clerk.get("k"))
        stranger = Node(instance=2, node_id=2)
        await stranger.start(node.leader.address)
        await asyncio.sleep(0.1)
        await until(lambda: len(stranger.paths) > 1, lambda: clerk.get("k"))
        await stranger.server.stop(None)
        assert set(stranger.paths) == {wire.IDENTIFY}


def test_a_stranger_gets_only_identify_on_the_public_api(monkeypatch):
    monkeypatch.setattr(kv._grpcio, "supports", lambda _: False)
    test_a_stranger_at_the_leaders_address_gets_only_identify()


@both_clerks
async def test_many_keys_reach_all_shards_at_once(clerk_class):
    async def wait_for_all(node, request):
        await until(lambda: len(node.batches) == 16)
        return node.apply(request)

    async with Node() as node, clerk_class(node.address, attempt_timeout=60) as clerk:
        node.shards = 16
        node.faults += [wait_for_all] * 16
        await clerk.get_many(map(str, range(500)))
        assert await clerk.get_many([]) == []


@both_clerks
async def test_each_ping_makes_a_round_trip(clerk_class):
    async with Node() as node, clerk_class(node.address) as clerk:
        await clerk.ping()
        node.paths.clear()
        await clerk.ping()
        assert node.paths == [wire.SHARDS]


def test_the_log_has_events_but_no_data(caplog):
    async def main():
        async with Node() as node, ThreadedClerk(node.address, user="app", password="private") as clerk:
            node.faults.append(refuse(StatusCode.UNAVAILABLE, pb.REASON_NOT_LEADER))
            await clerk.append("private", "private")
            node.wipe(instance=2, shards=1)
            await clerk.get("private")

    with caplog.at_level(logging.DEBUG, "distribkv"):
        side_by_side([main()])
    log = "\n".join(caplog.messages)
    for text in ("retrying", "node lost", "adopted a new cluster", "ShardBatch", "NOT_LEADER", "shard=0"):
        assert text in log
    for text in ("private", "scripted", "token"):
        assert text not in log


def test_a_routine_goaway_costs_no_pause_and_no_login(caplog, monkeypatch):
    # A pause before a dial would outlast the calls.
    monkeypatch.setattr(kv._cluster, "DIAL_PAUSE_MIN", 60)

    async def append(clerk_class):
        async with (
            Node(options=[("grpc.max_connection_age_ms", 300)]) as node,
            clerk_class(node.address, user="app", password="secret", attempt_timeout=10) as clerk,
        ):
            count = 0
            while len(set(node.peers)) < 5:
                count += 1
                assert (await clerk.append("k", "x")).length == count
            assert node.paths.count(wire.AUTHENTICATE) == 1

    with caplog.at_level(logging.DEBUG, "distribkv"):
        both_clerks(append)()
    assert not caplog.messages


def test_a_node_is_lost_if_the_dial_after_its_goaway_fails(caplog):
    async def read(clerk_class):
        async with Node() as node, clerk_class(node.address) as clerk:
            await clerk.get("k")
            await node.server.stop(1)
            while f"node lost endpoint={node.address}" not in caplog.text:
                with pytest.raises(kv.UnavailableError):
                    await clerk.get("k", timeout=0.2)

    with caplog.at_level(logging.INFO, "distribkv"):
        both_clerks(read)()
