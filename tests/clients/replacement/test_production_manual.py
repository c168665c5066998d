"""Follows tuning/production.md from its certificates on, and then the restore that it links to.

Each host is a directory and a loopback address. `nobody` stands for the user `distribkv`, and the case for
systemd. `tests/guest` runs the steps that need a real host: the package, the disk and the kernel's settings.
"""

import os
import re
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

from processes import Process, attempt, wait_for, with_mounts
from support import DEBIAN
from transcript import Step, steps

TUNING = Path(__file__).parents[3] / "tuning"
ADMIN, NODES = "the admin host", "each node"
AS_NOBODY = "setpriv --reuid=nobody --regid=nogroup --clear-groups"
FUNCTIONS = r"""
set -e -o pipefail
exec 2>&1
cd
sudo() {
  case $1 in
    install | tar | find | rm) "$@" ;;
    *) echo "the case does not run $1 as root"; return 1 ;;
  esac
}
scp() { target=${!#}; cp "${@:1:$#-1}" ~/../"${target%.example:}"; }
"""


class Host(Process):
    """Its process is that of its one unit."""

    def __init__(self, name, number, directory):
        super().__init__(name, directory)
        self.root = directory / name
        self.root.mkdir()
        self.substitutions = {
            "/etc/distribkv": f"{self.root}/etc/distribkv",
            "/var/lib/distribkv": f"{self.root}/var/lib/distribkv",
            "/usr/local/bin/": "",
            "sudo -u distribkv": AS_NOBODY,
            "-g distribkv": "-g nogroup",
            "0.0.0.0": f"127.0.0.{number}",
            "--id 1": f"--id {number}",
            "%i": str(number),
            'retention = "1h"': 'retention = "3s"',
        }
        state = self.root / "var/lib" / ("distribkv-archive" if name == "admin" else "distribkv")
        state.mkdir(mode=0o700, parents=True)
        shutil.chown(state, "nobody", "nogroup")
        # Each command gets a new shell, which first repeats the earlier assignments and `cd`.
        self.prelude = ""

    def shell(self, script):
        for old, new in self.substitutions.items():
            script = script.replace(old, new)
        directory = self.root.parent
        variables = [f"HOME={self.root}", f"PATH={directory}/bin:{os.environ['PATH']}:{DEBIAN}/usr/bin"]
        command = ["env", "-i", *variables, "bash", "-c", FUNCTIONS + script]
        return with_mounts({"/etc/hosts": directory / "hosts"}, *command)

    def start_unit(self, name):
        unit = (TUNING / f"host/{name.removesuffix('1')}.service").read_text()
        script = "".join(f"set -a; . {file}\n" for file in re.findall(r"(?m)^EnvironmentFile=(.*)", unit))
        program = re.search(r"(?m)^ExecStart=(.*)", unit)[1]
        self.command = self.shell(f"{script}umask 077; exec {AS_NOBODY} {program}")
        self.launch()

    def follow(self, step):
        match step.command.split():
            case ["sudo", "systemctl", "stop", _]:
                self.stop()
            case ["sudo", "systemctl", "start", unit] | ["sudo", "systemctl", "enable", "--now", *_, unit]:
                self.start_unit(unit)
            case ["sudo", "kvserver", "tune", *_]:
                shutil.copy(TUNING / "dev.toml", self.root / "etc/distribkv/profile.toml")
            case words if "sysctl" not in words:
                self.check(step)

    def check(self, step):
        def is_accepted(done):
            is_as_shown = step.accepts(done.returncode, done.stdout.replace(str(self.root), ""))
            assert is_as_shown or step.is_repeated(), f"{step}\nbut on {self.name}: {done.stdout}"
            return is_as_shown

        wait_for(step.command, lambda: attempt(*self.shell(self.prelude + step.command)), is_accepted)
        if step.changes_the_shell():
            self.prelude += f"{step.command}\n"


@pytest.fixture
def hosts(kvserver, directory):
    directory.chmod(0o755)
    (directory / "hosts").write_text("".join(f"127.0.0.{it} kv{it}.example\n" for it in [1, 2, 3]))
    for name in ["kvserver", "kvctl"]:
        (directory / "bin" / name).symlink_to(kvserver.program.resolve().with_name(name))
    with ExitStack() as stack:
        nodes = [stack.enter_context(Host(f"kv{number}", number, directory)) for number in [1, 2, 3]]
        yield {NODES: nodes, ADMIN: [stack.enter_context(Host("admin", 4, directory))]}


def follow(hosts, page):
    for step in steps(page):
        for host in hosts[step.host]:
            host.follow(step)


def test_production_compacts_and_its_restore_returns_all_data(hosts):
    page = (TUNING / "production.md").read_text()
    follow(hosts, page[page.index("## 3. ") :])
    (admin,) = hosts[ADMIN]

    def check(command, shown):
        admin.check(Step(ADMIN, command, shown))

    for value in ["open", "paid"]:
        check(f"kvctl --keyspace etcd put orders/2 {value}", "ok ...")
    etcdctl = "etcdctl --endpoints https://kv1.example:10001 --cacert ca.crt --user app:$KVCTL_PASSWORD"
    check(f"! {etcdctl} get orders/2 --rev 2  # repeat", "... required revision has been compacted")

    link = re.search(r"practise a \[restore\]\((.*?)\)", page)[1]
    follow(hosts, (TUNING / link).read_text())
    check("kvctl --keyspace etcd get orders/2  # repeat", "paid")
    check("kvctl put invoices/1 paid", "kvctl: not executed, ... permission denied ...")
    timelines = "kvctl archive list /var/lib/distribkv-archive | awk '/^etcd / { print $2 }' | sort -u"
    check(f"test $({timelines} | wc -l) = 2  # repeat", "")
