"""gRPC, JSON and probes over TLS: directly, and behind proxies that choose the version of HTTP by ALPN."""

import json
import socket
import ssl
import subprocess
import tempfile
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from conftest import started
from fleet import Node
from processes import free_port, run
from proxies import HAProxy, Traefik
from test_gateway import encode

SECONDS = 60
CURL = ["curl", "--silent", "--show-error", "--insecure", "--no-buffer", "--noproxy", "*", f"-m{SECONDS}"]
RANGE = ["--data", '{"key": "YQ=="}']
# The preface of HTTP/2, and empty SETTINGS.
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"


class SecureNode(Node):
    """It has a listener of each role, and open files for about 30 connections."""

    def __init__(self, name, kvserver, directory):
        super().__init__(name, replace(kvserver, small_flags=["--cores=1", "--no-pin"]), directory)
        self.wrapper = ["prlimit", "--nofile=256"]
        self.serve_clients("https")
        self.serve_peers("https")
        self.http_url, self.metrics_url = f"https://127.0.0.1:{free_port()}", f"https://{self.address}"
        self.settings |= {"listen-client-http-urls": self.http_url, "listen-metrics-urls": self.metrics_url}
        self.flags = ["--shards=1", "--auto-tls", "--peer-auto-tls"]


@pytest.fixture(scope="module")
def secure(kvserver, directory):
    yield from started(SecureNode("secure", kvserver, directory))


@pytest.fixture
def unused(kvserver, directory):
    yield from started(SecureNode("unused", kvserver, directory))


@pytest.fixture(params=["h2", "h2,http/1.1", "traefik"])
def proxy(request, secure, directory):
    own = Path(tempfile.mkdtemp(dir=directory))
    if request.param == "traefik":
        yield from started(Traefik(own, secure.client_url))
    else:
        yield from started(HAProxy(own, secure.client_port, f"ssl verify none alpn {request.param}"))


def fetch(url, *options):
    """Returns the version of HTTP with the status, and the body."""
    output = run(*CURL, *options, "--write-out", "\n%{http_version} %{http_code}", url)
    body, _, status = output.rpartition("\n")
    return status, body


def grpc_headers(url):
    options = ["--include", "--header", "content-type: application/grpc", "--data", ""]
    return fetch(f"{url}/etcdserverpb.KV/Range", *options)[1]


def check_services(url, version, key):
    ok, option = f"{version} 200", "--http2-prior-knowledge" if version == "2" else "--http1.1"
    request = json.dumps({"create_request": {"key": encode(key)}})
    command = [*CURL, option, "--data", request, f"{url}/v3/watch"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as watch, ExitStack() as stack:
        stack.callback(watch.kill)
        assert json.loads(watch.stdout.readline())["result"]["created"]
        tls = ["--insecure-skip-tls-verify"] * url.startswith("https")
        run("etcdctl", "--endpoints", url, *tls, "put", key, "grpc")
        assert json.loads(watch.stdout.readline())["result"]["events"][0]["kv"]["value"] == encode("grpc")
    status, body = fetch(f"{url}/v3/kv/range", option, "--data", json.dumps({"key": encode(key)}))
    assert status == ok and json.loads(body)["count"] == "1"
    for path, part in [("livez", "ok"), ("metrics", "etcd_server_has_leader"), ("", "distribKV")]:
        status, body = fetch(f"{url}/{path}", option, "--retry", "5")
        assert status == ok and part in body, path


@pytest.mark.parametrize("version", ["1.1", "2"])
def test_directly(secure, version, key):
    check_services(secure.client_url, version, key)


def test_behind(proxy, key):
    for version in ["1.1", "2"]:
        check_services(f"http://{proxy.address}", version, key)


def test_roles_of_listeners(secure):
    for url, status in [(secure.http_url, "2 200"), (secure.metrics_url, "2 404")]:
        assert fetch(f"{url}/version")[0] == "2 200"
        assert fetch(url)[0] == fetch(f"{url}/v3/kv/range", *RANGE)[0] == status
        assert "this port serves only" in grpc_headers(url)


def test_a_refused_connection_fails_a_probe(secure):
    status, body = fetch(f"http://127.0.0.1:{secure.client_port}/livez", "--http2-prior-knowledge")
    assert status == "2 400" and "requires TLS" in body


def test_probes_at_the_limit_of_connections(unused):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    tls.set_alpn_protocols(["h2"])
    with ExitStack() as stack:
        while True:
            plain = socket.create_connection(("127.0.0.1", unused.client_port), SECONDS)
            client = stack.enter_context(tls.wrap_socket(plain))
            if b"no more are accepted" in client.recv(1000):
                break
            client.sendall(PREFACE)
        for url in [unused.client_url, unused.metrics_url]:
            assert fetch(f"{url}/version")[0] == "2 200"
        assert fetch(f"{unused.client_url}/v3/kv/range", *RANGE)[0] == "2 503"
        assert "no more are accepted" in grpc_headers(unused.client_url)
