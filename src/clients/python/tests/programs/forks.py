"""Forks before the first call, amid increments, amid a silent dial, and after a close."""

import os
import signal
import socket
import sys
from concurrent.futures import ThreadPoolExecutor

import distribkv as kv

clerk, key = kv.Clerk(sys.argv[1], timeout=30), f"forks {os.getpid()}"
reader, writer = os.pipe()
is_running = True


def fork(use):
    if os.fork() == 0:
        signal.alarm(40)
        with use:
            for _ in range(5):
                os.write(writer, b"%d " % use.increment(key))
            use.get_many(["a", "b", "c", "d"])
        os._exit(0)
    _, status = os.wait()
    assert status == 0, status


def count():
    sums = []
    while is_running:
        sums.append(clerk.increment(key))
    return sums


fork(clerk)
with ThreadPoolExecutor() as pool:
    try:
        counters = []
        for _ in range(3):
            counters.append(pool.submit(count))
            for _ in range(3):
                fork(clerk)
    finally:
        is_running = False
with socket.create_server(("127.0.0.1", 0)) as silent:
    endpoints = [sys.argv[1], f"127.0.0.1:{silent.getsockname()[1]}"]
    with kv.Clerk(endpoints, attempt_timeout=60) as dialing:
        dialing.get(key)
        fork(clerk)
clerk.close()
fork(kv.Clerk(sys.argv[1]))
sums = [*map(int, os.read(reader, 1 << 16).split()), *(n for counter in counters for n in counter.result())]
assert sorted(sums) == list(range(1, len(sums) + 1))
