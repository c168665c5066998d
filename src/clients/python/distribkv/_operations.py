"""Encodes operations, and decodes their outcomes."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import timedelta
from enum import IntEnum
from operator import index
from typing import Any, Protocol

from ._types import (
    Append,
    AppendResult,
    Condition,
    Data,
    Delete,
    DeleteResult,
    Duration,
    Get,
    KeyValue,
    Put,
    PutResult,
    TtlResult,
    TxnOperation,
    TxnResult,
)
from ._wire import pb

Outcome = pb.ShardOutcome | pb.OperationResult
Items = (
    Mapping[str, Data]
    | Mapping[bytes, Data]
    | Mapping[str | bytes, Data]
    | Mapping[Data, Data]
    | Iterable[tuple[Data, Data]]
)

TTL_MAX = 36_525 * 86_400
COMPARISONS = {"==": "EQUAL", "!=": "NOT_EQUAL", "<": "LESS", ">": "GREATER"}
# Plain gets and puts below this size are encoded without protobuf, whose objects would cost half of the call.
SHORT_BYTES = 2048
VARINTS = [bytes([n] if n < 128 else [n & 127 | 128, n >> 7]) for n in range(SHORT_BYTES + 16)]


class Mode(IntEnum):
    """The operations of a batch have one mode."""

    READ = 0
    STALE_READ = 1
    WRITE = 2


# Globals are faster than the attributes of an enum.
READ, STALE_READ, WRITE = Mode


class Future[T](Protocol):
    """Receives the result of a call. A blocking caller may cancel it between two checks of `done`."""

    def done(self) -> bool: ...

    def set_result(self, result: T, /) -> None: ...

    def set_exception(self, error: BaseException, /) -> None: ...


class Call[T]:
    """`data` is a ShardBatchRequest with one operation. A batch is the concatenation of such messages."""

    __slots__ = ("attempt_timeout", "data", "deadline", "decode", "future", "key", "mode", "sent_at")
    future: Future[T]
    deadline: float
    # Only for the attempt that a caller makes itself.
    sent_at: float
    attempt_timeout: float

    def __init__(
        self, key: bytes, mode: Mode, data: bytes, decode: Callable[[pb.ShardOutcome, int], T]
    ) -> None:
        self.key = key
        self.mode = mode
        self.data = data
        self.decode = decode


def to_bytes(data: object) -> bytes:
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, bytes):
        return data
    if isinstance(data, bytearray | memoryview):
        return bytes(data)
    raise TypeError(
        f"a key or a value must be str, bytes, bytearray or memoryview, not {type(data).__name__}"
    )


def keys_of(keys: Iterable[Data]) -> Iterable[Data]:
    if isinstance(keys, Data):
        raise TypeError("expected a list of keys, not one key")
    return keys


def pairs_of(items: Items) -> Iterator[tuple[Data, Data]]:
    """It is lazy, because a generator may reuse one buffer for all values."""
    pairs: Iterable[Any] = items.items() if isinstance(items, Mapping) else items
    for pair in pairs:
        if isinstance(pair, str):
            raise TypeError("expected a mapping or a list of pairs, not strings")
        yield pair


def seconds_of(duration: Duration | None) -> float:
    if duration is None:
        return math.inf
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not seconds >= 0:
        raise ValueError(f"a time must be at least 0, not {duration}")
    return seconds


def milliseconds(ttl: Duration | None) -> int | None:
    if ttl is None:
        return None
    seconds = ttl.total_seconds() if isinstance(ttl, timedelta) else ttl
    if not 0 < seconds <= TTL_MAX:
        raise ValueError(f"a time to live must be above 0 and at most 100 years, not {ttl}")
    # The float 2.007 is slightly above 2,007 ms.
    microseconds = max(round(seconds * 1_000_000), 1)
    return (microseconds + 999) // 1000


def encode(**operation: object) -> bytes:
    # protobuf takes a dict for a message, which saves a copy.
    operations: list[Any] = [operation]
    return pb.ShardBatchRequest(operations=operations).SerializeToString()


def encode_short(tag: bytes, request: bytes) -> bytes:
    operation = tag + VARINTS[len(request)] + request
    return b"\x0a" + VARINTS[len(operation)] + operation


def get(key: Data, stale: bool) -> Call[KeyValue | None]:
    key = to_bytes(key)
    if not stale and len(key) < SHORT_BYTES:
        return Call(key, READ, encode_short(b"\x0a", b"\x0a" + VARINTS[len(key)] + key), get_result)
    data = encode(get={"key": key, "consistency": int(stale)})
    return Call(key, STALE_READ if stale else READ, data, get_result)


def put(
    key: Data, value: Data, ttl: Duration | None, revision: int | None, previous: bool
) -> Call[PutResult]:
    key = to_bytes(key)
    value = to_bytes(value)
    if ttl is None and revision is None and not previous and len(key) + len(value) < SHORT_BYTES:
        fields = b"".join((b"\x12", VARINTS[len(key)], key, b"\x1a", VARINTS[len(value)], value))
        return Call(key, WRITE, encode_short(b"\x12", fields), put_result)
    request = {"key": key, "value": value, "if_mod_revision": revision, "return_previous": previous}
    if ttl is None:
        return Call(key, WRITE, encode(put=request), put_result)
    return Call(key, WRITE, encode(expiring_put={"put": request, "ttl_ms": milliseconds(ttl)}), put_result)


def append(key: Data, value: Data, revision: int | None) -> Call[AppendResult]:
    key = to_bytes(key)
    data = encode(append={"key": key, "value": to_bytes(value), "if_mod_revision": revision})
    return Call(key, WRITE, data, append_result)


def delete(key: Data, revision: int | None, previous: bool) -> Call[DeleteResult]:
    key = to_bytes(key)
    data = encode(delete={"key": key, "if_mod_revision": revision, "return_previous": previous})
    return Call(key, WRITE, data, delete_result)


def increment(key: Data, amount: int, ttl: Duration | None) -> Call[int]:
    key = to_bytes(key)
    data = encode(increment={"key": key, "amount": index(amount), "ttl_ms": milliseconds(ttl)})
    return Call(key, WRITE, data, lambda outcome, _: outcome.increment.value)


def set_ttl(key: Data, ttl: Duration | None, revision: int | None) -> Call[bool]:
    key = to_bytes(key)
    data = encode(set_ttl={"key": key, "ttl_ms": milliseconds(ttl), "if_mod_revision": revision})
    return Call(key, WRITE, data, lambda outcome, _: outcome.set_ttl.succeeded)


def get_ttl(key: Data, with_value: bool, stale: bool) -> Call[TtlResult | None]:
    key = to_bytes(key)
    data = encode(get_ttl={"key": key, "with_value": with_value, "consistency": int(stale)})
    return Call(key, STALE_READ if stale else READ, data, ttl_result)


def txn(when: list[Condition], then: list[TxnOperation], otherwise: list[TxnOperation]) -> Call[TxnResult]:
    operations = then + otherwise
    if not when and not operations:
        raise ValueError("a transaction needs a condition or an operation")
    request = {
        "conditions": [condition_fields(condition) for condition in when],
        "then": [operation_fields(operation) for operation in then],
        "otherwise": [operation_fields(operation) for operation in otherwise],
    }
    ttls = {"then_ttl_ms": ttls_of(then), "otherwise_ttl_ms": ttls_of(otherwise)}
    data = encode(expiring_txn={"txn": request, **ttls}) if any(ttls_of(operations)) else encode(txn=request)
    mode = READ if all(isinstance(operation, Get) for operation in operations) else WRITE
    return Call(to_bytes((when or operations)[0].key), mode, data, txn_result)


def ttls_of(branch: list[TxnOperation]) -> list[int]:
    return [(milliseconds(operation.ttl) or 0) if isinstance(operation, Put) else 0 for operation in branch]


def condition_fields(condition: Condition) -> dict[str, object]:
    if condition.comparison not in COMPARISONS:
        raise ValueError(f"a comparison must be ==, !=, < or >, not {condition.comparison!r}")
    return {
        "key": to_bytes(condition.key),
        "comparison": COMPARISONS[condition.comparison],
        condition.target: to_bytes(condition.operand) if condition.target == "value" else condition.operand,
    }


def operation_fields(operation: TxnOperation) -> dict[str, object]:
    match operation:
        case Get(key):
            return {"get": {"key": to_bytes(key)}}
        case Put(key, value, return_previous=previous):
            return {"put": {"key": to_bytes(key), "value": to_bytes(value), "return_previous": previous}}
        case Append(key, value):
            return {"append": {"key": to_bytes(key), "value": to_bytes(value)}}
        case Delete(key, return_previous=previous):
            return {"delete": {"key": to_bytes(key), "return_previous": previous}}
    raise TypeError(f"a transaction takes Get, Put, Append and Delete, not {type(operation).__name__}")


def key_value(kv: pb.KeyValue) -> KeyValue:
    return KeyValue(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version)


def get_result(outcome: Outcome, _revision: int) -> KeyValue | None:
    found = key_value(outcome.get.kv)
    return found if found.key else None


def put_result(outcome: Outcome, revision: int) -> PutResult:
    response = outcome.put
    previous = key_value(response.previous) if response.HasField("previous") else None
    return PutResult(response.succeeded, revision, response.version, previous)


def append_result(outcome: Outcome, revision: int) -> AppendResult:
    response = outcome.append
    return AppendResult(response.succeeded, revision, response.version, response.length)


def delete_result(outcome: Outcome, revision: int) -> DeleteResult:
    response = outcome.delete
    previous = key_value(response.previous) if response.HasField("previous") else None
    return DeleteResult(response.succeeded, revision, response.existed, previous)


def ttl_result(outcome: pb.ShardOutcome, _revision: int) -> TtlResult | None:
    response = outcome.get_ttl
    if not response.HasField("kv"):
        return None
    return TtlResult(response.ttl_ms / 1000 if response.HasField("ttl_ms") else None, key_value(response.kv))


DECODERS: dict[str, Callable[[Outcome, int], KeyValue | PutResult | AppendResult | DeleteResult | None]] = {
    "get": get_result,
    "put": put_result,
    "append": append_result,
    "delete": delete_result,
}


def txn_result(outcome: pb.ShardOutcome, revision: int) -> TxnResult:
    results = [DECODERS[result.WhichOneof("result")](result, revision) for result in outcome.txn.results]
    return TxnResult(outcome.txn.succeeded, revision, results)
