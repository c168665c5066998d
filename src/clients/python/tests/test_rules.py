"""The rules for batches, retries, sessions and identities, against a fake node."""

import asyncio

import pytest
from grpc import StatusCode

import distribkv as kv
from distribkv import _wire as wire
from distribkv._wire import pb
from fake import Node, StatusError, hang, lose_answer, refuse, until


def scenario(**options):
    """Runs a coroutine with a fake node and its Clerk. Afterwards the whole queue must be free again."""

    def decorate(test):
        async def main():
            async with Node() as node, kv.AsyncClerk(node.address, timeout=30, **options) as clerk:
                await asyncio.wait_for(test(node, clerk), 60)
            assert clerk._driver._router._budget.free_bytes == clerk._driver._router.options.queue_bytes_max

        return lambda: asyncio.run(main())

    return decorate


async def appends(clerk, keys):
    """Appends one byte to each key concurrently. Returns the new lengths, or the classes of the errors."""
    results = await asyncio.gather(*(clerk.append(key, "x") for key in keys), return_exceptions=True)
    return [type(result) if isinstance(result, Exception) else result.length for result in results]


@scenario()
async def test_the_first_burst_is_combined_in_order(node, clerk):
    assert await appends(clerk, "k" * 600) == list(range(1, 601))
    assert [len(batch.operations) for batch in node.batches] == [512, 88]


@scenario()
async def test_a_lost_batch_is_repeated_unchanged(node, clerk):
    full = refuse(StatusCode.RESOURCE_EXHAUSTED, pb.REASON_DISK_FULL)
    stranger = refuse(StatusCode.UNAVAILABLE, pb.REASON_SESSION_EXPIRED)
    node.faults += [lose_answer, refuse(StatusCode.RESOURCE_EXHAUSTED), full, stranger]
    cancelled = asyncio.create_task(clerk.append("a", "x"))
    others = asyncio.create_task(appends(clerk, "bc"))
    await until(lambda: node.batches)
    cancelled.cancel()
    assert await others == [1, 1]
    assert node.batches == [node.batches[0]] * 5


@scenario()
async def test_a_final_refusal_after_a_loss_leaves_the_outcome_unknown(node, clerk):
    refusals = [
        refuse(StatusCode.PERMISSION_DENIED),
        refuse(StatusCode.UNAUTHENTICATED),
        refuse(StatusCode.UNIMPLEMENTED),
        refuse(StatusCode.FAILED_PRECONDITION, pb.REASON_SESSION_EXPIRED),
    ]
    for refusal in refusals:
        node.faults += [lose_answer, refusal]
        assert await appends(clerk, "ab") == [kv.OutcomeUnknownError] * 2
    assert await appends(clerk, "ab") == [5, 5]


@scenario()
async def test_a_refused_key_fails_no_neighbour(node, clerk):
    results = await appends(clerk, ["k" * 5000, *"kkk", "denied", *"kk"])
    assert results == [kv.LimitExceededError, 1, 2, 3, kv.PermissionDeniedError, 4, 5]


@scenario()
async def test_the_rest_of_a_partial_answer_gets_a_new_id(node, clerk):
    node.outcomes_max = 2
    node.faults.append(lose_answer)
    assert await appends(clerk, "kkkkk") == [1, 2, 3, 4, 5]
    assert [batch.id.sequence for batch in node.batches] == [1, 1, 2, 3]


@scenario(attempt_timeout=0.6, session_ttl=1)
async def test_a_cancelled_write_is_fenced_by_the_next(node, clerk):
    node.faults.append(hang)
    cancelled = asyncio.create_task(clerk.append("k", "old"))
    await until(lambda: node.batches)
    cancelled.cancel()
    await asyncio.sleep(1)
    await clerk.append("k", "new")
    with pytest.raises(StatusError):
        node.apply(node.batches[0])
    assert node.values[b"k"] == b"new"


async def lose_answer_and_session(node, _request):
    """Without ordered ends, the nodes may report a session as expired while its shard still has it."""
    node.sessions.clear()
    raise StatusError(StatusCode.UNAVAILABLE, None)


@scenario(session_ttl=3600)
async def test_a_lost_write_is_fenced_if_its_session_ends_early(node, clerk):
    node.faults.append(lose_answer_and_session)
    assert await appends(clerk, "k") == [kv.OutcomeUnknownError]
    later = asyncio.create_task(clerk.append("k", "new"))
    await until(lambda: later.done() or node.paths.count(wire.KEEP_ALIVE) > 2)
    later.cancel()
    assert not node.values


@scenario(session_ttl=1)
async def test_the_session_of_a_lost_write_is_replaced_after_its_time_to_live(node, clerk):
    node.faults.append(lose_answer_and_session)
    assert await appends(clerk, "k") == [kv.OutcomeUnknownError]
    assert await appends(clerk, "k") == [1]


@scenario(session_ttl=3600)
async def test_an_ordered_end_needs_no_wait(node, clerk):
    node.features.append("ordered-session-ends")
    node.faults.append(lose_answer_and_session)
    assert await appends(clerk, "k") == [kv.OutcomeUnknownError]
    assert await appends(clerk, "k") == [1]


@scenario(session_ttl=3600)
async def test_a_large_answer_is_acknowledged_at_once(node, clerk):
    async def answer_large(_node, _request):
        return {"outcomes": [{"put": {"previous": {"key": b"k", "value": bytes(4 << 10)}}}]}

    await clerk.append("k", "small")
    node.faults.append(answer_large)
    await clerk.put("k", "new", return_previous=True)
    await until(lambda: node.sessions[1]["acknowledged"] == 2)
    assert node.paths.count(wire.KEEP_ALIVE) == 1


