"""A call with many keys. It queues a few batches at a time, so that other calls wait only for those."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any

from ._batchers import CALL_BYTES
from ._errors import Error, PartialError
from ._operations import Call, Future

MANY_BYTES_MAX = 4 << 20


class Many:
    def __init__(
        self, calls: list[Call[Any]], future: Future[list[Any]], admit: Callable[[Call[Any]], None], room: int
    ) -> None:
        self.future = future
        self.results: list[Any] = [None] * len(calls)
        self._waiting = deque(calls)
        self._missing = len(calls)
        self._admit = admit
        self._room = room
        self._is_scheduled = False

    def advance(self) -> None:
        self._is_scheduled = False
        if self.future.done():
            return
        waiting, count = self._waiting, len(self.results)
        while waiting and self._room >= 0:
            size = len(waiting[0].data) + CALL_BYTES
            waiting[0].future = Part(self, count - len(waiting), size)
            self._room -= size
            self._admit(waiting.popleft())
        if self._missing:
            return
        if failed := [result for result in self.results if isinstance(result, Error)]:
            error = PartialError(
                f"{len(failed)} of {count} keys have failed; the first: {failed[0]}", self.results
            )
            error.__cause__ = failed[0]
            self.future.set_exception(error)
        else:
            self.future.set_result(self.results)

    def record(self, index: int, size: int, result: object) -> None:
        self.results[index] = result
        self._room += size
        self._missing -= 1
        if (self._waiting or not self._missing) and not self._is_scheduled:
            # A batcher calls this while it iterates over its calls.
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self.advance)


class Part:
    """The future of one key. The cancellation of the whole call ends all parts in one step."""

    __slots__ = ("_index", "_is_done", "_many", "_size")

    def __init__(self, many: Many, index: int, size: int) -> None:
        self._many = many
        self._index = index
        self._size = size
        self._is_done = False

    def done(self) -> bool:
        return self._is_done or self._many.future.done()

    def set_result(self, result: object) -> None:
        self._is_done = True
        self._many.record(self._index, self._size, result)

    set_exception = set_result
