"""Lets blocking callers send the next batch of an idle batcher themselves, one at a time.

A caller may be interrupted at any point, or be suspended by a signal handler. So it takes no lock, and never
changes the batcher. It makes two atomic steps: it claims a turn, and after a plain answer it adds the next
turn. The batcher withdraws its offer by making the missing step itself. If a caller has the last turn, the
batcher adopts that call as its batch in flight, with the same bytes and request id.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from ._connection import Connection
from ._operations import Call
from ._session import stamp
from ._status import AttemptError
from ._wire import pb

# None: the caller has sent nothing.
Report = pb.ShardBatchResponse | AttemptError | None


class Turn:
    """The state of the session before one batch. `dict.setdefault` decides each race."""

    __slots__ = ("_steps", "answered_at", "sequence", "used_at")

    def __init__(self, sequence: int, used_at: float, answered_at: float) -> None:
        self.sequence = sequence
        self.used_at = used_at
        self.answered_at = answered_at
        self._steps: dict[str, Any] = {}

    def claim(self, call: Call[Any] | None) -> Call[Any] | None:
        """Returns the argument of the first claim."""
        winner: Call[Any] | None = self._steps.setdefault("call", call)
        return winner

    def follow_with(self, turn: Turn | None) -> Turn | None:
        """Returns the argument of the first call of this method."""
        winner: Turn | None = self._steps.setdefault("next", turn)
        return winner


@dataclass(slots=True, eq=False)
class Offer:
    connection: Connection
    # The last turn, or the one before it.
    turn: Turn
    session: int | None
    # The batcher must renew a session that was unused for longer.
    idle_time_max: float
    expires_at: float
    # An answer is plain if this node has executed it, and it is no longer than this.
    node_id: int
    answer_bytes_max: int
    # Gives the batcher the result of any attempt that has not added a turn. It runs on the batcher's loop.
    report: Callable[[Call[Any], Report], None]

    def claim(self, call: Call[Any], now: float) -> bytes | None:
        """Returns the request if the caller may send it."""
        turn = self.turn
        if now > self.expires_at or now > turn.used_at + self.idle_time_max or turn.claim(call) is not call:
            return None
        return call.data if self.session is None else call.data + stamp(self.session, turn.sequence + 1)

    def complete(self, response: pb.ShardBatchResponse, sent_at: float, now: float) -> bool:
        """Ends the caller's turn. Returns false if the batcher needs the answer."""
        if len(response.outcomes) != 1 or response.header.node_id != self.node_id:
            return False
        following = Turn(self.turn.sequence + 1, sent_at, now)
        if response.ByteSize() > self.answer_bytes_max or not self.turn.follow_with(following):
            return False
        self.turn = following
        return True

    def withdraw(self) -> tuple[Turn, Call[Any] | None]:
        """Returns the last turn, and the call that has claimed it."""
        turn = self.turn
        while (call := turn.claim(None)) and (following := turn.follow_with(None)):
            turn = following
        return turn, call
