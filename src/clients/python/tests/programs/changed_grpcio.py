"""A tracer wraps the channels, a plugin observes them, a later grpcio differs, or the switch is off."""

import functools
import os
import sys
from unittest import mock

import grpc
from grpc import _channel, _observability

open_channel, plugin_lock = grpc.insecure_channel, _observability._plugin_lock
# For each call that the plugin has seen, whether it had grpcio's lock.
observed = []


class Tracer(grpc.UnaryStreamClientInterceptor):
    def intercept_unary_stream(self, continuation, details, request):
        yield from continuation(details, request)


def open_traced(*arguments):
    return grpc.intercept_channel(open_channel(*arguments), Tracer())


class Plugin:
    observability_enabled = tracing_enabled = False
    stats_enabled = True

    def record_rpc_latency(self, *_):
        observed.append(plugin_lock._is_owned())


match change := os.environ["CHANGE"]:
    case "wrapper":
        grpc.insecure_channel = functools.wraps(open_channel)(open_traced)
    case "opaque-wrapper":
        grpc.insecure_channel = open_traced
    case "plugin":
        _observability.set_plugin(Plugin())
    case "version":
        major, minor = map(int, grpc.__version__.split(".")[:2])
        grpc.__version__ = f"{major}.{minor + 1}.0rc1" if minor > 60 else "2.0.0"
    case "switch":
        os.environ["DISTRIBKV_GRPCIO_FAST_PATH"] = "0"
    case "module":
        del grpc._cython
    case "signature":
        # grpcio itself keeps the original.
        _channel.cygrpc = type("Copy", (), dict(vars(_channel.cygrpc)))
        mock.patch("grpc._cython.cygrpc.SendMessageOperation", lambda _message: None).start()

import distribkv as kv

clerk, key = kv.Clerk(sys.argv[1], timeout=20), f"changed {os.getpid()}/"
functions = set()
sys.setprofile(lambda frame, *_: functions.add(frame.f_code.co_name))
count = 0
while count < 20 or (change == "wrapper" and "send_directly" not in functions):
    count += 1
    assert clerk.increment(key) == count
sys.setprofile(None)
clerk.put_many({f"{key}{n}": bytes(400_000) for n in range(8)})
assert len(list(clerk.scan(key))) == 9
assert all(observed) and bool(observed) == (change == "plugin")
assert clerk.delete_prefix(key) == 9
if change in ("version", "switch"):
    assert _observability._plugin_lock is plugin_lock and "send_directly" not in functions
