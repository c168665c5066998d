"""Checks the calls of all Clerks on one cluster against their promises.

A key has one kind of write, and each written mark is unique. The history ends with a read of each key.
"""

import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

OK = "ok"
UNKNOWN = "outcome_unknown"
# All other outcomes mean "not executed".
UNAVAILABLE = "unavailable"
UNAUTHENTICATED = "unauthenticated"
# That of `put_with_ttl` in the workers.
TTL_SECONDS = 1


@dataclass
class Call:
    """The times are those of the test: before it sent the line, and after it read the outcome."""

    client: str
    operation: str
    key: str
    mark: str
    started: float
    ended: float = math.inf
    outcome: str = UNKNOWN
    result: str = ""

    @property
    def has_ended(self) -> bool:
        return self.ended < math.inf

    def precedes(self, other: "Call") -> bool:
        """A write with an unknown outcome precedes nothing, because it may be executed later."""
        return self.outcome == OK and self.ended < other.started

    def may_affect(self, other: "Call") -> bool:
        return self.outcome in (OK, UNKNOWN) and self.started < other.ended


def violations(history: list[Call]) -> Iterator[str]:
    for key in sorted({call.key for call in history}):
        writes = [call for call in history if call.key == key and call.operation != "get"]
        gets = [call for call in history if call.key == key and call.operation == "get"]
        reads = [call for call in gets if call.outcome == OK]
        for call in gets:
            if call.has_ended and call.outcome == UNKNOWN:
                yield f"a read with an unknown outcome: {call}"
        match writes[0].operation if writes else "put":
            case "append":
                yield from check_log(writes, reads)
            case "increment":
                yield from check_counts(writes, reads)
            case "put":
                yield from check_counts(writes, [])
                yield from check_values(writes, reads, math.inf)
            case _:
                yield from check_values(writes, reads, TTL_SECONDS)


def marks_of(log: str) -> list[str]:
    return [f"{mark};" for mark in log.split(";")[:-1]]


def check_log(appends: list[Call], reads: list[Call]) -> Iterator[str]:
    final = reads[-1].result
    marks = marks_of(final)
    copies = Counter(marks)
    for mark in copies.keys() - {append.mark for append in appends}:
        yield f"never written: {mark}"
    for append in appends:
        if copies[append.mark] > 1:
            yield f"applied more than once: {append}"
        elif append.outcome not in (OK, UNKNOWN) and copies[append.mark]:
            yield f"reported as not executed, but applied: {append}"
        elif append.outcome == OK and not copies[append.mark]:
            yield f"acknowledged, but lost: {append}"
        elif append.outcome == OK and marks.index(append.mark) + 1 != int(append.result):
            yield f"the answer of another write: {append}"
    for read in reads:
        if not final.startswith(read.result):
            yield f"no prefix of the final value: {read}"
    counts = [(append, marks.index(append.mark) + 1) for append in appends if copies[append.mark]]
    yield from check_order(counts + [(read, read.result.count(";")) for read in reads])


def check_counts(writes: list[Call], reads: list[Call]) -> Iterator[str]:
    """Each result is the number of applied writes: the sum of the increments, or the version of a put."""
    counts = [(call, int(call.result or 0)) for call in writes + reads if call.outcome == OK]
    copies = Counter(write.result for write in writes if write.outcome == OK)
    for call, count in counts:
        if count > sum(write.may_affect(call) for write in writes):
            yield f"counts more writes than were made: {call}"
        if call.operation != "get" and copies[call.result] > 1:
            yield f"the answer of another write: {call}"
    yield from check_order(counts)


def check_order(counts: list[tuple[Call, int]]) -> Iterator[str]:
    """Each call comes with the number of writes that its key had afterwards."""
    for call, count in counts:
        known = max((seen for earlier, seen in counts if earlier.precedes(call)), default=0)
        if call.operation == "get" and count < known:
            yield f"stale read: {call}"
        if call.operation != "get" and count <= known:
            yield f"out of order: {call}"


def check_values(puts: list[Call], reads: list[Call], ttl: float) -> Iterator[str]:
    for read in reads:
        latest = max((put for put in puts if put.precedes(read)), key=lambda put: put.started, default=None)
        current = [put for put in puts if put.may_affect(read) and not (latest and put.precedes(latest))]
        if read.result and read.result not in [put.mark for put in current]:
            yield f"a stale or unwritten value: {read}"
        if not read.result and latest and all(read.ended < put.started + ttl for put in current):
            yield f"lost, or expired early: {read}"
