"""A wait is interrupted, and another one lasts through a fork. The child waits too."""

import os

if has_gevent := "GEVENT" in os.environ:
    import gevent.monkey

    gevent.monkey.patch_all()
    main = gevent.getcurrent()

import signal
import sys
import threading
import time
from contextlib import suppress

import distribkv as kv

clerk, key = kv.Clerk(sys.argv[1], timeout=30), f"waits {os.getpid()}"
clerk.ping()
[runtime] = kv._blocking_driver._runtimes.values()
polls = not (kv._grpcio.allows_fast_path() or kv._public_channel.may_use_futures())


def until(holds):
    deadline = time.monotonic() + 20
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def is_waiting():
    """Whether a Wait is within grpcio."""
    return any(channel and channel.has_waits for channel in kv._fork.current().users.copy().values())


def interrupt():
    until(lambda: polls or is_waiting())
    if has_gevent:
        gevent.kill(main, KeyboardInterrupt)
    else:
        os.kill(os.getpid(), signal.SIGINT)


signal.signal(signal.SIGINT, signal.default_int_handler)
with suppress(KeyboardInterrupt):
    threading.Thread(target=interrupt).start()
    clerk.wait_for_change(key, None)
until(lambda: not is_waiting() and not runtime._tasks)

found = []


def wait():
    # A greenlet continues in the child.
    with suppress(kv.ForkedError):
        found.append(clerk.wait_for_change(key, None))


waiter = threading.Thread(target=wait)
waiter.start()
until(lambda: polls or is_waiting())
if os.fork() == 0:
    signal.alarm(30)
    assert clerk.wait_for_change(key, None, timeout=0.2) is None
    clerk.put(key, "child")
    os._exit(0)
assert os.wait()[1] == 0
waiter.join(30)
assert found[0].text == "child"
