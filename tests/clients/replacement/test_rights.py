"""Random policies give the same rights as in etcd: live, after a restore, and after the way back."""

import itertools
import os
import random

import pytest

from processes import run
from support import ETCD, OLD_ETCD, single

SEED = int(os.environ.get("SEED", "1"))
RANDOM_USERS = 16
PASSWORD = "password"
ROOT = f"--user=root:{PASSWORD}"
OPEN_END = b"\0"
KEYS = [b"\0", b"a", b"app", b"app\0", b"apq", b"m", b"\xff"]
RANGES = [(key, end) for key in KEYS for end in [b"", OPEN_END]] + list(itertools.combinations(KEYS, 2))
# Only an old etcd stores these.
INVALID_RANGES = [(b"", b""), (b"", OPEN_END), (b"", b"m"), (b"m", b"a"), (b"apq", b"app"), (b"app", b"app")]
POINTS = [*KEYS, b"A", b"ab", b"apple", b"b", b"z", b"\xff\xff"]
PROBES = [(path, key, b"") for path in ["kv/range", "kv/put"] for key in POINTS]
PROBES += [(path, key, end) for path in ["kv/range", "kv/deleterange", "watch"] for key, end in RANGES]
# Each user has a list of roles, and each role a list of changes.
KNOWN_USERS = {
    "regrant": [[("READ", b"app", b""), ("READ", b"app", b"apq"), ("WRITE", b"app", b"apq")]],
    "downgrade": [[("READWRITE", b"app", b"apq"), ("READ", b"app", b"apq")]],
    "adjacent": [[("READ", b"a", b"app"), ("READ", b"app\0", b"m")], [("READ", b"app", b"")]],
    **{f"invalid{number}": [[("READWRITE", *keys)]] for number, keys in enumerate(INVALID_RANGES)},
}


def random_changes(rng):
    """Uses few ranges with two keys, so that grants collide."""
    keys = rng.sample(KEYS, 2)
    ranges = rng.sample([(key, end) for key, end in RANGES if key in keys], 4) + [rng.choice(INVALID_RANGES)]
    kinds = rng.choices(["READ", "WRITE", "READWRITE", "revoke"], [3, 3, 1, 2], k=rng.randint(1, 12))
    return [(kind, *rng.choice(ranges)) for kind in kinds]


@pytest.fixture
def users():
    rng = random.Random(SEED)
    users = dict(KNOWN_USERS)
    for number in range(RANDOM_USERS):
        users[f"user{number}"] = [random_changes(rng) for _ in range(rng.randint(1, 2))]
    return users


def change_role(gateway, role, change):
    """Returns the error, if there is one."""
    kind, key, end = change
    if kind == "revoke":
        return gateway.attempt("auth/role/revoke", role=role, key=key, range_end=end).get("message")
    permission = {"permType": kind, "key": key, "range_end": end}
    return gateway.attempt("auth/role/grant", name=role, perm=permission).get("message")


def start_with_policy(node, users):
    """Returns each change with its error."""
    node.start()
    gateway, outcomes = node.gateway, []
    for user, roles in {"root": [[]], **users}.items():
        gateway.call("auth/user/add", name=user, password=PASSWORD)
        for number, changes in enumerate(roles):
            role = f"{user}-{number}" if number else user
            gateway.call("auth/role/add", name=role)
            gateway.call("auth/user/grant", user=user, role=role)
            outcomes += [(role, change, change_role(gateway, role, change)) for change in changes]
    gateway.call("auth/enable")
    return outcomes


def is_permitted(gateway, path, key, end):
    fields = {"key": key, "range_end": end} if end else {"key": key}
    if path == "watch":
        with gateway.watch(**fields) as answers:
            error = next(answers).get("cancel_reason")
    else:
        error = gateway.attempt(path, **fields).get("message")
    assert error is None or "permission denied" in error, (path, key, end)
    return error is None


def rights(node, users):
    """Returns the permitted probes of each user."""
    permitted = {}
    for user in users:
        gateway = node.gateway.login(user, PASSWORD)
        permitted[user] = {probe for probe in PROBES if is_permitted(gateway, *probe)}
    assert ("kv/range", b"apple", b"") in permitted["downgrade"]
    assert ("kv/put", b"apple", b"") not in permitted["downgrade"]
    return permitted


def check_rights(node, users, expected):
    differences = []
    for user, permitted in rights(node, users).items():
        gained, lost = sorted(permitted - expected[user]), sorted(expected[user] - permitted)
        if gained or lost:
            differences.append(f"{user} {users[user]}\n  gained {gained[:3]}\n  lost {lost[:3]}")
    if differences:
        pytest.fail("\n".join([f"SEED={SEED}, {node.name}:", *differences]))


def check_way_back(node, users, expected):
    with single("back", ETCD, node.data.parent) as back:
        back.restore(node.save(ROOT))
        back.start()
        check_rights(back, users, expected)


@pytest.mark.parametrize("origin", [OLD_ETCD, ETCD], ids=["3.4", "3.7"])
def test_rights_after_a_restore(store, directory, users, origin):
    with single("source", origin, directory) as source:
        outcomes = start_with_policy(source, users)
        snapshot = source.save(ROOT)
    if origin is OLD_ETCD:
        assert not any(error for role, _, error in outcomes if role.startswith("invalid"))
    with single("control", ETCD, directory) as control, single("node", store, directory) as node:
        for member in [control, node]:
            member.restore(snapshot)
            member.start()
        expected = rights(control, users)
        check_rights(node, users, expected)
        check_way_back(node, users, expected)


def comparable(changes, revoke_first):
    """Avoids two deliberate differences in live grants.

    distribKV accepts an empty key. And its grant always replaces an earlier one of the same range, whereas
    etcd may keep both if another range has the same key. So etcd gets a revocation first.
    """
    result = []
    for kind, key, end in changes:
        if key and revoke_first:
            result.append(("revoke", key, end))
        if key:
            result.append((kind, key, end))
    return result


def test_rights_after_live_grants(store, directory, users):
    with single("control", ETCD, directory) as control, single("node", store, directory) as node:
        for member in [control, node]:
            is_etcd = member.store is ETCD
            policy = {user: [comparable(role, is_etcd) for role in roles] for user, roles in users.items()}
            start_with_policy(member, policy)
        check_rights(node, users, rights(control, users))


def test_rights_of_live_grants_in_etcd(store, directory, users):
    with single("node", store, directory) as node:
        start_with_policy(node, users)
        check_way_back(node, users, rights(node, users))


def test_rights_of_an_empty_prefix(kvserver, directory):
    """For kvctl the empty prefix is all keys, but in etcd a grant with an empty key permits nothing."""
    users = {"downgrade": KNOWN_USERS["downgrade"], "all": [[]]}
    with single("node", kvserver, directory) as node, single("copy", kvserver, directory) as copy:
        start_with_policy(node, users)
        kvctl = [kvserver.program.resolve().with_name("kvctl"), f"--endpoints={node.client_url}", ROOT]
        run(*kvctl, "role", "grant-permission", "all", "readwrite", "", "--prefix")
        expected = rights(node, users)
        assert expected["all"] == set(PROBES)
        check_way_back(node, users, expected)
        copy.restore(node.save(ROOT))
        copy.start()
        check_rights(copy, users, expected)
