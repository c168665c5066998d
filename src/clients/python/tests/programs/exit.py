"""An `atexit` handler is older than the import."""

import atexit
import os
import sys

atexit.register(lambda: print(clerk.append("k", "x").length))

import distribkv as kv


def refuse(*_):
    raise RuntimeError("Python starts no thread during the exit")


clerk = kv.Clerk(sys.argv[1])
if "NO_THREADS" in os.environ:
    kv._threads.start_thread = refuse
else:
    clerk.append("k", "x")
