"""A process with one Clerk. Its program is in `workers`, and the variables CLERK_* are its settings.

It starts a call for each line of its input, without waiting for earlier ones, and prints each outcome:

    ID TIMEOUT_SECONDS OPERATION KEY VALUE
    ID ok RESULT
    ID ERROR_KIND MESSAGE

The Clerk's log goes to the standard error. The end of the input closes the Clerk. The result of a write is
the key's version, unless the table names one.

    put, append
    put_with_ttl       the key lives for 1 s
    get, increment     the value
    delete             the previous value
    txn                appends if the key exists, and otherwise puts
    cancelled_append   its caller cancels it at the timeout, which is not the Clerk's deadline
    ping               no result
    put_many           writes N to KEY + N for each N below 1100, padded with zeros to VALUE bytes
    get_many           the numbers in these keys; both join their results with commas
    lock               waits for the lock KEY, with a lifetime of VALUE seconds; the token
    wait               waits for a change of the state VALUE; the new state
    next_state         the next state from the iterator with the name VALUE, which its first call creates

A state is MOD_REVISION:VALUE, or `0:` for an absent key. Waits ignore the timeout.

For the calls of a holder, VALUE begins with its token and a slash:

    locked_append      appends to KEY/log through the lock
    guarded_append     the same in a plain Txn with the lock's guard, so that the node decides
    wait_lost, unlock  no result
"""

import os
import sys
from pathlib import Path
from subprocess import PIPE, Popen
from threading import Condition, Thread
from time import monotonic

from processes import WAIT_SECONDS, Process, run

from .checker import RELEASED, Call

HERE = Path(__file__).resolve().parent
PACKAGE = HERE.parents[2] / "src" / "clients" / "python"
MANY_KEYS = 1100
# The Clerks that use `KV.Exchange`.
STREAMING = ("rust", "go")

Clerks = dict[str, list[str]]


def commands(installed: Path) -> Clerks:
    rust = installed.parent / "debug" / "examples" / "clerk-worker"
    assert rust.exists(), f"{rust} is missing: run `cargo build --example clerk-worker`"
    python = [sys.executable, str(HERE / "workers" / "python.py")]
    return {
        "rust": [str(rust)],
        "go": [str(installed / "bin" / "clerk-worker-go")],
        "blocking": [*python, "blocking"],
        "asyncio": [*python, "asyncio"],
    }


def released_commands(commit: str, directory: Path) -> Clerks:
    """Builds the workers of a release with its Clerks for Go and Python."""
    archive, workers = directory / "release.tar", "tests/clients/clerks/workers"
    run("git", "-C", HERE.parents[2], "archive", "-o", archive, commit, "src/clients", workers)
    run("tar", "-xf", archive, "-C", directory)
    go_worker = directory / "go-worker"
    run("go", "-C", directory / "src/clients/go", "build", "-o", go_worker, directory / workers / "main.go")
    package = directory / "src/clients/python"
    python = ["env", f"PYTHONPATH={package}", sys.executable, str(directory / workers / "python.py")]
    return {"go": [str(go_worker)], "blocking": [*python, "blocking"], "asyncio": [*python, "asyncio"]}


class Worker(Process):
    def __init__(self, name: str, directory: Path, command: list[str], settings: dict[str, str]) -> None:
        super().__init__(name, directory)
        self.command = command
        self.is_released = name.startswith(RELEASED)
        self.is_streaming = name.endswith(STREAMING) and not self.is_released
        self.environment = os.environ | {"PYTHONPATH": str(PACKAGE)} | settings
        self.calls: list[Call] = []
        self._changed = Condition()
        self._has_exited = False

    def launch(self) -> None:
        with self.log.open("wb") as log:
            self.process = Popen(self.command, stdin=PIPE, stdout=PIPE, stderr=log, env=self.environment)
        Thread(target=self._read_outcomes, daemon=True).start()

    def submit(self, operation: str, key: str, timeout: float, value: str = "{}") -> Call:
        """A unique mark replaces the braces in `value`."""
        assert self.process and self.process.stdin
        with self._changed:
            number = len(self.calls)
            call = Call(self.name, operation, key, value.format(f"{self.name}-{number};"), monotonic())
            self.calls.append(call)
        # A pipe does not interleave short writes.
        os.write(self.process.stdin.fileno(), f"{number} {timeout} {operation} {key} {call.mark}\n".encode())
        return call

    def call(self, operation: str, key: str, timeout: float, value: str = "{}") -> Call:
        return self.finish(self.submit(operation, key, timeout, value))

    def finish(self, call: Call) -> Call:
        with self._changed:
            self._changed.wait_for(lambda: call.has_ended or self._has_exited, WAIT_SECONDS)
        assert call.has_ended, f"no outcome of {call}\n{self.output()}"
        return call

    def close(self) -> None:
        """Closes the Clerk. None of its background tasks may have crashed."""
        assert self.process and self.process.stdin
        self.process.stdin.close()
        status, log = self.process.wait(WAIT_SECONDS), self.output()
        assert status == 0 and "Traceback" not in log and "panicked" not in log, f"{self.name}: {log}"

    def _read_outcomes(self) -> None:
        assert self.process and self.process.stdout
        for line in self.process.stdout:
            number, outcome, result = line.decode().removesuffix("\n").split(" ", 2)
            with self._changed:
                call = self.calls[int(number)]
                call.outcome, call.result, call.ended = outcome, result, monotonic()
                self._changed.notify_all()
        with self._changed:
            self._has_exited = True
            self._changed.notify_all()
