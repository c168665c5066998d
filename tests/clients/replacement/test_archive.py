"""Archives and backups in a real S3 server, and the faults that only such a server has."""

import json
import random
import re
import tempfile
from pathlib import Path

import pytest

from gateway import Gateway
from processes import get, run, wait_for
from s3 import BUCKET, S3, SECRET, Shell
from support import ETCD, INSTALLED, single

MIB = 1 << 20
BLUE = Gateway(12000)


@pytest.fixture(scope="module")
def s3():
    with tempfile.TemporaryDirectory(prefix="run-", dir=INSTALLED) as name, S3(Path(name)) as server:
        server.start()
        yield server


@pytest.fixture
def url(directory):
    return f"{BUCKET}/{directory.name}"


@pytest.fixture
def node(kvserver, directory):
    with single("source", kvserver, directory) as node:
        node.start()
        fill(node.gateway)
        yield node


@pytest.fixture
def copy(kvserver, directory):
    """A node without a data directory."""
    with single("copy", kvserver, directory) as node:
        yield node


@pytest.fixture
def shell(node, s3, directory):
    return Shell(node.store.program, s3, [node.client_url], directory)


def fill(gateway, count=3, size=100):
    for number in range(count):
        gateway.call("kv/put", key=b"data/%d" % number, value=random.randbytes(size))
    return gateway.revision()


def pairs(gateway, revision=0):
    return gateway.call("kv/range", key=b"data/", range_end=b"data0", revision=revision)["kvs"]


def create_blue(shell):
    shell.kvctl("keyspace", "create", "blue", f"--port={BLUE.port}")
    wait_for("the keyspace's port", lambda: get(BLUE.port, "/readyz"))
    fill(BLUE)


def restore(shell, copy, *source, code=0):
    flags = [*copy.identity_flags(), *copy.store.small_flags]
    return shell.run("kvserver", "restore", "--from", *source, *flags, code=code)


def restored_pairs(shell, copy, *source):
    restore(shell, copy, *source)
    copy.start()
    return pairs(copy.gateway)


def check_refusals(shell, copy, source, cause, codes):
    """Both restores report the cause, and change nothing. `codes` are those of kvserver and kvctl."""
    create_blue(shell)
    before = BLUE.revision(), pairs(BLUE)
    assert re.search(cause, restore(shell, copy, *source, code=codes[0]))
    assert not copy.data.exists()
    for target in [["blue", "--replace", "--yes"], ["green"]]:
        output = shell.kvctl("keyspace", "restore", *target, *source, "--from-keyspace=etcd", code=codes[1])
        assert re.search(cause, output)
    assert (BLUE.revision(), pairs(BLUE)) == before
    assert not re.search("green|restoring", shell.kvctl("keyspace", "list"))


def objects(s3, url, kind):
    return [name for name in s3.objects(f"{url}/etcd") if f"/{kind}-" in name]


def events_with(s3, url, revision):
    def has_revision(name):
        first, last = map(int, name.split("-")[-3:-1])
        return first <= revision <= last

    return next(filter(has_revision, objects(s3, url, "events")))


