"""The errors of calls."""

import enum
from collections.abc import Sequence
from typing import Any, ClassVar


class ErrorKind(enum.Enum):
    """The cause of an `Error`. Each has a subclass of the same name."""

    UNAVAILABLE = "unavailable"
    OVERLOADED = "overloaded"
    NO_SPACE = "no_space"
    UNAUTHENTICATED = "unauthenticated"
    PERMISSION_DENIED = "permission_denied"
    LIMIT_EXCEEDED = "limit_exceeded"
    CROSS_SHARD = "cross_shard"
    NOT_AN_INTEGER = "not_an_integer"
    INVALID_REQUEST = "invalid_request"
    NOT_FINALIZED = "not_finalized"
    OUTCOME_UNKNOWN = "outcome_unknown"
    CLOSED = "closed"
    FORKED = "forked"
    PARTIAL = "partial"
    LOCK_BUSY = "lock_busy"
    LOCK_LOST = "lock_lost"


class Error(Exception):
    """A call has failed. It has no effect, unless this is an `OutcomeUnknownError` or a `PartialError`."""

    kind: ClassVar[ErrorKind]


class UnavailableError(Error):
    """No node could execute the call in time. Try again later."""

    kind = ErrorKind.UNAVAILABLE


class OverloadedError(Error):
    """The cluster or this Clerk has too much load. Make fewer calls at a time."""

    kind = ErrorKind.OVERLOADED


class NoSpaceError(Error):
    """The disks are full. Free space, or delete keys."""

    kind = ErrorKind.NO_SPACE


class UnauthenticatedError(Error):
    """The credentials are missing or wrong."""

    kind = ErrorKind.UNAUTHENTICATED


class PermissionDeniedError(Error):
    """The user lacks a permission."""

    kind = ErrorKind.PERMISSION_DENIED


class LimitExceededError(Error):
    """A size or a count exceeds its limit, or an increment would overflow."""

    kind = ErrorKind.LIMIT_EXCEEDED


class CrossShardError(Error):
    """The keys of a transaction belong to several shards. Give them the same {tag}."""

    kind = ErrorKind.CROSS_SHARD


class NotAnIntegerError(Error):
    """The value to increment is not a decimal 64-bit integer."""

    kind = ErrorKind.NOT_AN_INTEGER


class InvalidRequestError(Error):
    """A node has refused the request as invalid."""

    kind = ErrorKind.INVALID_REQUEST


class NotFinalizedError(Error):
    """The cluster is older than 0.5.0, its upgrade is not finalized, or a proxy lacks a route."""

    kind = ErrorKind.NOT_FINALIZED


class OutcomeUnknownError(Error):
    """The write may have been executed, or may be executed later."""

    kind = ErrorKind.OUTCOME_UNKNOWN


class ClosedError(Error):
    """The Clerk was closed."""

    kind = ErrorKind.CLOSED


class ForkedError(Error):
    """This process was forked after a Clerk had connected, and grpcio cannot work in it."""

    kind = ErrorKind.FORKED


class LockBusyError(Error):
    """Another holder has the lock."""

    kind = ErrorKind.LOCK_BUSY


class LockLostError(Error):
    """The lock is no longer held."""

    kind = ErrorKind.LOCK_LOST


class PartialError(Error):
    """Some or all keys of a call with many keys have failed. `results` has a result or an Error for each."""

    kind = ErrorKind.PARTIAL

    def __init__(self, message: str, results: Sequence[Any] = ()) -> None:
        super().__init__(message)
        self.results = results
