"""The settings of a Clerk, and their validation."""

import ipaddress
import os
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path

Pem = str | os.PathLike[str] | bytes
Password = str | Callable[[], str]

TIMEOUT_MAX = 86_400
ADDRESS = re.compile(r"(?:https?://)?(?P<address>(?P<host>[^/]+):0*(?P<port>[0-9]{1,5}))/?", re.IGNORECASE)


@dataclass(frozen=True)
class Tls:
    """Turns on TLS. `ca`, `cert` and `key` are paths, or PEM as bytes. Each new connection reads the files.

    Without `ca`, gRPC's public roots apply. `cert` and `key` are the client's certificate. `server_name`
    replaces the host of each address in the check of the node's certificate.
    """

    ca: Pem | None = None
    cert: Pem | None = None
    key: Pem | None = field(default=None, repr=False)
    server_name: str | None = None

    def __post_init__(self) -> None:
        if (self.cert is None) != (self.key is None):
            raise ValueError("a client certificate needs both cert and key")
        for name, source in [("ca", self.ca), ("cert", self.cert), ("key", self.key)]:
            if isinstance(source, str) and "-----BEGIN " in source:
                raise ValueError(f"pass the PEM of {name} as bytes: a str is a path")
            if (pem := read_pem(source)) is not None and b"-----BEGIN " not in pem:
                raise ValueError(f"{name} is not in PEM format")


def read_pem(source: Pem | None) -> bytes | None:
    return source if source is None or isinstance(source, bytes) else Path(source).read_bytes()


@dataclass(frozen=True)
class Options:
    endpoints: list[str]
    tls: Tls | None
    user: str | None
    password: Password | None = field(repr=False)
    timeout: float
    attempt_timeout: float
    session_ttl: float
    queue_bytes_max: int

    def __post_init__(self) -> None:
        if not isinstance(self.tls, Tls | None):
            raise TypeError(f"tls must be a distribkv.Tls, not {type(self.tls).__name__}")
        if self.queue_bytes_max <= 0:
            raise ValueError(f"queue_bytes_max must be above 0, not {self.queue_bytes_max}")
        if (self.user is None) != (self.password is None):
            raise ValueError("a login needs both user and password")
        if not 1 <= self.session_ttl <= 3600:
            raise ValueError(f"session_ttl must be 1 to 3600 seconds, not {self.session_ttl}")
        checked_timeout(self.timeout)
        checked_timeout(self.attempt_timeout)

    def timeout_of(self, timeout: float | None) -> float:
        return self.timeout if timeout is None else checked_timeout(timeout)


def checked_timeout(seconds: float) -> float:
    if not 0 < seconds <= TIMEOUT_MAX:
        raise ValueError(f"a timeout must be above 0 and at most {TIMEOUT_MAX} seconds, not {seconds}")
    return seconds


def is_ip(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def host_of(address: str) -> str:
    return address.rpartition(":")[0].strip("[]")


def host_and_port(text: str) -> str | None:
    match = ADDRESS.fullmatch(text.strip())
    if not match or not 0 < int(match["port"]) < 1 << 16:
        return None
    address, host = match["address"], match["host"]
    if re.fullmatch(r"[\w.-]+|\[[\w:.%-]+\]", host):
        return address
    # An IPv6 address needs no brackets if the port cannot be a part of it.
    return f"[{host}]{address.removeprefix(host)}" if is_ip(host) and not is_ip(address) else None


def parse_endpoints(endpoints: str | Iterable[str], tls: Tls | None) -> tuple[list[str], Tls | None]:
    """Also returns the settings of TLS, which one `https://` turns on."""
    addresses = []
    for text in [endpoints] if isinstance(endpoints, str) else endpoints:
        for endpoint in text.rstrip(", \t\r\n").split(","):
            address = host_and_port(endpoint)
            if address is None:
                raise ValueError(
                    f"an endpoint must be host:port, with a port of 1 to 65535, not {endpoint!r}"
                )
            if "https://" in endpoint.lower() and tls is None:
                tls = Tls()
            addresses.append(address)
    if not addresses:
        raise ValueError("a Clerk needs at least one endpoint")
    return addresses, tls
