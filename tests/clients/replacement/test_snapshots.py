"""A snapshot has the revision of its store, and a watch that resumes after a restore misses no event."""

import base64
import json
from dataclasses import dataclass
from pathlib import Path

import pytest

from processes import run
from support import ETCD, ETCDS, single

BUMP = 1000
LAST_KEY = b"last"


def put(key):
    return {"request_put": {"key": key, "value": b"value"}}


def delete(key, end=b""):
    return {"request_delete_range": {"key": key, "range_end": end}}


# Each inner list is one transaction, and thus one revision.
PUTS = [[put(b"a")], [put(b"b")], [put(b"c")]]
HISTORIES = {
    "new": [],
    "put": PUTS,
    "delete": [*PUTS, [delete(b"c")]],
    "two_deletes": [*PUTS, [delete(b"c")], [delete(b"a")]],
    "range_delete": [*PUTS, [delete(b"b", b"d")]],
    "put_and_delete": [*PUTS, [put(b"d"), delete(b"b"), put(b"a")]],
    "emptied": [*PUTS, [delete(b"\0", b"\0")]],
    "compacted_delete": [*PUTS, [delete(b"c")]],
}


@dataclass
class Saved:
    """`events` has the events of a watch on the source, by its start revision."""

    file: Path
    revision: int
    pairs: list
    events: dict


def revision_and_key(event):
    return int(event["kv"]["mod_revision"]), event["kv"]["key"]


def events_from(gateway, revision):
    """Returns the events before the put of `LAST_KEY`, or None if the watch is cancelled as compacted."""
    events = []
    with gateway.watch(key=b"\0", range_end=b"\0", start_revision=revision) as answers:
        for answer in answers:
            if answer.get("canceled"):
                assert int(answer["compact_revision"]) > revision
                return None
            for event in answer.get("events", []):
                if base64.b64decode(event["kv"]["key"]) == LAST_KEY:
                    # A snapshot of distribKV has the events of one revision in the order of their keys.
                    return sorted(events, key=revision_and_key)
                events.append(event)
    pytest.fail("the watch ended without a cancellation")


@pytest.fixture(params=HISTORIES)
def saved(request, store, directory):
    with single("source", store, directory) as source:
        source.start()
        gateway = source.gateway
        for operations in HISTORIES[request.param]:
            gateway.call("kv/txn", success=operations)
        revision, pairs = gateway.revision(), gateway.pairs()
        if request.param == "compacted_delete":
            gateway.call("kv/compaction", revision=revision, physical=True)
        file = source.save()
        gateway.call("kv/put", key=LAST_KEY)
        events = {start: events_from(gateway, start) for start in range(1, revision + 2)}
        return Saved(file, revision, pairs, events)


def check_restore(node, saved, *flags):
    """Returns the revision at which the node starts."""
    with node:
        node.restore(saved.file, *flags)
        node.start()
        assert node.gateway.pairs() == saved.pairs
        revision = node.gateway.revision()
        node.gateway.call("kv/put", key=LAST_KEY)
        for start, events in saved.events.items():
            assert events_from(node.gateway, start) in [events, None], f"{node.store.program} from {start}"
        # etcd's index must agree with the restored records.
        node.gateway.call("kv/compaction", revision=revision + 1, physical=True)
        assert node.gateway.pairs()[:-1] == saved.pairs
        return revision


def test_snapshot_status(saved):
    status = json.loads(run("etcdutl", "snapshot", "status", saved.file, "--write-out=json"))
    # A new etcd has revision 1 without any record, and etcdutl then prints 0.
    assert max(status["revision"], 1) == saved.revision
    assert status["totalKey"] == len(saved.pairs)
    assert status.get("version")


def test_snapshot_into_etcd(store, directory, saved):
    # An older etcd does not take the snapshots of a newer one.
    for number, etcd in enumerate([ETCD] if store is ETCD else ETCDS.values()):
        assert check_restore(single(f"etcd{number}", etcd, directory), saved) == saved.revision


def test_snapshot_with_a_bumped_revision(directory, saved):
    flags = [f"--bump-revision={BUMP}", "--mark-compacted"]
    revision = check_restore(single("etcd", ETCD, directory), saved, *flags)
    assert max(revision - BUMP, 1) == saved.revision


def test_snapshot_into_kvserver(kvserver, directory, saved):
    assert check_restore(single("node", kvserver, directory), saved) > saved.revision
