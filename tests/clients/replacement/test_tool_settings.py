"""Nodes start and serve with the kinds of settings that deployment tools generate."""

import json
import re
import signal
import socket
from functools import partial

import pytest

from certificates import LOOPBACK, RSA_KEY, Authority, answers
from fleet import bootstrap, check_cluster, check_replication, grow, join
from gateway import Gateway
from processes import WAIT_SECONDS, attempt, free_port, get, kill_all, run, start_all, wait_for
from support import ETCD

MIB = 1 << 20
UNAUTHENTICATED = 16


def suites(chacha):
    ciphers = ["AES_128_GCM_SHA256", "AES_256_GCM_SHA384", chacha]
    return ",".join(f"TLS_ECDHE_{key}_WITH_{cipher}" for cipher in ciphers for key in ["ECDSA", "RSA"])


def secure(nodes, ca):
    server, peer, client = ca.issue("server"), ca.issue("peer"), ca.issue("client", "", "clientAuth")
    for node in nodes:
        node.secure_clients(server, client)
        node.secure_peers(peer)
    return client


def restart_without(nodes, *names):
    kill_all(nodes)
    for node in nodes:
        node.unset(*names)
    start_all(nodes)
    check_cluster(nodes)


def test_talos(fleet, ca):
    """Only a member with an empty directory gets the `initial-` flags."""
    nodes = fleet.three()
    secure(nodes, ca)
    for node in nodes:
        node.listen_everywhere()
        node.variables["ETCD_CIPHER_SUITES"] = suites("CHACHA20_POLY1305")
        node.settings |= {"auto-tls": False, "peer-auto-tls": False, "watch-progress-notify-interval": "5s"}
        node.settings["feature-gates"] = "InitialCorruptCheck=true,CompactHashCheck=true"
    bootstrap(nodes[:1])
    grow(nodes)
    members = nodes[0].members()
    restart_without(nodes, "initial-cluster", "initial-cluster-state", "initial-advertise-peer-urls")
    assert nodes[0].members() == members


def test_k0s(fleet, directory):
    """All members advertise the same client URL. A member with `member/snap/db` gets no list of members."""
    ca = Authority(directory / "ca", RSA_KEY)
    private, public = ca.token_keys()
    nodes = fleet.three()
    secure(nodes, ca)
    for node in nodes:
        node.settings |= {"tls-min-version": "TLS1.2", "cipher-suites": suites("CHACHA20_POLY1305_SHA256")}
        node.settings |= {"advertise-client-urls": nodes[0].client_url, "enable-pprof": False}
        node.settings["auth-token"] = f"jwt,pub-key={public},priv-key={private},sign-method=RS512,ttl=10m"
    nodes[0].start()
    grow(nodes)
    for node in nodes:
        assert (node.data / "member/snap/db").is_file()
        assert (node.data / "member/wal").is_dir()
    restart_without(nodes, "initial-cluster", "initial-cluster-state")


def test_bitnami_chart(fleet, ca):
    private, _ = ca.token_keys()
    nodes = fleet.three()
    for node in nodes:
        node.form = "variables"
        node.serve_peers("https", fleet.new_host(f"{node.name}.etcd-headless.store.svc.cluster.local"))
        node.listen_everywhere()
        node.settings |= {"auto-tls": False, "peer-auto-tls": True, "client-cert-auth": False}
        node.settings |= {"cert-file": "", "key-file": "", "trusted-ca-file": "", "root-password": ""}
        node.settings |= {"on-k8s": "yes", "disaster-recovery": "no", "conf-file": "etcd.yaml"}
        node.settings["initial-cluster-token"] = "etcd-cluster-k8s"
        node.settings["auth-token"] = f"jwt,priv-key={private},sign-method=RS256,ttl=10m"
        node.data.mkdir()
        (node.data / "new_member_envs").write_text(f"ETCD_NAME={node.name}\n")
    bootstrap(nodes)


def test_bitnami_first_start(fleet):
    """The image's script calls without a login, and exits if `member list` fails. Then it restarts etcd."""
    node = fleet.node()
    node.form = "variables"
    node.variables["ETCD_ROOT_PASSWORD"] = "secret"
    node.start()
    node.etcdctl("member", "list")
    if "Authentication Status: true" not in node.etcdctl("auth", "status"):
        node.enable_access_control("secret")
    node.variables.clear()
    node.restart()
    assert "Authentication Status: true" in node.etcdctl("auth", "status")
    assert "user name is empty" in node.attempt("get", "key").stderr
    node.etcdctl("--user=root:secret", "put", "key", "value")


