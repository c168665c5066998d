"""The blocking Clerk with forks, signals, gevent and gunicorn."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

import distribkv as kv
from fake import Node, ThreadedClerk, hang, side_by_side, until

PROGRAMS = Path(__file__).resolve().parent / "programs"
FORK_SUPPORT = "GRPC_ENABLE_FORK_SUPPORT"
PUBLIC_API = {"DISTRIBKV_GRPCIO_FAST_PATH": "0"}


@pytest.fixture
def env():
    env = {**os.environ, "PYTHONPATH": str(PROGRAMS.parents[1]), "GRPC_VERBOSITY": "error"}
    env.pop(FORK_SUPPORT, None)
    return env


def run(program, address, env):
    command = [sys.executable, PROGRAMS / program, address]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0 and "Traceback" not in done.stderr, done.stderr
    return done.stdout


def test_forks_amid_increments(address, env):
    run("forks.py", address, env)


def test_forks_right_after_a_close(address, env):
    run("fork_after_close.py", address, env)


def test_a_child_works_or_gets_the_remedy(address, env):
    assert run("fork_once.py", address, env) == "2\n"
    env[FORK_SUPPORT] = "0"
    assert f"{FORK_SUPPORT}=1" in run("fork_once.py", address, env)


@pytest.mark.parametrize(
    "change", ["wrapper", "opaque-wrapper", "plugin", "module", "signature", "version", "switch"]
)
def test_a_changed_grpcio(address, env, change):
    run("changed_grpcio.py", address, env | {"CHANGE": change})


def test_forks_on_the_public_api(address, env):
    run("forks.py", address, env | PUBLIC_API)


@pytest.mark.parametrize("api", [{}, PUBLIC_API], ids=["private", "public"])
@pytest.mark.parametrize("extra", [{}, {"GEVENT": "1"}], ids=["threads", "gevent"])
def test_waits_with_an_interrupt_and_a_fork(address, env, api, extra):
    run("waits.py", address, env | api | extra)


def test_signals_at_any_point(address, env):
    run("signals.py", address, env)


@pytest.mark.parametrize("extra", [{}, {"INIT_GEVENT": "1"}, PUBLIC_API, {"UNKNOWN_LOCKS": "1"}])
def test_gevent(address, env, extra):
    run("greenlets.py", address, env | extra)


def test_replies_leave_the_hub_of_gevent_intact(env):
    run("greenlet_timers.py", "", env)


@pytest.mark.parametrize("flags", ["--preload", "-k gevent", "--preload -k gevent"])
def test_gunicorn(address, env, flags, tmp_path):
    def visit(_):
        with closing(HTTPConnection(*listener.getsockname(), timeout=30)) as connection:
            connection.request("GET", "/")
            return int(connection.getresponse().read())

    env |= {"ADDRESS": address, "KEY": str(tmp_path)}
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(8) as pool:
        fd = listener.fileno()
        command = [sys.executable, *f"-m gunicorn -w 2 -b fd://{fd} --no-control-socket {flags} web".split()]
        with subprocess.Popen(
            command, cwd=PROGRAMS, env=env, pass_fds=[fd], start_new_session=True
        ) as master:
            try:
                assert sorted(pool.map(visit, range(40))) == list(range(1, 41))
            finally:
                os.killpg(master.pid, signal.SIGKILL)


def test_an_old_exit_handler_can_call_and_the_sessions_end(env):
    async def check(extra, output):
        async with Node() as node:
            assert await asyncio.to_thread(run, "exit.py", node.address, env | extra) == output
            assert (node.opened, node.sessions) == (1, {})

    side_by_side([check({}, "2\n"), check({"NO_THREADS": "1"}, "1\n")])


def test_a_sender_that_times_out_is_fenced_and_fails_no_waiter():
    async def main():
        async with Node() as node, ThreadedClerk(node.address, attempt_timeout=20, timeout=30) as clerk:
            await clerk.append("k", "1")
            node.faults.append(hang)
            sender = asyncio.create_task(clerk.append("k", "2", timeout=0.5))
            await until(lambda: len(node.batches) == 2)
            await clerk.append("k", "3")
            await asyncio.wait([sender])
            assert isinstance(sender.exception(), kv.OutcomeUnknownError | None)
            assert node.sessions[1]["acknowledged"] == node.batches[1].id.sequence
            assert len(set(node.peers)) == 1

    side_by_side([main()])


def test_the_batch_of_a_suspended_sender_is_resent_unchanged():
    def append_with_pause(clerk, pool):
        def profile(frame, event, _):
            if event == "return" and frame.f_code.co_name == "send_directly":
                pool.submit(clerk.append, "other", "x").result()

        sys.setprofile(profile)
        try:
            clerk.append("k", "x")
        finally:
            sys.setprofile(None)

    async def main(pool):
        async with Node() as node, ThreadedClerk(node.address, attempt_timeout=0.5) as clerk:
            count = 0
            while b"other" not in node.values:
                await asyncio.to_thread(append_with_pause, clerk.clerk, pool)
                count += 1
            *_, first, second = (batch for batch in node.batches if batch.operations[0].append.key == b"k")
            assert first == second
            assert node.values[b"k"] == b"x" * count

    with ThreadPoolExecutor(1) as pool:
        side_by_side([main(pool)])
