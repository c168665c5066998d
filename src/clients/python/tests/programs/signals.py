"""At each point of a write where Python can run a signal handler, something interrupts or uses the Clerk."""

import faulthandler
import itertools
import os
import sys
from concurrent.futures import ThreadPoolExecutor

import distribkv as kv

faulthandler.dump_traceback_later(50, exit=True)
clerk, key = kv.Clerk(sys.argv[1], timeout=20, attempt_timeout=60), f"signals {os.getpid()}"
pool = ThreadPoolExecutor(1)
numbers = itertools.count()
confirmed, tracebacks, functions = [], [], set()


def append():
    number = next(numbers)
    clerk.append(key, f"{number} ")
    confirmed.append(number)


def interrupt():
    raise KeyboardInterrupt


def reenter():
    pool.submit(clerk.get, key).result()
    append()


def run_with(handler, point):
    """Returns whether the write has that many points."""
    points = itertools.count()

    def profile(frame, event, _):
        if event in ("call", "c_return"):
            functions.add(frame.f_code.co_name)
            if next(points) == point:
                handler()

    try:
        sys.setprofile(profile)
        append()
        sys.setprofile(None)
    except KeyboardInterrupt as error:
        # Its frames may hold locks.
        tracebacks.append(error)
    return next(points) > point


# Within the first call, while it creates the event loop.
run_with(append, 40)
for handler in (interrupt, reenter):
    clerk.delete(key)
    confirmed.clear()
    point = misses = 0
    while misses < 3:
        pool.submit(append).result()
        misses = 0 if run_with(handler, point) else misses + 1
        point += 1
    stored = list(map(int, clerk.get(key).value.split()))
    assert len(set(stored)) == len(stored) and set(confirmed) <= set(stored)
    assert handler is reenter or stored == sorted(stored)
assert "send_directly" in functions
