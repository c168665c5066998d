"""Each operation, on a real node."""

import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

import distribkv as kv
from distribkv import _operations as ops


def test_single_keys(clerk):
    created = clerk.put("é", "ü", if_mod_revision=0)
    assert clerk.get("é") == kv.KeyValue("é".encode(), "ü".encode(), created.revision, created.revision, 1)
    refused = clerk.put("é", "other", if_mod_revision=0)
    assert (refused.succeeded, refused.previous.text) == (False, "ü")
    assert clerk.append("é", b"!").length == 3
    assert not clerk.delete("é", if_mod_revision=created.revision).succeeded
    assert clerk.delete("é", return_previous=True).previous.text == "ü!"
    assert clerk.get("é", stale=True) is None


def test_buffers_are_copied(clerk):
    def items():
        buffer = bytearray(b"buffer 0")
        for buffer[-1] in b"12":
            yield buffer, memoryview(buffer)[-1:]

    clerk.put_many(items())
    assert clerk.txn([kv.Condition.value(memoryview(b"buffer 1"), "==", bytearray(b"1"))])
    assert [found.value for found in clerk.scan(bytearray(b"buffer"))] == [b"1", b"2"]


def test_a_failed_comparison_is_false(clerk):
    assert clerk.put("lock", "mine", if_mod_revision=0)
    assert not clerk.put("lock", "yours", if_mod_revision=0)
    assert not clerk.append("lock", "yours", if_mod_revision=0)
    assert not clerk.delete("lock", if_mod_revision=0)
    assert not clerk.txn([kv.Condition.absent("lock")])


def test_the_short_encoding_equals_that_of_protobuf():
    for data in (b"x" * length for length in range(1, ops.SHORT_BYTES + 20)):
        assert ops.get(data, False).data == ops.encode(get={"key": data})
        assert ops.put("k", data, None, None, False).data == ops.encode(put={"key": b"k", "value": data})


def test_transactions(clerk):
    pay = [kv.Condition.absent("{t}a")], [kv.Put("{t}a", "1"), kv.Append("{t}b", "2")], [kv.Get("{t}a")]
    assert clerk.txn(*pay).succeeded
    assert clerk.txn(*pay).results[0].value == b"1"
    assert clerk.txn([kv.Condition.value("{t}b", ">", "1")], [kv.Get("{t}c")]).results == [None]
    assert clerk.txn(then=[kv.Delete("{t}a")]).results[0].existed
    with pytest.raises(kv.CrossShardError):
        clerk.txn(then=[kv.Put(f"t{n}", "") for n in range(20)])


def test_many_keys_and_scans(clerk):
    keys = sorted(f"m/{form % n}".encode() for form in ["%d", "{%d}x", "{}%d", "}{%d"] for n in range(600))
    clerk.put_many({key: key for key in keys})
    assert [found.value for found in clerk.get_many(keys)] == keys
    assert [found.value for found in clerk.scan("m/")] == keys
    assert [found.key for found in clerk.scan("m/", start=keys[5], limit=2)] == keys[5:7]
    assert [found.value for found in clerk.scan(start=keys[0], end=keys[1], keys_only=True)] == [b""]
    assert clerk.delete_prefix("m/") == len(keys)
    assert list(clerk.scan("m/")) == []


def test_the_largest_keys_and_values(clerk):
    items = {b"\xff" * 4095 + bytes([n]): bytes([n]) * (1 << 20) for n in range(251, 256)}
    with pytest.raises(kv.PartialError) as raised:
        clerk.put_many({"long": bytes(2 << 20), "longer": bytes(5 << 20), **items})
    assert list(map(type, raised.value.results)) == [kv.LimitExceededError] * 2 + [kv.PutResult] * 5
    assert {found.key: found.value for found in clerk.get_many(items)} == items
    assert [found.key for found in clerk.scan(b"\xff")] == list(items)
    with pytest.raises(kv.LimitExceededError):
        clerk.append(b"\xff" * 4096, "x")


def test_expiry(clerk):
    revision = clerk.put("{e}a", "v", ttl=timedelta(hours=1)).revision
    assert 3000 < clerk.get_ttl("{e}a").ttl <= 3600
    assert not clerk.set_ttl("{e}a", 1, if_mod_revision=revision + 1)
    assert clerk.remove_ttl("{e}a")
    assert clerk.get_ttl("{e}a", with_value=True) == kv.TtlResult(None, clerk.get("{e}a"))
    clerk.txn(then=[kv.Get("{e}a"), kv.Put("{e}b", "v", ttl=0.0001)])
    deadline = time.monotonic() + 30
    while clerk.get("{e}b") and time.monotonic() < deadline:
        time.sleep(0.1)
    assert clerk.get_ttl("{e}b") is None


def test_increment(clerk):
    assert [clerk.increment("count", ttl=600), clerk.increment("count", -3)] == [1, -2]
    assert clerk.get_ttl("count").ttl
    with pytest.raises(kv.LimitExceededError):
        clerk.increment("count", -(2**63))
    clerk.put("count", "many")
    with pytest.raises(kv.NotAnIntegerError):
        clerk.increment("count")


def test_threads_share_a_clerk(clerk):
    with ThreadPoolExecutor(16) as pool:
        lengths = pool.map(lambda _: clerk.append("shared", "x").length, range(300))
    assert sorted(lengths) == list(range(1, 301))


@pytest.mark.parametrize(
    ("error", "call"),
    [
        (TypeError, lambda clerk: clerk.put("k", 1)),
        (TypeError, lambda clerk: clerk.delete_many("key")),
        (TypeError, lambda clerk: clerk.put_many(("k1", "v1"))),
        (TypeError, lambda clerk: clerk.set_ttl("k", None)),
        (TypeError, lambda clerk: clerk.increment("k", None)),
        (TypeError, lambda _: kv.Clerk("localhost:1", tls=True)),
        (ValueError, lambda _: kv.Clerk("localhost:1", queue_bytes_max=0)),
        (ValueError, lambda clerk: clerk.put("k", "v", ttl=0)),
        (ValueError, lambda clerk: clerk.get("k", timeout=float("nan"))),
        (ValueError, lambda clerk: clerk.increment("k", 2**63)),
        (ValueError, lambda clerk: clerk.delete_prefix("")),
        (ValueError, lambda clerk: clerk.txn()),
        (ValueError, lambda _: kv.Clerk("localhost")),
        (ValueError, lambda _: kv.Clerk("localhost:99999")),
        (ValueError, lambda _: kv.Tls(ca=b"text")),
        (kv.InvalidRequestError, lambda clerk: clerk.get("")),
    ],
)
def test_wrong_arguments(clerk, error, call):
    with pytest.raises(error):
        call(clerk)
