"""Installs a cluster in the guest by the commands of tuning/install. `.ci/long guest` runs the tests."""

import os
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from cluster import Cluster
from guest import Guest, make_system

TOP = Path(__file__).parents[2]


def copy_checkout(checkout: Path, programs: Path) -> None:
    """Copies what an installation reads: the programs, the files for hosts, and the manual."""
    for name in ["benches", "loadgen", "proto", "src", "tuning", "tests/clients"]:
        shutil.copytree(TOP / name, checkout / name)
    for name in ["AGENTS.md", "LICENSE", "README.md"]:
        shutil.copy(TOP / name, checkout)
    (checkout / "target/dist").mkdir(parents=True)
    for name in ["kvserver", "kvctl"]:
        shutil.copy(programs / name, checkout / "target/dist")


@pytest.fixture(scope="session")
def manual() -> str:
    return "".join(page.read_text() for page in sorted((TOP / "tuning/install").glob("*.md")))


@pytest.fixture(scope="session")
def installed(tmp_path_factory: pytest.TempPathFactory, manual: str) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("guest")
    system = make_system(Path(os.environ["GUEST_CACHE"]))
    copy_checkout(directory / "checkout", Path(os.environ["PROGRAMS"]))
    with closing(Guest(system, directory / "checkout", directory)) as guest:
        guest.wait_for_boot()
        cluster = Cluster(guest)
        cluster.install(manual)
        yield cluster
    shutil.rmtree(directory)


@pytest.fixture
def cluster(installed: Cluster) -> Iterator[Cluster]:
    """The cluster while all its nodes serve, even if an earlier test has stopped some."""
    installed.start()
    yield installed
    # pytest shows this output if the test has failed.
    installed.guest.attempt("journalctl --no-pager -n 40 -u 'distribkv*'")