def damage(s3, url):
    content = bytearray(s3.call("GET", url))
    content[len(content) // 2] ^= 1
    s3.call("PUT", url, bytes(content))


def metric(archiver, name):
    return float(get(archiver.port, "/metrics").split(f"\ndistribkv_archive_{name} ")[1].split()[0])


@pytest.fixture
def revisions(shell, node, url):
    """Writes an archive, and returns three revisions in different objects."""
    written = []
    with shell.archiver(url) as archiver:
        for _ in range(3):
            written.append(fill(node.gateway))
            archiver.checkpoint(node.gateway)
    return written


@pytest.mark.parametrize("cause", ["InvalidAccessKeyId", "SignatureDoesNotMatch", "NoSuchBucket"])
def test_wrong_settings(shell, copy, url, cause):
    if cause == "NoSuchBucket":
        url = "s3://missing/archive"
    else:
        shell.variables["AWS_ACCESS_KEY_ID" if "KeyId" in cause else "AWS_SECRET_ACCESS_KEY"] = f"{SECRET}0"
    for command in ["run", "list", "verify"]:
        assert cause in shell.kvctl("archive", command, url, code=2)
    check_refusals(shell, copy, [url], cause, (2, 2))
    for command in [["backup"], ["keyspace", "backup", "etcd"]]:
        assert cause in shell.kvctl(*command, url, code=2)


def test_verbose_log_has_no_secret(shell, copy, url):
    shell.variables |= {"AWS_SESSION_TOKEN": f"{SECRET}token", "RUST_LOG": "trace"}
    assert f"cannot list {url}" in shell.kvctl("archive", "list", url, code=2)
    assert f"cannot list {url}" in restore(shell, copy, url, "--log-level=trace", code=2)


def test_least_permissions(s3, shell, node, copy, url, revisions):
    shell.variables |= s3.variables("writer")
    shell.kvctl("backup", f"{url}/")
    assert "AccessDenied" in shell.kvctl("archive", "list", url, code=2)
    shell.variables |= s3.variables("reader")
    assert "AccessDenied" in shell.kvctl("archive", "run", url, code=2)
    assert [row["kind"] for row in shell.rows(url)] == ["span", "backup"]
    shell.kvctl("archive", "verify", url)
    assert restored_pairs(shell, copy, url) == pairs(node.gateway)


def test_outage_of_the_server(s3, shell, node, copy, url):
    with shell.archiver(url) as archiver:
        s3.stop()
        try:
            revision = fill(node.gateway)
            cause = f"{s3.address}: Connection refused"
            check_refusals(shell, copy, [url], cause, (1, 3))
            archiver.wait_for_line(cause)
            assert metric(archiver, "failures_total") > 0
            wait_for("an old point", lambda: metric(archiver, "restorable_age_seconds"), lambda age: age > 5)
            fill(node.gateway)
        finally:
            s3.start()
        archiver.wait_for_line("works again")
        archiver.checkpoint(node.gateway)
    assert [(row["kind"], row["snapshots"]) for row in shell.rows(url)] == [("span", 1)]
    assert restored_pairs(shell, copy, url, f"--to-revision={revision}") == pairs(node.gateway, revision)


def test_gap_after_a_compaction(shell, node, copy, url, revisions):
    lost = fill(node.gateway)
    node.gateway.call("kv/compaction", revision=fill(node.gateway))
    with shell.archiver(url) as archiver:
        archiver.wait_for_line("the cluster has compacted them")
        assert metric(archiver, "gaps_total") == 1
    assert [row["kind"] for row in shell.rows(url)] == ["span", "gap", "span"]
    check_refusals(shell, copy, [url, f"--to-revision={lost}"], "is in a gap. The nearest points", (2, 2))
    assert restored_pairs(shell, copy, url) == pairs(node.gateway)


def test_missing_object(s3, shell, node, copy, url, revisions):
    kept, lost, _ = revisions
    s3.call("DELETE", events_with(s3, url, lost))
    assert "a gap from revision" in shell.kvctl("archive", "verify", url, code=1)
    check_refusals(shell, copy, [url], "is in a gap, because events or a snapshot are missing", (2, 2))
    assert restored_pairs(shell, copy, url, f"--to-revision={kept}") == pairs(node.gateway, kept)


@pytest.mark.parametrize("kind", ["snapshot", "events"])
def test_damaged_object(s3, shell, copy, url, revisions, kind):
    name = events_with(s3, url, revisions[1]) if kind == "events" else objects(s3, url, kind)[0]
    damage(s3, name)
    assert f"damaged {name}" in shell.kvctl("archive", "verify", url, code=1)
    check_refusals(shell, copy, [url], f"{name}: .*SHA-256", (17, 2))


def test_backup_in_several_parts(s3, shell, node, copy, url):
    fill(node.gateway, 20, MIB)
    shell.kvctl("put", "native-key", "native-value")
    shell.kvctl("backup", f"{url}/")
    (backup,) = shell.rows(url)
    assert backup["bytes"] > 16 * MIB
    for source in [url, backup["url"]]:
        assert shell.kvctl("archive", "verify", source).startswith(f"ok {backup['url']}")

    damaged = f"{url}/damaged.backup"
    shell.kvctl("backup", damaged)
    damage(s3, damaged)
    assert f"damaged {damaged}" in shell.kvctl("archive", "verify", url, code=1)
    assert damaged in restore(shell, copy, damaged, code=17)
    assert not copy.data.exists()

    assert restored_pairs(shell, copy, backup["url"]) == pairs(node.gateway)
    assert shell.kvctl(f"--endpoints={copy.client_url}", "get", "native-key").strip() == "native-value"


def test_backup_of_a_keyspace(shell, url):
    create_blue(shell)
    fill(BLUE, 10, MIB)
    saved, snapshot = pairs(BLUE), f"{url}/blue.db"
    shell.kvctl("keyspace", "backup", "blue", snapshot)
    assert "10 keys" in shell.kvctl("archive", "verify", snapshot)
    fill(BLUE, 11)
    shell.kvctl("keyspace", "restore", "blue", snapshot, "--replace", "--yes")
    assert pairs(BLUE) == saved


def test_retention(s3, shell, node, copy, url, revisions):
    shell.kvctl("backup", f"{url}/")
    old = {*objects(s3, url, "snapshot"), events_with(s3, url, revisions[0])}
    with shell.archiver(url, "--retention=2s", "--snapshot-now") as archiver:
        fill(node.gateway)
        archiver.checkpoint(node.gateway)
        wait_for("the deletion", lambda: s3.objects(url), old.isdisjoint)
    assert [row["kind"] for row in shell.rows(url)] == ["span", "backup"]
    shell.kvctl("archive", "verify", url)
    assert "before the oldest point" in restore(shell, copy, url, f"--to-revision={revisions[0]}", code=2)
    assert restored_pairs(shell, copy, url) == pairs(node.gateway)


def test_etcd_reads_an_archived_snapshot(s3, shell, node, url, directory):
    revision, snapshot = fill(node.gateway, 10, MIB), directory / "archived.db"
    with shell.archiver(url):
        snapshot.write_bytes(s3.call("GET", objects(s3, url, "snapshot")[0]))
    assert json.loads(run("etcdutl", "snapshot", "status", snapshot, "-w", "json"))["revision"] == revision
    with single("etcd", ETCD, directory) as etcd:
        etcd.restore(snapshot)
        etcd.start()
        assert pairs(etcd.gateway) == pairs(node.gateway)
