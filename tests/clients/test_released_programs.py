"""The programs in the manuals of earlier releases run unchanged with the current Clerks and server."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from fleet import NativeNode, Store
from pages import ROOT, blocks
from processes import run
from releases import COMMITS

# The number of each release's own cases for its programs in Go and Python.
CASES = {"0.5.0": 8, "0.6.0": 10, "0.7.0": 10}
# These commands may have to compile much.
LONG_SECONDS = 1800
RUST_FRAGMENTS = """
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let clerk = distribkv_client::Clerk::connect(["localhost:10001"])?;
    %s
    println!("{is_first} {is_renewed} {} {visits} {is_mine}", remaining_ms.is_some());
    Ok(())
}
"""


@pytest.fixture(scope="module", params=COMMITS)
def version(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def release(version: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A checkout with the pages and tests of the release, and the current source."""
    path = tmp_path_factory.mktemp("release")
    archive = path / "release.tar"
    run("git", "-C", ROOT, "archive", "-o", archive, COMMITS[version], "README.md", "proto", "tests")
    run("tar", "-xf", archive, "-C", path)
    (path / "src").symlink_to(ROOT / "src")
    return path


def run_long(directory: Path, *command: str) -> str:
    done = subprocess.run(
        command, cwd=directory, capture_output=True, text=True, timeout=LONG_SECONDS, check=False
    )
    assert done.returncode == 0, done.stderr + done.stdout
    return done.stdout


def test_released_programs_in_go_and_python(version: str, release: Path, pytestconfig: pytest.Config) -> None:
    """The release's own tests run each block of its pages, and check the results."""
    options = [f"{name}={pytestconfig.getoption(name)}" for name in ["--kvserver", "--installed"]]
    cases = ["test_examples.py", "test_recipes.py", "-k", "not doctest"]
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", *cases, *options]
    assert f"{CASES[version]} passed" in run_long(release / "tests" / "clients", *command)


def rust_libraries() -> list[str]:
    """The flags that link the libraries of the Rust worker, so that nothing is compiled twice."""
    build = run_long(ROOT, "cargo", "build", "--locked", "--example=clerk-worker", "--message-format=json")
    flags = []
    for message in map(json.loads, build.splitlines()):
        if message["reason"] == "compiler-artifact":
            name, path = message["target"]["name"], Path(message["filenames"][0])
            flags.append(f"-Ldependency={path.parent}")
            if name in ("distribkv_client", "tokio"):
                flags.append(f"--extern={name}={path}")
    return sorted(set(flags))


def test_released_programs_in_rust(
    version: str, release: Path, kvserver: Store, directory: Path, tmp_path: Path
) -> None:
    first, *fragments = blocks(release / "proto" / "rust.md", "rust")
    libraries = rust_libraries()
    with NativeNode(f"released-{version}", kvserver, directory) as node:
        node.start()

        def output_of(source: str) -> list[str]:
            main = tmp_path / "main.rs"
            main.write_text(re.sub(r"localhost:1000\d", node.address, source))
            run_long(ROOT, "rustc", "--edition=2024", f"--out-dir={tmp_path}", str(main), *libraries)
            return run(tmp_path / "main").splitlines()

        assert output_of(first) == ['b"hello", swapped: true']
        a, b, results = output_of(RUST_FRAGMENTS % "".join(fragments))
    assert 'key: b"a", value: b"1"' in a and 'key: b"b", value: b"2"' in b
    assert results == "true true true 1 true"