def test_bitnami_membership_probe(fleet):
    """The image's script waits for one of these log lines, without a time limit."""
    first, second, third = bootstrap(fleet.three())
    third.restart()
    third.wait_for_log("established TCP streaming connection with remote peer")
    member_id = third.member_id()
    third.stop()
    check_replication([first, second])
    first.change_members("remove", member_id)
    third.launch()
    third.wait_for_log("the member has been permanently removed from the cluster")


def test_cilium(fleet, ca):
    """A first start without TLS creates users that have only certificates."""
    node = fleet.node("clustermesh-apiserver")
    node.unset("listen-peer-urls", "initial-advertise-peer-urls")
    node.settings["initial-cluster-token"] = "5f0c6a52-7d1e-4b7b-9a57-0d2f4c1e8a33"
    node.start()
    for name in ["root", "remote"]:
        node.etcdctl("user", "add", name, "--no-password")
        node.etcdctl("role", "add", name)
        node.etcdctl("user", "grant-role", name, name)
    node.etcdctl("role", "grant-permission", "remote", "read", "cilium/", "--prefix")
    node.etcdctl("auth", "enable")
    node.stop()
    assert node.process.returncode in [0, -signal.SIGTERM]

    node.secure_clients(ca.issue("server"), ca.issue("root", "", "clientAuth"))
    node.settings |= {"auto-compaction-retention": 1, "metrics": "basic", "enable-grpc-gateway": False}
    node.start()
    node.etcdctl("put", "cilium/key", "value")
    node.etcdctl_flags = ca.issue("remote", "", "clientAuth").etcdctl_flags()
    assert node.etcdctl("get", "cilium/key").split() == ["cilium/key", "value"]
    assert "permission denied" in node.attempt("put", "cilium/key", "other").stderr


def test_cilium_ipv4_in_brackets(kvserver, fleet):
    """etcd accepts this only if it was built with an older Go."""
    node = fleet.node()
    for name in ["listen-client-urls", "advertise-client-urls", "listen-metrics-urls"]:
        node.settings[name] = node.settings[name].replace("127.0.0.1", "[127.0.0.1]")
    bootstrap([node])


def test_gardener(fleet, ca, directory):
    server, client = ca.issue("server"), ca.issue("client", "", "clientAuth")
    peer = Authority(directory / "peer-ca").issue("peer", f"{LOOPBACK},DNS:*.etcd-main-peer.shoot.svc")
    nodes = fleet.three()
    for node in nodes:
        node.form = "yaml"
        node.serve_clients("https")
        node.serve_peers("https", fleet.new_host(f"{node.name}.etcd-main-peer.shoot.svc"))
        node.listen_everywhere()
        node.etcdctl_flags = client.etcdctl_flags()
        node.settings |= {"data-dir": node.data / "new.etcd", "metrics": "basic", "snapshot-count": 10000}
        node.settings |= {"auto-compaction-mode": "periodic", "auto-compaction-retention": "30m"}
        node.settings |= {"enable-grpc-gateway": False, "next-cluster-version-compatible": True}
        node.settings["client-transport-security"] = server.settings() | {"auto-tls": False}
        node.settings["peer-transport-security"] = peer.settings() | {"auto-tls": False}
        node.yaml_lines = ["quota-backend-bytes: 8.589934592e+09"]
    bootstrap(nodes)


def test_openshift(fleet, ca):
    """The other members join a temporary one, which is then removed."""
    temporary, nodes = fleet.node("etcd-bootstrap"), fleet.three()
    client = secure([temporary, *nodes], ca)
    metrics_ports = [free_port() for _ in nodes]
    for number, (node, port) in enumerate(zip(nodes, metrics_ports, strict=True), 1):
        node.listen_everywhere()
        node.settings |= {"logger": "zap", "log-level": "info", "metrics": "extensive"}
        node.settings["listen-client-urls"] += f",unixs://127.0.0.{number}:0"
        node.settings["listen-metrics-urls"] += f",https://0.0.0.0:{port}"
        node.variables = {
            "ETCD_CIPHER_SUITES": f"TLS_AES_128_GCM_SHA256,{suites('CHACHA20_POLY1305_SHA256')}",
            "ETCD_ENABLE_PPROF": "true",
            "ETCD_EXPERIMENTAL_MAX_LEARNERS": "3",
            "ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL": "5s",
            "ETCD_QUOTA_BACKEND_BYTES": str(8 << 30),
            "ETCD_SOCKET_REUSE_ADDRESS": "true",
            "ETCD_STATIC_POD_VERSION": "7",
        }
    temporary.start()
    grow([temporary, *nodes])
    nodes[0].change_members("remove", temporary.member_id())
    check_cluster(nodes)
    restart_without(nodes, "initial-cluster")
    for port in metrics_ports:
        assert answers(port, client.context())


