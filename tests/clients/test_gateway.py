"""Clients of the JSON gateway: etcd3gw, tooz and curl. Each case also runs against etcd, as a control."""

import base64
import json
import queue
import subprocess
from contextlib import ExitStack
from dataclasses import dataclass

import etcd3gw
import pytest
import requests
from etcd3gw.watch import Watcher
from tooz import coordination

from conftest import control
from fleet import NativeNode
from processes import run

SECONDS = 20
PROTECTED = ["kvserver_auth", "etcd_auth"]


@dataclass
class Gateway:
    port: int
    headers: dict

    def curl_command(self, path, body):
        command = ["curl", "--silent", "--show-error", "--no-buffer", "--max-time", str(SECONDS)]
        for name, value in self.headers.items():
            command += ["--header", f"{name}: {value}"]
        command += ["--data", body if isinstance(body, str) else json.dumps(body)]
        return [*command, f"http://127.0.0.1:{self.port}/v3/{path}"]

    def curl(self, path, body, status=200):
        output = run(*self.curl_command(path, body), "--write-out", "%{http_code}")
        assert int(output[-3:]) == status, output
        return json.loads(output[:-3])

    def enable_access_control(self):
        """Logs in as a user who may use only the keys of the cases, of etcd3gw's locks and of tooz."""
        self.curl("auth/role/add", {"name": "app"})
        self.curl("auth/role/add", {"name": "root"})
        for prefix in ["test_", "/locks/", "tooz/", "/tooz/"]:
            end = prefix[:-1] + chr(ord(prefix[-1]) + 1)
            permission = {"permType": "READWRITE", "key": encode(prefix), "range_end": encode(end)}
            self.curl("auth/role/grant", {"name": "app", "perm": permission})
        for user, role in [("root", "root"), ("alice", "app")]:
            self.curl("auth/user/add", {"name": user, "password": f"{user}pw"})
            self.curl("auth/user/grant", {"user": user, "role": role})
        self.curl("auth/enable", {})
        login = self.curl("auth/authenticate", {"name": "alice", "password": "alicepw"})
        self.headers["Authorization"] = login["token"]


class Session(requests.Session):
    """Adds the timeout that etcd3gw omits in a watch."""

    def request(self, *arguments, **options):
        return super().request(*arguments, **{**options, "timeout": SECONDS})


def encode(text):
    return base64.b64encode(text.encode() if isinstance(text, str) else text).decode()


@pytest.fixture(scope="module")
def gateways(request, kvserver, directory):
    """Returns the gateway of a name, and starts its server at the first use."""
    started = {}

    def get(name):
        if name in started:
            return started[name]
        if name == "kvserver":
            server = request.getfixturevalue("node")
        else:
            is_etcd = name.startswith("etcd")
            server = control(name, directory) if is_etcd else NativeNode(name, kvserver, directory)
            stack.enter_context(server).start()
        gateway = Gateway(server.client_port, {})
        if name in PROTECTED:
            gateway.enable_access_control()
        return started.setdefault(name, gateway)

    with ExitStack() as stack:
        yield get


@pytest.fixture(params=["kvserver", "etcd", *PROTECTED])
def gateway(request, gateways):
    return gateways(request.param)


@pytest.fixture
def client(gateway):
    with Session() as session:
        session.headers.update(gateway.headers)
        yield etcd3gw.client("127.0.0.1", gateway.port, session=session)


@pytest.fixture
def coordinators(gateway):
    """Two members. tooz has no setting for a login, so the token goes into the session of its client."""
    url = f"etcd3+http://127.0.0.1:{gateway.port}?timeout={SECONDS}"
    members = [coordination.get_coordinator(url, name) for name in [b"first", b"second"]]
    with ExitStack() as stack:
        for member in members:
            member.client.session.headers.update(gateway.headers)
            member.start()
            stack.callback(member.stop)
        yield members


def test_etcd3gw_keys(client, key):
    assert client.create(key + b"/a", "1")
    assert not client.create(key + b"/a", "2")
    assert client.replace(key + b"/a", "1", "3")
    assert not client.replace(key + b"/a", "1", "4")
    client.put(key + b"/b", b"\x00\xff")
    pairs = client.get_prefix(key, sort_order="descend")
    assert [(value, pair["version"]) for value, pair in pairs] == [(b"\x00\xff", "1"), (b"3", "2")]
    assert client.delete_prefix(key)
    assert not client.delete_prefix(key)


def test_etcd3gw_watch(client, key):
    events = queue.Queue()
    watcher = Watcher(client, key, events.put)
    try:
        # The client parses each HTTP chunk as one message, also a large one.
        for value in [b"1", b"x" * 200_000]:
            client.put(key, value)
            assert events.get(timeout=SECONDS)["kv"]["value"] == value
        client.delete(key)
        assert events.get(timeout=SECONDS)["type"] == "DELETE"
    finally:
        watcher.stop()


def test_etcd3gw_lease(client, key):
    lease = client.lease(60)
    client.put(key, "1", lease=lease)
    assert lease.refresh() == 60
    assert 0 < lease.ttl() <= 60
    assert lease.keys() == [key]
    lease.revoke()
    assert client.get(key) == []


