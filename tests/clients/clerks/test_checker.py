"""Each rule of the checker finds a history that breaks it."""

import pytest

from .checker import Call, lock_violations, violations

# A call is [CLIENT:]OPERATION MARK OUTCOME [RESULT]. One follows the other, 0.4 s later.
BROKEN = [
    ("applied more than once", "append a; ok 1, get - ok a;a;"),
    ("applied more than once", "append a; outcome_unknown, get - ok a;a;"),
    ("reported as not executed, but applied", "append a; unavailable, get - ok a;"),
    ("acknowledged, but lost", "append a; ok 1, get - ok"),
    ("never written", "append a; ok 1, get - ok a;b;"),
    ("the answer of another write", "append a; ok 1, append b; ok 1, get - ok a;b;"),
    ("out of order", "append a; ok 2, append b; ok 1, get - ok b;a;"),
    ("stale read", "append a; ok 1, get - ok, get - ok a;"),
    ("no prefix of the final value", "append a; outcome_unknown, get - ok a;, get - ok"),
    ("counts more writes than were made", "increment - outcome_unknown, get - ok 2"),
    ("counts more writes than were made", "put a unauthenticated, put b ok 2"),
    ("the answer of another write", "increment - ok 1, increment - ok 1"),
    ("stale read", "increment - ok 1, increment - ok 2, get - ok 1"),
    ("a stale or unwritten value", "put a ok 1, put b ok 2, get - ok a"),
    ("a stale or unwritten value", "put a unavailable, get - ok a"),
    ("lost, or expired early", "put_with_ttl a ok 1, get - ok a, get - ok"),
    ("a read with an unknown outcome", "get - outcome_unknown"),
    ("a stale or unwritten value", "put a outcome_unknown, put b ok 1, get - ok a"),
    ("a stale or unwritten value", "put a outcome_unknown, put b ok 1, B:put c ok 2, B:get - ok a"),
    ("a stale or unwritten value", "put a outcome_unknown, put b outcome_unknown, get - ok b, get - ok a"),
    ("out of order", "append a; outcome_unknown, append b; ok 1, get - ok b;a;"),
    ("out of order", "append a; outcome_unknown, append b; outcome_unknown, get - ok b;a;"),
    ("out of order", "cancelled_append a; outcome_unknown, txn b; ok 1, get - ok b;a;"),
    ("counts a late write", "increment - outcome_unknown, increment - ok 1, get - ok 2"),
    ("counts a late write", "increment - outcome_unknown, increment - ok 1, B:get - ok 1, B:get - ok 2"),
    ("applied more than once", "txn a; ok 1, get - ok a;a;"),
    ("a stale or unwritten value", "put a ok 1, delete - ok a, get - ok a"),
    ("a stale or unwritten value", "put a outcome_unknown, delete - ok, get - ok a"),
    ("deleted more than once", "put a ok 1, delete - ok a, B:delete - ok a"),
    ("lost, or expired early", "put a ok 1, delete - ok"),
    ("lost, or expired early", "put a ok 1, delete - unavailable, get - ok"),
    ("lost, or expired early", "delete - outcome_unknown, put a ok 1, get - ok"),
]
CORRECT = [
    "append a; outcome_unknown, append b; outcome_unknown, B:append c; ok 1, get - ok c;a;",
    "append a; outcome_unknown, append b; outcome_unknown, txn c; ok 2, get - ok a;c;",
    "increment - outcome_unknown, increment - unavailable, B:increment - ok 1, get - ok 2",
    "put a outcome_unknown, B:put b ok 1, get - ok a",
    "put a outcome_unknown, put b unavailable, get - ok, get - ok a",
    "delete - outcome_unknown, B:put a ok 1, get - ok",
    "put a ok 1, delete - ok a, delete - ok, put b ok 1, get - ok b",
    "put_with_ttl a ok 1, get - ok a, get - ok a, get - ok",
]
# Each has its final log.
LOCKS = [
    ([], "lock - ok 1, locked_append 1/a; ok 1, B:lock - ok 2, guarded_append 1/b; lock_lost", "1/a;"),
    (["a token was granted twice"] * 2, "lock - ok 1, B:lock - ok 1", ""),
    (["a token has fallen"], "lock - ok 2, B:lock - ok 1", ""),
    (["a write under an older token"], "lock - ok 1, B:lock - ok 2, guarded_append 1/a; ok 1", "1/a;"),
    (
        ["a write under an older token"],
        "locked_append 1/; outcome_unknown, B:locked_append 2/; ok 1",
        "2/;1/;",
    ),
    (["reported as not executed, but applied"], "lock - ok 1, locked_append 1/a; lock_lost", "1/a;"),
]


def calls_of(history: str) -> list[Call]:
    calls = []
    for index, text in enumerate(history.split(", ")):
        client, _, call = text.rpartition(":")
        operation, mark, *outcome = call.split()
        calls.append(Call(client, operation, "key", mark, 0.4 * index, 0.4 * index + 0.1, *outcome))
    return calls


def broken_rules(history: str) -> list[str]:
    return [violation.partition(":")[0] for violation in violations(calls_of(history))]


@pytest.mark.parametrize(("rules", "history", "log"), LOCKS)
def test_history_of_a_lock(rules: list[str], history: str, log: str) -> None:
    assert [violation.partition(":")[0] for violation in lock_violations(calls_of(history), log)] == rules


@pytest.mark.parametrize("token", ["1", "2"])
@pytest.mark.parametrize("client", ["A", "released-A"])
def test_only_a_released_clerk_may_overlook_a_turn_during_its_call(client: str, token: str) -> None:
    calls = calls_of(f"B:lock - ok 2, {client}:lock - ok {token}, {client}:locked_append {token}/a; ok 1")
    assert list(lock_violations(calls, f"{token}/a;"))
    calls[1].started = 0
    assert bool(list(lock_violations(calls, f"{token}/a;"))) == (client == "A")


@pytest.mark.parametrize(("rule", "history"), BROKEN)
def test_broken_history(rule: str, history: str) -> None:
    assert rule in broken_rules(history)


@pytest.mark.parametrize("history", CORRECT)
def test_correct_history(history: str) -> None:
    assert broken_rules(history) == []
