"""The code in the manual's pages, and a reader who runs it outside the checkout."""

import os
import re
import shlex
import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CHECKS = Path(__file__).resolve().parent / "manual"
# A command may have to compile grpc-go on a busy host.
COMMAND_SECONDS = 600


def blocks(page, language):
    return re.findall(rf"^```{language}\n(.*?)^```$", (ROOT / page).read_text(), re.DOTALL | re.MULTILINE)


def commands(page, word):
    """The commands of the page's one `console` block that contains `word`."""
    [block] = [block for block in blocks(page, "console") if word in block]
    return re.findall(r"^\$ (.*)$", block.replace("\\\n", ""), re.MULTILINE)


class Reader:
    """A directory, and a shell with the variables that the pages ask for."""

    def __init__(self, directory, cluster):
        assert not directory.is_relative_to(ROOT), "TMPDIR must be outside the checkout"
        self.directory, self.cluster = directory, cluster
        (directory / "data").symlink_to(cluster.data)
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("KVCTL_")}
        self.variables = inherited | {
            "CHECKOUT": str(ROOT),
            "PROTO": str(ROOT / "proto"),
            "PASSWORD": "secret",
            "PYTHONPATH": "",
        }

    def save(self, name, source, addresses=None):
        """Writes a program, with the cluster's addresses or the given ones in place of the default ones."""
        addresses = addresses or self.cluster.addresses
        path = self.directory / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(re.sub(r"localhost:1000([123])", lambda node: addresses[int(node[1]) - 1], source))

    def run(self, *lines):
        """Runs lines that have to succeed in one shell, and returns their output."""
        script = "\n".join(lines)
        # `timeout` also ends the children of the shell.
        command = ["timeout", str(COMMAND_SECONDS), "bash", "-ec", script]
        done = subprocess.run(
            command,
            cwd=self.directory,
            env=self.variables,
            input="",
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, f"{script}\n{done.stderr}{done.stdout}"
        return done.stdout

    def add_user(self, prefixes=()):
        """Creates the user `app` as the manual does, with further prefixes beside `orders/`."""
        endpoints = ",".join(self.cluster.addresses)
        kvctl = shlex.join([str(self.cluster.kvctl), f"--endpoints={endpoints}", "--timeout=60s"])
        self.run(
            f'kvctl() {{ {kvctl} "$@"; }}',
            *commands("proto/go.md", "auth enable"),
            *(f"kvctl role grant-permission orders readwrite {prefix} --prefix" for prefix in prefixes),
        )
