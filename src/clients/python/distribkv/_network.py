"""The seam between the rules and their I/O, which both drivers implement."""

import codecs
import socket
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import grpc

from ._native import original
from ._options import Tls, host_of, read_pem
from ._status import AttemptError
from ._wire import Method

Metadata = tuple[tuple[str, str], ...]

CHANNEL_OPTIONS: list[tuple[str, Any]] = [
    # A shared subchannel would pass its frozen connection and its backoff on to each new channel.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
    # With the variable http_proxy, keys and passwords would go to that host, even those for localhost.
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", 16 << 20),
]
# While a call runs, a silent node is left within the sum of these times.
PING_OPTIONS: list[tuple[str, Any]] = [
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 8000),
    # Later versions of grpcio use this timeout instead.
    ("grpc.http2.ping_timeout_ms", 8000),
    ("grpc.http2.max_pings_without_data", 0),
]

# The first lookup would import this on its thread. A child forked meanwhile would inherit the import's lock.
codecs.lookup("idna")


class Channel(Protocol):
    # The client certificate, whose file may change later.
    certificate: bytes | None

    def is_ready(self) -> bool: ...

    async def send[R](self, method: Method[R], request: bytes, timeout: float, metadata: Metadata) -> R:
        """Raises `AttemptError`. Only the first call may connect: later ones need a ready channel."""

    async def close(self) -> None: ...


class ChannelSettings(NamedTuple):
    uri: str
    options: list[tuple[str, Any]]
    credentials: grpc.ChannelCredentials | None = None
    certificate: bytes | None = None


@dataclass(frozen=True)
class Target:
    """One IP address of a `host:port`."""

    address: str
    ip: str
    tls: Tls | None
    sends_pings: bool = False

    def read_settings(self) -> ChannelSettings:
        host, port, tls = host_of(self.address), int(self.address.rpartition(":")[2]), self.tls
        uri = f"ipv6:[{self.ip.replace('%', '%25')}]:{port}" if ":" in self.ip else f"ipv4:{self.ip}:{port}"
        server_name = tls.server_name if tls else None
        options = [*CHANNEL_OPTIONS, ("grpc.default_authority", server_name or self.address)]
        if self.sends_pings:
            options += PING_OPTIONS
        if tls is None:
            return ChannelSettings(uri, options)
        try:
            certificate = read_pem(tls.cert)
            credentials = grpc.ssl_channel_credentials(read_pem(tls.ca), read_pem(tls.key), certificate)
        except OSError as error:
            raise AttemptError(f"cannot read a TLS file: {error}") from None
        if server_name or host != self.ip:
            options.append(("grpc.ssl_target_name_override", server_name or host))
        return ChannelSettings(uri, options, credentials, certificate)


class Network(Protocol):
    async def look_up(self, host: str) -> list[str]: ...

    async def open(self, target: Target) -> Channel: ...


def look_up(host: str) -> list[str]:
    """Blocks until the system's resolver returns the IP addresses."""
    try:
        found = original("socket", "getaddrinfo")(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise AttemptError(f"the DNS lookup of {host} has failed: {error}") from None
    return list(dict.fromkeys(address[0] for *_, address in found))
