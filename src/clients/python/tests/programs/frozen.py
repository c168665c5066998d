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

signal.alarm(100)
freeze = freeze_time(**json.loads(os.environ["FREEZE"]))
with freeze if "IMPORT_FROZEN" in os.environ else nullcontext():
    import distribkv as kv
    from distribkv import _clock, _lock_protocol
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
    async with clerk_class(sys.argv[1], timeout=30, attempt_timeout=30) as real:
        assert await real.wait_for_change(key, None, timeout=TIMEOUT) is None
        found, _ = await asyncio.gather(real.wait_for_change(key, None), real.put(key, "v"))
        assert found.value == b"v"
        assert [found.value async for found in real.scan(prefix=key)] == [b"v"]


async def check_lock(clerk, key, lock):
    await clerk.set_ttl(key, 600)
    _lock_protocol.wall = lambda: _clock.wall() + 1800
    while (await clerk.get_ttl(key)).ttl <= 600:
        assert not await lock.wait_lost(0.05)


async def main():
    key = os.urandom(8).hex()
    options = {"timeout": 30, "attempt_timeout": TIMEOUT}
    async with (
        Node() as a,
        Node() as b,
        kv.AsyncClerk(a.address, **options) as first,
        ThreadedClerk(b.address, **options) as second,
        kv.AsyncClerk(sys.argv[1], timeout=30) as holder,
        await kv.AsyncLock.acquire(holder, key, ttl=3600) as lock,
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
            await check_lock(holder, key, lock)
        # The timers from the freeze still expire.
        a.frozen_paths = b.frozen_paths = {wire.SHARD_BATCH}
        await asyncio.gather(*(times_out(partial(clerk.get, "k")) for clerk in (first, second)))


asyncio.run(main())
