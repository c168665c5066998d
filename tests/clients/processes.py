"""Commands, waits and processes for the tests in Python. A process ends by its process id."""

import http.client
import random
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from itertools import cycle
from pathlib import Path
from typing import Self

COMMAND_SECONDS = 120
WAIT_SECONDS = 180
STOP_SECONDS = 20
REQUEST_SECONDS = 10
# The pause between two observations that are cheap.
SHORT_PAUSE = 0.02
REPORT_CHARS_MAX = 4000
# These lie below the ephemeral range, so that no client takes a port while its server restarts.
PORTS = cycle(random.sample(range(20000, 32000), 12000))


def attempt(*command: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_SECONDS, check=False)


def run(*command: str | Path) -> str:
    """Runs a program that has to succeed, and returns its output."""
    done = attempt(*command)
    assert done.returncode == 0, f"{' '.join(map(str, command))}\n{done.stderr}{done.stdout}"
    return done.stdout


def succeeded(done: subprocess.CompletedProcess[str]) -> bool:
    return done.returncode == 0


def wait_for[T](
    subject: str,
    observe: Callable[[], T | None],
    accept: Callable[[T], object] = bool,
    *,
    pause: float = 0.5,
    process: Process | None = None,
) -> T:
    """Returns the first observation other than None that `accept` finds true.

    It fails after `WAIT_SECONDS` or when `process` has ended, and reports the last observation and the log.
    """
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        # The observation comes second, so that it includes the last output of the process.
        has_ended = process is not None and not process.is_running()
        seen = observe()
        if seen is not None and accept(seen):
            return seen
        if has_ended or time.monotonic() > deadline:
            cause = "the process ended while waiting" if has_ended else f"waited {WAIT_SECONDS} s"
            lines = [f"{cause} for {subject}; last observation: {str(seen)[-REPORT_CHARS_MAX:]}"]
            if process and (log := process.output()) != seen:
                lines.append(f"{process.log.name}: {log[-REPORT_CHARS_MAX:]}")
            raise AssertionError("\n".join(lines))
        time.sleep(pause)


def get(port: int, path: str, host: str = "127.0.0.1") -> str | None:
    """Returns the body of an answer with status 200."""
    connection = http.client.HTTPConnection(host, port, timeout=REQUEST_SECONDS)
    with closing(connection), suppress(OSError, http.client.HTTPException):
        connection.request("GET", path)
        answer = connection.getresponse()
        return answer.read().decode() if answer.status == 200 else None
    return None


def with_mounts(mounts: dict[str, Path], *command: str) -> list[str]:
    """Returns a command line that sees its own files at the paths in the keys of `mounts`."""
    script = 'mount --bind "$1" "$2" && shift 2 && ' * len(mounts) + 'exec "$@"'
    paths = [path for target, source in mounts.items() for path in [str(source), target]]
    return ["unshare", "--mount", "sh", "-c", script, "sh", *paths, *command]


class Process:
    """A program with a port and a log. It is ready when it logs `ready_line` or answers `ready_path`."""

    ready_line = ""
    ready_pause = 0.2

    def __init__(self, name: str, directory: Path, ready_path: str = "/readyz") -> None:
        self.name = name
        self.host = "127.0.0.1"
        self.port = free_port()
        self.ready_path = ready_path
        self.log = directory / f"{name}.log"
        self.command: list[str] = []
        self.environment: dict[str, str] | None = None
        self.process: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def launch(self) -> None:
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log, env=self.environment)

    def start(self) -> None:
        start_all([self])

    def restart(self) -> None:
        self.stop()
        self.start()

    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def is_ready(self) -> bool:
        if self.ready_line:
            return self.ready_line in self.output()
        return get(self.port, self.ready_path, self.host) is not None

    def wait_until_ready(self) -> None:
        wait_for(f"the start of {self.name}", self.is_ready, pause=self.ready_pause, process=self)

    def wait_for_log(self, text: str) -> None:
        wait_for(repr(text), self.output, lambda log: text in log, pause=self.ready_pause, process=self)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Suspends the process: requests pile up, and it gets them all at once."""
        assert self.process, "the process has not been started"
        pid = self.process.pid
        self.process.send_signal(signal.SIGSTOP)
        try:
            # A thread stops when it is next scheduled, and the others answer until then.
            wait_for(f"the pause of {self.name}", lambda: is_stopped(pid), pause=0.001)
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)

    def stop(self) -> None:
        """Sends SIGTERM, and SIGKILL if the process does not end."""
        if self.process:
            self.process.terminate()
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(STOP_SECONDS)
            self.kill()

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.stop()


def start_all(processes: Sequence[Process]) -> None:
    """Launches all before it waits, because a member is ready only with a quorum."""
    for process in processes:
        process.launch()
    for process in processes:
        process.wait_until_ready()


def kill_all(processes: Sequence[Process]) -> None:
    for process in processes:
        process.kill()


def free_port(consecutive: int = 1) -> int:
    """A port is repeated only after all others, so servers that have not started yet get different ones."""
    while True:
        port = next(PORTS)
        with suppress(OSError):
            for offset in range(consecutive):
                with socket.socket() as server:
                    server.bind(("127.0.0.1", port + offset))
            return port


def is_stopped(pid: int) -> bool:
    """Whether every thread is stopped, apart from the kernel's io_uring workers."""
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            name, _, state = (thread / "stat").read_text().rpartition(") ")
            if "(iou-" not in name and not state.startswith("T"):
                return False
    return True
