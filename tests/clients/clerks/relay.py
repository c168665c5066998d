"""A TCP proxy that can lose answers. It has no health checks."""

import socket
from contextlib import suppress
from itertools import count
from selectors import EVENT_READ, DefaultSelector
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Thread
from typing import Any

from processes import REQUEST_SECONDS, free_port

POLL_SECONDS = 0.1


class Relay(ThreadingTCPServer):
    """New connections go to `ports` in turn. Without ports, they are closed.

    While `is_muted` is set, only requests pass. Afterwards, the connections that have lost bytes end.
    """

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, ports: list[int]) -> None:
        port = free_port()
        super().__init__(("127.0.0.1", port), BaseRequestHandler)
        self.address = f"127.0.0.1:{port}"
        self.ports = ports
        self.is_muted = False
        self._turns = count()
        Thread(target=self.serve_forever, args=[POLL_SECONDS], daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()

    def finish_request(self, request: Any, client_address: object) -> None:
        if ports := self.ports:
            address = ("127.0.0.1", ports[next(self._turns) % len(ports)])
            with suppress(OSError), socket.create_connection(address, REQUEST_SECONDS) as node:
                self._forward(request, node)

    def _forward(self, client: socket.socket, node: socket.socket) -> None:
        with DefaultSelector() as selector:
            for source, target in [(client, node), (node, client)]:
                source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                selector.register(source, EVENT_READ, (source, target))
            has_lost = False
            while self.is_muted or not has_lost:
                for ready, _ in selector.select(POLL_SECONDS):
                    source, target = ready.data
                    if not (data := source.recv(1 << 16)):
                        return
                    if source is node and (self.is_muted or has_lost):
                        has_lost = True
                    else:
                        target.sendall(data)
