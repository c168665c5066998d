"""Loads that etcd serves: many large requests, many connections, and abandoned streams."""

import socket
import ssl
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import grpc
import pytest
from aetcd import rpc

from fleet import NativeNode

SECONDS = 60
MIB = 1 << 20
DATA, HEADERS, SETTINGS, GOAWAY = 0, 1, 4, 7
END_STREAM, END_HEADERS = 1, 4


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def start(kvserver, directory, stack):
    """Starts a node for one case. With 256 MiB it has the lowest limits of bytes in flight."""

    def start(memory_bytes, *flags, **variables):
        own = Path(stack.enter_context(TemporaryDirectory(dir=directory)))
        node = stack.enter_context(NativeNode("node", kvserver, own))
        node.flags, node.variables = [f"--memory-bytes={memory_bytes}", *flags], variables
        node.start()
        return node

    return start


def connect(stack, node):
    return stack.enter_context(grpc.insecure_channel(node.address, [("grpc.use_local_subchannel_pool", 1)]))


def frame(kind, flags, stream, payload=b""):
    return len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload


def call(stream, method, message_bytes, flags):
    """The headers of a call and the prefix of its message."""
    fields = {":method": "POST", ":scheme": "http", ":path": method, "content-type": "application/grpc"}
    fields["grpc-timeout"] = "10M"
    block = "".join(f"\0{chr(len(name))}{name}{chr(len(value))}{value}" for name, value in fields.items())
    prefix = message_bytes.to_bytes(5, "big")
    return frame(HEADERS, END_HEADERS, stream, block.encode()) + frame(DATA, flags, stream, prefix)


def is_served(stack, node, tls=None, first=b""):
    """Opens a connection, sends `first`, and makes a health check. The connection stays open."""
    client = socket.create_connection(("127.0.0.1", node.port), SECONDS)
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    client = stack.enter_context(tls.wrap_socket(client) if tls else client)
    check = call(1001, "/grpc.health.v1.Health/Check", 0, END_STREAM)
    client.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0) + first + check)
    with client.makefile("rb") as frames:
        while (head := frames.read(9)) and head[3] != GOAWAY:
            frames.read(int.from_bytes(head[:3], "big"))
            if head[3] == DATA:
                return True
    return False


def resident_bytes(node):
    return int(Path(f"/proc/{node.process.pid}/status").read_text().split("RssAnon:")[1].split()[0]) << 10


@pytest.mark.parametrize(
    "connections, puts, value_bytes",
    [(1, 100, 1_000_000), (1, 1000, 100_000), (1, 1000, 40_000), (20, 8, 1_000_000), (150, 1, 1_000_000)],
)
def test_concurrent_large_puts(start, stack, connections, puts, value_bytes):
    node = start(256 * MIB)
    stubs = [rpc.KVStub(connect(stack, node)) for _ in range(connections)]
    for kv in stubs:
        kv.Range(rpc.RangeRequest(key=b"k"), timeout=SECONDS)
    request = rpc.PutRequest(key=b"k", value=bytes(value_bytes))
    with node.paused():
        calls = [kv.Put.future(request, timeout=SECONDS) for kv in stubs for _ in range(puts)]
    assert Counter(put.code().name for put in calls) == {"OK": len(calls)}


def test_stalled_requests_block_no_large_put(start, stack):
    node = start(256 * MIB)
    stalled = call(1, "/etcdserverpb.KV/Put", MIB, 0)
    assert all(is_served(stack, node, first=stalled) for _ in range(24))
    rpc.KVStub(connect(stack, node)).Put(rpc.PutRequest(key=b"k", value=bytes(MIB)), timeout=SECONDS)


def test_10000_connections(start, stack):
    node = start(1024 * MIB)
    assert sum(is_served(stack, node) for _ in range(10_000)) == 10_000


@pytest.mark.parametrize("memory_mib, streams", [(4096, 1300), (256, 2400)], ids=["kept", "evicted"])
def test_unread_cancelled_watches_block_no_put(start, stack, memory_mib, streams):
    channel = connect(stack, start(memory_mib * MIB))
    watch, kv = rpc.WatchStub(channel), rpc.KVStub(channel)
    create = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"watched"))
    cancel = rpc.WatchRequest(cancel_request=rpc.WatchCancelRequest(watch_id=0))
    unread = []
    while len(unread) < streams:
        unread += [watch.Watch(iter([create, cancel])) for _ in range(50)]
        kv.Put(rpc.PutRequest(key=b"k"), timeout=SECONDS)
    assert next(unread[-100]).created and next(unread[-100]).canceled, "a late reader gets its responses"


@pytest.mark.parametrize("io", ["auto", "epoll"])
@pytest.mark.parametrize("has_tls, kib_max", [(False, 20), (True, 32)], ids=["plain", "tls"])
def test_memory_of_idle_connections(start, stack, record_property, io, has_tls, kib_max):
    flags = ["--profile=dev", f"--io={io}", *["--auto-tls"] * has_tls]
    # Huge pages or a prefaulted heap would hide the growth.
    node, tls = start(1024 * MIB, *flags, MIMALLOC_ALLOW_THP="0"), None
    if has_tls:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        tls.set_alpn_protocols(["h2"])
    # Frames of an unknown type fill the input buffers, and are ignored.
    ignored = 4 * frame(0xF0, 0, 0, bytes(16_000))
    connections, before = 500, resident_bytes(node)
    assert all(is_served(stack, node, tls, ignored) for _ in range(connections))
    kib = (resident_bytes(node) - before) // connections >> 10
    record_property("KiB each", kib)
    assert kib <= kib_max
