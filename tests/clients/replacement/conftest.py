"""Fixtures: a directory for each case, and the store under test."""

import signal
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from certificates import Authority
from fleet import Fleet, Store, set_initial_cluster
from processes import WAIT_SECONDS
from support import ETCD, INSTALLED, distribkv

LOG_LINES_MAX = 15
LINE_CHARS_MAX = 400
# A wait ends first, and reports its last observation.
FLEET_SECONDS_MAX = WAIT_SECONDS + 60


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--kvserver", type=Path, help="server binary; without it, etcd takes its place")


def pytest_configure() -> None:
    # SIGTERM stops the run like Ctrl-C: the cases end their processes.
    signal.signal(signal.SIGTERM, signal.default_int_handler)


@pytest.fixture
def directory() -> Iterator[Path]:
    """Lies below target/, on a real disk. pytest shows the end of each log if the case fails."""
    with tempfile.TemporaryDirectory(prefix="run-", dir=INSTALLED) as name:
        yield Path(name)
        for log in sorted(Path(name).glob("*.log")):
            lines = log.read_text(errors="replace").splitlines()[-LOG_LINES_MAX:]
            print(f"== {log.name}", *(line[:LINE_CHARS_MAX] for line in lines), sep="\n")


@pytest.fixture
def store(request: pytest.FixtureRequest, directory: Path) -> Store:
    kvserver = request.config.getoption("--kvserver")
    return distribkv(kvserver, directory) if kvserver else ETCD


@pytest.fixture
def kvserver(store: Store) -> Store:
    """The store under test, for cases that have no control."""
    if store is ETCD:
        pytest.skip("the case does not apply to etcd")
    return store


@pytest.fixture
def cluster(store: Store, directory: Path) -> Iterator[Fleet]:
    """Three members with default timeouts, not started yet."""
    with closing(Fleet(store, directory)) as cluster:
        cluster.settings["initial-cluster-token"] = "replacement"
        set_initial_cluster(cluster.three())
        yield cluster


@pytest.fixture
def fleet(store: Store, directory: Path) -> Iterator[Fleet]:
    """Creates nodes with short timeouts, and limits the time of the case."""
    signal.signal(signal.SIGALRM, lambda *_: pytest.fail(f"the case took more than {FLEET_SECONDS_MAX} s"))
    signal.alarm(FLEET_SECONDS_MAX)
    fleet = Fleet(store, directory)
    fleet.settings = {"heartbeat-interval": 50, "election-timeout": 500}
    yield fleet
    signal.alarm(0)
    fleet.close()


@pytest.fixture
def ca(directory: Path) -> Authority:
    return Authority(directory / "ca")
