"""Forks while grpcio shuts down, which it does in the background after its last channel has closed."""

import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

names = set()


def record_threads():
    names.clear()
    for thread in Path("/proc/self/task").iterdir():
        with suppress(OSError):
            names.add((thread / "comm").read_text())


# The hook that is registered first runs last.
os.register_at_fork(before=record_threads)

import distribkv as kv


def use():
    with kv.Clerk(sys.argv[1]) as clerk:
        clerk.get("a")


for number in range(30):
    start = time.monotonic()
    use()
    if os.fork() == 0:
        signal.alarm(30)
        use()
        os._exit(0)
    assert len(names) == 1 or time.monotonic() - start > kv._fork.SHUTDOWN_TIME_MAX, names
    _, status = os.wait()
    assert status == 0, (number, status)
