"""The session of one shard, which has at most one batch in flight.

Each request id acknowledges all earlier ones, so the shard refuses a late copy of an abandoned batch. That
works only within one session. So a session is replaced only after the shard has reported its end.
"""

from contextlib import suppress

from . import _wire as wire
from ._clock import monotonic
from ._cluster import Cluster
from ._connection import Connection, Credential
from ._status import AttemptError
from ._wire import pb

# Covers the time that a shard takes to notice an expired session.
EXPIRY_DELAY = 1.0
# With this feature, a shard ends a session before its user is told so.
ORDERED_ENDS = "ordered-session-ends"
# A stored answer above this size counts against the memory of its shard, so it is acknowledged at once.
# The node's limit is 4 KiB in its own encoding.
SMALL_ANSWER_BYTES_MAX = (4 << 10) - 256
ACKNOWLEDGE_ATTEMPTS_MAX = 3


def stamp(session: int, sequence: int) -> bytes:
    """Returns a ShardBatchRequest with only the request id."""
    request_id = pb.RequestId(session=session, sequence=sequence, acknowledged=sequence - 1)
    return pb.ShardBatchRequest(id=request_id).SerializeToString()


class Session:
    def __init__(self, cluster: Cluster, shard: int) -> None:
        # Whether a batch with a lost attempt is neither answered nor fenced.
        self.is_in_doubt = False
        # When the latest answered request was sent and answered. The shard counts from a time in between.
        self._used_at = self._answered_at = 0.0
        # The attempts that remain to acknowledge a large answer. Otherwise it ends with the session.
        self.acknowledge_attempts = 0
        self._owner = Credential()
        self._cluster = cluster
        self._shard = shard
        self.id: int | None = None
        self._sequence = 0

    async def prepare(self, connection: Connection, key: bytes, timeout: float) -> None:
        """Opens or renews the session, so that half of its time to live remains for retries."""
        now = monotonic()
        ttl = self._cluster.options.session_ttl
        if self.id is not None and (self.is_in_doubt or now > self._used_at + ttl / 2):
            await self._keep_alive(connection, timeout)
        if self.id is None:
            request = pb.OpenSessionRequest(key=key, ttl_ms=round(ttl * 1000)).SerializeToString()
            self.id = (await self._cluster.call(connection, wire.OPEN, request, timeout, self._owner)).session
            self.confirm(now)

    async def acknowledge(self, timeout: float) -> None:
        """Makes one attempt to free a large stored answer."""
        self.acknowledge_attempts -= 1
        connection = await self._cluster.connect(self._shard, timeout)
        if self.id is not None:
            await self._keep_alive(connection, timeout)

    async def _keep_alive(self, connection: Connection, timeout: float) -> None:
        """Acknowledges all batches. It returns only if the session is renewed, or may be replaced."""
        assert self.id is not None
        sent_at, used = monotonic(), Credential()
        request = pb.KeepAliveRequest(session=self.id, acknowledged=self._sequence).SerializeToString()
        try:
            await self._cluster.call(connection, wire.KEEP_ALIVE, request, timeout, used)
            self.confirm(sent_at)
        except AttemptError as failure:
            if failure.is_session_expired:
                if self.is_in_doubt and not used.conflicts_with(self._owner):
                    with suppress(AttemptError):
                        features = await connection.call(wire.FEATURES, b"", timeout)
                        self.is_in_doubt = ORDERED_ENDS not in features.enabled
                self.end()
            if self.id is not None:
                raise

    def next_stamp(self) -> bytes:
        assert self.id is not None
        self._sequence += 1
        return stamp(self.id, self._sequence)

    def progress(self) -> tuple[int, float, float]:
        return self._sequence, self._used_at, self._answered_at

    def resume(self, sequence: int, used_at: float, answered_at: float) -> None:
        """Continues after the batches that callers have sent themselves."""
        self._sequence, self._used_at, self._answered_at = sequence, used_at, answered_at

    def confirm(self, sent_at: float, answer_bytes: int = 0) -> None:
        """Records that the shard has answered the latest request."""
        self._used_at = sent_at
        self._answered_at = monotonic()
        self.is_in_doubt = False
        self.acknowledge_attempts = ACKNOWLEDGE_ATTEMPTS_MAX if answer_bytes > SMALL_ANSWER_BYTES_MAX else 0

    def end(self) -> None:
        """Handles a report that the session has expired.

        Another user gets that report too, and without `ORDERED_ENDS` so does the owner after `auth enable` or
        `auth disable`. The shard then still has the session, and would apply a batch that a node holds.
        """
        expires_at = self._answered_at + self._cluster.options.session_ttl + EXPIRY_DELAY
        if not self.is_in_doubt or monotonic() >= expires_at:
            self.forget()

    def forget(self) -> None:
        self.id = None
        self._sequence = self.acknowledge_attempts = 0

    async def close(self) -> None:
        """Makes one attempt. After a failure, the session expires by itself."""
        if self.id is not None and (connection := self._cluster.ready_connection(self._shard)):
            request = pb.CloseSessionRequest(session=self.id).SerializeToString()
            with suppress(AttemptError):
                await connection.call(wire.CLOSE, request, self._cluster.options.attempt_timeout)
