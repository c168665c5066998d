"""The timer that all locks of a Clerk share. It only starts their work, so that none delays another.

It uses no mutex, because a fork or a signal handler can interrupt it anywhere.
"""

import os
import threading
import time
from collections.abc import Callable

from ._clock import alarm

# Timers stop while the host is suspended, so each tick reads the clocks.
TICK = 0.25

# Returns false once it needs no further tick.
Check = Callable[[], bool]


class Timer:
    def __init__(self) -> None:
        self.checks: dict[Check, None] = {}

    def _tick(self) -> None:
        for check in self.checks.copy():
            if not check():
                self.checks.pop(check, None)


class ThreadTimer(Timer):
    """Has a thread, or a greenlet, only while it has checks."""

    def __init__(self) -> None:
        super().__init__()
        # By process. A thread enters itself, so an interrupted `add` leaves no entry behind.
        self._runners: dict[int, object] = {}

    def add(self, check: Check) -> None:
        self.checks[check] = None
        if os.getpid() not in self._runners:
            threading.Thread(target=self._run, name="distribkv-lock", daemon=True).start()

    def _run(self) -> None:
        runner = object()
        # The entry is removed before `checks` is read, so a concurrent `add` is seen or starts a thread.
        while self.checks and self._runners.setdefault(pid := os.getpid(), runner) is runner:
            try:
                time.sleep(TICK)
                self._tick()
            finally:
                del self._runners[pid]


class LoopTimer(Timer):
    """It is no task, so it continues if a program cancels all tasks."""

    def add(self, check: Check) -> None:
        if not self.checks:
            alarm(TICK).add_done_callback(self._run)
        self.checks[check] = None

    def _run(self, _alarm: object) -> None:
        try:
            self._tick()
        finally:
            if self.checks:
                alarm(TICK).add_done_callback(self._run)
