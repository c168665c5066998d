"""One connection to a node, with its identity and its login.

Invariant: credentials and keys go only over the transport that has answered Identify. gRPC would reconnect
by itself, possibly to another cluster, so a channel that is no longer ready is never used again.
"""

import asyncio
import re
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, NamedTuple

from grpc import StatusCode

from . import _wire as wire
from ._clock import monotonic
from ._errors import OverloadedError, UnauthenticatedError
from ._network import Channel, Metadata, Target
from ._options import Options
from ._status import AttemptError, ended
from ._wire import Method, pb

Spawn = Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]

# In TLS 1.3, a node refuses a certificate after the client's handshake. grpcio hides the alert behind these.
CLOSED_BY_NODE = re.compile("TSI_DATA_CORRUPTED|ALERT|Socket closed|Broken pipe|reset by peer|nwrap failed")


class Identity(NamedTuple):
    cluster_id: int
    instance: int


@dataclass
class Credential:
    """The source from which a node takes the user of a request: the login, a certificate, or none."""

    source: bytes | None = None

    def conflicts_with(self, other: Credential) -> bool:
        """Whether they may name two users. A request without one passes only while access control is off."""
        return bool(self.source and other.source) and self != other


class Connection:
    def __init__(self, target: Target, channel: Channel, options: Options, spawn: Spawn) -> None:
        self.address = target.address
        self.ip = target.ip
        self.channel = channel
        self.identity = Identity(0, 0)
        self.node_id = 0
        self.answered_at = 0.0
        # While this is set, it sends only probes.
        self.is_suspect = False
        # That of the next request, or None if a login is needed.
        self.metadata: Metadata | None = None
        self._options = options
        self._spawn = spawn
        self._anonymous: Metadata = ()
        self._login_lock = asyncio.Lock()
        self._wrong_password: str | None = None
        self._calls = 0
        self._is_retired = False

    def is_ready(self) -> bool:
        return not self._is_retired and self.channel.is_ready()

    def retire(self) -> None:
        """Refuses new calls. The last running call closes the channel."""
        self._is_retired = True
        if self._calls == 0:
            self._spawn(self.channel.close())

    async def identify(self, timeout: float) -> None:
        try:
            response = await self.channel.send(wire.IDENTIFY, b"", timeout, ())
        except AttemptError as failure:
            if self._options.tls and CLOSED_BY_NODE.search(failure.message):
                if self.channel.certificate:
                    failure.message += " (the node may refuse the client certificate: check its CA and dates)"
                else:
                    failure.message += " (the node may require a client certificate: give Tls a cert and key)"
            raise
        if not response.instance:
            raise AttemptError(f"{self.address}: the node has not joined its cluster yet")
        if response.keyspace_id:
            raise AttemptError(f"{self.address}: this address serves an etcd keyspace, not the native API")
        self.identity = Identity(response.cluster_id, response.instance)
        self.node_id = response.node_id
        self.answered_at = monotonic()
        # An HTTP/2 proxy keeps the connection while the cluster behind it is replaced.
        self._anonymous = (("distribkv-instance", str(response.instance)),)
        if self._options.user is None:
            self.metadata = self._anonymous

    async def probe(self, timeout: float) -> None:
        """Raises `AttemptError` unless the same cluster still answers."""
        response = await self.send(wire.IDENTIFY, b"", timeout, ())
        if Identity(response.cluster_id, response.instance) != self.identity:
            raise ended(self.address)

    async def call[R](
        self, method: Method[R], request: bytes, timeout: float, used: Credential | None = None
    ) -> R:
        """Makes one attempt. If the node refuses the token, it logs in and repeats the request once.

        `used` receives the credential of the last request, also after a failure.
        """
        metadata = await self._valid_metadata(timeout, used)
        try:
            return await self.send(method, request, timeout, metadata)
        except AttemptError as failure:
            # If access control was turned on after the login, the node has used the certificate's user.
            lacks_token = failure.code == StatusCode.PERMISSION_DENIED and metadata == self._anonymous
            needs_login = lacks_token or failure.code == StatusCode.UNAUTHENTICATED
            if self._options.user is None or failure.is_lost or not needs_login:
                raise
        if self.metadata == metadata:
            self.metadata = None
        return await self.send(method, request, timeout, await self._valid_metadata(timeout, used))

    async def _valid_metadata(self, timeout: float, used: Credential | None) -> Metadata:
        if self.metadata is None:
            async with self._login_lock:
                if self.metadata is None:
                    token = await self._log_in(timeout)
                    self.metadata = (*self._anonymous, ("token", token)) if token else self._anonymous
        if used:
            used.source = self.channel.certificate if self.metadata == self._anonymous else b"login"
        return self.metadata

    async def _log_in(self, timeout: float) -> str:
        """Returns an empty token if access control is off."""
        user, source = self._options.user or "", self._options.password or ""
        try:
            password = source() if callable(source) else source
            request = pb.AuthenticateRequest(name=user, password=password).SerializeToString()
        except Exception as error:
            raise AttemptError(f"cannot get the password: {error!r}", UnauthenticatedError) from error
        try:
            return (await self.send(wire.AUTHENTICATE, request, timeout, self._anonymous)).token
        except AttemptError as failure:
            # The errors of this etcd method have no trailer. The caller's own request was not sent.
            failure.is_lost = False
            match failure.code:
                case StatusCode.FAILED_PRECONDITION:
                    return ""
                case StatusCode.RESOURCE_EXHAUSTED if password != self._wrong_password:
                    failure.error = OverloadedError
                case StatusCode.INVALID_ARGUMENT | StatusCode.UNAUTHENTICATED | StatusCode.RESOURCE_EXHAUSTED:
                    self._wrong_password = password
                    failure.error = UnauthenticatedError
            raise

    async def send[R](self, method: Method[R], request: bytes, timeout: float, metadata: Metadata) -> R:
        """Makes one attempt without a login."""
        if self._is_retired or (self.is_suspect and method != wire.IDENTIFY):
            raise ended(self.address)
        self._calls += 1
        try:
            response = await self.channel.send(method, request, timeout, metadata)
        finally:
            self._calls -= 1
            if self._is_retired:
                self.retire()
        self.answered_at = monotonic()
        return response