def test_etcd3gw_lock(client, key):
    with client.lock(key.decode()) as lock:
        assert lock.is_acquired()
        assert not client.lock(key.decode()).acquire()
    assert not lock.is_acquired()


def test_etcd3gw_cluster(client):
    assert [member["ID"] for member in client.members()] == [client.status()["leader"]]


def test_tooz_lock(coordinators, key):
    first, second = (member.get_lock(key) for member in coordinators)
    assert first.acquire(blocking=False)
    assert not second.acquire(blocking=False)
    assert first.heartbeat()
    assert first.release()
    assert second.acquire(blocking=False)
    assert second.release()


def test_tooz_group(coordinators, key):
    first, second = coordinators
    first.create_group(key).get(SECONDS)
    for member in coordinators:
        member.join_group(key, {"load": 1}).get(SECONDS)
        member.heartbeat()
    assert first.get_members(key).get(SECONDS) == {b"first", b"second"}
    assert first.get_member_capabilities(key, b"second").get(SECONDS) == {"load": 1}
    second.leave_group(key).get(SECONDS)
    assert first.get_members(key).get(SECONDS) == {b"first"}


def test_curl_keys(gateway, key):
    pair = {"key": encode(key), "value": encode("1")}
    revision = gateway.curl("kv/put", pair)["header"]["revision"]
    stored = {**pair, "create_revision": revision, "mod_revision": revision, "version": "1"}
    assert gateway.curl("kv/range", {"key": encode(key)})["kvs"] == [stored]
    compare = {"key": encode(key), "target": "MOD", "modRevision": revision}
    transaction = {"compare": [compare], "success": [{"requestDeleteRange": {"key": encode(key)}}]}
    assert gateway.curl("kv/txn", transaction)["responses"][0]["response_delete_range"]["deleted"] == "1"
    assert list(gateway.curl("kv/range", {"key": encode(key)})) == ["header"]


def test_curl_watch_and_lease(gateway, key):
    command = gateway.curl_command("watch", {"create_request": {"key": encode(key)}})
    # curl ends after SECONDS, and with it each wait for a line.
    with subprocess.Popen(command, stdout=subprocess.PIPE) as curl:
        try:
            results = (json.loads(line)["result"] for line in curl.stdout)
            assert next(results)["created"]
            lease = gateway.curl("lease/grant", {"TTL": 60})["ID"]
            gateway.curl("kv/put", {"key": encode(key), "lease": lease})
            assert next(results)["events"][0]["kv"]["lease"] == lease
            assert gateway.curl("lease/keepalive", {"ID": lease})["result"]["TTL"] == "60"
            assert gateway.curl("lease/timetolive", {"ID": lease, "keys": True})["keys"] == [encode(key)]
            gateway.curl("lease/revoke", {"ID": lease})
            assert next(results)["events"][0]["type"] == "DELETE"
        finally:
            curl.terminate()


def test_curl_errors(gateway, key):
    assert gateway.curl("kv/put", '{"key":', status=400)["code"] == 3
    error = gateway.curl("kv/put", {"key": encode(key), "lease": 1}, status=404)
    assert (error["code"], error["message"]) == (5, "etcdserver: requested lease not found")


@pytest.mark.parametrize("name", PROTECTED)
def test_curl_refused(gateways, name, key):
    alice = gateways(name)
    anonymous, forged = Gateway(alice.port, {}), Gateway(alice.port, {"Authorization": "forged.1"})
    pair, login = {"key": encode(key)}, {"name": "alice", "password": "wrong"}
    assert "permission denied" in alice.curl("kv/put", {"key": encode("other")}, status=403)["message"]
    assert "user name is empty" in anonymous.curl("kv/put", pair, status=400)["message"]
    assert "invalid auth token" in forged.curl("kv/put", pair, status=401)["message"]
    assert "authentication failed" in anonymous.curl("auth/authenticate", login, status=400)["message"]
    assert "kvs" not in alice.curl("kv/range", pair)


@pytest.mark.parametrize("name", PROTECTED)
@pytest.mark.parametrize(
    "headers, reason",
    [
        ({}, "InvalidArgument desc = etcdserver: user name is empty"),
        ({"Authorization": "unknown.1"}, "Unauthenticated desc = etcdserver: invalid auth token"),
    ],
    ids=["missing", "invalid"],
)
def test_streams_without_a_login(gateways, name, headers, reason):
    def first_line(path, body):
        url = f"http://127.0.0.1:{gateways(name).port}/v3/{path}"
        with requests.post(url, json=body, headers=headers, stream=True, timeout=SECONDS) as response:
            return response.status_code, next(response.iter_lines(None), b"").decode()

    status, line = first_line("watch", {"create_request": {"key": encode("test_")}})
    answer = json.loads(line)["result"]
    assert (status, answer["watch_id"], answer["created"], answer["canceled"]) == (200, "-1", True, True)
    assert answer["cancel_reason"] == f"rpc error: code = {reason}"
    status, line = first_line("lease/keepalive", {"ID": 1})
    assert status == (401 if headers else 400) and reason.partition(" = ")[2] in line
    assert "result" not in first_line("election/observe", {"name": encode("test_")})[1]
