"""Greenlets share a Clerk, time out, and run while another one waits for a silent node."""

from gevent import monkey

monkey.patch_all()

import os
import socket
import sys

import gevent
from grpc.experimental.gevent import init_gevent

import distribkv as kv

if "INIT_GEVENT" in os.environ:
    init_gevent()
if "UNKNOWN_LOCKS" in os.environ:
    kv._grpcio.state_of = lambda _: []
is_serial = "UNKNOWN_LOCKS" in os.environ or "DISTRIBKV_GRPCIO_FAST_PATH" in os.environ
clerk, key = kv.Clerk(sys.argv[1], timeout=30), f"greenlets {os.getpid()}/"


def work(own):
    for number in range(10):
        with gevent.Timeout(number / 3000, False):
            clerk.put(own, "old")
        clerk.put(own, "new")
        clerk.increment(key)
        assert clerk.get_many([own, key])[0].text == "new"


with socket.create_server(("127.0.0.1", 0)) as silent:
    stuck = kv.Clerk(f"127.0.0.1:{silent.getsockname()[1]}", timeout=600)
    waiter = gevent.spawn_later(600 if is_serial else 0, stuck.ping)
    gevent.joinall([gevent.spawn(work, f"{key}{n}") for n in range(20)], raise_error=True)
    assert not waiter.dead
    waiter.kill()
assert [found.text for found in clerk.scan(key)] == ["200"] + ["new"] * 20
