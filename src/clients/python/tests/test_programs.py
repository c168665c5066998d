"""Whole programs: the manual's examples, imports, forks, interrupts and exits."""

import asyncio
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

import distribkv as kv
from conftest import local_node
from fake import Node, hang

PACKAGE = Path(__file__).resolve().parent.parent
PROTO = PACKAGE.parents[2] / "proto"


def run(*command, cwd=None):
    env = {**os.environ, "PYTHONPATH": str(PACKAGE), "PASSWORD": "secret", "GRPC_VERBOSITY": "error"}
    done = subprocess.run(command, cwd=cwd, env=env, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def python(source, address, cwd=None):
    return run(sys.executable, "-c", source.replace("localhost:10001", address), cwd=cwd)


def manual(heading, kind):
    section = (PROTO / "python.md").read_text().split(f"## {heading}\n")[1]
    return re.search(rf"^```{kind}\n(.*?)^```$", section, re.DOTALL | re.MULTILINE)[1]


@pytest.mark.parametrize("heading", ["Blocking calls", "asyncio", "Wait for a change"])
def test_the_manual(address, heading):
    assert python(manual(heading, "python"), address) == manual(heading, "text")


def test_tls_and_logins(secure_address):
    heading = "TLS and a login"
    setup = manual(heading, "sh")
    tls = kv.Tls("data/tls/ca.crt", "data/tls/client.crt", "data/tls/client.key")
    password = "secret"
    with kv.Clerk(secure_address, tls=tls, user="app", password=lambda: password, timeout=30) as clerk:
        run("sh", "-ec", setup)
        assert python(manual(heading, "python"), secure_address) == manual(heading, "text")
        clerk.append("orders/log", "1")
        clerk.ping()
        run("sh", "-ec", f"{setup.splitlines()[0]}\necho changed | kvctl user passwd app")
        # The node throttles the later logins.
        for _ in range(8):
            with pytest.raises(kv.UnauthenticatedError):
                clerk.append("orders/log", "never")
        with pytest.raises(kv.UnauthenticatedError):
            clerk.ping()
        password = "changed"
        assert clerk.append("orders/log", "2").length == 2
    with kv.Clerk(secure_address, tls=kv.Tls(), timeout=0.5) as clerk, pytest.raises(kv.UnavailableError):
        clerk.get("k")


def test_a_missing_or_refused_certificate_is_named_and_a_renewed_one_is_read(secure_address):
    def fail_with(clerk, text):
        for _ in range(100):
            with pytest.raises(kv.UnavailableError) as raised:
                clerk.get("k", timeout=0.3)
            if re.search(text, str(raised.value)):
                return
        raise raised.value

    with kv.Clerk(secure_address, tls=kv.Tls("data/tls/ca.crt")) as clerk:
        fail_with(clerk, "require a client certificate")
    Path("other").mkdir()
    with local_node("other", "--tls"):
        tls = kv.Tls("data/tls/ca.crt", "other/data/tls/client.crt", "other/data/tls/client.key")
    with kv.Clerk(secure_address.replace("localhost", "127.0.0.1"), tls=tls, timeout=30) as clerk:
        fail_with(clerk, "refuse the client certificate")
        shutil.copytree("data/tls", "other/data/tls", dirs_exist_ok=True)
        clerk.ping()
    # The certificate has the IP address, but not this name.
    found = socket.getaddrinfo("127.0.0.1", None)
    alias = secure_address.replace("localhost", "kv.invalid")
    with mock.patch("socket.getaddrinfo", return_value=found):
        with kv.Clerk(alias, tls=tls) as clerk:
            fail_with(clerk, "[Vv]erification|not in peer certificate")
        with kv.Clerk(alias, tls=replace(tls, server_name="localhost"), timeout=30) as clerk:
            clerk.ping()


def test_imports_beside_aetcd_and_own_stubs(address, tmp_path):
    protoc = [sys.executable, "-m", "grpc_tools.protoc", f"-I{PROTO}", "--python_out=."]
    run(*protoc, "distribkv/v1/kv.proto", cwd=tmp_path)
    source = """
import aetcd, distribkv
from distribkv.v1 import kv_pb2
print(distribkv.Clerk("localhost:10001").get(kv_pb2.GetRequest(key=b"missing").key))
"""
    assert python(source, address, cwd=tmp_path) == "None\n"


def test_a_fork_is_explained_on_an_inherited_loop(address):
    source = """
import asyncio, os, signal, distribkv
clerk, run = distribkv.AsyncClerk("localhost:10001"), asyncio.new_event_loop().run_until_complete
run(clerk.put("inherited", "parent"))
if os.fork() == 0:
    signal.alarm(10)
    try:
        run(clerk.put("inherited", "child"))
    except distribkv.ForkedError:
        print("explained", flush=True)
else:
    os.wait()
os._exit(0)
"""
    assert "explained" in python(source, address)


@pytest.mark.parametrize("reopened", [0, 64])
def test_a_daemon_that_closes_its_files_gets_the_remedy(address, reopened):
    source = f"""
import os, signal, distribkv
clerk = distribkv.Clerk("localhost:10001")
clerk.ping()
if os.fork() == 0:
    signal.alarm(30)
    os.closerange(3, 256)
    for _ in range({reopened}):
        os.pipe()
    try:
        clerk.ping(timeout=0.1)
    except distribkv.ForkedError as error:
        print(error, flush=True)
    finally:
        os._exit(0)
os.wait()
clerk.ping()
"""
    # grpcio aborts the child if its new thread starts to poll only after the files are closed.
    outputs = (python(source, address) for _ in range(10))
    assert "first call after the fork" in next(it for it in outputs if "epoll_wait error" not in it)


def test_a_finalizer_on_the_clerks_thread_does_not_block_it(address):
    source = """
import gc, signal, distribkv
def dependency():
    with distribkv.Clerk("localhost:10001") as clerk:
        try:
            yield
        finally:
            try:
                clerk.get("missing")
            except RuntimeError:
                print("refused")
signal.alarm(15)
gc.disable()
cycle = [dependency()]
cycle += [next(cycle[0]), cycle]
del cycle
print(distribkv.Clerk("localhost:10001", user="app", password=lambda: str(gc.collect())).get("missing"))
"""
    assert python(source, address) == "refused\nNone\n"


def test_the_web_proxy_of_the_environment_gets_nothing(address, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as proxy, kv.Clerk(address) as clerk:
        for name in ("grpc_proxy", "https_proxy", "no_proxy", "no_grpc_proxy"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy.getsockname()[1]}")
        assert clerk.get("missing") is None


def test_an_interrupted_clerk_continues_and_closes_at_the_exit():
    source = """
import os, signal, distribkv
signal.signal(signal.SIGINT, signal.default_int_handler)
clerk = distribkv.Clerk("localhost:10001")
try:
    clerk.append("k", str(os.getpid()))
except KeyboardInterrupt:
    clerk.append("k", "next")
distribkv.Clerk("localhost:10001").append("k", " collected")
"""

    async def interrupt(node, request):
        os.kill(int(request.operations[0].append.value), signal.SIGINT)
        await hang(node, request)

    async def main():
        async with Node() as node:
            node.faults.append(interrupt)
            assert await asyncio.to_thread(python, source, node.address) == ""
            assert (node.values[b"k"], node.opened, node.sessions) == (b"next collected", 2, {})

    asyncio.run(main())
