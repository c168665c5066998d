"""A TCP proxy that can lose answers, delay requests, and act as a NAT or a slow link. It has no health checks."""

import math
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from queue import Queue
from selectors import EVENT_READ, DefaultSelector
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Thread
from typing import Any

from processes import REQUEST_SECONDS, free_port

POLL_SECONDS = 0.1
CHUNK_BYTES = 1 << 16
# A slow link holds this many chunks in each direction.
LINK_CHUNKS_MAX = 16
LINK_CHUNK_BYTES = 1 << 13


class Relay(ThreadingTCPServer):
    """New connections go to `ports` in turn. Without ports, they are closed.

    While `is_muted` is set, only requests pass. Afterwards, the connections that have lost bytes end.
    With a `round_trip`, each new connection is a slow link of `bytes_per_second`, and has no other fault.
    """

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, ports: list[int]) -> None:
        port = free_port()
        super().__init__(("127.0.0.1", port), BaseRequestHandler)
        self.address = f"127.0.0.1:{port}"
        self.ports = ports
        self.is_muted = False
        self.round_trip = 0.0
        self.bytes_per_second = math.inf
        self._turns = count()
        self._drops = 0
        self._delays = 0
        self._delayed: list[tuple[socket.socket, bytes]] = []
        Thread(target=self.serve_forever, args=[POLL_SECONDS], daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()

    def drop_connections(self) -> None:
        """Like a NAT that has forgotten them, it discards their bytes and reports no end."""
        self._drops += 1

    @contextmanager
    def delaying(self) -> Iterator[None]:
        """The existing connections fall silent. Their next requests reach the node at the end."""
        self._delays += 1
        yield
        delayed, self._delayed = self._delayed, []
        assert delayed, "no request was delayed"
        with ExitStack() as stack:
            for node, request in delayed:
                with suppress(OSError):
                    stack.enter_context(node).sendall(request)
            # A node drops the calls of a closed connection.
            time.sleep(3 * POLL_SECONDS)

    def _delay(self, client: socket.socket, node: socket.socket) -> None:
        """Keeps the request, but not the reset with which its client gives up."""
        time.sleep(POLL_SECONDS)
        request = client.recv(CHUNK_BYTES)
        self._delayed.append((node.dup(), request))
        while client.recv(CHUNK_BYTES):
            pass

    def finish_request(self, request: Any, client_address: object) -> None:
        if ports := self.ports:
            address = ("127.0.0.1", ports[next(self._turns) % len(ports)])
            with suppress(OSError), socket.create_connection(address, REQUEST_SECONDS) as node:
                for end in [request, node]:
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if self.round_trip:
                    self._forward_slowly(request, node)
                else:
                    self._forward(request, node)

    def _forward_slowly(self, client: socket.socket, node: socket.socket) -> None:
        # TCP's handshake.
        time.sleep(self.round_trip)
        node.settimeout(None)
        Thread(target=self._carry, args=[node, client], daemon=True).start()
        self._carry(client, node)

    def _carry(self, source: socket.socket, target: socket.socket) -> None:
        """One direction of a slow link. An empty chunk ends it."""
        chunks: Queue[tuple[float, bytes]] = Queue(LINK_CHUNKS_MAX)

        def receive() -> None:
            with suppress(OSError):
                while data := source.recv(LINK_CHUNK_BYTES):
                    time.sleep(len(data) / self.bytes_per_second)
                    chunks.put((time.monotonic() + self.round_trip / 2, data))
            chunks.put((0, b""))

        Thread(target=receive, daemon=True).start()
        with suppress(OSError):
            for arrival, data in iter(chunks.get, (0, b"")):
                time.sleep(max(arrival - time.monotonic(), 0))
                target.sendall(data)
            target.shutdown(socket.SHUT_RDWR)

    def _forward(self, client: socket.socket, node: socket.socket) -> None:
        with DefaultSelector() as selector:
            for source, target in [(client, node), (node, client)]:
                selector.register(source, EVENT_READ, (source, target))
            has_lost = False
            delays, drops = self._delays, self._drops
            while self.is_muted or not has_lost:
                for ready, _ in selector.select(POLL_SECONDS):
                    source, target = ready.data
                    if drops != self._drops:
                        while client.recv(CHUNK_BYTES):
                            pass
                        return
                    if source is client and delays != self._delays:
                        self._delay(client, node)
                        return
                    if not (data := source.recv(CHUNK_BYTES)):
                        return
                    if source is node and (self.is_muted or has_lost):
                        has_lost = True
                    else:
                        target.sendall(data)
