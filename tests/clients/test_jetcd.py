"""Watchers of Java's jetcd whose token expires, with etcd as the control."""

import subprocess
import time

import pytest

from conftest import control, started
from fleet import NativeNode
from processes import wait_for
from test_gateway import Gateway

TTL_SECONDS = 5
IDLE_SECONDS = 9


class Watchers:
    """The program in `etcd_java`."""

    def __init__(self, installed, store):
        self.output = store.log.with_suffix(".out")
        command = ["java", "-cp", f"{installed}/java:{installed}/java/*", "Watchers"]
        command += [store.client_url, "alice", "alicepw"]
        with self.output.open("wb") as output:
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, text=True)

    def watch(self, key):
        print(key, file=self.process.stdin, flush=True)

    def wait_for(self, text):
        read = self.output.read_text
        assert text in wait_for(repr(text), read, lambda it: text in it or "completed" in it, pause=0.05)


@pytest.fixture(params=["kvserver", "etcd"])
def store(request, kvserver, directory):
    name = f"jetcd-{request.param}"
    server = control(name, directory) if request.param == "etcd" else NativeNode(name, kvserver, directory)
    server.settings["auth-token-ttl"] = TTL_SECONDS
    yield from started(server)


@pytest.fixture
def watchers(request, store):
    Gateway(store.client_port, {}).enable_access_control()
    program = Watchers(request.config.getoption("--installed"), store)
    with program.process:
        yield program
        program.process.kill()


def test_watchers_outlive_their_token(store, watchers):
    def as_root(*arguments):
        store.etcdctl("--user=root:rootpw", *arguments)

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

    store.restart()
    write("restarted", "test_first", "test_second")

    watchers.watch("later")
    watchers.wait_for("etcdserver: permission denied")
    as_root("role", "grant-permission", "app", "read", "later")
    watchers.wait_for("later created")
    write("granted", "test_first", "test_second", "later")

    output = watchers.output.read_text()
    assert output.count(" event ") == 7 and "completed" not in output, output
