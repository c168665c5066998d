"""Connects to one `host:port`. It tries the IP addresses of a name side by side, up to Identify."""

import asyncio
import random
from collections.abc import Callable

from . import _clock
from ._connection import Connection, Identity, Spawn
from ._errors import NotFinalizedError, UnavailableError
from ._network import Network, Target
from ._options import Options, host_of, is_ip
from ._status import AttemptError

CONNECT_TIMEOUT_MIN = 1.0
# Limits only the growth of the timeout, not a longer `attempt_timeout`.
CONNECT_TIMEOUT_MAX = 8.0
IPS_MAX = 16
# The head start of the other IP addresses, before the one whose node has failed.
HEAD_START = 0.25


class Dialer:
    def __init__(self, options: Options, network: Network, spawn: Spawn) -> None:
        self._options = options
        self._network = network
        self._spawn = spawn
        self._lookups: list[str] = []

    def pending_lookups(self) -> list[str]:
        return [f"the DNS lookup of {host} has not ended" for host in dict.fromkeys(self._lookups)]

    async def dial(
        self, address: str, failed_ip: str | None, last_duration: float, is_own: Callable[[Identity], bool]
    ) -> tuple[Connection, bool]:
        """Returns a connection to another cluster only if no IP address has the Clerk's own.

        Also returns whether all IP addresses of its family have answered. Nodes often serve only one family.
        The handshakes and Identify take up to four round trips, so they get twice the time of the last dial.
        """
        short = max(self._options.attempt_timeout, CONNECT_TIMEOUT_MIN)
        grown = max(short, min(2 * last_duration, CONNECT_TIMEOUT_MAX))
        ips = await self._look_up(host_of(address))
        opened: list[Connection] = []
        identified: list[Connection] = []
        failures: list[AttemptError] = []

        async def connect(ip: str, timeout: float) -> None:
            if ip == failed_ip and len(ips) > 1:
                await _clock.sleep(HEAD_START)
            target = Target(address, ip, self._options.tls)
            try:
                connection = Connection(target, await self._network.open(target), self._options, self._spawn)
                opened.append(connection)
                await connection.identify(timeout)
                identified.append(connection)
            except AttemptError as failure:
                failures.append(failure)

        async def connect_beside(first: asyncio.Task[None], ip: str, delay: float) -> None:
            """grpcio does not show whether a link is slow or was cut. After a cut, a new handshake wins."""
            await _clock.wait([first], delay)
            if not first.done():
                await connect(ip, short)

        tasks = set()
        for ip in random.sample(ips, min(len(ips), IPS_MAX)):
            first = self._spawn(connect(ip, grown))
            tasks.add(first)
            for step in range(1, round(grown / short)):
                tasks.add(self._spawn(connect_beside(first, ip, step * short)))
        try:
            own: list[Connection] = []
            while tasks and not own:
                _, tasks = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                own = [connection for connection in identified if is_own(connection.identity)]
            if not identified:
                raise combined(address, failures)
            chosen = (own or identified)[0]
            opened.remove(chosen)
            silent = set(ips) - {connection.ip for connection in identified}
            return chosen, all((":" in ip) != (":" in chosen.ip) for ip in silent)
        finally:
            for task in tasks:
                task.cancel()
            for connection in opened:
                connection.retire()

    async def _look_up(self, host: str) -> list[str]:
        """Has no timeout besides the resolver's: a slow lookup would otherwise never end."""
        if is_ip(host):
            return [host]
        self._lookups.append(host)
        try:
            return await self._network.look_up(host)
        finally:
            self._lookups.remove(host)


def combined(address: str, failures: list[AttemptError]) -> AttemptError:
    message = "; ".join(dict.fromkeys(failure.message for failure in failures))
    is_final = {failure.error for failure in failures} == {NotFinalizedError}
    return AttemptError(
        message or f"{address}: no answer", NotFinalizedError if is_final else UnavailableError
    )