@pytest.mark.parametrize("source", ["variable", "file"])
def test_root_password(kvserver, fleet, directory, source):
    (directory / "password").write_text("s3cret\n")
    nodes = fleet.three()
    for node in nodes:
        node.etcdctl_flags = ["--user=root:s3cret"]
        if source == "file":
            node.variables["ETCD_ROOT_PASSWORD_FILE"] = str(directory / "password")
        else:
            node.variables["ETCD_ROOT_PASSWORD"] = "s3cret"
    for node in bootstrap(nodes):
        assert "user name is empty" in node.gateway.attempt("kv/range", key=b"probe")["message"]
        assert "authentication failed" in node.attempt("--user=root:wrong", "get", "probe").stderr
        assert "s3cret" not in node.log.read_text()


def test_root_password_protects_the_first_request(kvserver, fleet):
    node = fleet.node()
    node.variables["ETCD_ROOT_PASSWORD"] = "secret"
    node.launch()

    def needs_login():
        assert node.is_running()
        try:
            answer = node.gateway.attempt("kv/put", key=b"key")
        except ConnectionError:
            return False
        assert "code" in answer, "a write without a login succeeded"
        return "user name is empty" in answer["message"]

    wait_for("access control", needs_login, pause=0.001)


def test_root_password_keeps_a_changed_password(kvserver, fleet):
    node = fleet.node()
    node.variables["ETCD_ROOT_PASSWORD"] = "first"
    node.start()
    node.gateway.login("root", "first").call("auth/user/changepw", name="root", password="second")
    node.restart()
    node.etcdctl("--user=root:second", "put", "key", "value")
    assert "authentication failed" in node.attempt("--user=root:first", "get", "key").stderr


def test_jwt_ttl(fleet, ca):
    node = fleet.node()
    node.settings["auth-token"] = f"jwt,priv-key={ca.token_keys()[0]},sign-method=RS256,ttl=3s"
    node.start()
    assert fleet.store is ETCD or "jwt" in node.log.read_text().lower()
    node.enable_access_control("secret")
    root = node.gateway.login("root", "secret")
    root.call("kv/put", key=b"key")
    # Every use renews a token, so the pause exceeds the TTL.
    put = partial(root.attempt, "kv/put", key=b"key")
    wait_for("the expiry", put, lambda answer: answer.get("code") == UNAUTHENTICATED, pause=4)


def test_token_ttl_of_zero(fleet):
    node = fleet.node()
    node.settings["auth-token-ttl"] = 0
    node.start()
    node.enable_access_control("secret")
    node.gateway.login("root", "secret").call("kv/put", key=b"key")


def test_request_limit_above_ours(fleet):
    node = fleet.node()
    node.settings["max-request-bytes"] = 32 * MIB
    node.start()
    assert "max-request-bytes" in node.log.read_text()
    node.gateway.call("kv/put", key=b"key", value=bytes(4 * MIB))


def test_empty_flags(fleet):
    node = fleet.node()
    for name in ["cert-file", "key-file", "trusted-ca-file"]:
        node.settings |= {name: "", f"peer-{name}": ""}
    for name in ["client-crl-file", "peer-crl-file", "tls-min-version", "tls-max-version", "discovery-srv"]:
        node.settings[name] = ""
    node.settings |= {"auto-compaction-retention": "", "wal-dir": ""}
    bootstrap([node])


@pytest.mark.parametrize("side", ["client", "peer"])
def test_port_zero(fleet, side):
    node = fleet.node()
    setattr(node, f"{side}_port", 0)
    node.serve_clients("http")
    node.serve_peers("http")
    node.start()
    if side == "client":
        sockets = run("ss", "--listening", "--tcp", "--numeric", "--processes")
        ports = {int(port) for port in re.findall(rf"127\.0\.0\.1:(\d+) .*pid={node.process.pid},", sockets)}
        (node.client_port,) = ports - {node.port, node.peer_port}
        node.serve_clients("http")
    check_cluster([node])


def test_numbers_as_names(fleet):
    nodes = [fleet.node(name) for name in ["2", "0", "1"]]
    bootstrap(nodes[:2])
    join(nodes[2], nodes[:2])
    check_cluster(nodes)


YAML_QUOTAS = {
    "float": (["quota-backend-bytes: 8.589934592e+09"], 8 << 30),
    "underscores": (["quota-backend-bytes: 8_000_000_000"], 8_000_000_000),
    "capitals": (["Quota-Backend-BYTES: 3000000000"], 3_000_000_000),
    "repeated": (["quota-backend-bytes: 1000000000", "quota-backend-bytes: 3000000000"], 3_000_000_000),
}


