"""Fixtures: one node with two proxies before it, and clients of all three."""

import shutil
import signal
import tempfile
from pathlib import Path

import grpc
import pytest
from distribkv.v1 import kv_pb2_grpc

from fleet import NativeNode, Node, Store
from proxies import HAProxy, Nginx

REASON_CHARS_MAX = 300


def pytest_addoption(parser):
    parser.addoption("--kvserver", required=True, help="server binary")
    parser.addoption("--installed", required=True, help="directory of the installed clients")


def pytest_configure(config):
    # SIGTERM stops the run like Ctrl-C: the fixtures below end their processes.
    signal.signal(signal.SIGTERM, signal.default_int_handler)


def pytest_report_teststatus(report):
    if report.when == "call" and report.passed:
        notes = "".join(f" ({name}: {value})" for name, value in report.user_properties)
        return "passed", ".", f"ok{notes}"
    if report.failed:
        reason = getattr(report.longrepr, "reprcrash", None)
        message = str(reason.message if reason else report.longrepr)
        # Without the operands of the assertion and grpcio's second copy of the status.
        message = message.split("\nassert ")[0].split("debug_error_string")[0]
        return "failed", "F", f"FAILED: {' '.join(message.split())[:REASON_CHARS_MAX]}"
    return None


@pytest.fixture(scope="session")
def directory(request):
    """Lies below target/, on a real disk: /tmp may be in memory."""
    with tempfile.TemporaryDirectory(prefix="run-", dir=request.config.getoption("--installed")) as name:
        yield Path(name)


@pytest.fixture(scope="session")
def kvserver(request):
    """Two cores, so that calls are forwarded between cores on every machine."""
    program = Path(request.config.getoption("--kvserver"))
    return Store(program, ["--cores=2", "--no-pin"], ready_line="kvserver ready")


def control(name, directory):
    """A real etcd of one member. It elects itself within 0.1 s and hashes passwords fast."""
    flags = ["--heartbeat-interval=10", "--election-timeout=100", "--bcrypt-cost=4"]
    etcd = Store(Path(shutil.which("etcd")), flags, ready_line="serving client traffic")
    return Node(name, etcd, directory)


@pytest.fixture(scope="session")
def node(kvserver, directory):
    """The one node of the run, shared by all cases."""
    yield from started(NativeNode("node", kvserver, directory))


@pytest.fixture(scope="session")
def haproxy(node, directory):
    yield from started(HAProxy(directory, node.port))


@pytest.fixture(scope="session")
def nginx(node, directory):
    yield from started(Nginx(directory, node.port))


def started(process):
    with process:
        process.start()
        yield process


@pytest.fixture(params=["direct", "haproxy", "nginx"])
def server(request):
    """Runs a case three times: with the node itself and with each proxy before it."""
    return request.getfixturevalue("node" if request.param == "direct" else request.param)


@pytest.fixture
def address(server):
    return server.address


@pytest.fixture
def channel(address):
    with grpc.insecure_channel(address, options=[("grpc.use_local_subchannel_pool", 1)]) as channel:
        yield channel


@pytest.fixture
def kv(channel):
    return kv_pb2_grpc.KVStub(channel)


@pytest.fixture(params=["plain", "gzip"])
def compression(request):
    return {"plain": grpc.Compression.NoCompression, "gzip": grpc.Compression.Gzip}[request.param]


@pytest.fixture
def key(request):
    """A key that no other case uses."""
    return request.node.name.encode()
