"""A provider with 20 tenants loses all nodes and its archiver. One command on each host brings all back.

Only the bucket, the encryption key, the certificates and the settings of the nodes survive.
"""

import json
import re
import shutil
from contextlib import closing

import pytest

from fleet import Fleet, set_initial_cluster, text_of, with_hosts
from processes import attempt, kill_all, run, start_all, wait_for
from s3 import BUCKET, S3, Archiver, Shell, new_key

TENANTS = 20
DOMAIN = "keyspaces.test"
URL = f"{BUCKET}/production"
MIB = 1 << 20
# Each node adds its offset. The ports are free in the network namespace of the run.
FIRST_PORT = 12000


class Client:
    """etcdctl with flags that never change."""

    def __init__(self, fleet, urls, certificate, login=None):
        flags = [f"--endpoints={','.join(urls)}", "--command-timeout=60s", "--dial-timeout=60s"]
        flags += certificate.etcdctl_flags() + ([f"--user={login}"] if login else [])
        self.command = with_hosts(fleet.directory, "etcdctl", *flags)

    def run(self, *arguments):
        return run(*self.command, *arguments)

    def error(self, *arguments):
        return attempt(*self.command, *arguments).stderr

    def read(self):
        return json.loads(self.run("get", "app/", "--prefix", "--write-out=json"))

    def assert_refused(self, *arguments):
        assert re.search("permission denied|authentication failed", self.error(*arguments)), self.command


class Provider:
    def __init__(self, fleet, ca, s3):
        self.fleet, self.ca, self.nodes = fleet, ca, fleet.three()
        hosts = ["IP:127.0.0.1", f"DNS:*.{DOMAIN}", *(f"DNS:*.{node.name}.{DOMAIN}" for node in self.nodes)]
        server, root = ca.issue("server", ",".join(hosts)), ca.issue("root", "")
        # The handshake needs a certificate. This one names no user.
        self.guest = ca.issue("guest", "")
        for offset, node in enumerate(self.nodes):
            node.secure_clients(server, root)
            node.secure_peers(server)
            node.settings["keyspace-port-offset"] = offset
            # The default depends on the free disk space.
            node.settings["quota-backend-bytes"] = 1024 * MIB
        set_initial_cluster(self.nodes)
        self.urls = [node.client_url for node in self.nodes]
        self.operator = Client(fleet, self.urls, root)
        self.shell = Shell(fleet.store.program, s3, self.urls, fleet.directory)
        self.shell.variables |= {"KVCTL_CACERT": root.ca, "KVCTL_CERT": root.cert, "KVCTL_KEY": root.key}
        self.kvctl = self.shell.kvctl

    def settings(self):
        rows = map(json.loads, self.kvctl("keyspace", "list", "--output=json").splitlines())
        return {row["name"]: (row["port"], row["quota_bytes"], row["retention"]) for row in rows}

    def snapshots(self):
        spans = [row for row in self.shell.rows(URL) if row["kind"] == "span"]
        return {span["keyspace"]: span["snapshots"] for span in spans}

    def restore(self, node, *flags, code=0):
        own = [f"--{name}={text_of(value)}" for name, value in node.settings.items()]
        own += node.store.small_flags
        return self.shell.run("kvserver", "restore", "--from", URL, *flags, *own, code=code)