@pytest.mark.parametrize("form", YAML_QUOTAS)
def test_yaml_values(fleet, form):
    node = fleet.node()
    node.form = "yaml"
    node.yaml_lines, quota = YAML_QUOTAS[form]
    bootstrap([node])
    assert node.status()["dbSizeQuota"] == quota


def test_wildcard_listener_takes_ipv6(fleet):
    node = fleet.node()
    node.listen_everywhere()
    node.start()
    for host in ["127.0.0.1", "::1"]:
        assert get(node.client_port, "/version", host), host
        socket.create_connection((host, node.peer_port), WAIT_SECONDS).close()


def test_abstract_notify_socket(fleet, directory):
    node = fleet.node()
    node.variables["NOTIFY_SOCKET"] = f"@{directory.name}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{directory.name}")
        systemd.settimeout(WAIT_SECONDS)
        node.launch()
        wait_for("READY=1", lambda: systemd.recv(4096).splitlines(), lambda it: b"READY=1" in it, pause=0)
    node.etcdctl("put", "key", "value")


def test_ready_line(fleet):
    node = fleet.node()
    node.launch()
    node.wait_for_log("ready to serve client requests")
    node.gateway.call("kv/put", key=b"key")


def test_gateway_off(fleet):
    node = fleet.node()
    node.settings["enable-grpc-gateway"] = False
    bootstrap([node])
    with node.gateway.post("kv/put", {"key": b"key"}) as answer:
        assert answer.status == 404
    assert node.etcdctl("get", "key") == ""
    for path in ["/health", "/version", "/metrics"]:
        assert get(node.client_port, path), path


def test_gateway_timeout(fleet):
    """Without the header, the second call would wait for the lock."""
    (node,) = bootstrap([fleet.node()])
    holder, waiter = (node.gateway.call("lease/grant", TTL=600)["ID"] for _ in range(2))
    Gateway(node.client_port, headers={"Grpc-Timeout": "1M"}).call("lock/lock", name=b"lock", lease=holder)
    hurried = Gateway(node.client_port, headers={"Grpc-Timeout": "200m"})
    assert "deadline" in hurried.attempt("lock/lock", name=b"lock", lease=waiter)["message"].lower()


def test_gateway_token_as_metadata(fleet):
    (node,) = bootstrap([fleet.node()])
    node.enable_access_control("secret")
    token = node.gateway.login("root", "secret").token
    Gateway(node.client_port, headers={"Grpc-Metadata-Token": token}).call("kv/put", key=b"key")
    wrong = Gateway(node.client_port, headers={"Grpc-Metadata-Token": "wrong"})
    assert wrong.attempt("kv/put", key=b"key")["code"] == UNAUTHENTICATED


def test_gateway_compacted_watch(fleet):
    (node,) = bootstrap([fleet.node()])
    revision = node.gateway.call("kv/put", key=b"key")["header"]["revision"]
    node.gateway.call("kv/compaction", revision=revision)
    request = json.dumps({"create_request": {"key": "a2V5", "start_revision": 1}})
    # The stream may stay open.
    done = attempt("curl", "--noproxy", "*", "--max-time", "3", "-d", request, f"{node.client_url}/v3/watch")
    lines = [json.loads(line) for line in done.stdout.splitlines()]
    assert [list(line) for line in lines] == [["result"], ["result"]]
    assert lines[1]["result"]["compact_revision"] == revision


def metrics(node):
    samples = re.findall(r"^(etcd_.*) (\S+)$", get(node.port, "/metrics"), re.MULTILINE)
    return {name: float(value) for name, value in samples}


def test_identity_metrics(fleet):
    for node in bootstrap(fleet.three()):
        version = node.status()["version"]
        assert metrics(node)[f'etcd_server_version{{server_version="{version}"}}'] == 1
        assert metrics(node)[f'etcd_server_id{{server_id="{node.member_id()}"}}'] == 1


COUNTED_CALLS = {
    "put": ("kv/put", {"key": b"a"}),
    "range": ("kv/range", {"key": b"a"}),
    "delete": ("kv/deleterange", {"key": b"a"}),
    "txn": ("kv/txn", {"success": [{"request_put": {"key": key}} for key in [b"a", b"b"]]}),
}


@pytest.mark.parametrize("operation", COUNTED_CALLS)
def test_operation_counters(fleet, operation):
    node = fleet.node()
    node.start()
    name = f"etcd_mvcc_{operation}_total"
    path, fields = COUNTED_CALLS[operation]
    before = metrics(node)[name]
    for _ in range(5):
        node.gateway.call(path, **fields)
    wait_for(f"an increase of {name}", lambda: metrics(node)[name], lambda count: count >= before + 5)
    assert metrics(node)[name] == before + 5
