"""Detects a fork. The threads of grpcio's asyncio layer do not survive one, so calls would hang."""

import os

from ._errors import ForkedError

_owner: int | None = None


def is_forked() -> bool:
    return _owner not in (None, os.getpid())


def claim_grpc() -> None:
    """Records that this process uses gRPC, unless its parent already did."""
    global _owner
    if is_forked():
        raise ForkedError(
            "this process was forked after a Clerk had connected, and gRPC does not survive that: make the "
            'first call after the fork, or use multiprocessing.get_context("spawn")'
        )
    _owner = os.getpid()
