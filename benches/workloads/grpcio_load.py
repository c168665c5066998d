"""Sends native puts or gets as unary calls, in Batches or through the Clerk, and reports like `loadgen`.

It uses loadgen's keys, and ends at the first failed operation. It needs grpcio and grpcio-tools.
"""

import argparse
import asyncio
import importlib
import json
import random
import sys
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc  # type: ignore[import-untyped]

VALUE_BYTES = 256
TIMEOUT_SECONDS = 20
# These calls leave the logins and sessions of all shards out of the measurement.
WARMUP_OPERATIONS = 100

ROOT = Path(__file__).resolve().parents[2]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--endpoints", required=True, metavar="HOST:PORT,...")
    parser.add_argument("--workload", required=True, choices=["put", "get"])
    parser.add_argument("--keys", type=int, required=True)
    parser.add_argument("--seconds", type=float, required=True)
    parser.add_argument("--in-flight", type=int, required=True, help="concurrent calls")
    parser.add_argument("--batch-size", type=int, default=0, help="operations of a call [default: no Batch]")
    parser.add_argument("--clerk", action="store_true", help="use a Clerk instead of the stub")
    parser.add_argument("--blocking", action="store_true", help="use threads instead of asyncio")
    parser.add_argument("--package", type=Path, default=ROOT / "src/clients/python", help="of the Clerk")
    parser.add_argument("--cacert", type=Path, help="use TLS with this authority")
    parser.add_argument("--user", help="the name and also the password of the Clerk's login")
    parser.add_argument("--token", help="the stub's login")
    return parser.parse_args()


ARGUMENTS = parse_arguments()
sys.path[:0] = [str(ARGUMENTS.package), str(ROOT / "proto")]
distribkv = importlib.import_module("distribkv")
messages, services = grpc.protos_and_services("distribkv/v1/kv.proto")


class Load:
    """Each call chooses random keys, and checks its answer."""

    def __init__(self, key_count: int, batch_size: int, token: str | None) -> None:
        self.keys = [b"key-%012d" % number for number in range(key_count)]
        self.value = random.randbytes(VALUE_BYTES)
        self.batch_size = batch_size
        self.options = {"timeout": TIMEOUT_SECONDS, "metadata": [("token", token)] if token else None}

    async def put(self, kv: Any) -> None:
        request = messages.PutRequest(key=random.choice(self.keys), value=self.value)
        answer = await kv.Put(request, **self.options)
        assert answer.succeeded, answer

    async def get(self, kv: Any) -> None:
        answer = await kv.Get(messages.GetRequest(key=random.choice(self.keys)), **self.options)
        assert len(answer.kv.value) == VALUE_BYTES, answer

    async def put_clerk(self, clerk: Any) -> None:
        answer = await clerk.put(random.choice(self.keys), self.value)
        assert answer.succeeded, answer

    async def get_clerk(self, clerk: Any) -> None:
        answer = await clerk.get(random.choice(self.keys))
        assert len(answer.value) == VALUE_BYTES, answer

    async def put_batch(self, kv: Any) -> None:
        request = messages.BatchRequest()
        for key in random.choices(self.keys, k=self.batch_size):
            put = request.operations.add().put
            put.key, put.value = key, self.value
        for outcome in await self.send(kv, request):
            assert outcome.result.put.succeeded, outcome

    async def get_batch(self, kv: Any) -> None:
        request = messages.BatchRequest()
        for key in random.choices(self.keys, k=self.batch_size):
            request.operations.add().get.key = key
        for outcome in await self.send(kv, request):
            assert len(outcome.result.get.kv.value) == VALUE_BYTES, outcome

    async def send(self, kv: Any, request: Any) -> Any:
        answer = await kv.Batch(request, **self.options)
        assert len(answer.outcomes) == self.batch_size, f"{len(answer.outcomes)} outcomes"
        return answer.outcomes

    def get_blocking(self, kv: Any) -> None:
        answer = kv.Get(messages.GetRequest(key=random.choice(self.keys)), **self.options)
        assert len(answer.kv.value) == VALUE_BYTES, answer

    def put_clerk_blocking(self, clerk: Any) -> None:
        answer = clerk.put(random.choice(self.keys), self.value)
        assert answer.succeeded, answer

    def get_clerk_blocking(self, clerk: Any) -> None:
        answer = clerk.get(random.choice(self.keys))
        assert len(answer.value) == VALUE_BYTES, answer

    def put_batch_clerk_blocking(self, clerk: Any) -> None:
        keys = random.choices(self.keys, k=self.batch_size)
        for answer in clerk.put_many([(key, self.value) for key in keys]):
            assert answer.succeeded, answer

    def get_batch_clerk_blocking(self, clerk: Any) -> None:
        for answer in clerk.get_many(random.choices(self.keys, k=self.batch_size)):
            assert len(answer.value) == VALUE_BYTES, answer


