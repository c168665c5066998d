"""Chooses the node for an attempt: the connections, the routing table and the cluster's identity.

Invariants:
- Only the endpoints define the cluster. An advertised address never does.
- No attempt waits for a connection while another one is ready, because every node forwards to the leader.
- A node that fails an attempt loses its connections. A TCP proxy can then choose another node.
"""

import asyncio
from collections.abc import Callable, Coroutine
from time import monotonic
from typing import Any

from . import _wire as wire
from ._connection import Connection, Credential, Identity
from ._errors import NotFinalizedError, UnavailableError
from ._options import Options, host_and_port
from ._status import AttemptError
from ._wire import Message

# How long silent endpoints get to return, before the Clerk moves to the cluster of another endpoint.
GRACE_TIME = 5.0
REFRESH_PAUSE = 1.0
CONNECT_TIMEOUT_MIN = 1.0
DIAL_PAUSE_MIN = 0.05
ENDPOINT_PAUSE_MAX = 0.5
ADVERTISED_PAUSE_MAX = 5.0


class Cluster:
    def __init__(self, options: Options, on_replaced: Callable[[], None]) -> None:
        self.options = options
        # Empty until `connect` has succeeded. It changes only with the identity.
        self.shard_of_slot: list[int] = []
        self._on_replaced = on_replaced
        self._identity: Identity | None = None
        self._has_served = False
        self._doubted_at: float | None = None
        self._strangers: set[str] = set()
        self._leaders: dict[int | None, int] = {}
        self._addresses: dict[int, str] = {}
        self._is_table_stale = False
        self._refreshed_at = 0.0
        # The oldest comes first, so a node that has failed is the last choice.
        self._connections: dict[str, Connection] = {}
        self._dials: dict[str, asyncio.Task[None]] = {}
        self._pauses: dict[str, float] = {}
        self._endpoint_failures: dict[str, AttemptError] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Starts a task that `close` waits for."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def close(self) -> None:
        for dial in self._dials.values():
            dial.cancel()
        for connection in list(self._connections.values()):
            self._discard(connection)
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=self.options.attempt_timeout)

    async def connect(self, shard: int | None, timeout: float) -> Connection:
        """Returns a connection, to the shard's leader if possible, and keeps the routing table current."""
        connection = self.ready_connection(shard) or await self._dial_all()
        is_due = self._is_table_stale and monotonic() > self._refreshed_at + REFRESH_PAUSE
        if is_due or not self.shard_of_slot:
            self._refreshed_at = monotonic()
            table = await self.call(connection, wire.SHARDS, b"", timeout)
            if connection.identity != self._identity:
                raise AttemptError("the endpoints now lead to another cluster")
            self._install(table)
        return connection

    def ready_connection(self, shard: int | None) -> Connection | None:
        leader = self._addresses.get(self._leaders.get(shard, 0), "")
        if leader:
            self._start_dial(leader)
        while self._connections:
            connection = self._connections.get(leader) or next(iter(self._connections.values()))
            if connection.is_ready():
                return connection
            self._discard(connection)
        return None

    async def call(
        self,
        connection: Connection,
        path: str,
        request: bytes,
        timeout: float,
        used: Credential | None = None,
    ) -> Message:
        try:
            response = await connection.call(path, request, timeout, used)
        except AttemptError as failure:
            if failure.error is UnavailableError and not failure.is_session_expired:
                self._leave(connection)
            raise
        # A node reports its table even if its cluster is lost.
        self._has_served |= path != wire.SHARDS
        return response

    def set_leader(self, shard: int, node_id: int) -> None:
        self._leaders[shard] = node_id
        self._is_table_stale |= node_id not in self._addresses

    def _install(self, table: Message) -> None:
        if not self.shard_of_slot:
            shards = sorted(table.shards, key=lambda info: info.first_slot)
            ranges = [
                (info.shard, range(wire.SLOTS)[info.first_slot : info.last_slot + 1]) for info in shards
            ]
            if sum(len(slots) for _, slots in ranges) != wire.SLOTS:
                raise AttemptError("the routing table does not cover all slots")
            self.shard_of_slot = [shard for shard, slots in ranges for _ in slots]
            self._leaders = {info.shard: info.leader for info in shards}
        self._addresses = {node.node_id: host_and_port(node.address) or "" for node in table.nodes}
        self._is_table_stale = False
        known = self._known_addresses()
        self._pauses = {address: pause for address, pause in self._pauses.items() if address in known}

    def _known_addresses(self) -> list[str]:
        return [*self.options.endpoints, *filter(None, self._addresses.values())]

    def _leave(self, failed: Connection) -> None:
        if self._connections.get(failed.address) is not failed:
            return
        self._leaders = {shard: node for shard, node in self._leaders.items() if node != failed.node_id}
        for connection in list(self._connections.values()):
            if connection.node_id == failed.node_id:
                self._pauses[connection.address] = DIAL_PAUSE_MIN
                self._discard(connection)

    def _discard(self, connection: Connection) -> None:
        del self._connections[connection.address]
        self._is_table_stale = True
        self.spawn(connection.retire())

    async def _dial_all(self) -> Connection:
        for address in self._known_addresses():
            self._start_dial(address)
        await asyncio.wait(self._dials.values(), return_when=asyncio.FIRST_COMPLETED)
        if connection := self.ready_connection(None):
            return connection
        failures = self._endpoint_failures
        message = "; ".join(failure.message for failure in failures.values()) or "no endpoint has answered"
        too_old = {address for address, failure in failures.items() if failure.error is NotFinalizedError}
        is_final = too_old.issuperset(self.options.endpoints)
        raise AttemptError(message, NotFinalizedError if is_final else UnavailableError)

    def _start_dial(self, address: str) -> None:
        if address not in self._connections and (address not in self._dials or self._dials[address].done()):
            self._dials[address] = self.spawn(self._dial(address))

    async def _dial(self, address: str) -> None:
        is_endpoint = address in self.options.endpoints
        pause = self._pauses.pop(address, 0.0)
        connection = None
        try:
            await asyncio.sleep(pause)
            connection = Connection(address, self.options)
            await connection.identify(max(self.options.attempt_timeout, CONNECT_TIMEOUT_MIN))
            if is_endpoint:
                self._learn_identity(address, connection.identity)
            if connection.identity != self._identity:
                raise AttemptError(f"{address}: a node of another cluster has this address")
            self._doubted_at = None
            self._strangers.clear()
            self._endpoint_failures.pop(address, None)
            self._connections[address] = connection
        except AttemptError as failure:
            pause_max = ENDPOINT_PAUSE_MAX if is_endpoint else ADVERTISED_PAUSE_MAX
            self._pauses[address] = min(max(2 * pause, DIAL_PAUSE_MIN), pause_max)
            self._is_table_stale = True
            if is_endpoint:
                self._endpoint_failures[address] = failure
        finally:
            del self._dials[address]
            if connection and address not in self._connections:
                await connection.retire()

    def _learn_identity(self, endpoint: str, identity: Identity) -> None:
        """Moves to the endpoint's cluster if the Clerk's own is gone, as after a wipe or a restore."""
        self._identity = self._identity or identity
        if identity == self._identity or self.ready_connection(None):
            return
        self._strangers.add(endpoint)
        self._doubted_at = self._doubted_at or monotonic()
        is_unanimous = self._strangers.issuperset(self.options.endpoints)
        if is_unanimous or not self._has_served or monotonic() >= self._doubted_at + GRACE_TIME:
            self._identity = identity
            self.shard_of_slot = []
            self._addresses = {}
            self._on_replaced()
