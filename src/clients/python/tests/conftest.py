"""Real nodes. The variable KVSERVER has the path of the server, and kvctl is beside it."""

import os
import socket
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

import distribkv as kv

# The options of a Clerk that a stall of the machine does not disturb.
PATIENT = {"timeout": 30, "attempt_timeout": 30}


@contextmanager
def local_node(directory, *flags):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    command = ["timeout", "300", os.environ["KVSERVER"], "local", "--nodes=1", "--shards=3", *flags]
    with subprocess.Popen([*command, f"--base-port={port}"], cwd=directory) as server:
        try:
            wait_for_port(port)
            yield f"localhost:{port}"
        finally:
            server.terminate()


def wait_for_port(port):
    for _ in range(600):
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return
        time.sleep(0.1)
    pytest.fail(f"no node listens on port {port}")


@pytest.fixture(scope="session")
def address(tmp_path_factory):
    with local_node(tmp_path_factory.mktemp("node")) as address:
        yield address


@pytest.fixture
def clerk(address):
    with kv.Clerk(address, **PATIENT) as clerk:
        yield clerk


@pytest.fixture
def secure_address(tmp_path, monkeypatch):
    """A node with TLS. The test runs in its directory, with kvctl on the path."""
    with local_node(tmp_path, "--tls") as address:
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("PATH", str(Path(os.environ["KVSERVER"]).parent), prepend=os.pathsep)
        monkeypatch.setenv("KVCTL_ENDPOINTS", address)
        yield address
