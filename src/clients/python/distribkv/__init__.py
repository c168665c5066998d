"""The Clerk of distribKV: it finds the leaders, combines concurrent calls, and writes exactly once.

    with distribkv.Clerk("localhost:10001") as clerk:
        clerk.put("greeting", "hello", ttl=60)
        print(clerk.get("greeting"))

`AsyncClerk` has the same methods for asyncio. A call passes through these modules:

    _blocking -> _blocking_driver -> the rules -> _blocking_channel
    _asyncio  -> _asyncio_driver  -> the rules -> grpc.aio

The rules are `_router -> _batchers -> _cluster -> _connection`. They do their I/O only through `_network`.
`_waits` adds the waits for a change, which have their own connections.
"""

import pkgutil

from ._asyncio import AsyncClerk
from ._blocking import Clerk
from ._errors import (
    ClosedError,
    CrossShardError,
    Error,
    ErrorKind,
    ForkedError,
    InvalidRequestError,
    LimitExceededError,
    LockBusyError,
    LockLostError,
    NoSpaceError,
    NotAnIntegerError,
    NotFinalizedError,
    OutcomeUnknownError,
    OverloadedError,
    PartialError,
    PermissionDeniedError,
    UnauthenticatedError,
    UnavailableError,
)
from ._lock import AsyncLock, Lock
from ._options import Tls
from ._types import (
    Append,
    AppendResult,
    Condition,
    Delete,
    DeleteResult,
    Get,
    KeyValue,
    Put,
    PutResult,
    TtlResult,
    TxnResult,
)

# protoc writes the stubs of kv.proto to `distribkv/v1`. This package would otherwise hide a program's own.
__path__ = pkgutil.extend_path(__path__, __name__)
__version__ = "0.8.0"
__all__ = [
    "Append",
    "AppendResult",
    "AsyncClerk",
    "AsyncLock",
    "Clerk",
    "ClosedError",
    "Condition",
    "CrossShardError",
    "Delete",
    "DeleteResult",
    "Error",
    "ErrorKind",
    "ForkedError",
    "Get",
    "InvalidRequestError",
    "KeyValue",
    "LimitExceededError",
    "Lock",
    "LockBusyError",
    "LockLostError",
    "NoSpaceError",
    "NotAnIntegerError",
    "NotFinalizedError",
    "OutcomeUnknownError",
    "OverloadedError",
    "PartialError",
    "PermissionDeniedError",
    "Put",
    "PutResult",
    "Tls",
    "TtlResult",
    "TxnResult",
    "UnauthenticatedError",
    "UnavailableError",
]