@scenario(attempt_timeout=30)
async def test_each_call_has_its_own_deadline(node, clerk):
    released = asyncio.Event()

    async def hold(node, request):
        await released.wait()
        return node.apply(request)

    await clerk.append("k", "0")
    node.faults.append(hold)
    patient = asyncio.create_task(clerk.append("k", "2"))
    with pytest.raises(kv.OutcomeUnknownError):
        await clerk.append("k", "1", timeout=0.5)
    with pytest.raises(kv.UnavailableError):
        await clerk.append("k", "never", timeout=0.01)
    released.set()
    await patient
    await clerk.append("k", "3")
    assert node.values[b"k"] == b"0123"


@scenario(session_ttl=1)
async def test_no_write_uses_a_session_past_its_time_to_live(node, clerk):
    await clerk.append("k", "x")
    await asyncio.sleep(1)
    node.sessions.clear()
    assert await appends(clerk, "k") == [2]
    assert [batch.id.session for batch in node.batches] == [1, 2]


@scenario()
async def test_a_session_that_ends_early_is_replaced(node, clerk):
    await clerk.append("k", "x")
    node.sessions.clear()
    assert await appends(clerk, "k") == [2]


@scenario()
async def test_a_replaced_cluster_gets_new_sessions_and_routes(node, clerk):
    await clerk.append("k", "x")
    node.wipe(instance=2, shards=4)
    async with kv.AsyncClerk(node.address) as other:
        await other.append("k", "x")
        node.batches.clear()
        assert await appends(clerk, [f"key {n}" for n in range(100)]) == [1] * 100
        assert sorted(batch.id.session for batch in node.batches) == [2, 3, 4, 5]


@scenario()
async def test_a_lost_write_is_not_repeated_in_a_restored_cluster(node, clerk):
    async def restore(node, request):
        node.instance = 2
        await lose_answer(node, request)

    node.faults.append(restore)
    assert await appends(clerk, "k") == [kv.OutcomeUnknownError]
    assert await appends(clerk, "k") == [2]


@scenario(attempt_timeout=0.3)
async def test_behind_a_proxy_a_frozen_connection_is_replaced(node, clerk):
    async with Node(node_id=2) as node.leader:
        pass
    # The other Clerk would keep a shared subchannel alive.
    async with kv.AsyncClerk(node.address) as other:
        await other.get("k")
        await clerk.append("k", "x")
        node.frozen_peers.update(node.peers)
        assert await appends(clerk, "k") == [2]


@scenario(attempt_timeout=5)
async def test_large_values_take_turns_and_get_more_time(node, clerk):
    running, counts = [], []

    async def slow(node, request):
        running.append(request)
        counts.append(len(running))
        await asyncio.sleep(0.1)
        running.pop()
        return node.apply(request)

    node.shards = 16
    node.faults += [slow] * 16
    await asyncio.gather(*(clerk.append(f"key {n}", bytes(1 << 20)) for n in range(16)))
    assert len(counts) == 16
    assert max(counts) <= 4
    assert max(node.timeouts) > 6


@scenario(queue_bytes_max=5000)
async def test_the_queue_is_bounded_but_many_keys_wait(_node, clerk):
    assert await appends(clerk, "k" * 12) == [*range(1, 11), kv.OverloadedError, kv.OverloadedError]
    assert len(await clerk.get_many(["k"] * 50)) == 50


@scenario()
async def test_a_cluster_that_is_not_finalized_is_named(node, clerk):
    node.faults.append(refuse(StatusCode.UNIMPLEMENTED))
    with pytest.raises(kv.NotFinalizedError, match="kvctl cluster finalize"):
        await clerk.append("k", "x")


@scenario(attempt_timeout=30)
async def test_close_finishes_calls_and_closes_sessions(node, clerk):
    result, _ = await asyncio.gather(clerk.append("k", "x"), clerk.close())
    assert (result.length, node.opened, node.sessions) == (1, 1, {})
    assert await appends(clerk, "k") == [kv.ClosedError]


@scenario(attempt_timeout=0.3)
async def test_close_ends_calls_to_a_silent_node(node, clerk):
    node.faults += [hang] * 10
    calls = asyncio.create_task(appends(clerk, "k" * 513))
    await until(lambda: node.batches)
    await clerk.close()
    assert await calls == [kv.OutcomeUnknownError] * 512 + [kv.ClosedError]


def cancel_own_tasks(clerk):
    """As a program does that cancels `asyncio.all_tasks()` before its last writes."""
    for task in clerk._driver._router.cluster._tasks:
        task.cancel()


@scenario()
async def test_a_write_is_applied_once_if_the_clerks_tasks_are_cancelled(node, clerk):
    async def apply_and_hang(node, request):
        node.apply(request)
        await hang(node, request)

    node.faults += [apply_and_hang, refuse(StatusCode.UNAVAILABLE, pb.REASON_NOT_LEADER)]
    first = asyncio.create_task(clerk.append("k", "1"))
    await until(lambda: node.batches)
    cancel_own_tasks(clerk)
    await asyncio.sleep(0.01)
    await asyncio.gather(first, clerk.append("k", "2"))
    assert node.values[b"k"] == b"12"


@scenario()
async def test_calls_continue_if_the_clerks_tasks_are_cancelled_at_their_start(node, _clerk):
    for steps in range(1, 4):
        async with kv.AsyncClerk(node.address) as clerk:
            call = asyncio.create_task(clerk.append("k", "x"))
            for _ in range(steps):
                await asyncio.sleep(0)
            cancel_own_tasks(clerk)
            assert (await call).length == steps
