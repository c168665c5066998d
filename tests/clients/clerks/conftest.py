"""Fixtures: the commands of the workers, and a cluster that is not started yet."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from fleet import Store
from releases import BEFORE_WAITS

from .checker import RELEASED
from .cluster import Cluster
from .worker import Clerks, commands, released_commands


@pytest.fixture
def clerks(request: pytest.FixtureRequest) -> Clerks:
    return commands(Path(request.config.getoption("--installed")))


@pytest.fixture(scope="session")
def released_programs(request: pytest.FixtureRequest) -> Path:
    """The folder with the server and the Rust worker of 0.6.0."""
    path = Path(request.config.getoption("--installed")).parent / "releases" / BEFORE_WAITS
    assert (path / "clerk-worker").exists(), f"{path} has no worker: run tests/clients/run without --short"
    return path


@pytest.fixture(scope="session")
def released_clerks(released_programs: Path, tmp_path_factory: pytest.TempPathFactory) -> Clerks:
    clerks = released_commands(BEFORE_WAITS, tmp_path_factory.mktemp("released"))
    clerks["rust"] = [str(released_programs / "clerk-worker")]
    return {RELEASED + name: command for name, command in clerks.items()}


@pytest.fixture
def cluster(kvserver: Store, directory: Path) -> Iterator[Cluster]:
    with TemporaryDirectory(dir=directory) as name, closing(Cluster(kvserver.program, Path(name))) as cluster:
        yield cluster