async def repeat(call: Callable[[Any], Awaitable[None]], kv: Any, end: float) -> list[float]:
    """Returns the latencies in microseconds."""
    latencies = []
    while (start := time.monotonic()) < end:
        await call(kv)
        latencies.append((time.monotonic() - start) * 1e6)
    return latencies


def repeat_blocking(call: Callable[[Any], None], kv: Any, end: float) -> list[float]:
    latencies = []
    while (start := time.monotonic()) < end:
        call(kv)
        latencies.append((time.monotonic() - start) * 1e6)
    return latencies


def open_channel(address: str, arguments: argparse.Namespace) -> Any:
    options = [("grpc.enable_http_proxy", 0)]
    library = grpc if arguments.blocking else grpc.aio
    if cacert := arguments.cacert:
        return library.secure_channel(address, grpc.ssl_channel_credentials(cacert.read_bytes()), options)
    return library.insecure_channel(address, options)


def open_clerk(arguments: argparse.Namespace) -> Any:
    tls = distribkv.Tls(arguments.cacert) if arguments.cacert else None
    clerk = distribkv.Clerk if arguments.blocking else distribkv.AsyncClerk
    return clerk(
        arguments.endpoints, tls=tls, user=arguments.user, password=arguments.user, timeout=TIMEOUT_SECONDS
    )


async def measure(arguments: argparse.Namespace) -> dict[str, object]:
    load = Load(arguments.keys, arguments.batch_size, arguments.token)
    forms = {"_batch": arguments.batch_size, "_clerk": arguments.clerk, "_blocking": arguments.blocking}
    name = arguments.workload + "".join(form for form, is_chosen in forms.items() if is_chosen)
    call = getattr(load, name, None) or sys.exit(f"these flags ask for {name}, which is no workload")
    if arguments.clerk:
        channels = stubs = [open_clerk(arguments)]
    else:
        channels = [open_channel(address, arguments) for address in arguments.endpoints.split(",")]
        stubs = [services.KVStub(channel) for channel in channels]
    for kv in stubs * (1 if arguments.batch_size else WARMUP_OPERATIONS):
        if pending := call(kv):
            await pending
    # The runner starts to count the nodes' CPU time at this line.
    print(f"grpcio {grpc.__version__}\n  connected {len(stubs)} up", file=sys.stderr, flush=True)

    start, cpu_before = time.monotonic(), time.process_time()
    end = start + arguments.seconds
    callers = [stubs[task % len(stubs)] for task in range(arguments.in_flight)]
    if arguments.blocking:
        with ThreadPoolExecutor(len(callers)) as threads:
            latencies_of_tasks = list(threads.map(lambda kv: repeat_blocking(call, kv, end), callers))
    else:
        latencies_of_tasks = await asyncio.gather(*(repeat(call, kv, end) for kv in callers))
    seconds, cpu_seconds = time.monotonic() - start, time.process_time() - cpu_before
    for channel in channels:
        if pending := channel.close():
            await pending

    latencies = sorted(latency for of_task in latencies_of_tasks for latency in of_task)
    calls = len(latencies)
    percentiles = {"p50": latencies[calls // 2], "p99": latencies[calls * 99 // 100], "max": latencies[-1]}
    operations = calls * max(1, arguments.batch_size)
    return {
        "operations": operations,
        "throughput_per_s": operations / seconds,
        "own_cpu_us_per_op": cpu_seconds * 1e6 / operations,
        "latency_us": percentiles,
    }


if __name__ == "__main__":
    print(json.dumps(asyncio.run(measure(ARGUMENTS))))
