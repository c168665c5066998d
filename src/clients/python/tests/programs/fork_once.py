"""Prints what a child gets. Its exit must not affect the parent."""

import os
import signal
import sys

import distribkv as kv

clerk, key = kv.Clerk(sys.argv[1]), f"fork {os.getpid()}"
clerk.increment(key)
if os.fork() == 0:
    signal.alarm(30)
    try:
        print(clerk.increment(key))
    except kv.ForkedError as error:
        print(error)
    sys.exit()
assert os.wait()[1] == 0
clerk.increment(key)
