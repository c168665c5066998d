"""The session of one shard, which has at most one batch in flight.

Each request id acknowledges all earlier ones, so the shard refuses a late copy of an abandoned batch. That
works only within one session. So a session is replaced only after the shard has reported its end.
"""

from contextlib import suppress
from time import monotonic

from . import _wire as wire
from ._cluster import Cluster
from ._connection import Connection
from ._status import AttemptError
from ._wire import pb

# Covers the time that a shard takes to notice an expired session.
EXPIRY_DELAY = 1.0


class Session:
    def __init__(self, cluster: Cluster, shard: int) -> None:
        # Whether a batch with a lost attempt is neither answered nor fenced.
        self.is_in_doubt = False
        # When the latest answered request was sent and answered. The shard counts from a time in between.
        self._used_at = self._answered_at = 0.0
        self._cluster = cluster
        self._shard = shard
        self._id: int | None = None
        self._sequence = 0

    async def prepare(self, connection: Connection, key: bytes, timeout: float) -> None:
        """Opens or renews the session, so that half of its time to live remains for retries."""
        now = monotonic()
        ttl = self._cluster.options.session_ttl
        if self._id is not None and (self.is_in_doubt or now > self._used_at + ttl / 2):
            request = pb.KeepAliveRequest(session=self._id, acknowledged=self._sequence).SerializeToString()
            try:
                await self._cluster.call(connection, wire.KEEP_ALIVE, request, timeout)
                self.confirm(now)
            except AttemptError as failure:
                if failure.is_session_expired:
                    self.end()
                if self._id is not None:
                    raise
        if self._id is None:
            request = pb.OpenSessionRequest(key=key, ttl_ms=round(ttl * 1000)).SerializeToString()
            self._id = (await self._cluster.call(connection, wire.OPEN, request, timeout)).session
            self.confirm(now)

    def next_stamp(self) -> bytes:
        """Returns a ShardBatchRequest with only the next request id."""
        self._sequence += 1
        request_id = {"session": self._id, "sequence": self._sequence, "acknowledged": self._sequence - 1}
        stamp: bytes = pb.ShardBatchRequest(id=request_id).SerializeToString()
        return stamp

    def confirm(self, sent_at: float) -> None:
        """Records that the shard has answered the latest request."""
        self._used_at = sent_at
        self._answered_at = monotonic()
        self.is_in_doubt = False

    def end(self) -> None:
        """Handles a report that the session has expired.

        After `auth enable` or `auth disable`, that report is early: the shard still has the session, and
        would apply a batch that a node has accepted before.
        """
        expires_at = self._answered_at + self._cluster.options.session_ttl + EXPIRY_DELAY
        if not self.is_in_doubt or monotonic() >= expires_at:
            self.forget()

    def forget(self) -> None:
        self._id = None
        self._sequence = 0

    async def close(self) -> None:
        """Makes one attempt. After a failure, the session expires by itself."""
        if self._id is not None and (connection := self._cluster.ready_connection(self._shard)):
            request = pb.CloseSessionRequest(session=self._id).SerializeToString()
            with suppress(AttemptError):
                await connection.call(wire.CLOSE, request, self._cluster.options.attempt_timeout)
