"""Watchers of Java's jetcd whose token expires, with etcd as the control."""

import subprocess
import tempfile
import time
from pathlib import Path

import pytest

from conftest import started
from processes import Etcd, Node
from test_gateway import Gateway
from test_programs import SECONDS, run

TTL_SECONDS = 5
IDLE_SECONDS = 9


class Watchers:
    """The program in `etcd_java`."""

    def __init__(self, installed, store):
        self.output = store.log.with_name("jetcd.log")
        command = ["java", "-cp", f"{installed}/java:{installed}/java/*", "Watchers"]
        command += [f"http://{store.address}", "alice", "alicepw"]
        with self.output.open("wb") as output:
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, text=True)

    def watch(self, key):
        print(key, file=self.process.stdin, flush=True)

    def wait_for(self, text):
        deadline = time.monotonic() + SECONDS
        while text not in (output := self.output.read_text()):
            assert "completed" not in output and time.monotonic() < deadline, f"no {text!r} in: {output}"
            time.sleep(0.05)


@pytest.fixture(params=["kvserver", "etcd"])
def store(request, directory):
    own = Path(tempfile.mkdtemp(dir=directory))
    server = Etcd(own) if request.param == "etcd" else Node(request.config.getoption("--kvserver"), own)
    server.command.append(f"--auth-token-ttl={TTL_SECONDS}")
    yield from started(server)


@pytest.fixture
def watchers(request, store):
    Gateway(store.port, {}).enable_access_control()
    program = Watchers(request.config.getoption("--installed"), store)
    with program.process:
        yield program
        program.process.kill()


def test_watchers_outlive_their_token(store, watchers):
    def as_root(*arguments):
        run("etcdctl", "--endpoints", store.address, "--user=root:rootpw", *arguments)

    def write(value, *keys):
        for key in keys:
            as_root("put", key, value)
            watchers.wait_for(f"{key} event {value}")

    for key in ["test_first", "test_second"]:
        watchers.watch(key)
        watchers.wait_for(f"{key} created")
        time.sleep(IDLE_SECONDS)
    watchers.wait_for("etcdserver: invalid auth token")
    write("idle", "test_first", "test_second")

    store.stop()
    store.start()
    write("restarted", "test_first", "test_second")

    watchers.watch("later")
    watchers.wait_for("etcdserver: permission denied")
    as_root("role", "grant-permission", "app", "read", "later")
    watchers.wait_for("later created")
    write("granted", "test_first", "test_second", "later")

    output = watchers.output.read_text()
    assert output.count(" event ") == 7 and "completed" not in output, output
