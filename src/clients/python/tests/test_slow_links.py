"""Large values and slow handshakes get more time than a silent node, in both Clerks."""

import asyncio
from contextlib import closing, suppress

from grpc import StatusCode

import distribkv as kv
from distribkv import _dial
from distribkv import _wire as wire
from distribkv._dial import CONNECT_TIMEOUT_MIN
from distribkv._wire import pb
from fake import Node, both_clerks, hang, refuse, until

ATTEMPT_TIMEOUT = 0.4
ROUND_TRIP = 0.75


class DistantNode(Node):
    """Begins each answer at once, and ends it after more time than a second silent attempt has."""

    begun = 0

    async def handle(self, path, data, context):
        if path == wire.SHARD_BATCH:
            self.begun += 1
            await context.send_initial_metadata(())
            await asyncio.sleep(2.1 * ATTEMPT_TIMEOUT)
        return await super().handle(path, data, context)


class SlowlyIdentifiedNode(Node):
    async def handle(self, path, data, context):
        if path == wire.IDENTIFY:
            await asyncio.sleep(1.2 * CONNECT_TIMEOUT_MIN)
        return await super().handle(path, data, context)


@both_clerks
async def test_the_time_for_a_dial_grows(clerk_class):
    async with SlowlyIdentifiedNode() as node, clerk_class(node.address, attempt_timeout=0.5) as clerk:
        await clerk.ping(timeout=20)


def test_a_long_dial_does_not_delay_the_recovery_from_a_partition(monkeypatch):
    # After a long partition, a dial has the longest timeout. This one would outlast the call.
    dial = _dial.Dialer.dial
    monkeypatch.setattr(_dial, "CONNECT_TIMEOUT_MAX", 60)
    monkeypatch.setattr(_dial.Dialer, "dial", lambda it, address, ip, _, own: dial(it, address, ip, 60, own))

    async def recover(clerk_class):
        async with Node() as node, clerk_class(node.address, attempt_timeout=0.5) as clerk:
            node.frozen_paths.add(wire.IDENTIFY)
            ping = asyncio.create_task(clerk.ping(timeout=20))
            await until(lambda: len(node.paths) > 1 or ping.done())
            node.frozen_paths.clear()
            await ping
            assert node.timeouts[0] > 20 and wire.SHARDS in node.paths

    both_clerks(recover)()


def test_tls_connects_with_a_long_round_trip(secure_address):
    async def copy(reader, writer):
        call_later = asyncio.get_running_loop().call_later
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                call_later(ROUND_TRIP / 2, writer.write, data)
        writer.close()

    async def relay(reader, writer):
        with closing(writer), suppress(asyncio.CancelledError):
            # The handshake of TCP.
            await asyncio.sleep(ROUND_TRIP)
            answers, requests = await asyncio.open_connection("127.0.0.1", secure_address.split(":")[1])
            await asyncio.gather(copy(reader, requests), copy(answers, writer))

    async def read(clerk_class):
        tls = kv.Tls("data/tls/ca.crt", "data/tls/client.crt", "data/tls/client.key")
        with closing(await asyncio.start_server(relay, "127.0.0.1", 0)) as server:
            async with clerk_class(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", tls=tls) as clerk:
                assert await clerk.get("missing", timeout=40) is None

    both_clerks(read)()


@both_clerks
async def test_a_repeated_read_waits_for_an_answer_that_has_begun(clerk_class):
    # A loaded host may add attempts.
    for _ in range(5):
        async with (
            DistantNode() as node,
            clerk_class(node.address, timeout=50, attempt_timeout=ATTEMPT_TIMEOUT) as clerk,
        ):
            node.values[b"k"] = b"v"
            assert (await clerk.get("k")).value == b"v"
            if node.begun <= 2:
                break
    assert node.begun <= 2


def test_a_repeated_read_leaves_a_silent_node(monkeypatch):
    # Only the lack of headers can end the second attempt in time.
    monkeypatch.setattr(wire, "DOWNLOAD_TIMEOUTS", 1000)

    async def read(clerk_class):
        async with Node() as node, clerk_class(node.address, timeout=50, attempt_timeout=0.2) as clerk:
            node.values[b"k"] = b"v"
            node.faults += [hang, hang, refuse(StatusCode.UNAVAILABLE, pb.REASON_NOT_LEADER)]
            assert (await clerk.get("k")).value == b"v"

    both_clerks(read)()


@both_clerks
async def test_the_largest_value_has_time_for_200_kb_a_second(clerk_class):
    # All times are 100 times the default.
    async with Node() as node, clerk_class(node.address, timeout=1000, attempt_timeout=200) as clerk:
        await clerk.append("k", bytes(1 << 20))
        assert (1 << 20) / 200_000 < node.timeouts[node.paths.index(wire.SHARD_BATCH)] / 100 < 8


@both_clerks
async def test_an_abandoned_connection_frees_the_link_during_the_next_attempt(clerk_class):
    closed = []

    async def copy(reader, writer):
        with closing(writer), suppress(OSError):
            while data := await reader.read(4096):
                writer.write(data)

    async def relay(reader, writer):
        answers, requests = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(copy(reader, requests), copy(answers, writer))
        closed.append(writer)

    async def answer_after_the_close(node, request):
        await until(lambda: closed)
        return node.apply(request)

    async with Node() as node:
        port = node.address.split(":")[1]
        node.values[b"k"] = b"v"
        node.faults += [refuse(StatusCode.DEADLINE_EXCEEDED), answer_after_the_close]
        with closing(await asyncio.start_server(relay, "127.0.0.1", 0)) as server:
            node.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
            async with clerk_class(node.address, timeout=30, attempt_timeout=20) as clerk:
                assert (await clerk.get("k")).value == b"v"
