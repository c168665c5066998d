"""Both Clerks keep real time under freezegun. FREEZE has the arguments of `freeze_time`, as JSON."""

import asyncio
import json
import os
import signal
import socket
import sys
from contextlib import nullcontext
from functools import partial
from time import CLOCK_MONOTONIC, clock_gettime

from freezegun import freeze_time

signal.alarm(40)
freeze = freeze_time(**json.loads(os.environ["FREEZE"]))
with freeze if "IMPORT_FROZEN" in os.environ else nullcontext():
    import distribkv as kv
    from distribkv import _wire as wire
    from fake import Node, ThreadedClerk, hang, lose_answer

TIMEOUT = 0.2


async def times_out(call):
    start = clock_gettime(CLOCK_MONOTONIC)
    try:
        await call(timeout=TIMEOUT)
    except kv.UnavailableError:
        assert clock_gettime(CLOCK_MONOTONIC) - start > 0.8 * TIMEOUT
    else:
        raise AssertionError("a silent node has answered")


async def check(clerk_class, node, clerk):
    # Only the deadline that grpcio gets ends the silent attempts.
    key = os.urandom(8).hex()
    node.faults += [hang, lose_answer]
    for length in range(1, 4):
        assert (await clerk.append(key, "x")).length == length
    node.faults += [hang, hang]
    assert (await clerk.get(key)).value == b"xxx"
    node.frozen_paths = {wire.SHARD_BATCH, wire.SHARDS}
    await times_out(partial(clerk.get, key))
    await times_out(clerk.ping)
    node.frozen_paths = set()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        async with clerk_class(f"127.0.0.1:{silent.getsockname()[1]}") as stuck:
            await times_out(partial(stuck.get, key))
    async with clerk_class(sys.argv[1], timeout=30) as real:
        await real.put(key, "v")
        assert [found.value async for found in real.scan(prefix=key)] == [b"v"]


async def main():
    options = {"timeout": 30, "attempt_timeout": TIMEOUT}
    async with (
        Node() as a,
        Node() as b,
        kv.AsyncClerk(a.address, **options) as first,
        ThreadedClerk(b.address, **options) as second,
    ):
        # A call is in flight while the freeze begins.
        a.frozen_paths = {wire.SHARDS}
        ping = asyncio.create_task(first.ping())
        await second.ping()
        while wire.SHARDS not in a.paths:
            await asyncio.sleep(0.01)
        with freeze:
            a.frozen_paths = set()
            await ping
            await asyncio.gather(check(kv.AsyncClerk, a, first), check(ThreadedClerk, b, second))
        # The timers from the freeze still expire.
        a.frozen_paths = b.frozen_paths = {wire.SHARD_BATCH}
        await asyncio.gather(*(times_out(partial(clerk.get, "k")) for clerk in (first, second)))


asyncio.run(main())
