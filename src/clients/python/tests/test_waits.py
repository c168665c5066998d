"""Waits for a change: their results on a real node, and their calls on a fake one."""

import asyncio
import secrets
import time
from collections import Counter, deque
from concurrent.futures import ThreadPoolExecutor
from itertools import islice

import pytest
from grpc import StatusCode

import distribkv as kv
from conftest import PATIENT
from distribkv import _lock_driver, _waits
from distribkv import _wire as wire
from distribkv._wire import pb
from fake import Node, StatusError, ThreadedClerk, both_clerks, hang, refuse, side_by_side, until

PATIENCE = 30


class WaitNode(Node):
    """All mod revisions are 0, so only the value shows a change."""

    def __init__(self, **options):
        super().__init__(**options)
        # Each replaces the handling of one Wait.
        self.wait_faults = deque()
        self.waiting = 0

    async def answer(self, path, data):
        if path != wire.WAIT:
            return await super().answer(path, data)
        request = pb.WaitRequest.FromString(data)
        if self.wait_faults:
            return await self.wait_faults.popleft()(self, request)
        self.waiting += 1
        try:
            await asyncio.sleep(request.timeout_ms / 1000)
        finally:
            self.waiting -= 1
        return {"kv": {"key": request.key, "value": self.values[request.key]}}

    def peers_of(self, wanted):
        return Counter(peer for path, peer in zip(self.paths, self.peers, strict=True) if path == wanted)


def answer_with(value):
    async def fault(_node, request):
        return {"kv": {"key": request.key, "value": value}}

    return fault


@pytest.mark.parametrize("clerk_class", [kv.AsyncClerk, ThreadedClerk])
def test_each_kind_of_change_ends_a_wait(address, clerk_class):
    async def main(key):
        async with clerk_class(address, **PATIENT) as clerk:

            async def after(change):
                known = await clerk.get(key)
                waiter = asyncio.create_task(clerk.wait_for_change(key, known))
                assert await clerk.wait_for_change(key, known, timeout=0.1) == known and not waiter.done()
                await change
                return await waiter

            assert (await after(clerk.put(key, "a"))).version == 1
            second = await after(clerk.put(key, "a"))
            assert second.version == 2
            await clerk.set_ttl(key, 3600)
            assert await clerk.wait_for_change(key, second, timeout=0) == second
            second.value = b"before a wipe"
            assert (await clerk.wait_for_change(key, second)).value == b"a"
            assert await after(clerk.set_ttl(key, 0.05)) is None
            await clerk.put(key, "b")
            assert await after(clerk.delete(key)) is None

    side_by_side([main(secrets.token_hex())])


def test_states_begin_with_the_current_one(address, clerk):
    async def follow():
        async with kv.AsyncClerk(address) as other:
            found = []
            async for state in other.states("states"):
                found.append(state and state.text)
                if len(found) == 3:
                    return found
                await (other.delete("states") if state else other.put("states", "async"))

    assert asyncio.run(follow()) == [None, "async", None]
    states = clerk.states("states")
    assert next(states) is None
    with ThreadPoolExecutor(1) as pool:
        changed = pool.submit(list, islice(states, 1))
        clerk.put("states", "blocking")
        assert [state.text for state in changed.result(PATIENCE)] == ["blocking"]


def test_wrong_arguments(clerk):
    pytest.raises(TypeError, clerk.wait_for_change, "k", 7)
    pytest.raises(ValueError, clerk.wait_for_change, "k", None, timeout=-1)
    pytest.raises(kv.InvalidRequestError, clerk.wait_for_change, "", None)


def test_ten_thousand_waiters(address):
    async def main():
        keys = [f"waiters/{n}" for n in range(10_000)]
        async with kv.AsyncClerk(address, **PATIENT) as clerk:
            waiters = asyncio.gather(*(clerk.wait_for_change(key, None) for key in keys))
            links = clerk._driver.router().waits._links._links
            await until(lambda: sum(link.connection._calls for link in links if link.connection) == len(keys))
            await clerk.put_many({key: key for key in keys})
            assert [found.text for found in await waiters] == keys
            await clerk.delete_prefix("waiters/")

    side_by_side([main()])


@both_clerks
async def test_only_a_failed_wait_needs_a_read(clerk_class):
    async with WaitNode() as node, clerk_class(node.address, attempt_timeout=PATIENCE) as clerk:
        known = await clerk.get("k")
        failures = [refuse(StatusCode.UNAVAILABLE, None), refuse(StatusCode.PERMISSION_DENIED)]
        node.wait_faults += [answer_with(b""), answer_with(b""), *failures, answer_with(b"new")]
        assert (await clerk.wait_for_change("k", known)).text == "new"
        calls = [path for path in node.paths if path in (wire.SHARD_BATCH, wire.WAIT)]
        assert "".join("w" if path == wire.WAIT else "r" for path in calls) == "rrwwwrwrw"
        assert 50 < node.timeouts[-1] < 61
        reads = node.peers_of(wire.SHARD_BATCH)
        assert len(reads) == 1 and not reads & node.peers_of(wire.WAIT)


