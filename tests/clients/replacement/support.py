"""Installed programs, and commands and waits with a time limit."""

import http.client
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Self, TypeVar

from processes import Process

INSTALLED = Path(os.environ["INSTALLED"])
CONDA_BIN = INSTALLED / "conda" / "bin"
DEBIAN = INSTALLED / "debian"
COMMAND_SECONDS = 120
WAIT_SECONDS = 180
REQUEST_SECONDS = 10

T = TypeVar("T")


def attempt(*command: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_SECONDS, check=False)


def run(*command: str | Path) -> str:
    """Runs a program that has to succeed, and returns its output."""
    done = attempt(*command)
    assert done.returncode == 0, f"{' '.join(map(str, command))}\n{done.stderr}{done.stdout}"
    return done.stdout


def wait_for(subject: str, condition: Callable[[], T | None]) -> T:
    """Returns the first true result of `condition`."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited {WAIT_SECONDS} s for {subject}"
        time.sleep(0.5)
    return result


def get(port: int, path: str, host: str = "127.0.0.1") -> str | None:
    """Returns the body of an answer with status 200."""
    connection = http.client.HTTPConnection(host, port, timeout=REQUEST_SECONDS)
    try:
        connection.request("GET", path)
        answer = connection.getresponse()
        return answer.read().decode() if answer.status == 200 else None
    except (OSError, http.client.HTTPException):
        return None
    finally:
        connection.close()


def with_mounts(mounts: dict[str, Path], *command: str) -> list[str]:
    """Returns a command line that sees its own files at the paths in the keys of `mounts`."""
    script = 'mount --bind "$1" "$2" && shift 2 && ' * len(mounts) + 'exec "$@"'
    paths = [path for target, source in mounts.items() for path in [str(source), target]]
    return ["unshare", "--mount", "sh", "-c", script, "sh", *paths, *command]


class Server(Process):
    """A program that is ready when it answers `ready_path`."""

    def __init__(self, name: str, directory: Path, ready_path: str = "/readyz") -> None:
        super().__init__(name, directory)
        self.host = "127.0.0.1"
        self.ready_path = ready_path

    def is_ready(self) -> bool:
        if get(self.port, self.ready_path, self.host) is not None:
            return True
        time.sleep(0.2)
        return False

    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def wait_until_ready(self, seconds: float = WAIT_SECONDS) -> None:
        super().wait_until_ready(seconds)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.stop()
