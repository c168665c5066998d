"""Fixtures: the commands of the workers, and a cluster that is not started yet."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from fleet import Store

from .cluster import Cluster
from .worker import Clerks, commands


@pytest.fixture
def clerks(request: pytest.FixtureRequest) -> Clerks:
    return commands(Path(request.config.getoption("--installed")))


@pytest.fixture
def cluster(kvserver: Store, directory: Path) -> Iterator[Cluster]:
    with TemporaryDirectory(dir=directory) as name, closing(Cluster(kvserver.program, Path(name))) as cluster:
        yield cluster
