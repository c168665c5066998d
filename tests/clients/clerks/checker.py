"""Checks the calls of all Clerks on one cluster against their promises.

A key is a log, a counter or a register. Each mark is unique. The history ends with a read of each key.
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
LOCK_LOST = "lock_lost"
# That of `put_with_ttl` in the workers.
TTL_SECONDS = 1
# The names of the Clerks of 0.6.0 begin with this, if they run beside the current ones.
RELEASED = "released-"
APPENDS = {"append", "cancelled_append", "txn"}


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

    def precedes(self, other: Call) -> bool:
        """A write with an unknown outcome precedes only the later writes of its own Clerk."""
        is_ordered = self.outcome == OK or (self.client == other.client and other.operation != "get")
        return is_ordered and self.ended < other.started

    def may_affect(self, other: Call) -> bool:
        return self.outcome in (OK, UNKNOWN) and self.started < other.ended


def violations(history: list[Call]) -> Iterator[str]:
    for key in sorted({call.key for call in history}):
        writes = [call for call in history if call.key == key and call.operation != "get"]
        gets = [call for call in history if call.key == key and call.operation == "get"]
        reads = [call for call in gets if call.outcome == OK]
        for call in gets:
            if call.has_ended and call.outcome == UNKNOWN:
                yield f"a read with an unknown outcome: {call}"
        operations = {write.operation for write in writes}
        if operations & APPENDS:
            yield from check_log(writes, reads)
        elif "increment" in operations:
            yield from check_counts(writes, reads)
        elif "put_with_ttl" in operations:
            yield from check_values(writes, reads, TTL_SECONDS)
        elif "delete" in operations:
            yield from check_deletes(writes, reads)
        else:
            yield from check_counts(writes, [])
            yield from check_values(writes, reads, math.inf)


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


def may_overlook(grant: Call, other: Call) -> bool:
    """A released Clerk does not notice a turn of a current one between its read and its claim."""
    is_mixed = grant.client.startswith(RELEASED) and not other.client.startswith(RELEASED)
    return is_mixed and not other.precedes(grant) and not grant.precedes(other)


def lock_violations(history: list[Call], log: str) -> Iterator[str]:
    """Checks the calls on one lock against the final value of its log."""
    grants = [(call, int(call.result)) for call in history if call.operation == "lock" and call.outcome == OK]
    for grant, token in grants:
        twins = [it for it, other in grants if it is not grant and other == token]
        if any(not may_overlook(grant, it) and not may_overlook(it, grant) for it in twins):
            yield f"a token was granted twice: {grant}"
        if any(it.precedes(grant) and other > token for it, other in grants):
            yield f"a token has fallen: {grant}"
    writes = {call.mark: call for call in history if call.operation.endswith("_append")}
    yield from check_log(list(writes.values()), [Call("test", "get", "", "", math.inf, result=log)])
    earlier: set[int] = set()
    for write in (writes[mark] for mark in marks_of(log) if mark in writes):
        token = int(write.mark.partition("/")[0])
        earlier |= {token, *(other for grant, other in grants if grant.precedes(write))}
        own = [grant for grant, other in grants if other == token and grant.client == write.client]
        overlooked = {other for grant in own for it, other in grants if may_overlook(grant, it)}
        if token < max(earlier - overlooked, default=0):
            yield f"a write under an older token: {write}"


def overtakings(grants: list[Call], since: float = 0) -> Iterator[tuple[int, Call]]:
    """Counts for each grant the earlier grants whose calls began after its own, and after `since`."""
    for grant in grants:
        later = [it for it in grants if it.started > max(grant.started, since)]
        yield sum(int(it.result) < int(grant.result) for it in later), grant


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
    yield from check_late_writes(writes, counts)


def check_late_writes(writes: list[Call], counts: list[tuple[Call, int]]) -> Iterator[str]:
    """The next acknowledged write of a Clerk has counted its unknown ones, or they are never applied."""
    for unknown in (write for write in writes if write.outcome == UNKNOWN):
        if later := [write for write in writes if write.outcome == OK and unknown.precedes(write)]:
            fence = min(later, key=lambda write: write.ended)
            remaining = [write for write in writes if write is not fence and not write.precedes(fence)]
            for call, count in counts:
                if count > int(fence.result) + sum(write.may_affect(call) for write in remaining):
                    yield f"counts a late write: {call}"


def check_order(counts: list[tuple[Call, int]]) -> Iterator[str]:
    """Each call comes with the number of writes that its key had afterwards."""
    for call, count in counts:
        known = max((seen for earlier, seen in counts if earlier.precedes(call)), default=0)
        if call.operation == "get" and count < known:
            yield f"stale read: {call}"
        if call.operation != "get" and count <= known:
            yield f"out of order: {call}"


def check_deletes(writes: list[Call], reads: list[Call]) -> Iterator[str]:
    """A delete is also a read, because it returns the previous value."""
    deletes = [write for write in writes if write.operation == "delete" and write.outcome == OK]
    for mark, copies in Counter(delete.result for delete in deletes).items():
        if mark and copies > 1:
            yield f"deleted more than once: {mark}"
    yield from check_values(writes, reads + deletes, math.inf)


def check_values(writes: list[Call], reads: list[Call], ttl: float) -> Iterator[str]:
    def applied_by(write: Call) -> float:
        seen = [read.ended for read in reads if read.result == write.mark]
        return min([*seen, write.ended if write.outcome == OK else math.inf])

    applied = [(write, applied_by(write)) for write in writes]
    replaced = [
        (write, min((at for later, at in applied if write.precedes(later)), default=math.inf))
        for write in writes
    ]
    for read in reads:
        current = [it for it, at in replaced if it is not read and it.may_affect(read) and at >= read.started]
        if read.result and read.result not in [write.mark for write in current]:
            yield f"a stale or unwritten value: {read}"
        may_be_gone = any(it.operation == "delete" or read.ended >= it.started + ttl for it in current)
        if not read.result and not may_be_gone and any(at < read.started for _, at in applied):
            yield f"lost, or expired early: {read}"
