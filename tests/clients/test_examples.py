"""The examples of proto/python.md and proto/go.md, with the commands that generate their code."""

import re
import shlex
import shutil
import sys
from contextlib import closing
from pathlib import Path

import pytest

from certificates import Authority
from fleet import Fleet, bootstrap
from processes import run

HERE = Path(__file__).resolve().parent
PROTO = HERE.parent.parent / "proto"
PASSWORD = "secret"
ORDERS = [f"orders/{number}" for number in range(100)]
# The user may write the orders before this one, in the order of bytes. So a Batch has both kinds of outcome.
FIRST_DENIED = "orders/9"
# The packages of the commands with these beginnings are installed already, in pinned versions.
INSTALLERS = ("pip install ", "go get ")


class Examples:
    """The programs of one page, and a directory with their generated code."""

    def __init__(self, language, directory):
        self.language = language
        self.directory = directory / f"examples-{language}"
        self.directory.mkdir()
        self.page = (PROTO / f"{language}.md").read_text()
        self.plain, self.batch = self.blocks(language)
        if language == "go":
            self.create_module()
        self.generate_code()

    def blocks(self, kind):
        return re.findall(rf"^```{kind}\n(.*?)^```$", self.page, re.DOTALL | re.MULTILINE)

    def create_module(self):
        """It requires the versions of `etcd_go`, whose packages are downloaded and compiled."""
        requirements = (HERE / "etcd_go" / "go.mod").read_text().partition("\n")[2]
        (self.directory / "go.mod").write_text(f"module example.com/app\n{requirements}")
        shutil.copy(HERE / "etcd_go" / "go.sum", self.directory)

    def generate_code(self):
        for line in "".join(self.blocks("console")).replace("\\\n", "").splitlines():
            command = line.removeprefix("$ ")
            if command.startswith(INSTALLERS):
                continue
            program, *arguments = [PROTO if word == "PROTO" else word for word in shlex.split(command)]
            programs = {"python": [sys.executable], "protoc": [sys.executable, "-m", "grpc_tools.protoc"]}
            self.run_command(*programs[program], *arguments)

    def run_command(self, *command):
        variables = [f"PASSWORD={PASSWORD}", "GOPROXY=off"]
        return run("env", f"--chdir={self.directory}", "--unset=PYTHONPATH", *variables, *command)

    def run_program(self, source, node):
        file, *command = ["main.go", "go", "run"] if self.language == "go" else ["main.py", sys.executable]
        assert "localhost:10001" in source
        (self.directory / file).write_text(source.replace("localhost:10001", f"127.0.0.1:{node.client_port}"))
        return self.run_command(*command, file)


@pytest.fixture(scope="module", params=["python", "go"])
def examples(request, directory):
    return Examples(request.param, directory)


@pytest.fixture
def secure_node(kvserver, examples):
    """One of three nodes with TLS and access control. Their CA is `ca.crt` beside the examples."""
    authority = Authority(examples.directory / "authority")
    certificate = authority.issue("node")
    shutil.copy(authority.cert, examples.directory / "ca.crt")
    with closing(Fleet(kvserver, examples.directory)) as fleet:
        fleet.settings = {"cert-file": certificate.cert, "key-file": certificate.key}
        for node in fleet.three():
            node.serve_clients("https")
            node.etcdctl_flags = [f"--cacert={authority.cert}", "--command-timeout=30s"]
        node = bootstrap(fleet.nodes)[0]
        node.etcdctl("role", "add", "orders")
        node.etcdctl("role", "grant-permission", "orders", "write", "orders/", FIRST_DENIED)
        node.etcdctl("user", "add", f"app:{PASSWORD}")
        node.etcdctl("user", "grant-role", "app", "orders")
        node.enable_access_control("root")
        yield node


def test_example_put_and_get(examples, node):
    expected = {"python": "b'hello'\n", "go": "hello\n"}[examples.language]
    assert examples.run_program(examples.plain, node) == expected


def test_example_batch(examples, secure_node):
    lines = examples.run_program(examples.batch, secure_node).splitlines()
    for key, line in zip(ORDERS, lines, strict=True):
        if key < FIRST_DENIED:
            assert line == f"{key} has version 1"
        else:
            assert line.startswith(f"{key} failed: ") and "app" in line, line
