"""Chooses the node for an attempt: the connections, the routing table and the cluster's identity.

Invariants:
- Only the endpoints define the cluster. An advertised address never does.
- No attempt waits for a connection while another one is ready, because every node forwards to the leader.
- A node that fails an attempt loses its connections. A TCP proxy can then choose another node.
- A proxy ends connections routinely, with GOAWAY. That blames no node, unless the immediate redial fails.
- An attempt that a caller's deadline has cut short blames no node. A probe decides.
- After a silent attempt, a NAT may have dropped all quiet connections. These suspects get no calls while they
  are probed and dialed again, but they still prevent the adoption of another cluster.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from grpc import StatusCode

from . import _clock, _log
from . import _wire as wire
from ._clock import monotonic
from ._connection import Connection, Credential, Identity
from ._dial import Dialer
from ._errors import NotFinalizedError, UnavailableError
from ._network import Network
from ._options import Options, host_and_port
from ._status import AttemptError, ended
from ._wire import Method, pb

# How long silent endpoints get to return, before the Clerk moves to the cluster of another endpoint.
GRACE_TIME = 5.0
REFRESH_PAUSE = 1.0
DIAL_PAUSE_MIN = 0.05
ENDPOINT_PAUSE_MAX = 0.5
ADVERTISED_PAUSE_MAX = 5.0
# How grpcio, a proxy and a node report that the time of an attempt is over.
TIMEOUT_CODES = (StatusCode.DEADLINE_EXCEEDED, StatusCode.CANCELLED, StatusCode.UNKNOWN)


class Cluster:
    def __init__(
        self,
        options: Options,
        network: Network,
        on_changed: Callable[[], None],
        on_replaced: Callable[[], None],
    ) -> None:
        self.options = options
        # Empty until `connect` has succeeded. It changes only with the identity.
        self.shard_of_slot: list[int] = []
        self._dialer = Dialer(options, network, self.spawn)
        self._on_changed = on_changed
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
        self._dial_durations: dict[str, float] = {}
        self._redials: set[asyncio.Task[None]] = set()
        self._probes: dict[Connection, asyncio.Task[None]] = {}
        # One task for each suspect.
        self._suspects: set[asyncio.Task[None]] = set()
        self._failed_ips: dict[str, str] = {}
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
        for task in (*self._dials.values(), *self._probes.values(), *self._suspects):
            task.cancel()
        for connection in list(self._connections.values()):
            self._remove(connection)
            connection.retire()
        deadline = monotonic() + self.options.attempt_timeout
        while self._tasks and monotonic() < deadline:
            await _clock.wait(self._tasks, deadline - monotonic())

    def explain(self, failure: AttemptError) -> str:
        """The message for a call whose time is over."""
        return "; ".join([failure.message, *([] if self._connections else self._dialer.pending_lookups())])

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
            self._redial(connection)
        return None

    def is_best(self, connection: Connection, shard: int) -> bool:
        """Whether the shard's next attempt would use this connection, provided that it is ready."""
        leader = self._connections.get(self._addresses.get(self._leaders.get(shard, 0), ""))
        return connection is (leader or self._connections.get(connection.address))

    async def call[R](
        self,
        connection: Connection,
        method: Method[R],
        request: bytes,
        timeout: float,
        used: Credential | None = None,
    ) -> R:
        try:
            response = await connection.call(method, request, timeout, used)
        except AttemptError as failure:
            self.on_failure(connection, failure, timeout)
            raise
        # A node reports its table even if its cluster is lost.
        self._has_served |= method != wire.SHARDS
        return response

    def on_failure(self, connection: Connection, failure: AttemptError, timeout: float) -> None:
        if failure.error is not UnavailableError or failure.is_session_expired:
            return
        base = self.options.attempt_timeout
        if timeout >= base or failure.code not in TIMEOUT_CODES:
            self._leave(connection, failure, timeout)
        elif connection not in self._probes:
            self._probes[connection] = self.spawn(self._probe(connection, max(base - timeout, base / 4)))
            self._probes[connection].add_done_callback(lambda _: self._probes.pop(connection))

    async def _probe(self, connection: Connection, timeout: float) -> None:
        try:
            await connection.probe(timeout)
        except AttemptError as failure:
            self._leave(connection, failure, timeout)

    def set_leader(self, shard: int, node_id: int) -> None:
        self._leaders[shard] = node_id
        self._is_table_stale |= node_id not in self._addresses

    def _install(self, table: pb.ShardsResponse) -> None:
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
        self._failed_ips = {address: ip for address, ip in self._failed_ips.items() if address in known}
        self._dial_durations = {it: time for it, time in self._dial_durations.items() if it in known}

    def _known_addresses(self) -> list[str]:
        return [*self.options.endpoints, *filter(None, self._addresses.values())]

    def _leave(self, failed: Connection, failure: AttemptError, timeout: float) -> None:
        if self._connections.get(failed.address) is not failed:
            return
        if failure.is_disconnect:
            self._redial(failed)
            return
        _log.node_lost(failed.address, failure)
        self._leaders = {shard: node for shard, node in self._leaders.items() if node != failed.node_id}
        is_silent = failure.code == StatusCode.DEADLINE_EXCEEDED
        for connection in list(self._connections.values()):
            has_failed = connection.node_id == failed.node_id
            if has_failed:
                self._pauses[connection.address] = DIAL_PAUSE_MIN
                self._failed_ips[connection.address] = connection.ip
            if is_silent and (has_failed or connection.answered_at < monotonic() - timeout / 2):
                self._suspect(connection, has_failed)
            elif has_failed:
                self._remove(connection)
                connection.retire()

    def _redial(self, connection: Connection) -> None:
        self._remove(connection)
        connection.retire()
        self._pauses.pop(connection.address, None)
        self._start_dial(connection.address, connection)
        task = self._dials[connection.address]
        self._redials.add(task)
        task.add_done_callback(self._redials.discard)

    def _suspect(self, connection: Connection, has_failed: bool) -> None:
        async def clear() -> None:
            try:
                await connection.probe(self.options.attempt_timeout)
            except AttemptError:
                return
            # A new connection may reach a better node.
            if has_failed and (dial := self._dials.get(connection.address)):
                await _clock.wait([dial], self.options.attempt_timeout)
            connection.is_suspect = not self._add(connection)

        def release(task: asyncio.Task[None]) -> None:
            self._suspects.remove(task)
            if connection.is_suspect:
                connection.retire()

        connection.is_suspect = True
        self._remove(connection)
        self._start_dial(connection.address)
        task = self.spawn(clear())
        self._suspects.add(task)
        task.add_done_callback(release)

    def _add(self, connection: Connection) -> bool:
        """Returns false if the address already has a connection."""
        self._doubted_at = None
        self._strangers.clear()
        self._endpoint_failures.pop(connection.address, None)
        self._on_changed()
        return self._connections.setdefault(connection.address, connection) is connection

    def _remove(self, connection: Connection) -> None:
        del self._connections[connection.address]
        self._is_table_stale = True
        self._on_changed()

    async def _dial_all(self) -> Connection:
        for address in self._known_addresses():
            self._start_dial(address)
        pending = {*self._dials.values(), *self._suspects}
        _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        # The failed dial of another address must not make a call pause during a redial.
        while not self._connections and pending & self._redials:
            _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        if connection := self.ready_connection(None):
            return connection
        failures = self._endpoint_failures
        message = "; ".join(failure.message for failure in failures.values()) or "no endpoint has answered"
        too_old = {address for address, failure in failures.items() if failure.error is NotFinalizedError}
        is_final = too_old.issuperset(self.options.endpoints)
        error = NotFinalizedError if is_final else UnavailableError
        raise AttemptError(message, error, address=",".join(failures), method=wire.IDENTIFY)

    def _start_dial(self, address: str, previous: Connection | None = None) -> None:
        if address not in self._connections and (address not in self._dials or self._dials[address].done()):
            self._dials[address] = self.spawn(self._dial(address, previous))

    async def _dial(self, address: str, previous: Connection | None) -> None:
        """`previous` is the connection that has just ended."""
        is_endpoint = address in self.options.endpoints
        pause = self._pauses.pop(address, 0.0)
        connection = None
        try:
            await _clock.sleep(pause)
            connection, all_answered = await self._timed_dial(address)
            if previous and previous.identity == connection.identity:
                # Every node of the cluster accepts the token, and a login is slow.
                connection.metadata = previous.metadata
            elif previous:
                _log.node_lost(address, ended(address))
            if is_endpoint:
                self._learn_identity(address, connection.identity, all_answered)
            if connection.identity != self._identity:
                raise AttemptError(f"{address}: a node of another cluster has this address")
            self._add(connection)
        except AttemptError as failure:
            if previous and not connection:
                _log.node_lost(address, failure)
            pause_max = ENDPOINT_PAUSE_MAX if is_endpoint else ADVERTISED_PAUSE_MAX
            self._pauses[address] = min(max(2 * pause, DIAL_PAUSE_MIN), pause_max)
            self._is_table_stale = True
            if is_endpoint:
                self._endpoint_failures[address] = failure
        finally:
            del self._dials[address]
            if connection and self._connections.get(address) is not connection:
                connection.retire()

    async def _timed_dial(self, address: str) -> tuple[Connection, bool]:
        failed_ip = self._failed_ips.pop(address, None)
        last_duration = self._dial_durations.get(address, 0.0)
        started = monotonic()
        try:
            return await self._dialer.dial(
                address, failed_ip, last_duration, lambda its: self._identity in (None, its)
            )
        finally:
            self._dial_durations[address] = monotonic() - started

    def _learn_identity(self, endpoint: str, identity: Identity, all_answered: bool) -> None:
        """Moves to the endpoint's cluster if the Clerk's own is gone, as after a wipe or a restore."""
        self._identity = self._identity or identity
        if identity == self._identity or self._suspects or self.ready_connection(None):
            return
        if all_answered:
            self._strangers.add(endpoint)
        self._doubted_at = self._doubted_at or monotonic()
        is_unanimous = self._strangers.issuperset(self.options.endpoints)
        if is_unanimous or not self._has_served or monotonic() >= self._doubted_at + GRACE_TIME:
            self._identity = identity
            self.shard_of_slot = []
            self._addresses = {}
            self._on_replaced()
            _log.adopted(endpoint, identity.instance)