class Tenant:
    """Four tenants in a row cover selection by port and by name, with passwords and with certificates."""

    def __init__(self, provider, number):
        self.provider, self.number, self.name = provider, number, f"tenant-{number}"
        self.has_passwords = number % 4 < 2
        flags = ["--quota=64MiB", f"--auto-compaction-retention={number + 1}h"]
        if number % 2:
            # The first name has the short form.
            domains = [DOMAIN, *(f"{node.name}.{DOMAIN}" for node in provider.nodes[1:])]
            hosts = [provider.fleet.new_host(f"{self.name}.{domain}") for domain in domains]
            self.urls = [url.replace("127.0.0.1", it) for url, it in zip(provider.urls, hosts, strict=True)]
        else:
            port = FIRST_PORT + 10 * number
            flags.append(f"--port={port}")
            self.urls = [f"https://127.0.0.1:{port + offset}" for offset in range(3)]
        provider.kvctl("keyspace", "create", self.name, *flags)
        self.logins = {}
        self.admin, self.former = self.add_user("admin", "root"), self.add_user("former", "root")
        self.former.run("put", "app/early", self.name)
        self.former.run("put", "app/deleted", self.name)

    def kvctl(self, *arguments):
        return self.provider.kvctl(f"--keyspace={self.name}", *arguments)

    def add_user(self, kind, role):
        user = f"{self.name}-{kind}"
        if self.has_passwords:
            self.kvctl("user", "add", f"{user}:password-of-{user}")
            self.logins[kind] = [self.provider.guest, f"{user}:password-of-{user}"]
        else:
            self.kvctl("user", "add", user, "--no-password")
            self.logins[kind] = [self.provider.ca.issue(user, "")]
        self.kvctl("user", "grant-role", user, role)
        return Client(self.provider.fleet, self.urls, *self.logins[kind])

    def change(self):
        self.admin.run("put", "app/late", self.name)
        self.admin.run("del", "app/deleted")
        self.admin.run("role", "add", "reader")
        self.admin.run("role", "grant-permission", "reader", "read", "app/", "--prefix")
        self.reader = self.add_user("reader", "reader")
        self.saved = self.reader.read()
        self.provider.kvctl("keyspace", "update", self.name, f"--quota={self.number + 1}MiB")
        self.admin.run("user", "delete", f"{self.name}-former")

    def check(self, neighbour):
        restored = self.reader.read()
        assert restored["kvs"] == self.saved["kvs"] and len(restored["kvs"]) == 2
        assert restored["header"]["revision"] > self.saved["header"]["revision"]
        self.admin.run("put", "app/restored", self.name)
        self.reader.assert_refused("put", "app/early", "")
        self.former.assert_refused("get", "app/early")
        Client(self.provider.fleet, self.urls, *neighbour.logins["admin"]).assert_refused("get", "app/early")
        assert self.admin.run("user", "list").split() == [f"{self.name}-admin", f"{self.name}-reader"]


@pytest.fixture
def s3(directory):
    with S3(directory) as s3:
        s3.start()
        yield s3


@pytest.fixture
def provider(kvserver, directory, ca, s3):
    with closing(Fleet(kvserver, directory)) as fleet:
        provider = Provider(fleet, ca, s3)
        start_all(provider.nodes)
        provider.nodes[0].enable_access_control("secret")
        provider.kvctl("cluster", "set", f"keyspace-domain={DOMAIN}")
        provider.kvctl("keyspace", "create", "cancelled")
        provider.kvctl("put", "native-key", "native-value")
        yield provider


def test_loss_of_all_nodes(provider, s3, directory):
    key, wrong_key = (f"--encryption-key-file={new_key(directory / name)}" for name in ["key", "wrong-key"])
    tenants = [Tenant(provider, number) for number in range(TENANTS)]
    with Archiver(provider.shell, URL, "--all-keyspaces", key) as archiver:
        archiver.start()
        snapshots = dict.fromkeys(provider.settings(), 1)
        wait_for("all snapshots", provider.snapshots, lambda found: found == snapshots)
        wait_for("the native keys", lambda: any(row["native_keys"] for row in provider.shell.rows(URL)))
        provider.kvctl("keyspace", "delete", "cancelled", "--yes")
        provider.operator.run("put", "app/operator", "late")
        for tenant in tenants:
            tenant.change()
        settings, of_operator = provider.settings(), provider.operator.read()["kvs"]
        archiver.wait_for_uploads(list(settings))
        archiver.kill()
    kill_all(provider.nodes)
    for node in provider.nodes:
        shutil.rmtree(node.data)
    assert provider.snapshots() == snapshots, "the changes must follow the last snapshots"

    stored = b"".join(s3.call("GET", url) for url in s3.objects(URL))
    assert stored.count(b"age-encryption.org/v1") > 2 * TENANTS
    assert not re.search(b"app/early|app/late|native-value|-admin|-reader", stored)
    provider.kvctl("archive", "verify", URL, key)
    first = provider.nodes[0]
    for flags in [[], [wrong_key]]:
        assert "encrypted" in provider.restore(first, *flags, code=2)
    provider.restore(first, key, "--dry-run")
    assert not first.data.exists()

    outputs = [provider.restore(node, key) for node in provider.nodes]
    assert len({re.search(r"restored: cluster (\w+)", output)[1] for output in outputs}) == 1
    start_all(provider.nodes)

    assert provider.settings() == settings and "cancelled" not in settings
    assert [settings[it.name][1] for it in tenants] == [(it.number + 1) * MIB for it in tenants]
    for tenant in tenants:
        tenant.check(tenants[tenant.number - 1])
    assert provider.operator.read()["kvs"] == of_operator
    Client(provider.fleet, provider.urls, provider.guest).assert_refused("get", "app/operator")
    assert provider.kvctl("get", "native-key").strip() == "native-value"
    put = ["put", "app/large", "x" * 100_000]
    wait_for("the quota", lambda: tenants[0].admin.error(*put), lambda it: "space exceeded" in it, pause=0)
