"""Forks while grpcio shuts down, which it does in the background after its last channel has closed."""

import os
import signal
import sys
import time

import distribkv as kv


def use():
    with kv.Clerk(sys.argv[1]) as clerk:
        clerk.get("a")


for number in range(100):
    use()
    time.sleep(number % 10 / 10_000)
    if os.fork() == 0:
        signal.alarm(30)
        use()
        os._exit(0)
    _, status = os.wait()
    assert status == 0, (number, status)
