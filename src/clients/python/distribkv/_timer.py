"""The timer that all locks of a Clerk share. It only starts their work, so that none delays another.

It uses no mutex, because a fork or a signal handler can interrupt it anywhere.
"""

import _thread
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress

# Timers stop while the host is suspended, so each tick reads the clocks.
TICK = 0.25

# Returns false once it needs no further tick.
Check = Callable[[], bool]


class Timer:
    def __init__(self) -> None:
        self.checks: dict[Check, None] = {}

    def _tick(self) -> None:
        for check in self.checks.copy():
            # The next tick repeats a failed check.
            with suppress(Exception):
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
            threading.Thread(target=self._run, name="distribkv-timer", daemon=True).start()

    def _run(self) -> None:
        try:
            self._tick_while_needed()
        except BaseException:
            # gevent has killed the greenlet, or a signal handler has raised in it.
            if self.checks:
                with suppress(RuntimeError):
                    _thread.start_new_thread(self._run, ())
            raise

    def _tick_while_needed(self) -> None:
        runner = object()
        # The entry is removed before `checks` is read, so a concurrent `add` is seen or starts a thread.
        while self.checks and self._runners.setdefault(pid := os.getpid(), runner) is runner:
            try:
                time.sleep(TICK)
                self._tick()
            finally:
                del self._runners[pid]
