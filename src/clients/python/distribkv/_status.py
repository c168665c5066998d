"""Maps a gRPC status to the outcome of an attempt, by the rules at the top of kv.proto."""

import random
from contextlib import suppress
from dataclasses import dataclass

from google.protobuf.message import DecodeError
from grpc import StatusCode
from grpc.aio import AioRpcError

from . import _errors as errors
from ._wire import Message, pb

BACKOFF_MAX = 0.5
RETRY_AFTER_MAX = 10.0

# With a node's trailer, these codes guarantee that the attempt was not executed.
REFUSALS: dict[StatusCode, type[errors.Error]] = {
    StatusCode.UNAVAILABLE: errors.UnavailableError,
    StatusCode.RESOURCE_EXHAUSTED: errors.OverloadedError,
    StatusCode.INVALID_ARGUMENT: errors.InvalidRequestError,
    StatusCode.FAILED_PRECONDITION: errors.InvalidRequestError,
    StatusCode.UNAUTHENTICATED: errors.UnauthenticatedError,
    StatusCode.PERMISSION_DENIED: errors.PermissionDeniedError,
}
REASONS: dict[int, type[errors.Error]] = {
    pb.REASON_SESSION_EXPIRED: errors.UnavailableError,
    pb.REASON_SEQUENCE_FORGOTTEN: errors.OutcomeUnknownError,
    pb.REASON_DISK_FULL: errors.NoSpaceError,
    pb.REASON_LIMIT: errors.LimitExceededError,
    pb.REASON_CROSS_SHARD: errors.CrossShardError,
}


@dataclass(eq=False)
class AttemptError(Exception):
    """A failed attempt. Callers get `error`, unless a retry succeeds or a write may have been executed."""

    message: str
    error: type[errors.Error] = errors.UnavailableError
    code: StatusCode = StatusCode.UNAVAILABLE
    reason: int = 0
    retry_after: float = 0.0
    # The request may have been executed.
    is_lost: bool = False

    @property
    def is_transient(self) -> bool:
        return self.error in (errors.UnavailableError, errors.OverloadedError)

    @property
    def is_session_expired(self) -> bool:
        """With UNAVAILABLE, the same reason means a node of another cluster. The session may still exist."""
        return self.code == StatusCode.FAILED_PRECONDITION and self.reason == pb.REASON_SESSION_EXPIRED

    def backoff(self, failures: int) -> float:
        delay = min(0.01 * (1 << min(failures, 10)), BACKOFF_MAX) * random.uniform(0.5, 1)
        return max(delay, min(self.retry_after, RETRY_AFTER_MAX))


def judge(address: str, status: AioRpcError) -> AttemptError:
    code = status.code()
    message = f"{address}: {status.details() or code.name}"
    if code == StatusCode.UNIMPLEMENTED:
        advice = "this Clerk needs nodes of 0.5.0 or later, and `kvctl cluster finalize` after an upgrade"
        return AttemptError(f"{advice} ({message})", errors.NotFinalizedError, code)
    trailer = trailer_of(status)
    if trailer is None or code not in REFUSALS or trailer.reason == pb.REASON_OUTCOME_UNKNOWN:
        return AttemptError(message, code=code, is_lost=True)
    error = REASONS.get(trailer.reason, REFUSALS[code])
    is_lost = error is errors.OutcomeUnknownError
    return AttemptError(message, error, code, trailer.reason, trailer.retry_after_ms / 1000, is_lost)


def trailer_of(status: AioRpcError) -> Message | None:
    metadata: Message = status.trailing_metadata()
    for name, value in metadata or ():
        if name == "distribkv-error-bin":
            with suppress(DecodeError):
                return pb.Error.FromString(value)
    return None


def operation_error(error: Message) -> errors.Error:
    """The refusal of one operation of an answered batch."""
    if error.code == StatusCode.FAILED_PRECONDITION.value[0] and not error.reason:
        return errors.NotAnIntegerError(error.message)
    return REASONS.get(error.reason, errors.InvalidRequestError)(error.message)
