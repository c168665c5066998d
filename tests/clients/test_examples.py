"""The examples of proto/other-languages.md, with the commands that generate their stubs."""

import re
import shlex
import sys

import pytest

from fleet import LocalCluster
from pages import CHECKS, ROOT, Reader, blocks, commands

PAGE = "proto/other-languages.md"
PROGRAMS = f"""
python() {{ {shlex.quote(sys.executable)} "$@"; }}
protoc() {{ python -m grpc_tools.protoc "$@"; }}
"""


@pytest.fixture(scope="module")
def reader(kvserver, directory, tmp_path_factory):
    """Its cluster serves no other module, because it loses a node."""
    with LocalCluster("examples", kvserver.program, directory) as cluster:
        cluster.start()
        Reader(tmp_path_factory.mktemp("operator"), cluster).add_user()
        reader = Reader(tmp_path_factory.mktemp("stubs"), cluster)
        _install, generate = commands(PAGE, "--python_out")
        reader.run(PROGRAMS, generate)
        yield reader


def test_example_stubs_keep_their_names(reader):
    reader.run(PROGRAMS, *commands(PAGE, "--go_out"))
    stubs = (reader.directory / "kv" / "kv_grpc.pb.go").read_text()
    assert "\npackage kv\n" in stubs and "func NewKVClient(" in stubs
    assert not re.search(r"^option ", (ROOT / "proto/distribkv/v1/kv.proto").read_text(), re.MULTILINE)


def test_example_logs_in_and_writes(reader):
    reader.save("main.py", "".join(blocks(PAGE, "python")))
    allowed, denied, length, count = reader.run(PROGRAMS, "python main.py").splitlines()
    assert (allowed, length, count) == ("ok", "4", "1")
    assert 'user "app" may not write key "invoices/1"' in denied


def test_example_writes_exactly_once(reader):
    login, writer, _usage = blocks(PAGE, "python")
    reader.save("example.py", login + writer)
    reader.save("check.py", (CHECKS / "check_writer.py").read_text())
    reader.variables["NODE_PIDS"] = reader.cluster.node_pids()
    assert "5 passed" in reader.run(PROGRAMS, "python -m pytest -q --tb=short check.py")
