"""A node in the test's process. It has sessions, appends and gets, and faults that a test scripts."""

import asyncio
from collections import defaultdict, deque
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from zlib import crc32

import grpc
from grpc import StatusCode

import distribkv as kv
from distribkv import _wire as wire
from distribkv._wire import pb

RESPONSES = {method: type(method.parse(b"")) for method in wire.UNARY} | {wire.SCAN: pb.ScanResponse}


class StatusError(Exception):
    """Without a reason it has no trailer, like the status of a proxy. Bytes are the whole trailer."""

    def __init__(self, code, reason=0):
        self.code, self.reason = code, reason


def refuse(code, reason=0):
    async def fault(_node, _request):
        raise StatusError(code, reason)

    return fault


async def lose_answer(node, request):
    node.apply(request)
    raise StatusError(StatusCode.UNAVAILABLE, None)


async def hang(_node, _request):
    await asyncio.sleep(60)


class Node(grpc.GenericRpcHandler):
    def __init__(self, instance=1, node_id=1, options=()):
        self.options = options
        self.wipe(instance, shards=1)
        self.node_id = node_id
        self.leader = self
        self.outcomes_max = 512
        self.features = ["shard-batches"]
        # Each replaces the handling of one ShardBatch.
        self.faults = deque()
        self.paths, self.batches, self.peers, self.timeouts = [], [], [], []
        self.frozen_peers = set()
        self.frozen_paths = set()

    def wipe(self, instance, shards):
        self.instance, self.shards = instance, shards
        self.values = defaultdict(bytes)
        self.sessions = {}
        self.opened = 0

    async def start(self, address="127.0.0.1:0"):
        self.server = grpc.aio.server(handlers=[self], options=self.options)
        self.address = f"{address.split(':')[0]}:{self.server.add_insecure_port(address)}"
        await self.server.start()

    async def __aenter__(self):
        await self.start()
        return self

    async def __aexit__(self, *_):
        await self.server.stop(None)

    def service(self, details):
        return grpc.unary_unary_rpc_method_handler(partial(self.handle, details.method))

    async def handle(self, path, data, context):
        self.paths.append(path)
        self.peers.append(context.peer())
        self.timeouts.append(context.time_remaining())
        if context.peer() in self.frozen_peers or path in self.frozen_paths:
            await hang(self, data)
        try:
            instance = dict(context.invocation_metadata()).get("distribkv-instance", self.instance)
            if int(instance) != self.instance:
                raise StatusError(StatusCode.UNAVAILABLE, pb.REASON_SESSION_EXPIRED)
            return RESPONSES[path](**await self.answer(path, data)).SerializeToString()
        except StatusError as status:
            reason = status.reason
            error = reason if isinstance(reason, bytes) else pb.Error(reason=reason).SerializeToString()
            trailer = ("distribkv-error-bin", error)
            await context.abort(status.code, "scripted", () if status.reason is None else (trailer,))

    async def answer(self, path, data):
        match path:
            case wire.IDENTIFY:
                return {"cluster_id": 7, "instance": self.instance, "node_id": self.node_id}
            case wire.SHARDS:
                size, leader = wire.SLOTS // self.shards, self.leader.node_id
                shards = [
                    {"shard": n, "first_slot": n * size, "last_slot": (n + 1) * size - 1, "leader": leader}
                    for n in range(self.shards)
                ]
                return {"shards": shards, "nodes": [{"node_id": leader, "address": self.leader.address}]}
            case wire.AUTHENTICATE:
                return {"token": "token"}
            case wire.FEATURES:
                return {"enabled": self.features}
            case wire.OPEN:
                self.opened += 1
                self.sessions[self.opened] = {"acknowledged": 0}
                return {"session": self.opened}
            case wire.KEEP_ALIVE:
                self.touch(pb.KeepAliveRequest.FromString(data))
            case wire.CLOSE:
                self.sessions.pop(pb.CloseSessionRequest.FromString(data).session, None)
            case wire.SHARD_BATCH:
                request = pb.ShardBatchRequest.FromString(data)
                self.batches.append(request)
                return await self.faults.popleft()(self, request) if self.faults else self.apply(request)
        return {}

    def touch(self, stamp):
        if stamp.session not in self.sessions:
            raise StatusError(StatusCode.FAILED_PRECONDITION, pb.REASON_SESSION_EXPIRED)
        session = self.sessions[stamp.session]
        session["acknowledged"] = max(session["acknowledged"], stamp.acknowledged)
        return session

    def apply(self, request):
        keys = [operation.append.key or operation.get.key for operation in request.operations]
        if len({crc32(key) % wire.SLOTS * self.shards // wire.SLOTS for key in keys}) > 1:
            raise StatusError(StatusCode.INVALID_ARGUMENT, pb.REASON_CROSS_SHARD)
        if b"denied" in keys:
            raise StatusError(StatusCode.PERMISSION_DENIED)
        if not request.HasField("id"):
            return self.execute(request)
        session, sequence = self.touch(request.id), request.id.sequence
        if sequence <= session["acknowledged"]:
            raise StatusError(StatusCode.FAILED_PRECONDITION, pb.REASON_SEQUENCE_FORGOTTEN)
        if sequence not in session:
            session[sequence] = self.execute(request)
        return session[sequence]

    def execute(self, request):
        outcomes = []
        for operation in request.operations[: self.outcomes_max]:
            if key := operation.append.key:
                self.values[key] += operation.append.value
                outcomes.append({"append": {"succeeded": True, "length": len(self.values[key])}})
            else:
                key = operation.get.key
                outcomes.append({"get": {"kv": {"key": key, "value": self.values.get(key)}}})
        return {"outcomes": outcomes, "header": {"node_id": self.leader.node_id}}


class ThreadedClerk:
    """A blocking Clerk with the interface of `AsyncClerk`."""

    def __init__(self, *arguments, **options):
        self.clerk = kv.Clerk(*arguments, **options)

    def __getattr__(self, name):
        return partial(asyncio.to_thread, getattr(self.clerk, name))

    async def scan(self, **options):
        for found in await asyncio.to_thread(list, self.clerk.scan(**options)):
            yield found

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        await self.close()


def side_by_side(coroutines):
    async def main():
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(64))
        for error in await asyncio.wait_for(asyncio.gather(*coroutines, return_exceptions=True), 60):
            if error:
                raise error

    asyncio.run(main())


def both_clerks(test):
    """Runs a coroutine with each class of Clerks."""
    return lambda: side_by_side(map(test, [kv.AsyncClerk, ThreadedClerk]))


async def until(condition, action=None):
    while not condition():
        if action:
            await action()
        await asyncio.sleep(0.01)
