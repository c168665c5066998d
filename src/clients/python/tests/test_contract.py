"""The cases that all Clerks share."""

import json
from datetime import timedelta
from pathlib import Path

import pytest
from grpc import StatusCode
from grpc.aio import AioRpcError, Metadata

import distribkv as kv
from distribkv import _operations as ops
from distribkv import _wire as wire
from distribkv._status import judge
from distribkv._wire import pb
from fake import Node, ThreadedClerk, both_clerks, refuse, side_by_side

CASES = json.loads((Path(__file__).resolve().parents[4] / "proto/clerk-cases.json").read_text())
CODES = {code.value[0]: code for code in StatusCode}


def judged(code, trailer):
    trailers = Metadata() if trailer is None else Metadata(("distribkv-error-bin", trailer))
    return judge("a:1", wire.SHARD_BATCH, AioRpcError(code, Metadata(), trailers))


@pytest.mark.parametrize("clerk_class", [kv.AsyncClerk, ThreadedClerk])
def test_statuses(clerk_class):
    async def check(case):
        status = CODES[case["code"]], case["trailer"] and bytes.fromhex(case["trailer"])
        failure = judged(*status)
        assert ("outcome_unknown" if failure.is_lost else failure.error.kind.value) == case["error"], case
        async with Node() as node, clerk_class(node.address, timeout=60, attempt_timeout=30) as clerk:
            await clerk.append("k", "x")
            node.faults.append(refuse(*status))
            if case["next"] == "fail":
                with pytest.raises(kv.Error) as raised:
                    await clerk.append("k", "x")
                assert raised.value.kind.value == case["error"], case
                return
            assert (await clerk.append("k", "x")).length == 2, case
            assert node.opened == 1 + (case["next"] == "new_session"), case
            assert (node.batches[1] == node.batches[2]) == failure.is_lost, case

    side_by_side(map(check, CASES["statuses"]))


@both_clerks
async def test_a_missing_route_is_named(clerk_class):
    async with Node() as node, clerk_class(node.address) as clerk:
        node.faults.append(refuse(StatusCode.UNIMPLEMENTED, None))
        with pytest.raises(kv.NotFinalizedError, match="ShardBatch.*proxy") as raised:
            await clerk.append("k", "x")
        assert "finalize" not in str(raised.value)


def test_endpoints():
    for case in CASES["endpoints"]:
        for endpoints in (case["text"], [case["text"]]):
            if case["addresses"] is None:
                with pytest.raises(ValueError):
                    kv.Clerk(endpoints)
            else:
                options = kv.Clerk(endpoints)._driver.options
                assert (options.endpoints, bool(options.tls)) == (case["addresses"], case["tls"])


def test_slots():
    for case in CASES["slots"]:
        assert wire.slot_of(bytes.fromhex(case["key"])) == case["slot"], case


def test_times():
    for case in CASES["times"]:
        for ttl in (case["microseconds"] / 1e6, timedelta(microseconds=case["microseconds"])):
            if case["ttl_ms"] is None:
                with pytest.raises(ValueError):
                    ops.milliseconds(ttl)
            else:
                assert ops.milliseconds(ttl) == case["ttl_ms"]


def test_pauses():
    for case in CASES["pauses"]:
        trailer = pb.Error(retry_after_ms=case["retry_after_ms"]).SerializeToString()
        pause = judged(StatusCode.RESOURCE_EXHAUSTED, trailer).backoff(0)
        assert case["pause_ms"] <= round(pause * 1000) <= max(case["pause_ms"], 10)
