"""One connection to a node, with its identity and its login.

Invariant: credentials and keys go only over the transport that has answered Identify. gRPC would reconnect
by itself, possibly to another cluster, so a channel that is no longer ready is never used again.
"""

import asyncio
from dataclasses import dataclass
from typing import Any, NamedTuple

import grpc
from google.protobuf.message import DecodeError
from grpc import StatusCode

from . import _wire as wire
from ._errors import OverloadedError, UnauthenticatedError
from ._options import Options, Tls, read_pem
from ._status import AttemptError, judge
from ._wire import Message, pb

CHANNEL_OPTIONS: list[tuple[str, Any]] = [
    # A shared subchannel would pass its frozen connection and its backoff on to each new channel.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
    # With the variable http_proxy, keys and passwords would go to that host, even those for localhost.
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", 16 << 20),
]


class Identity(NamedTuple):
    cluster_id: int
    instance: int


@dataclass
class Credential:
    """The source from which a node takes the user of a request: the login, a certificate, or none."""

    source: bytes | None = None

    def conflicts_with(self, other: "Credential") -> bool:
        """Whether they may name two users. A request without one passes only while access control is off."""
        return bool(self.source and other.source) and self != other


def open_channel(address: str, tls: Tls | None) -> tuple[grpc.aio.Channel, bytes | None]:
    """Also returns the client certificate, whose file may change later."""
    target = f"dns:///{address}"
    if tls is None:
        return grpc.aio.insecure_channel(target, CHANNEL_OPTIONS), None
    try:
        certificate = read_pem(tls.cert)
        credentials = grpc.ssl_channel_credentials(read_pem(tls.ca), read_pem(tls.key), certificate)
    except OSError as error:
        raise AttemptError(f"cannot read a TLS file: {error}") from None
    name = [("grpc.ssl_target_name_override", tls.server_name)] if tls.server_name else []
    return grpc.aio.secure_channel(target, credentials, CHANNEL_OPTIONS + name), certificate


class Connection:
    def __init__(self, address: str, options: Options) -> None:
        self.address = address
        self.identity = Identity(0, 0)
        self.node_id = 0
        self._options = options
        self._channel, self._certificate = open_channel(address, options.tls)
        self._methods: dict[str, Any] = {
            path: self._channel.unary_unary(path, response_deserializer=response.FromString)
            for path, response in wire.RESPONSES.items()
        }
        self._methods[wire.SCAN] = self._first_page
        # None: a login is needed. Empty: there is no user, or access control was off at the login.
        self._token = "" if options.user is None else None
        self._login_lock = asyncio.Lock()
        self._wrong_password: str | None = None
        self._calls = 0
        self._is_retired = False

    def is_ready(self) -> bool:
        return not self._is_retired and self._channel.get_state() == grpc.ChannelConnectivity.READY

    async def retire(self) -> None:
        """Refuses new calls. The last running call closes the channel."""
        self._is_retired = True
        if self._calls == 0:
            await self._channel.close()

    async def identify(self, timeout: float) -> None:
        response = await self._send(wire.IDENTIFY, b"", timeout)
        if not response.instance:
            raise AttemptError(f"{self.address}: the node has not joined its cluster yet")
        if response.keyspace_id:
            raise AttemptError(f"{self.address}: this address serves an etcd keyspace, not the native API")
        self.identity = Identity(response.cluster_id, response.instance)
        self.node_id = response.node_id

    async def call(
        self, path: str, request: bytes, timeout: float, used: Credential | None = None
    ) -> Message:
        """Makes one attempt. If the node refuses the token, it logs in and repeats the request once.

        `used` receives the credential of the last request, also after a failure.
        """
        token = await self._valid_token(timeout, used)
        try:
            return await self._send(path, request, timeout, token)
        except AttemptError as failure:
            # If access control was turned on after the login, the node has used the certificate's user.
            lacks_token = failure.code == StatusCode.PERMISSION_DENIED and not token
            needs_login = lacks_token or failure.code == StatusCode.UNAUTHENTICATED
            if self._options.user is None or failure.is_lost or not needs_login:
                raise
        if self._token == token:
            self._token = None
        return await self._send(path, request, timeout, await self._valid_token(timeout, used))

    async def _valid_token(self, timeout: float, used: Credential | None) -> str:
        if self._token is None:
            async with self._login_lock:
                if self._token is None:
                    self._token = await self._log_in(timeout)
        if used:
            used.source = b"login" if self._token else self._certificate
        return self._token

    async def _log_in(self, timeout: float) -> str:
        source = self._options.password
        try:
            password = source() if callable(source) else source
            request = pb.AuthenticateRequest(name=self._options.user, password=password).SerializeToString()
        except Exception as error:
            raise AttemptError(f"cannot get the password: {error!r}", UnauthenticatedError) from error
        try:
            return str((await self._send(wire.AUTHENTICATE, request, timeout)).token)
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

    async def _send(self, path: str, request: bytes, timeout: float, token: str = "") -> Message:
        metadata = [("token", token)] if token else []
        if path != wire.IDENTIFY:
            if not self.is_ready():
                raise AttemptError(f"{self.address}: the connection has ended")
            # An HTTP/2 proxy keeps the connection while the cluster behind it is replaced.
            metadata.append(("distribkv-instance", str(self.identity.instance)))
        self._calls += 1
        try:
            response = await self._methods[path](request, timeout=timeout, metadata=tuple(metadata))
        except grpc.aio.AioRpcError as status:
            raise judge(self.address, status) from None
        finally:
            self._calls -= 1
            if self._is_retired:
                await self.retire()
        if response is None:
            raise AttemptError(f"{self.address}: the answer is malformed", is_lost=True)
        return response

    async def _first_page(self, request: bytes, **options: Any) -> tuple[list[Message], bool] | None:
        """Reads about 1 MiB of a Scan. Returns the keys, and whether the stream has ended."""
        scan: Any = self._channel.unary_stream(wire.SCAN)
        stream = scan(request, **options)
        kvs: list[Message] = []
        size = 0
        try:
            while size < 1 << 20 or not kvs:
                page = await stream.read()
                if not isinstance(page, bytes):
                    return kvs, True
                kvs.extend(pb.ScanResponse.FromString(page).kvs)
                size += len(page)
        except DecodeError:
            return None
        finally:
            stream.cancel()
        return kvs, False
