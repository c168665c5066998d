"""Clients that are programs of their own: @grpc/grpc-js and grpcurl."""

import base64
import json
from pathlib import Path

import pytest

from processes import attempt, run


def grpc_js(address, case, key):
    run("node", str(Path(__file__).with_name("grpc_js.js")), address, case, key)


@pytest.mark.parametrize("case", ["calls", "gzip", "unknown_method"])
def test_grpc_js(address, key, case):
    grpc_js(address, case, key)


def test_grpc_js_large_metadata(node, key):
    grpc_js(node.address, "large_metadata", key)


def test_grpcurl(address, key):
    """Works by reflection alone."""

    def call(method, **request):
        encoded = json.dumps({name: base64.b64encode(value).decode() for name, value in request.items()})
        return json.loads(run("grpcurl", "-plaintext", "-d", encoded, address, f"distribkv.v1.KV/{method}"))

    services = run("grpcurl", "-plaintext", address, "list").split()
    assert {"distribkv.v1.KV", "grpc.health.v1.Health"} <= set(services)
    described = run("grpcurl", "-plaintext", address, "describe", "distribkv.v1.KV.Put")
    assert "rpc Put ( .distribkv.v1.PutRequest ) returns ( .distribkv.v1.PutResponse );" in described
    assert call("Put", key=key, value=b"hello")["succeeded"] is True
    assert base64.b64decode(call("Get", key=key)["kv"]["value"]) == b"hello"


def test_grpcurl_large_metadata(node):
    """grpcurl itself refuses to send more than the node's SETTINGS allow. Its message names the limit."""
    done = attempt("grpcurl", "-plaintext", "-H", f"large: {'x' * (20 << 10)}", node.address, "list")
    assert done.returncode != 0
    assert "16384" in done.stderr, done.stderr
