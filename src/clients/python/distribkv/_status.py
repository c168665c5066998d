"""Maps a gRPC status to the outcome of an attempt, by the cases in proto/clerk-cases.json."""

import random
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from google.protobuf.message import DecodeError
from grpc import RpcError, StatusCode

from . import _errors as errors
from ._wire import pb

BACKOFF_MAX = 0.5
RETRY_AFTER_MAX = 10.0
NOT_BEGUN = "no answer has begun in time"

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
    # The connection had ended before the attempt, or its GOAWAY has refused it. The node may be healthy.
    is_disconnect: bool = False
    address: str = ""
    method: str = ""

    @property
    def is_transient(self) -> bool:
        return self.error in (errors.UnavailableError, errors.OverloadedError)

    @property
    def is_session_expired(self) -> bool:
        """With UNAVAILABLE, the same reason means a node of another cluster. The session may still exist."""
        return self.code == StatusCode.FAILED_PRECONDITION and self.reason == pb.REASON_SESSION_EXPIRED

    def backoff(self, failures: int) -> float:
        if self.is_disconnect and failures == 0:
            return 0.0
        delay = min(0.01 * (1 << min(failures, 10)), BACKOFF_MAX) * random.uniform(0.5, 1)
        return max(delay, min(self.retry_after, RETRY_AFTER_MAX))


def ended(address: str) -> AttemptError:
    return AttemptError(f"{address}: the connection has ended", is_disconnect=True, address=address)


def malformed(address: str, method: str) -> AttemptError:
    return AttemptError(f"{address}: the answer is malformed", is_lost=True, address=address, method=method)


def judge(address: str, method: str, status: RpcError) -> AttemptError:
    code, trailer = status.code(), trailer_of(status)
    message = f"{address}: {status.details() or code.name}"
    failure = AttemptError(message, code=code, address=address, method=method)
    if code == StatusCode.UNIMPLEMENTED:
        advice = "this Clerk needs nodes of 0.5.0 or later, and `kvctl cluster finalize` after an upgrade"
        if trailer is None:
            advice = "check the address, and the routes of any proxy"
        failure.message = f"{method} is not served: {advice} ({message})"
        failure.error = errors.NotFinalizedError
    elif trailer is None or code not in REFUSALS or trailer.reason == pb.REASON_OUTCOME_UNKNOWN:
        failure.is_lost = True
        is_from_transport = trailer is None and code == StatusCode.UNAVAILABLE
        failure.is_disconnect = is_from_transport and "GOAWAY" in message
    else:
        failure.error = REASONS.get(trailer.reason, REFUSALS[code])
        failure.is_lost = failure.error is errors.OutcomeUnknownError
        failure.reason = trailer.reason
        failure.retry_after = trailer.retry_after_ms / 1000
    return failure


def trailer_of(status: RpcError) -> pb.Error | None:
    metadata: Any = status.trailing_metadata()
    for name, value in metadata or ():
        if name == "distribkv-error-bin":
            with suppress(DecodeError):
                return pb.Error.FromString(value)
    return None


def operation_error(error: pb.Error) -> errors.Error:
    """The refusal of one operation of an answered batch."""
    if error.code == StatusCode.FAILED_PRECONDITION.value[0] and not error.reason:
        return errors.NotAnIntegerError(error.message)
    return REASONS.get(error.reason, errors.InvalidRequestError)(error.message)
