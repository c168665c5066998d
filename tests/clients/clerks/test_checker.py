"""Each rule of the checker finds a history that breaks it."""

import pytest

from .checker import Call, violations

# A call is OPERATION MARK OUTCOME [RESULT]. One follows the other, 0.4 s later.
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
]
CORRECT = [
    "append a; outcome_unknown, append b; outcome_unknown, append c; ok 1, get - ok c;a;",
    "increment - outcome_unknown, increment - unavailable, increment - ok 1, get - ok 2",
    "put a outcome_unknown, put b ok 1, get - ok a",
    "put_with_ttl a ok 1, get - ok a, get - ok a, get - ok",
]


def broken_rules(history: str) -> list[str]:
    calls = []
    for index, text in enumerate(history.split(", ")):
        operation, mark, *outcome = text.split()
        calls.append(Call("client", operation, "key", mark, 0.4 * index, 0.4 * index + 0.1, *outcome))
    return [violation.partition(":")[0] for violation in violations(calls)]


@pytest.mark.parametrize(("rule", "history"), BROKEN)
def test_broken_history(rule: str, history: str) -> None:
    assert rule in broken_rules(history)


@pytest.mark.parametrize("history", CORRECT)
def test_correct_history(history: str) -> None:
    assert broken_rules(history) == []