@both_clerks
async def test_a_silent_wait_ends_and_blames_no_node(clerk_class):
    async with WaitNode() as node, clerk_class(node.address, attempt_timeout=5) as clerk:
        known = await clerk.get("k")
        node.wait_faults.append(hang)
        while node.wait_faults:
            assert await clerk.wait_for_change("k", known, timeout=0.2) == known
        await clerk.get("k")
        assert len(node.peers_of(wire.SHARD_BATCH)) == 1


@both_clerks
async def test_a_clerk_polls_after_unimplemented(clerk_class):
    async with WaitNode() as node, clerk_class(node.address, **PATIENT) as clerk:
        node.wait_faults.append(refuse(StatusCode.UNIMPLEMENTED))
        waiter = asyncio.create_task(clerk.wait_for_change("k", await clerk.get("k")))
        await until(lambda: len(node.batches) > 4)
        node.values[b"k"] = b"new"
        assert (await waiter).text == "new" and node.paths.count(wire.WAIT) == 1


def overloaded(retry_after_ms):
    error = pb.Error(reason=pb.REASON_OVERLOADED, retry_after_ms=retry_after_ms)
    return [refuse(StatusCode.RESOURCE_EXHAUSTED, error.SerializeToString())] * 100


@both_clerks
async def test_refused_waits_back_off_until_the_clerk_is_closed(clerk_class):
    async with WaitNode() as node, clerk_class(node.address, **PATIENT) as clerk:
        node.wait_faults += overloaded(0)
        began = time.monotonic()
        waiter = asyncio.create_task(clerk.wait_for_change("k", await clerk.get("k")))
        await until(lambda: node.paths.count(wire.WAIT) >= 4)
        assert time.monotonic() - began >= 0.125 + 0.25 + 0.5
        await clerk.close()
        with pytest.raises(kv.ClosedError):
            await waiter


def test_the_pause_that_a_node_asks_for_outlasts_the_short_waits_of_a_lock():
    async def main():
        async with WaitNode() as node, kv.AsyncClerk(node.address, **PATIENT) as clerk:
            node.wait_faults += overloaded(10_000)
            driver, known = _lock_driver.TaskDriver(clerk), await clerk.get("k")
            while wire.WAIT not in node.paths:
                await driver.wait_for_change(b"k", known, 0.1)
            for _ in range(4):
                assert await driver.wait_for_change(b"k", known, 0.1) == known
            assert node.paths.count(wire.WAIT) == 1

    side_by_side([main()])


@both_clerks
async def test_an_outage_ends_a_wait_only_at_its_timeout(clerk_class):
    async with WaitNode() as node, clerk_class(node.address, timeout=0.3) as clerk:
        waiter = asyncio.create_task(clerk.wait_for_change("k", await clerk.get("k", timeout=PATIENCE)))
        await until(lambda: node.waiting)
        await node.server.stop(None)
        with pytest.raises(kv.UnavailableError):
            await clerk.wait_for_change("k", None, timeout=0.7)
        node.values[b"k"] = b"new"
        await node.start(node.address)
        assert (await waiter).text == "new"


@both_clerks
async def test_a_denied_read_ends_a_wait(clerk_class):
    async def revoke(node, _request):
        node.faults.append(refuse(StatusCode.PERMISSION_DENIED))
        raise StatusError(StatusCode.PERMISSION_DENIED)

    async with WaitNode() as node, clerk_class(node.address, **PATIENT) as clerk:
        node.wait_faults.append(revoke)
        with pytest.raises(kv.PermissionDeniedError):
            await clerk.wait_for_change("k", await clerk.get("k"))


@both_clerks
async def test_closing_ends_the_waits(clerk_class):
    async with WaitNode() as node, clerk_class(node.address, **PATIENT) as clerk:
        waiter = asyncio.create_task(clerk.wait_for_change("k", await clerk.get("k")))
        await until(lambda: node.waiting)
        await clerk.close()
        with pytest.raises(kv.ClosedError):
            await asyncio.wait_for(waiter, PATIENCE)
        await asyncio.wait_for(until(lambda: not node.waiting), PATIENCE)


def test_connections_have_a_hundred_waits_and_cancelled_ones_end(monkeypatch):
    monkeypatch.setattr(_waits, "IDLE_TIME_MAX", 0.01)

    async def main():
        options = {"user": "app", "password": "x", **PATIENT}
        async with WaitNode() as node, kv.AsyncClerk(node.address, **options) as clerk:
            known = await clerk.get("k")
            waiters = asyncio.gather(*(clerk.wait_for_change("k", known) for _ in range(250)))
            await until(lambda: node.waiting == 250)
            assert sorted(node.peers_of(wire.WAIT).values()) == [50, 100, 100]
            assert node.paths.count(wire.AUTHENTICATE) == 1
            waiters.cancel()
            await asyncio.gather(waiters, return_exceptions=True)
            links = clerk._driver.router().waits._links._links
            await asyncio.wait_for(until(lambda: not node.waiting and not links), PATIENCE)
            await clerk.get("k")
            assert len(node.peers_of(wire.SHARD_BATCH)) == 1

    side_by_side([main()])
